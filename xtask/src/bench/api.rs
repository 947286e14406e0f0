//! A minimal API client: HTTP/1.1 with the admin certificate on one persistent connection, so that
//! benchmarks do not measure process startup. `openssl s_client` provides TLS, because a TLS
//! library would slow the first build of every xtask command.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde_json::Value;

use super::Outcome;

const JSON: &str = "application/json";

/// One connection; one request at a time.
pub(super) struct Connection {
    openssl: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.openssl.kill().ok();
        self.openssl.wait().ok();
    }
}

enum Body {
    Sized(usize),
    Chunked,
}

impl Connection {
    /// Connects to loopback with the key material that lies in `pki`.
    pub(super) fn open(pki: &Path, port: u16) -> Outcome<Self> {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-verify_return_error", "-verify_ip", "127.0.0.1"]);
        command.args(["-connect", &format!("127.0.0.1:{port}")]);
        for (flag, file) in [("-CAfile", "ca.crt"), ("-cert", "admin.crt"), ("-key", "admin.key")] {
            command.arg(flag).arg(pki.join(file));
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut openssl = command.spawn().map_err(|error| format!("openssl: {error}"))?;
        let to = openssl.stdin.take().expect("stdin is piped");
        let from = BufReader::new(openssl.stdout.take().expect("stdout is piped"));
        Ok(Self { openssl, to, from })
    }

    /// Sends a request and reads the answer.
    pub(super) fn send(&mut self, method: &str, path: &str, body: &str) -> Outcome<Value> {
        Ok(serde_json::from_slice(&self.send_as(JSON, method, path, body)?)?)
    }

    /// The same with a body of another type; the answer's body as it came.
    pub(super) fn send_as(
        &mut self,
        content_type: &str,
        method: &str,
        path: &str,
        body: &str,
    ) -> Outcome<Vec<u8>> {
        let (code, framing) = self.send_request([JSON, content_type], method, path, body)?;

        let mut answer = Vec::new();
        match framing {
            Body::Sized(length) => {
                answer.resize(length, 0);
                self.from.read_exact(&mut answer)?;
            }
            Body::Chunked => while self.chunk(&mut answer)? {},
        }

        if !(200..300).contains(&code) {
            let text = String::from_utf8_lossy(&answer);
            return Err(format!("{method} {path}: {code} {text}").into());
        }
        Ok(answer)
    }

    /// Starts a watch; the connection is then only good for its events.
    pub(super) fn watch(self, path: &str) -> Outcome<Events> {
        self.watch_as(JSON, path)
    }

    /// The same in another media type.
    pub(super) fn watch_as(mut self, accept: &str, path: &str) -> Outcome<Events> {
        match self.send_request([accept, JSON], "GET", path, "")? {
            (200, Body::Chunked) => Ok(Events { connection: self, read: Vec::new() }),
            (code, _) => Err(format!("watch {path}: {code}").into()),
        }
    }

    /// Runs a command by a Pod's `exec` and waits for its end; the status.
    pub(super) fn exec(&mut self, path: &str) -> Outcome<Value> {
        let head = format!(
            "GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\
             Connection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
             Sec-WebSocket-Protocol: v4.channel.k8s.io\r\n\r\n"
        );
        self.to.write_all(head.as_bytes())?;

        let status = self.line()?;
        status.contains(" 101 ").then_some(()).ok_or(format!("{path}: {status}"))?;
        while !self.line()?.is_empty() {}

        loop {
            let mut head = [0; 2];
            self.from.read_exact(&mut head)?;
            let mut length = usize::from(head[1]);
            if length == 126 {
                self.from.read_exact(&mut head)?;
                length = u16::from_be_bytes(head).into();
            }

            let mut frame = vec![0; length];
            self.from.read_exact(&mut frame)?;
            // The status has a channel of its own.
            if let [3, status @ ..] = &*frame {
                return Ok(serde_json::from_slice(status)?);
            }
        }
    }

    /// Sends a request and reads the head of the answer.
    fn send_request(
        &mut self,
        [accept, content_type]: [&str; 2],
        method: &str,
        path: &str,
        body: &str,
    ) -> Outcome<(u16, Body)> {
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: {accept}\r\n\
             Content-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        self.to.write_all(head.as_bytes())?;

        let status = self.line()?;
        let code = status.split(' ').nth(1).ok_or("an answer without a status")?.parse()?;

        let mut framing = Body::Sized(0);
        loop {
            let line = self.line()?.to_ascii_lowercase();
            match line.split_once(": ") {
                Some(("content-length", length)) => framing = Body::Sized(length.parse()?),
                Some(("transfer-encoding", "chunked")) => framing = Body::Chunked,
                None if line.is_empty() => return Ok((code, framing)),
                _ => {}
            }
        }
    }

    /// Appends the next chunk; false at the end of the body.
    fn chunk(&mut self, to: &mut Vec<u8>) -> Outcome<bool> {
        let size = usize::from_str_radix(&self.line()?, 16)?;
        let start = to.len();
        to.resize(start + size, 0);
        self.from.read_exact(&mut to[start..])?;
        self.line()?;
        Ok(size > 0)
    }

    /// The next line, without its end.
    fn line(&mut self) -> Outcome<String> {
        let mut line = String::new();
        match self.from.read_line(&mut line)? {
            0 => Err("the server hung up".into()),
            _ => Ok(line.trim_end().to_owned()),
        }
    }
}

/// The events of a watch.
pub(super) struct Events {
    connection: Connection,
    read: Vec<u8>,
}

impl Events {
    /// Waits for the next event of a protobuf watch, and discards it.
    pub(super) fn skip_frame(&mut self) -> Outcome<()> {
        loop {
            let length = self.read.first_chunk().map(|length| u32::from_be_bytes(*length));
            if let Some(end) = length.map(|length| 4 + length as usize)
                && end <= self.read.len()
            {
                self.read.drain(..end);
                return Ok(());
            }
            if !self.connection.chunk(&mut self.read)? {
                return Err("the watch ended".into());
            }
        }
    }

    /// Waits for the next event.
    pub(super) fn next(&mut self) -> Outcome<Value> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                return Ok(serde_json::from_slice(&line)?);
            }
            if !self.connection.chunk(&mut self.read)? {
                return Err("the watch ended".into());
            }
        }
    }
}
