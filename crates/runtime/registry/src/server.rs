//! The listeners, and the bridge between HTTP connections and blocking handlers.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use futures_util::future::join_all;
use futures_util::stream;
use http::header::{CONTENT_LENGTH, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use knarr_http::{LingeringBody, serve_connection};
use knarr_net::listen_on_host;
use knarr_registry_core::access::{MAX_CONNECTIONS, Writers, check_site};
use knarr_registry_core::{Code, Error, Operation};
use rustix::io::Errno;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::api::{Api, Payload, Reply, header};
use crate::client::Client;
use crate::storage::Storage;
use crate::uploads::Uploads;

/// Requests that have a thread; further ones wait.
const MAX_REQUESTS: usize = 64;
/// The longest pause in a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of a refused body is read, so that the client gets the response and not a reset.
const MAX_DISCARDED: usize = 8 << 20;
const EXPIRE_EVERY: Duration = Duration::from_secs(60);
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);
const CHUNK: usize = 1 << 18;

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// A registry that has bound its port.
pub struct Registry {
    listeners: Vec<TcpListener>,
    port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    api: Api,
    writers: Writers,
    threads: Arc<Semaphore>,
}

impl Registry {
    /// Listens on 127.0.0.1 and, if the host has it, on ::1. For port 0 the kernel picks.
    ///
    /// # Errors
    /// The port is in use on either address, or `dir` cannot be cleaned up.
    pub fn bind(port: u16, dir: PathBuf, writers: Writers) -> io::Result<Self> {
        let mut listeners = vec![listen(Ipv4Addr::LOCALHOST.into(), port)?];
        let port = listeners[0].local_addr()?.port();
        match listen(Ipv6Addr::LOCALHOST.into(), port) {
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {}
            listener => listeners.push(listener?),
        }
        let api = Api { storage: Storage::open(dir)?, uploads: Uploads::default() };
        let threads = Arc::new(Semaphore::new(MAX_REQUESTS));
        Ok(Self { listeners, port, shared: Arc::new(Shared { api, writers, threads }) })
    }

    /// The bound port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Serves until it is dropped.
    pub async fn serve(self) {
        let expire = async {
            loop {
                sleep(EXPIRE_EVERY).await;
                let shared = self.shared.clone();
                spawn_blocking(move || shared.api.uploads.expire(Instant::now())).await.ok();
            }
        };
        let accept = join_all(self.listeners.iter().map(|it| accept(it, &self.shared)));
        tokio::select! {
            _ = accept => {}
            () = expire => {}
        }
    }
}

fn listen(ip: IpAddr, port: u16) -> io::Result<TcpListener> {
    let address = SocketAddr::new(ip, port);
    listen_on_host(address).map_err(|error| {
        let lacks_family = Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT);
        let kind = if lacks_family { ErrorKind::AddrNotAvailable } else { error.kind() };
        io::Error::new(kind, format!("failed to listen on {address}: {error}"))
    })
}

async fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    let mut connections = JoinSet::new();
    let mut users = HashMap::new();

    loop {
        // At the limit, further connections wait in the listener's backlog.
        let accepted = tokio::select! {
            Some(ended) = connections.join_next_with_id() => {
                users.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
                continue;
            }
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "failed to accept a connection to the registry");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let Ok(server) = stream.set_nodelay(true).and_then(|()| stream.local_addr()) else {
            continue;
        };
        let client = Client::new(peer, server);
        let uid = client.uid();
        if shared.writers.admits(uid, users.values().copied()) {
            let task = connections.spawn(serve(stream, Arc::new(client), shared.clone()));
            users.insert(task.id(), uid);
        } else {
            debug!(uid, "closing a connection to the registry: its user has too many");
        }
    }
}

async fn serve(stream: TcpStream, client: Arc<Client>, shared: Arc<Shared>) {
    let handle = move |request| handle(request, client.clone(), shared.clone());
    if let Err(error) = serve_connection(stream, handle, std::future::pending()).await {
        debug!(%error, "a connection to the registry failed");
    }
}

async fn handle(
    request: Request<LingeringBody>,
    client: Arc<Client>,
    shared: Arc<Shared>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let (send, frames) = mpsc::channel(4);
    let thread = shared.threads.clone().acquire_owned().await;
    let reply = spawn_blocking(move || {
        let _thread = thread;
        shared.respond(&head, &client, BodyReader { frames, rest: Bytes::new(), has_ended: false })
    });

    forward(body, send).await;
    let reply = reply.await.unwrap_or_else(|error| Err(Code::Storage.with(error)));
    response(reply.unwrap_or_else(Reply::from))
}

impl Shared {
    fn respond(&self, head: &Parts, client: &Client, body: BodyReader) -> Result<Reply, Error> {
        let Parts { method, uri, headers, .. } = head;
        let host = uri.authority().map(|it| it.as_str()).or(header(headers, HOST));
        check_site(host.unwrap_or_default(), header(headers, ORIGIN))?;
        let operation = Operation::parse(method.as_str(), uri.path(), uri.query().unwrap_or(""))?;
        if !operation.is_read() {
            client.check(self.writers)?;
        }
        match operation {
            Operation::Ping => Ok(Reply::json(200, "{}".to_owned())),
            Operation::Catalog(page) => self.api.catalog(&page),
            Operation::On(name, action) => self.api.run(&name, action, headers, body),
        }
    }
}

/// Sends a body's data to a [`BodyReader`], and `None` if it is complete.
async fn forward(mut body: LingeringBody, send: mpsc::Sender<Option<Bytes>>) {
    let mut discarded = 0;
    while discarded < MAX_DISCARDED {
        let data = match timeout(BODY_TIMEOUT, body.frame()).await {
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Ok(None) => return drop(send.send(None).await),
            Ok(Some(Err(_))) | Err(_) => return,
        };
        let length = data.len();
        if send.send(Some(data)).await.is_err() {
            discarded += length;
        }
    }
}

/// A request's body, for a blocking thread.
struct BodyReader {
    frames: mpsc::Receiver<Option<Bytes>>,
    rest: Bytes,
    has_ended: bool,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() && !self.has_ended {
            let truncated = || io::Error::other("the request's body is truncated, or timed out");
            let data = self.frames.blocking_recv().ok_or_else(truncated)?;
            self.has_ended = data.is_none();
            self.rest = data.unwrap_or_default();
        }
        let count = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

fn response(Reply { status, headers, payload }: Reply) -> Response<Body> {
    let (length, body) = match payload {
        Payload::Bytes(bytes) => (bytes.len() as u64, Full::from(bytes).boxed_unsync()),
        Payload::File(file, length) => (length, file_body(file, length)),
    };
    let head = Response::builder().status(status).header(CONTENT_LENGTH, length);
    let head = head.header("docker-distribution-api-version", "registry/2.0");
    let head = head.header(X_CONTENT_TYPE_OPTIONS, "nosniff");
    let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
    head.body(body).unwrap_or_else(|error| response(Code::Storage.with(error).into()))
}

/// After a read error the body is shorter than its `Content-Length`, which the client notices.
fn file_body(file: std::fs::File, length: u64) -> Body {
    let chunks = stream::unfold(tokio::fs::File::from_std(file).take(length), async |mut file| {
        let mut chunk = Vec::with_capacity(CHUNK);
        let count = file.read_buf(&mut chunk).await.map_err(crate::storage_error).ok()?;
        (count > 0).then(|| (Ok(Frame::data(chunk.into())), file))
    });
    StreamBody::new(chunks).boxed_unsync()
}
