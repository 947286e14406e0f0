//! An in-process gateway, with endpoints that run on threads.

pub mod frames;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{BufRead, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use knarr_gateway::{
    Capacity, Config, Current, KeyPair, Listeners, Model, Sockets, has_certificate, read_key_pair,
};
use knarr_gateway_core::Kind;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Change;
use tokio::runtime::Runtime;

pub const PATIENCE: Duration = Duration::from_secs(60);
pub const CAPACITY: Capacity = Capacity { descriptors: 4096, memory_bytes: 1 << 30 };

/// The gateway's model and its router.
struct State {
    model: Model<KeyPair>,
    listeners: Listeners,
    sockets: Sockets,
}

/// A gateway with a Gateway `g` in the namespace `a`.
pub struct Gateway {
    runtime: Runtime,
    current: Current,
    state: Mutex<State>,
    ports: BTreeMap<&'static str, u16>,
}

/// A port that stays bound without listening, so that the kernel gives it to no other test.
pub fn free_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    Box::leak(Box::new(socket)).local_addr().unwrap().port()
}

/// A port below the range from which the kernel serves other tests' UDP sockets. A TCP socket
/// reserves the number.
fn free_udp_port() -> u16 {
    let reserve =
        |port| std::net::TcpListener::bind(("0.0.0.0", port)).map(Box::new).map(Box::leak);
    (20_000..32_000).find(|port| reserve(*port).is_ok()).unwrap()
}

impl Gateway {
    pub fn new() -> Self {
        Self::with(Config::default(), CAPACITY)
    }

    pub fn with(config: Config, capacity: Capacity) -> Self {
        let runtime = Runtime::new().unwrap();
        let current = Current::default();
        let sockets = Sockets::new(current.clone(), &["127.0.0.9/32".parse().unwrap()], capacity);
        let model = Model::new(config, read_key_pair, has_certificate);
        let state = Mutex::new(State { model, listeners: Listeners::default(), sockets });
        let ports = [("http", free_port()), ("tcp", free_port()), ("udp", free_udp_port())].into();
        let gateway = Self { runtime, current, state, ports };

        gateway.apply_object(
            Kind::GatewayClass,
            "knarr",
            json!({"spec": {"controllerName": "knarr.io/gateway"}}),
        );
        let listeners = gateway.ports.iter().map(
            |(name, port)| json!({"name": name, "port": port, "protocol": name.to_uppercase()}),
        );
        let spec = json!({"gatewayClassName": "knarr", "listeners": listeners.collect::<Vec<_>>()});
        gateway.apply_object(Kind::Gateway, "g", json!({"spec": spec}));
        gateway
    }

    pub fn traffic(&self) -> knarr_gateway::TrafficLink {
        self.state.lock().unwrap().sockets.traffic()
    }

    pub fn port(&self, name: &str) -> u16 {
        self.ports[name]
    }

    pub fn apply_object(&self, kind: Kind, name: &str, object: Value) {
        let is_class = matches!(kind, Kind::GatewayClass | Kind::IngressClass);
        let namespace = if is_class { "" } else { "a" };
        self.apply_object_in(namespace, kind, name, object);
    }

    pub fn apply_object_in(&self, namespace: &str, kind: Kind, name: &str, mut object: Value) {
        object["metadata"]["name"] = name.into();
        object["metadata"]["namespace"] = namespace.into();
        let bytes = Bytes::from(serde_json::to_vec(&object).unwrap());
        let mut state = self.state.lock().unwrap();
        let State { model, listeners, sockets } = &mut *state;
        model.apply(kind, &Change::Put(bytes, 1)).unwrap();
        self.current.store(Arc::new(model.router()));

        self.runtime.block_on(async {
            listeners.follow(&self.current.load());
            sockets.serve(&listeners.bound).await.unwrap();
        });
        assert!(listeners.taken.is_empty(), "{:?}", listeners.taken);
    }

    /// An object with this `spec`, in YAML.
    pub fn put(&self, kind: Kind, name: &str, spec: &str) {
        let spec: Value = serde_saphyr::from_str(spec).unwrap();
        self.apply_object(kind, name, json!({"spec": spec}));
    }

    /// A Service with port 80 and these endpoints.
    pub fn service(&self, name: &str, endpoints: &[SocketAddr]) {
        let protocol = if name == "udp" { "UDP" } else { "TCP" };
        let ports = json!([{"port": 80, "protocol": protocol}]);
        self.apply_object(Kind::Service, name, json!({"spec": {"ports": ports}}));
        for (at, endpoint) in endpoints.iter().enumerate() {
            let labels = json!({"kubernetes.io/service-name": name});
            let slice = json!({"metadata": {"labels": labels},
                "ports": [{"port": endpoint.port(), "protocol": protocol}],
                "endpoints": [{"addresses": [endpoint.ip()],
                    "targetRef": {"uid": endpoint.port().to_string()}}]});
            self.apply_object(Kind::EndpointSlice, &format!("{name}-{at}"), slice);
        }
    }

    pub fn connect(&self) -> TcpStream {
        self.connect_to("http")
    }

    pub fn connect_to(&self, name: &str) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", self.port(name))).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }

    /// Sends a raw request, and returns all that is received until the connection closes.
    pub fn ask(&self, request: &str) -> String {
        answer(self.connect(), request)
    }

    /// Like [`Self::ask`], for a GET with extra header lines.
    pub fn get(&self, path: &str, headers: &str) -> String {
        self.ask(&format!("GET {path} HTTP/1.1\r\nHost: h\r\n{headers}Connection: close\r\n\r\n"))
    }

    /// Like [`Self::ask`], from another local address.
    pub fn ask_from(&self, address: &str, request: &str) -> String {
        answer(self.connect_from(address, "http"), request)
    }

    pub fn connect_from(&self, address: &str, listener: &str) -> TcpStream {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(format!("{address}:0").parse().unwrap()).unwrap();
        let to = ([127, 0, 0, 1], self.port(listener)).into();
        let stream = self.runtime.block_on(socket.connect(to)).unwrap().into_std().unwrap();
        stream.set_nonblocking(false).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }

    /// Begins a drain, which goes on in the background.
    pub fn drain(&self) -> tokio::task::JoinHandle<()> {
        let unused = Sockets::new(Current::default(), &[], CAPACITY);
        let mut state = self.state.lock().unwrap();
        state.listeners = Listeners::default();
        self.runtime.spawn(std::mem::replace(&mut state.sockets, unused).drain(PATIENCE))
    }

    /// Makes a gRPC call. Returns the response body and its `grpc-status`.
    pub fn call(&self, path: &str, body: &str) -> (String, Option<String>) {
        self.http2("POST", path, body)
    }

    /// Like [`Self::call`], with any HTTP method.
    pub fn http2(&self, method: &str, path: &str, body: &str) -> (String, Option<String>) {
        let port = self.port("http");
        let path = path.to_owned();
        let body = body.to_owned();
        self.runtime.block_on(async move {
            let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let io = TokioIo::new(stream);
            let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
            let (mut sender, connection) = handshake.unwrap();
            tokio::spawn(connection);

            let request = Request::builder().method(method).uri(format!("http://h{path}"));
            let request = request.header("te", "trailers");
            let request = request.body(Full::new(Bytes::from(body))).unwrap();
            let answer = sender.send_request(request).await.unwrap();

            let collected = answer.into_body().collect().await.unwrap();
            let status = collected.trailers().and_then(|trailers| trailers.get("grpc-status"));
            let status = status.map(|status| status.to_str().unwrap().to_owned());
            (String::from_utf8(collected.to_bytes().to_vec()).unwrap(), status)
        })
    }
}

/// Sends a request, and reads until the connection closes.
fn answer(mut stream: TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).ok();
    String::from_utf8_lossy(&answer).replace('\r', "")
}

/// Starts an endpoint that runs `serve` on each connection.
pub fn endpoint(mut serve: impl FnMut(&mut TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            serve(&mut stream.unwrap());
        }
    });
    address
}

/// Reads a message's header lines, up to the empty one.
pub fn read_head(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") && stream.read(&mut byte).is_ok_and(|length| length == 1) {
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

/// Starts an endpoint that echoes each request's head.
pub fn echo() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();

    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || {
                loop {
                    let head = read_head(&mut stream);
                    if head.is_empty() {
                        return;
                    }

                    let length = head.len();
                    let head =
                        format!("served-by: {address}\r\ncontent-length: {length}\r\n\r\n{head}");
                    let answer = format!("HTTP/1.1 200 OK\r\n{head}");
                    stream.write_all(answer.as_bytes()).ok();
                }
            });
        }
    });
    address
}

/// Reads one response from a connection that stays open.
pub fn read_answer(reader: &mut impl BufRead) -> String {
    let mut answer = String::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        if let Some(number) = line.to_ascii_lowercase().strip_prefix("content-length: ") {
            length = number.trim().parse().unwrap();
        }
        answer.push_str(&line);
        if line.trim().is_empty() {
            break;
        }
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    answer + &String::from_utf8_lossy(&body)
}

/// Starts an HTTP/2-only endpoint that echoes the request body, with a trailer.
pub fn grpc() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();

    std::thread::spawn(move || {
        Runtime::new().unwrap().block_on(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let serve = service_fn(|request: Request<Incoming>| async move {
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    let mut trailers = HeaderMap::new();
                    trailers.insert("grpc-status", "7".parse().unwrap());
                    let trailers = async move { Some(Ok::<_, Infallible>(trailers)) };
                    Ok::<_, Infallible>(Response::new(Full::new(body).with_trailers(trailers)))
                });

                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), serve));
            }
        });
    });
    address
}

/// Starts an HTTP/2-only endpoint that runs `serve` on each stream.
pub fn http2_endpoint<F: Future<Output = ()> + Send + 'static>(
    serve: impl Fn(Request<RecvStream>, SendResponse<Bytes>) -> F + Clone + Send + 'static,
) -> SocketAddr {
    let runtime = Runtime::new().unwrap();
    endpoint(move |stream| {
        let stream = stream.try_clone().unwrap();
        stream.set_nonblocking(true).unwrap();
        let serve = serve.clone();

        runtime.spawn(async move {
            let stream = tokio::net::TcpStream::from_std(stream).unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((request, respond))) = connection.accept().await {
                tokio::spawn(serve(request, respond));
            }
        });
    })
}

/// Opens an HTTP/2 connection to the gateway.
pub async fn http2_client(gateway: &Gateway) -> SendRequest<Bytes> {
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", gateway.port("http"))).await;
    let (sender, connection) = h2::client::handshake(stream.unwrap()).await.unwrap();
    tokio::spawn(connection);
    sender
}
