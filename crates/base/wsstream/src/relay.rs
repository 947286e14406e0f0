//! Relays a streaming session between a client and a server on this machine.
//!
//! A server closes its socket after the last write, while megabytes may still be in the socket's
//! buffer. Linux discards them if the socket then receives anything, and kubectl sends a ping every
//! five seconds. So the relay answers pings itself while there is output. It forwards the others,
//! which keep the server's idle timeout from ending the session.
//!
//! The same holds for a client's last input, so the server's connection stays open after the client
//! has left.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, copy, sink, split};
use tokio::sync::mpsc;

use crate::peer::{Peer, PeerState};
use crate::{STALL_LIMIT, discard};

/// The maximum bytes of a frame that are buffered at a time.
const MAX_PIECE: u64 = 64 << 10;
/// The maximum number of pongs that wait for a client that does not read.
const MAX_PONGS: usize = 16;
/// The time without output after which pings are forwarded.
const IDLE_AFTER: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 2000 });

const WEBSOCKET_PING: u8 = 0x89;
const WEBSOCKET_PONG: u8 = 0x8a;
const MASKED: u8 = 0x80;
const MAX_CONTROL_PAYLOAD: u8 = 125;
const SPDY_PING: [u8; 8] = [0x80, 3, 0, 6, 0, 0, 0, 4];

/// The framing of an upgraded connection.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    /// RFC 6455.
    WebSocket,
    /// SPDY/3.1.
    Spdy,
}

/// Copies both ways until the client disconnects, and then waits for the server to read the rest.
///
/// # Errors
/// The output ends in the middle of a frame, or the server does not read the input of a client that
/// has disconnected.
pub async fn run(
    protocol: Protocol,
    client: impl AsyncRead + AsyncWrite + Unpin,
    mut server: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let state = PeerState::default();
    let client = Peer::new(client, &state);
    tokio::select! {
        copied = copy_until_disconnect(protocol, client, &mut server) => copied?,
        error = state.abandoned(STALL_LIMIT) => return Err(error),
    }

    // Not every server ends a session at the end of its input.
    server.shutdown().await.ok();
    tokio::time::timeout(STALL_LIMIT, discard(server)).await.ok();
    Ok(())
}

async fn copy_until_disconnect(
    protocol: Protocol,
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (from_client, to_client) = split(client);
    let (from_server, to_server) = split(server);
    let (pongs, pending_pongs) = mpsc::channel(MAX_PONGS);
    let relay = Relay { protocol, pongs, is_idle: AtomicBool::new(false) };

    let input = async {
        let mut from_client = BufReader::new(from_client);
        relay.copy_input(&mut from_client, to_server).await.ok();
        // A command may exit without reading its input. Discard further input until the client has
        // received the exit status.
        copy(&mut from_client, &mut sink()).await.ok();
    };
    let output = relay.copy_output(BufReader::new(from_server), to_client, pending_pongs);

    tokio::select! {
        () = input => Ok(()),
        Err(error) = output => Err(error),
    }
}

struct Relay {
    protocol: Protocol,
    pongs: mpsc::Sender<Vec<u8>>,
    is_idle: AtomicBool,
}

impl Relay {
    async fn copy_input(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        while let Ok(first) = from.read_u8().await {
            let frame = self.protocol.read_frame(first, &mut from).await?;

            match self.protocol.pong_for(&frame.bytes) {
                Some(pong) if !self.is_idle.load(Ordering::Relaxed) => {
                    self.pongs.try_send(pong).ok();
                }
                _ => frame.forward(&mut from, &mut to).await?,
            }
        }
        Ok(())
    }

    async fn copy_output(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        mut pongs: mpsc::Receiver<Vec<u8>>,
    ) -> io::Result<()> {
        let mut idle_timer = std::pin::pin!(tokio::time::sleep(IDLE_AFTER));
        loop {
            tokio::select! {
                biased;
                Some(pong) = pongs.recv() => {
                    to.write_all(&pong).await?;
                    to.flush().await?;
                }
                first = from.read_u8() => {
                    let Ok(first) = first else { return to.shutdown().await };
                    self.is_idle.store(false, Ordering::Relaxed);

                    let frame = self.protocol.read_frame(first, &mut from).await?;
                    frame.forward(&mut from, &mut to).await?;
                    idle_timer.as_mut().reset(tokio::time::Instant::now() + IDLE_AFTER);
                }
                () = &mut idle_timer, if !self.is_idle.load(Ordering::Relaxed) => {
                    self.is_idle.store(true, Ordering::Relaxed);
                }
            }
        }
    }
}

impl Protocol {
    /// Reads the header and the first piece of the frame that begins with the byte `first`.
    async fn read_frame(self, first: u8, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
        let mut frame = match self {
            Self::WebSocket => read_websocket_header(first, from).await?,
            Self::Spdy => read_spdy_header(first, from).await?,
        };
        frame.read_piece(from).await?;
        Ok(frame)
    }

    /// The reply to a frame, if it is a client's ping.
    fn pong_for(self, frame: &[u8]) -> Option<Vec<u8>> {
        match (self, frame) {
            (Self::WebSocket, [WEBSOCKET_PING, length, body @ ..]) => {
                let length = length.checked_sub(MASKED).filter(|it| *it <= MAX_CONTROL_PAYLOAD)?;
                let (mask, masked) = body.split_first_chunk::<4>()?;
                let payload = masked.iter().zip(mask.iter().cycle()).map(|(byte, key)| byte ^ key);
                Some([WEBSOCKET_PONG, length].into_iter().chain(payload).collect())
            }
            // A ping with an even ID is the reply to a server's ping.
            (Self::Spdy, [.., id]) if frame.starts_with(&SPDY_PING) && id % 2 == 1 => {
                Some(frame.to_vec())
            }
            _ => None,
        }
    }
}

/// A frame on its way: the bytes that were read and not yet written, and how many follow.
struct Frame {
    bytes: Vec<u8>,
    remaining: u64,
}

impl Frame {
    async fn read_piece(&mut self, from: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        let start = self.bytes.len();
        let length = self.remaining.min(MAX_PIECE);
        self.remaining -= length;

        self.bytes.resize(start + length as usize, 0);
        from.read_exact(&mut self.bytes[start..]).await.map(drop)
    }

    /// Uses one write per frame or piece, so that each gets its own TLS record. Clients that poll
    /// the socket for readability need this.
    async fn forward(
        mut self,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        while !self.bytes.is_empty() {
            to.write_all(&self.bytes).await?;
            to.flush().await?;

            self.bytes.clear();
            self.read_piece(from).await?;
        }
        Ok(())
    }
}

async fn read_spdy_header(first: u8, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let mut header = [first; 8];
    from.read_exact(&mut header[1..]).await?;

    let [.., high, middle, low] = header;
    let length = u32::from_be_bytes([0, high, middle, low]);
    Ok(Frame { bytes: header.to_vec(), remaining: length.into() })
}

/// Reads up to the mask.
async fn read_websocket_header(
    first: u8,
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<Frame> {
    let second = from.read_u8().await?;
    let mut header = vec![first, second];

    // Lengths of 126 and 127 announce a 16-bit and a 64-bit length (RFC 6455).
    let payload_length = match second & !MASKED {
        126 => {
            let length = from.read_u16().await?;
            header.extend(length.to_be_bytes());
            u64::from(length)
        }
        127 => {
            let length = from.read_u64().await?;
            header.extend(length.to_be_bytes());
            length
        }
        length => u64::from(length),
    };

    let mask_length = if second & MASKED == 0 { 0 } else { 4 };
    Ok(Frame { bytes: header, remaining: payload_length.saturating_add(mask_length) })
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{duplex, join};

    use super::*;

    /// A client's ping and its reply. The WebSocket payload and mask are from RFC 6455, 5.7.
    const PINGS: [(Protocol, &[u8], &[u8]); 2] = [
        (Protocol::WebSocket, b"\x89\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58", b"\x8a\x05Hello"),
        (Protocol::Spdy, SPDY_PING_1, SPDY_PING_1),
    ];
    const SPDY_PING_1: &[u8] = &[0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 1];

    /// Records each write separately.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.to_vec());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn frame(head: &[u8], length: usize) -> Vec<u8> {
        [head, &vec![7; length]].concat()
    }

    /// The relay runs before and after the sleep, so its timer starts and expires first.
    async fn outlast_idle_timer() {
        tokio::task::yield_now().await;
        tokio::time::sleep(IDLE_AFTER * 2).await;
        tokio::task::yield_now().await;
    }

    /// The writes to the client for a server's output.
    async fn writes_for(output: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let (pongs, pending_pongs) = mpsc::channel(1);
        let relay = Relay { protocol: Protocol::WebSocket, pongs, is_idle: AtomicBool::default() };

        let mut writes = Writes::default();
        relay.copy_output(output, &mut writes, pending_pongs).await?;
        Ok(writes.0)
    }

    #[tokio::test]
    async fn each_websocket_frame_is_written_separately() {
        let frames = [
            frame(&[0x82, 0], 0),
            frame(&[0x82, 5], 5),
            frame(&[0x82, 126, 1, 0], 256),
            frame(&[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0], 65_536),
            frame(&[0x88, 0x82, 1, 2, 3, 4], 2),
        ];
        let writes = writes_for(&frames.concat()).await.expect("whole frames");
        assert!(writes == frames, "{:?}", writes.iter().map(Vec::len).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn truncated_websocket_frame_is_an_error() {
        writes_for(&[0x82, 126, 1]).await.expect_err("half a header");
        writes_for(&[0x82, 5, 1]).await.expect_err("half a frame");
    }

    #[tokio::test]
    async fn input_of_a_disconnected_client_reaches_a_server_that_still_writes() {
        let frames = [frame(&[0x82, 100], 100), frame(&[0, 0, 0, 1, 0, 0, 0, 100], 100)];
        for (protocol, frame) in [Protocol::WebSocket, Protocol::Spdy].into_iter().zip(frames) {
            let data = frame.repeat(10);
            let (mut client, near_client) = duplex(data.len());
            let (near_server, mut server) = duplex(64);
            client.write_all(&data).await.unwrap();
            drop(client);
            let relay = tokio::spawn(run(protocol, near_client, near_server));

            server.write_all(&data).await.expect("output is discarded");
            let mut input = Vec::new();
            server.read_to_end(&mut input).await.unwrap();
            assert_eq!(input, data, "{protocol:?}");
            server.write_all(&data).await.expect("the connection is only half-closed");

            drop(server);
            relay.await.unwrap().expect("the session ends");
        }
    }

    #[tokio::test]
    async fn ping_is_answered_between_frames_while_output_is_pending() {
        let frames = [frame(&[0x82, 100], 100), frame(&[0, 0, 0, 1, 0, 0, 0, 100], 100)];
        for ((protocol, ping, pong), frame) in PINGS.into_iter().zip(frames) {
            let (mut client, near_client) = duplex(64);
            let slow_client = async move {
                outlast_idle_timer().await;
                client.write_all(ping).await.unwrap();
                outlast_idle_timer().await;

                let mut received = Vec::new();
                client.read_to_end(&mut received).await.unwrap();
                received
            };

            let output = frame.repeat(2);
            let mut input = Vec::new();
            let server = join(output.as_slice(), &mut input);
            let (_, received) = tokio::join!(run(protocol, near_client, server), slow_client);

            assert!(input.is_empty(), "{protocol:?}: the server received {input:?}");
            assert_eq!(received, [&frame, pong, &frame].concat(), "{protocol:?}");
        }
    }

    #[tokio::test]
    async fn ping_is_forwarded_to_an_idle_server() {
        for (protocol, ping, _) in PINGS {
            let (mut client, near_client) = duplex(64);
            let (near_server, mut server) = duplex(64);
            tokio::spawn(run(protocol, near_client, near_server));

            outlast_idle_timer().await;
            client.write_all(ping).await.unwrap();
            drop(client);

            let mut input = Vec::new();
            server.read_to_end(&mut input).await.unwrap();
            assert_eq!(input, ping, "{protocol:?}");
        }
    }
}
