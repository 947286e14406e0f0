//! DNS over TLS to upstream servers (RFC 7858). A connection is reused, for one query at a time.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use knarr_dns_core::Query;
use knarr_os::sync::lock;
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;

use crate::resolvers::Server;
use crate::tcp;

/// The idle timeout of a connection, as in CoreDNS.
const IDLE: Duration = Duration::from_secs(10);
/// The maximum number of idle connections.
const MAX_IDLE: usize = 64;

type Stream = TlsStream<TcpStream>;

/// The connection pool for DNS over TLS.
pub(crate) struct TlsServers {
    connector: TlsConnector,
    /// Each idle connection with its server and its last use, most recent last.
    idle: Mutex<Vec<(Server, Instant, Stream)>>,
}

impl TlsServers {
    pub(crate) fn new(config: Arc<ClientConfig>) -> Self {
        Self { connector: config.into(), idle: Mutex::default() }
    }

    /// Queries a server, whose certificate must be for `name`.
    pub(crate) async fn exchange(
        &self,
        query: &Query,
        server: &Server,
        name: &ServerName<'static>,
    ) -> io::Result<Vec<u8>> {
        // The server may have closed an idle connection, so a failure on one is retried.
        while let Some(stream) = self.idle(server) {
            if let Ok(answer) = self.ask(query, server, stream).await {
                return Ok(answer);
            }
        }

        let stream = TcpStream::connect(server.address).await?;
        stream.set_nodelay(true)?;
        let stream = self.connector.connect(name.clone(), stream).await?;
        self.ask(query, server, stream).await
    }

    fn idle(&self, server: &Server) -> Option<Stream> {
        let mut idle = lock(&self.idle);
        idle.retain(|(_, since, _)| since.elapsed() < IDLE);
        let at = idle.iter().rposition(|(with, ..)| with == server)?;
        Some(idle.remove(at).2)
    }

    async fn ask(&self, query: &Query, server: &Server, mut stream: Stream) -> io::Result<Vec<u8>> {
        tcp::write(&mut stream, &query.bytes()).await?;
        stream.flush().await?;
        let answer = tcp::read(&mut stream).await?;
        if !query.is_answered_by(&answer) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut idle = lock(&self.idle);
        if idle.len() == MAX_IDLE {
            idle.remove(0);
        }
        idle.push((server.clone(), Instant::now(), stream));
        Ok(answer)
    }
}
