//! The protocol of `exec` and `attach`: standard streams, terminal sizes and the exit status.

use std::io::{self, Read, Write};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::{Buf, Bytes};
use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_kubectl_core::{Error, Result};

use super::link::{CHUNK, Link};
use super::spdy::{self, Piece, Session};
use crate::api::{Api, Request};
use crate::console;
use crate::output::is_disabled;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
const MAX_LAST_ERRORS: usize = 16 << 10;
/// Twelve pings without a pong; upstream's limit.
const MAX_SILENCE: Duration = Duration::from_secs(61);

/// The input that the container gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Nothing.
    OutputOnly,
    /// Standard input.
    Stdin,
    /// Standard input and window sizes; standard error is part of standard output.
    Terminal,
}

/// The sending half of a session.
#[derive(Clone)]
pub(crate) enum Input {
    WebSocket(tokio::sync::mpsc::Sender<Bytes>),
    Spdy { session: Arc<Session>, stdin: u32, resize: u32 },
}

impl Input {
    fn send(&self, channel: u8, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::WebSocket(link) => {
                let message = [&[channel], bytes].concat().into();
                link.blocking_send(message).map_err(|_| io::ErrorKind::BrokenPipe.into())
            }
            Self::Spdy { session, stdin, resize } => {
                session.write(if channel == STDIN { *stdin } else { *resize }, bytes)
            }
        }
    }

    pub(crate) fn resize(&self, width: u16, height: u16) {
        _ = self.send(RESIZE, format!("{{\"Width\":{width},\"Height\":{height}}}\n").as_bytes());
    }

    /// Signals the end of standard input.
    pub(crate) fn finish(&self) {
        match self {
            Self::WebSocket(_) => drop(self.send(CLOSE, &[STDIN])),
            Self::Spdy { session, stdin, .. } => session.finish(*stdin),
        }
    }

    /// Ends the session.
    pub(crate) fn hang_up(&self) {
        match self {
            Self::WebSocket(link) => drop(link.blocking_send(Bytes::new())),
            Self::Spdy { session, .. } => session.close(),
        }
    }
}

impl Write for Input {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK)];
        self.send(STDIN, chunk).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Source {
    WebSocket(tokio::sync::mpsc::Receiver<Bytes>),
    Spdy(mpsc::Receiver<Piece>),
}

/// A process in a container. Reading gives its standard output; its standard error goes to ours.
pub(crate) struct Process {
    pub(crate) input: Input,
    source: Source,
    unread: Bytes,
    status: Vec<u8>,
    /// The end of its standard error.
    pub(crate) last_errors: Vec<u8>,
}

impl Process {
    /// Connects to the `exec` or `attach` subresource of `request`.
    pub(crate) fn connect(api: &Api, request: Request, mode: Mode) -> Result<Self> {
        let request = request
            .switch("stderr", mode != Mode::Terminal)
            .switch("stdin", mode != Mode::OutputOnly)
            .switch("stdout", true)
            .switch("tty", mode == Mode::Terminal);

        let link = match is_disabled("KUBECTL_REMOTE_COMMAND_WEBSOCKETS") {
            true => None,
            false => Link::websocket(api, request.clone(), "v5.channel.k8s.io", MAX_SILENCE)?,
        };
        let (input, source) = match link {
            Some(link) => (Input::WebSocket(link.sender), Source::WebSocket(link.receiver)),
            None => open_streams(Link::spdy(api, request, "v4.channel.k8s.io")?, mode)?,
        };

        Ok(Self {
            input,
            source,
            unread: Bytes::new(),
            status: Vec::new(),
            last_errors: Vec::new(),
        })
    }

    /// The next bytes of standard output; `None` at the end of the session.
    fn next(&mut self) -> Option<Bytes> {
        loop {
            let (channel, bytes) = match &mut self.source {
                Source::Spdy(pieces) => pieces.recv().ok()?,
                Source::WebSocket(messages) => {
                    let mut message = messages.blocking_recv()?;
                    (message.try_get_u8().unwrap_or(CLOSE), message)
                }
            };

            match channel {
                STDOUT if !bytes.is_empty() => return Some(bytes),
                STDERR => {
                    console::write_error(&bytes);
                    self.last_errors.extend_from_slice(&bytes);
                    let excess = self.last_errors.len().saturating_sub(MAX_LAST_ERRORS);
                    self.last_errors.drain(..excess);
                }
                STATUS => self.status.extend_from_slice(&bytes),
                _ => {}
            }
        }
    }

    /// Passes the rest of standard output to `sink`, and returns how the process ended.
    pub(crate) fn wait(&mut self, sink: fn(&[u8])) -> Result<()> {
        while let Some(bytes) = self.next() {
            sink(&bytes);
        }

        if self.status.is_empty() {
            return Err(Error::SessionLost);
        }
        let status: Value = serde_json::from_slice(&self.status)
            .map_err(|_| String::from_utf8_lossy(&self.status).into_owned())?;

        let cause = items(&status, "/details/causes").find(|it| it["reason"] == "ExitCode");
        match cause.and_then(|cause| text(cause, "/message").parse::<u8>().ok()) {
            _ if status["status"] == "Success" => Ok(()),
            Some(code) => Err(Error::Exit {
                code,
                message: format!("command terminated with exit code {code}"),
            }),
            None => Err(text(&status, "/message").into()),
        }
    }
}

impl Read for Process {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            self.unread = self.next().unwrap_or_default();
        }
        let count = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

fn open_streams(link: Link, mode: Mode) -> Result<(Input, Source)> {
    let (session, _) = Session::start(link);
    let (queue, pieces) = spdy::queue();
    let open = |kind, tag: Option<u8>| {
        session.open(&[("streamtype", kind)], tag.map(|tag| (tag, queue.clone())))
    };
    let status = open("error", Some(STATUS))?;
    let stdin = if mode == Mode::OutputOnly { status } else { open("stdin", None)? };
    open("stdout", Some(STDOUT))?;
    let resize =
        if mode == Mode::Terminal { open("resize", None) } else { open("stderr", Some(STDERR)) }?;
    Ok((Input::Spdy { session, stdin, resize }, Source::Spdy(pieces)))
}
