//! `exec` and `attach`: maps a session's streams to WebSocket channels.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use hyper::body::Incoming;
use knarr_oci_core::cri::{AttachRequest, ExecRequest};
use knarr_sandbox::{Error, Runtime, Session, StreamOptions};
use knarr_wsstream::{Encoding, Socket, close, pair, upgrade};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use tokio_tungstenite::tungstenite::Message;
use tracing::debug;

use super::channels::{self, ERROR, Input, Protocol, STDERR, STDOUT, Version};
use super::spdy_clients;
use crate::{Inner, blocking};

/// Most bytes of one message.
const CHUNK: usize = 32 << 10;
/// The ping interval while a command does not read its input.
const STALLED: Duration = Duration::from_secs(2);

type Sink = Mutex<SplitSink<Socket, Message>>;

/// The sending side of the client's connection.
struct Client {
    sink: Sink,
    encoding: Encoding,
}

impl Client {
    /// Sends on a channel; `None` if the client is gone.
    async fn send(&self, channel: u8, data: &[u8]) -> Option<()> {
        let message = channels::message(self.encoding, channel, data);
        self.sink.lock().await.send(message).await.ok()
    }
}

#[derive(Clone, Debug)]
enum Work {
    /// Run this command.
    Exec(Vec<String>),
    Attach,
}

/// The parameters of a session.
#[derive(Clone, Debug)]
struct Plan {
    container: String,
    work: Work,
    streams: StreamOptions,
}

pub(super) fn exec(
    inner: &Arc<Inner>,
    request: &mut http::Request<Incoming>,
    exec: ExecRequest,
) -> http::Response<Bytes> {
    let ExecRequest { container_id, cmd, tty, stdin, stdout, stderr } = exec;
    let streams = StreamOptions { stdin, stdout, stderr: stderr && !tty, tty };
    upgrade_session(
        inner,
        request,
        Plan { container: container_id, work: Work::Exec(cmd), streams },
    )
}

pub(super) fn attach(
    inner: &Arc<Inner>,
    request: &mut http::Request<Incoming>,
    attach: AttachRequest,
) -> http::Response<Bytes> {
    let AttachRequest { container_id, stdin, tty, stdout, stderr } = attach;
    let streams = StreamOptions { stdin, stdout, stderr: stderr && !tty, tty };
    upgrade_session(inner, request, Plan { container: container_id, work: Work::Attach, streams })
}

fn upgrade_session(
    inner: &Arc<Inner>,
    request: &mut http::Request<Incoming>,
    plan: Plan,
) -> http::Response<Bytes> {
    let inner = inner.clone();
    if spdy_clients::are_wanted(request.headers()) {
        let serve_spdy = |negotiated, client| async move {
            let (server, bridge) = pair().await;
            let protocol = Protocol { version: Version::V5, encoding: Encoding::Binary };
            let relay = spdy_clients::relay_command(client, negotiated, plan.streams, bridge);
            tokio::join!(serve(inner, plan, protocol, server), relay);
        };
        return spdy_clients::upgrade(request, &spdy_clients::COMMANDS, serve_spdy);
    }

    upgrade(request, &channels::PROTOCOLS, move |protocol, socket| {
        debug!("a session begins");
        serve(inner, plan, protocol, socket)
    })
}

/// Serves a session until it ends or the client goes away.
async fn serve(inner: Arc<Inner>, plan: Plan, protocol: Protocol, socket: Socket) {
    let (sink, mut source) = socket.split();
    let client = Client { sink: Mutex::new(sink), encoding: protocol.encoding };
    let Plan { streams, work, .. } = plan.clone();

    let status = match blocking(&inner, move |inner| open(inner, &plan)).await {
        Err(message) => channels::failed(&message),
        Ok(session) => {
            // Clients wait for a first message.
            let first = channels::first_channel(streams);
            if client.send(first, &[]).await.is_none() {
                return;
            }
            match relay_session(session, &work, streams, protocol, &client, &mut source).await {
                Some(status) => status,
                None => return,
            }
        }
    };

    if let Some(last) = channels::last_message(protocol.version, &status)
        && client.send(ERROR, &last).await.is_none()
    {
        return;
    }
    if let Ok(socket) = client.sink.into_inner().reunite(source) {
        close(socket).await;
    }
}

fn open(inner: &Inner, plan: &Plan) -> Result<Session, String> {
    let Plan { container, work, streams } = plan;
    let (what, opened) = match work {
        Work::Exec(command) => {
            let opened = inner.sandboxes.exec(container, command, *streams, Duration::ZERO);
            ("error executing command in container", opened)
        }
        Work::Attach => {
            ("error attaching to container", inner.sandboxes.attach(container, *streams))
        }
    };

    let describe = |error: Error| match error {
        Error::Start(cause) => format!("{what}: failed to exec in container: {cause}"),
        other => format!("{what}: {other}"),
    };
    opened.map_err(describe)
}

/// Relays a session's streams, and returns its `Status`; `None` if the client is gone.
async fn relay_session(
    mut session: Session,
    work: &Work,
    streams: StreamOptions,
    protocol: Protocol,
    client: &Client,
    source: &mut SplitStream<Socket>,
) -> Option<knarr_json_core::Value> {
    let pump_stdout = pump(session.output.take(), streams.stdout.then_some(STDOUT), client);
    let pump_stderr = pump(session.error.take(), streams.stderr.then_some(STDERR), client);
    let control = session.control().try_clone_to_owned().ok()?;

    let ended = async {
        // A pump returns `None` if the client is gone.
        let (Some(_), Some(_)) = tokio::join!(pump_stdout, pump_stderr) else { return None };
        let code = match work {
            Work::Exec(_) => exit_code(control).await,
            Work::Attach => Ok(0),
        };
        Some(code.map_or_else(|error| channels::failed(&error.to_string()), channels::exited))
    };

    tokio::select! {
        status = ended => status,
        status = listen(session, protocol, client, source) => status,
    }
}

/// Forwards a stream until EOF. Without a channel its data is discarded.
async fn pump(from: Option<OwnedFd>, channel: Option<u8>, client: &Client) -> Option<()> {
    let Some(from) = from else { return Some(()) };
    let mut from = pipe::Receiver::from_owned_fd_unchecked(from).ok()?;
    let mut buffer = vec![0; CHUNK];
    // A terminal whose other side is closed returns EIO.
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if let Some(channel) = channel {
            client.send(channel, &buffer[..count]).await?;
        }
    }
    Some(())
}

/// Handles the client's input until it is gone (`None`) or detaches (a `Status`).
async fn listen(
    mut session: Session,
    protocol: Protocol,
    client: &Client,
    source: &mut SplitStream<Socket>,
) -> Option<knarr_json_core::Value> {
    let input = session.input.take();
    let mut input = input.and_then(|fd| pipe::Sender::from_owned_fd_unchecked(fd).ok());

    while let Some(Ok(message)) = source.next().await {
        let data = match message {
            Message::Binary(data) => data,
            Message::Text(text) => Bytes::from(text),
            Message::Close(_) => return None,
            _ => continue,
        };

        match channels::input(protocol, &data) {
            Input::Bytes(bytes) => {
                let Some(stdin) = &mut input else { continue };
                let is_written = tokio::select! {
                    written = stdin.write_all(&bytes) => written.is_ok(),
                    () = stalled(&client.sink) => return None,
                };
                if !is_written {
                    input = None;
                }
            }
            Input::End if session.ends_with_input => return Some(channels::exited(0)),
            Input::End => {
                input = None;
                Runtime::close_input(&mut session);
            }
            Input::Size(columns, rows) => resize(&session, columns, rows),
            Input::Nothing => {}
        }
    }
    None
}

/// Pings the client while its input is not being read, and returns when it has disconnected.
pub(super) async fn stalled(sink: &Sink) {
    loop {
        tokio::time::sleep(STALLED).await;
        if sink.lock().await.send(Message::Ping(Bytes::new())).await.is_err() {
            return;
        }
    }
}

fn resize(session: &Session, columns: u16, rows: u16) {
    if let Some(terminal) = &session.terminal {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // A terminal that is closed already needs no size.
        let _ = tcsetwinsize(terminal, size);
    }
}

pub(crate) async fn exit_code(control: OwnedFd) -> Result<i32, Error> {
    let failed = |error| Error::Io("exec".into(), error);
    let control = UnixStream::from_std(control.into()).map_err(failed)?;
    loop {
        control.readable().await.map_err(failed)?;
        let hear = || would_block(Session::read_exit_code(control.as_fd()));
        if let Ok(exit) = control.try_io(Interest::READABLE, hear) {
            return exit;
        }
    }
}

/// Converts "no reply yet" to `WouldBlock`, for tokio.
fn would_block(reply: Result<Option<i32>, Error>) -> std::io::Result<Result<i32, Error>> {
    reply.transpose().ok_or_else(|| std::io::ErrorKind::WouldBlock.into())
}
