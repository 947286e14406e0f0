//! Reads the first bytes of a connection for the PROXY protocol header and the TLS server name
//! (SNI). The bytes are read once and replayed to the next handler.

use std::io::Cursor;
use std::net::SocketAddr;

use bytes::{Buf, BufMut, BytesMut};
use knarr_gateway_core::{ProxyHeader, proxy_header};
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, Chain, Join, join};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;

use crate::resets::{ResetOnDrop, ResettingWriter};
use crate::small_writes::SmallWrites;

/// The maximum number of bytes read before routing: the largest TLS ClientHello.
const MAX_OPENING: usize = 16 << 10;
/// The read size, usually enough for the first packet.
const READ_SIZE: usize = 2 << 10;

/// A connection whose already read bytes are replayed.
pub(crate) type Replayed =
    Join<Chain<Cursor<BytesMut>, OwnedReadHalf>, SmallWrites<ResettingWriter>>;

/// A connection, and what has been read of it.
pub(crate) struct Opening {
    stream: TcpStream,
    read: BytesMut,
    pub(crate) reset: ResetOnDrop,
}

impl Opening {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self { stream, read: BytesMut::new(), reset: ResetOnDrop::default() }
    }

    /// The connection with all read bytes replayed, except a PROXY protocol header.
    pub(crate) fn replay(self) -> Replayed {
        let (reader, writer) = self.stream.into_split();
        let writer = ResettingWriter::new(writer, self.reset);
        join(AsyncReadExt::chain(Cursor::new(self.read), reader), SmallWrites(writer))
    }

    /// Reads more bytes; `None` at the end of the stream or at the size limit.
    async fn read_more(&mut self) -> Option<()> {
        let room = MAX_OPENING - self.read.len();
        self.read.reserve(room.min(READ_SIZE));
        let count = self.stream.read_buf(&mut (&mut self.read).limit(room)).await.ok()?;
        (count > 0).then_some(())
    }

    /// Consumes the PROXY protocol header, and returns its client address, if it has one.
    pub(crate) async fn balanced_client(&mut self) -> Option<Option<SocketAddr>> {
        loop {
            self.read_more().await?;
            match proxy_header(&self.read) {
                ProxyHeader::Complete(length, client) => {
                    self.read.advance(length);
                    return Some(client);
                }
                ProxyHeader::Incomplete => {}
                ProxyHeader::Invalid => return None,
            }
        }
    }

    /// The SNI of a TLS client; empty if there is none.
    pub(crate) async fn server_name(&mut self) -> Option<String> {
        let mut acceptor = Acceptor::default();
        let mut seen = 0;
        loop {
            while seen < self.read.len() {
                seen += acceptor.read_tls(&mut &self.read[seen..]).ok()?;
                if let Some(accepted) = acceptor.accept().ok()? {
                    let hello = accepted.client_hello();
                    return Some(hello.server_name().unwrap_or_default().to_ascii_lowercase());
                }
            }
            self.read_more().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Future, poll_fn};
    use std::pin::pin;
    use std::sync::Arc;
    use std::time::Duration;

    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    async fn connection() -> (TcpStream, Opening) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let client = TcpStream::connect(listener.local_addr().expect("bound")).await;
        let (server, _) = listener.accept().await.expect("it connects");
        (client.expect("it connects"), Opening::new(server))
    }

    fn hello() -> Vec<u8> {
        let config = ClientConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty());
        let config = Arc::new(config.with_no_client_auth());
        let name = "H.example".try_into().expect("a name");
        let mut hello = Vec::new();
        let mut client = ClientConnection::new(config, name).expect("it begins");
        client.write_tls(&mut hello).expect("there is room");
        hello
    }

    #[tokio::test]
    async fn preread_bytes_after_the_proxy_header_are_replayed() {
        let (mut client, mut opening) = connection().await;
        let sent = [b"PROXY TCP4 192.0.2.7 192.0.2.8 4000 443\r\n", &*hello(), b"more"].concat();
        let whole = sent.clone();
        let writer = tokio::spawn(async move {
            for part in whole.chunks(50) {
                client.write_all(part).await.expect("it is read");
                tokio::task::yield_now().await;
            }
        });

        let client = opening.balanced_client().await.expect("a header");
        assert_eq!(client, Some("192.0.2.7:4000".parse().expect("an address")));
        assert_eq!(opening.server_name().await.as_deref(), Some("h.example"));

        let mut rest = Vec::new();
        opening.replay().read_to_end(&mut rest).await.expect("it ends");
        assert!(sent.ends_with(&rest) && rest.len() == hello().len() + 4, "{}", rest.len());
        writer.await.expect("all is sent");
    }

    #[tokio::test]
    async fn stalled_client_hello_is_awaited_without_busy_polling() {
        let (mut client, mut opening) = connection().await;
        client.write_all(&hello()[..1]).await.expect("it is read");
        let mut name = pin!(opening.server_name());
        let mut looks = 0;
        let waits = poll_fn(|context| {
            looks += 1;
            name.as_mut().poll(context)
        });
        // Short timeout: it must expire.
        assert!(tokio::time::timeout(Duration::from_millis(200), waits).await.is_err());
        assert!(looks <= 3, "looked {looks} times");
    }

    #[tokio::test]
    async fn oversized_client_hello_is_not_buffered_beyond_the_limit() {
        let (mut client, mut opening) = connection().await;
        let begin = [22, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff, 3, 3];
        let sender = tokio::spawn(async move {
            client.write_all(&begin).await.expect("it is read");
            while client.write_all(&[0; 1024]).await.is_ok() {}
        });
        assert_eq!(opening.server_name().await, None);
        assert!(opening.read.len() <= MAX_OPENING);
        drop(opening);
        sender.await.expect("it ends");
    }
}
