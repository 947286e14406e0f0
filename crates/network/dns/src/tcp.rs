//! DNS over TCP: two bytes of length before each message (RFC 7766).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use knarr_dns_core::Query;
use knarr_handover::Listener;
use knarr_pool::Pool;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::answerer::Answerer;

/// The time in which a client must send a query, or read a response.
const IDLE: Duration = Duration::from_secs(10);
const MAX_CONNECTIONS: usize = 512;
const MAX_PER_CLIENT: usize = 128;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(crate) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend_from_slice(message);
    stream.write_all(&framed).await
}

/// Queries a server over TCP.
pub(crate) async fn exchange(query: &Query, server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write(&mut stream, &query.bytes()).await?;
    read(&mut stream).await
}

pub(crate) fn pool() -> Pool<IpAddr> {
    Pool::new("dns_connections", "DNS connections of a client; closing new ones", MAX_CONNECTIONS)
}

pub(crate) async fn serve(answerer: Arc<Answerer>, listener: Listener) {
    let slots = &answerer.connections;
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let Some(slot) = slots.acquire(client.ip(), MAX_PER_CLIENT) else { continue };
                let answerer = answerer.clone();
                drop(tokio::spawn(async move {
                    // A client that disconnects is not an error.
                    serve_connection(&answerer, stream, client).await.ok();
                    drop(slot);
                }));
            }
            // Most likely out of file descriptors, so wait for connections to close.
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn serve_connection(
    answerer: &Answerer,
    mut stream: TcpStream,
    client: SocketAddr,
) -> io::Result<()> {
    loop {
        let message = timeout(IDLE, read(&mut stream)).await??;
        if let Some(reply) = answerer.answer(&message, client.ip(), Some(u16::MAX.into())).await {
            timeout(IDLE, write(&mut stream, &reply)).await??;
        }
    }
}
