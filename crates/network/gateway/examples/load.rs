//! Benchmarks keep-alive requests to an nginx backend, through the gateway and through Debian's
//! nginx as a reverse proxy. Usage: `load ROUNDS [CASE]`, or `cargo xtask bench gateway`. Needs
//! nginx and openssl.
//!
//! Only the proxy's CPU time is compared, because the client and the backend share the same CPUs.
#![allow(clippy::print_stdout, reason = "it reports to whoever runs it")]

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use knarr_gateway::{
    Capacity, Config, Current, Listeners, Model, Sockets, has_certificate, read_key_pair,
};
use knarr_gateway_core::Kind;
use knarr_reconcile_core::Change;
use rustls::pki_types::ServerName;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The same allocator as the server's.
#[global_allocator]
static ALLOCATOR: knarr_allocator::ByRole = knarr_allocator::ByRole("pod-shim");

const CONNECTIONS: usize = 64;
const ROUND: Duration = Duration::from_secs(1);
/// The ports of the endpoint, and of HTTP and HTTPS for each proxy.
const ENDPOINT: u16 = 18000;
const OURS: [u16; 2] = [18001, 18002];
const THEIRS: [u16; 2] = [18003, 18004];
/// The port of the gateway's Ingress of class nginx.
const INGRESS: u16 = 18005;
const SMALL: Resource = Resource { path: "/some/path", bytes: "hello\n".len() };
const LARGE: Resource = Resource { path: "/large", bytes: 1 << 20 };
const CASES: [Case; 6] = [
    Case { name: "http", protocol: Protocol::Http, resource: SMALL, port: OURS[0] },
    Case { name: "https", protocol: Protocol::Https, resource: SMALL, port: OURS[1] },
    Case { name: "http2", protocol: Protocol::Http2, resource: SMALL, port: OURS[1] },
    Case { name: "class-nginx", protocol: Protocol::Http, resource: SMALL, port: INGRESS },
    Case { name: "large-http", protocol: Protocol::Http, resource: LARGE, port: OURS[0] },
    Case { name: "large-https", protocol: Protocol::Https, resource: LARGE, port: OURS[1] },
];
/// Clock ticks of `/proc/PID/stat` in a second.
const TICKS: f64 = 100.0;

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone, Copy, PartialEq)]
enum Protocol {
    Http,
    Https,
    /// With TLS.
    Http2,
}

#[derive(Clone, Copy)]
struct Resource {
    path: &'static str,
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    protocol: Protocol,
    resource: Resource,
    port: u16,
}

/// A process that is killed with its children when this is dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        Command::new("kill").arg(self.0.id().to_string()).status().ok();
        self.0.wait().ok();
    }
}

impl Server {
    /// The CPU seconds of the process and its children.
    fn time(&self) -> f64 {
        let server_pid = self.0.id().to_string();
        let children = fs::read_to_string(format!("/proc/{server_pid}/task/{server_pid}/children"));
        let children = children.unwrap_or_default();
        let ticks = |pid: &str| -> f64 {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            let after_name = stat.rsplit(") ").next().unwrap_or_default().to_owned();
            after_name.split(' ').skip(11).take(2).filter_map(|t| t.parse::<f64>().ok()).sum()
        };
        (ticks(&server_pid) + children.split_whitespace().map(ticks).sum::<f64>()) / TICKS
    }
}

fn nginx(dir: &Path, name: &str, http: &str) -> Outcome<Server> {
    let file = dir.join(name);
    let text = format!(
        "daemon off; pid {0}.pid; error_log {0}.log; worker_processes auto;\n\
         events {{ worker_connections 4096; }}\nhttp {{ access_log off; keepalive_requests \
         1000000000;\n{http}\n}}\n",
        file.display()
    );
    fs::write(&file, text)?;
    let mut command = Command::new("/usr/sbin/nginx");
    Ok(Server(command.arg("-c").arg(&file).stderr(Stdio::null()).spawn()?))
}

/// The gateway, in a process of its own: `load serve DIR`.
fn serve(dir: &Path) -> Outcome<()> {
    let file = |name| -> Outcome<String> { Ok(STANDARD.encode(fs::read(dir.join(name))?)) };
    let cert = file("cert.pem")?;
    let key = file("key.pem")?;
    let [http, https] = OURS;

    let config = Config { http_port: INGRESS, ..Config::default() };
    let mut model = Model::new(config, read_key_pair, has_certificate);
    let objects = [
        (
            Kind::GatewayClass,
            r#""name":"knarr"},"spec":{"controllerName":"knarr.io/gateway"}"#.into(),
        ),
        (Kind::Secret, format!(r#""name":"s"}},"data":{{"tls.crt":"{cert}","tls.key":"{key}"}}"#)),
        (
            Kind::Gateway,
            format!(
                r#""name":"g"}},"spec":{{"gatewayClassName":"knarr","listeners":[
            {{"name":"a","port":{http},"protocol":"HTTP"}},{{"name":"b","port":{https},
            "protocol":"HTTPS","tls":{{"certificateRefs":[{{"name":"s"}}]}}}}]}}"#
            ),
        ),
        (Kind::Service, r#""name":"s"},"spec":{"ports":[{"port":80}]}"#.into()),
        (
            Kind::EndpointSlice,
            format!(
                r#""name":"s","labels":{{"kubernetes.io/service-name":"s"}}}},"ports":[{{"port":
            {ENDPOINT}}}],"endpoints":[{{"addresses":["127.0.0.1"]}}]"#
            ),
        ),
        (Kind::IngressClass, r#""name":"nginx"},"spec":{"controller":"knarr.io/gateway"}"#.into()),
        (
            Kind::Ingress,
            r#""name":"i"},"spec":{"ingressClassName":"nginx","rules":[{"host":"bench.example",
            "http":{"paths":[{"path":"/","pathType":"Prefix",
            "backend":{"service":{"name":"s","port":{"number":80}}}}]}}]}"#
                .into(),
        ),
        (
            Kind::HttpRoute,
            r#""name":"r"},"spec":{"parentRefs":[{"name":"g"}],"hostnames":
            ["bench.example"],"rules":[{"backendRefs":[{"name":"s","port":80}]}]}"#
                .into(),
        ),
    ];

    for (kind, rest) in objects {
        let text: String = format!(r#"{{"metadata":{{{rest}}}"#);
        model.apply(kind, &Change::Put(text.into(), 1))?;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let current = Current::default();
        current.store(Arc::new(model.router()));
        let capacity = Capacity { descriptors: 4096, memory_bytes: 1 << 30 };
        let mut sockets = Sockets::new(current, &[], capacity);
        let mut listeners = Listeners::default();
        listeners.follow(&model.router());
        assert!(listeners.taken.is_empty(), "ports are taken: {:?}", listeners.taken);
        sockets.serve(&listeners.bound).await.expect("the workers start");
        std::future::pending::<()>().await;
    });
    Ok(())
}

/// Sends HTTP/1.1 requests on a connection until `end`, and returns their latencies.
async fn ask<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    Resource { path, bytes }: Resource,
    end: Instant,
) -> Outcome<Vec<Duration>> {
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: bench.example\r\nUser-Agent: load\r\nAccept: */*\r\n\r\n"
    );
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    let mut body = vec![0; bytes];
    let mut times = Vec::new();

    while Instant::now() < end {
        let began = Instant::now();
        stream.write_all(request.as_bytes()).await?;

        head.clear();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        if !head.starts_with("HTTP/1.1 200") {
            return Err(format!("unexpected response: {head}").into());
        }
        stream.read_exact(&mut body).await?;
        times.push(began.elapsed());
    }
    Ok(times)
}

/// As [`ask`], with one HTTP/2 stream at a time.
async fn ask_http2<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    Resource { path, bytes }: Resource,
    end: Instant,
) -> Outcome<Vec<Duration>> {
    let (mut sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(connection);
    let mut times = Vec::new();

    while Instant::now() < end {
        let began = Instant::now();
        let request = Request::get(format!("https://bench.example{path}"));
        let request = request.header("user-agent", "load").header("accept", "*/*").body(())?;
        sender = sender.ready().await?;
        let mut response = sender.send_request(request, true)?.0.await?;

        let mut received = 0;
        while let Some(data) = response.body_mut().data().await {
            let length = data?.len();
            received += length;
            response.body_mut().flow_control().release_capacity(length)?;
        }
        if response.status() != 200 || received != bytes {
            return Err(format!("unexpected response: {response:?}").into());
        }
        times.push(began.elapsed());
    }
    Ok(times)
}

async fn round(case: Case, mut tls: ClientConfig) -> Outcome<Vec<Duration>> {
    if case.protocol == Protocol::Http2 {
        tls.alpn_protocols.push(b"h2".into());
    }
    let tls = TlsConnector::from(Arc::new(tls));
    let name = ServerName::try_from("bench.example")?;
    let secure = |stream| tls.connect(name.clone(), stream);

    let end = Instant::now() + ROUND;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..CONNECTIONS {
        let stream = TcpStream::connect(("127.0.0.1", case.port)).await?;
        stream.set_nodelay(true)?;
        match case.protocol {
            Protocol::Http => clients.spawn(ask(stream, case.resource, end)),
            Protocol::Https => clients.spawn(ask(secure(stream).await?, case.resource, end)),
            Protocol::Http2 => clients.spawn(ask_http2(secure(stream).await?, case.resource, end)),
        };
    }

    let mut times = Vec::new();
    while let Some(done) = clients.join_next().await {
        times.extend(done??);
    }
    times.sort();
    Ok(times)
}

fn main() -> Outcome<()> {
    let args: Vec<String> = std::env::args().collect();
    if args[1] == "serve" {
        return serve(Path::new(&args[2]));
    }
    let dir = std::env::temp_dir().join(format!("knarr-load-{}", std::process::id()));
    fs::create_dir_all(&dir)?;
    let result = compare(&dir, args[1].parse()?, args.get(2).map(String::as_str));
    fs::remove_dir_all(&dir)?;
    result
}

fn compare(dir: &Path, rounds: usize, only: Option<&str>) -> Outcome<()> {
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 1".split(' '));
    openssl.args(["-subj", "/CN=bench.example", "-addext", "subjectAltName=DNS:bench.example"]);
    openssl.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
    openssl.args(["-out", "cert.pem", "-keyout", "key.pem"]).current_dir(dir).stderr(Stdio::null());
    openssl.status()?;

    let answer = "default_type text/plain; return 200 \"hello\\n\";";
    fs::write(dir.join("large"), vec![b'x'; LARGE.bytes])?;
    let endpoint = format!(
        "server {{ listen 127.0.0.1:{ENDPOINT}; location / {{ {answer} }} \
         location = /large {{ sendfile on; root {}; }} }}",
        dir.display()
    );
    let _endpoint = nginx(dir, "endpoint", &endpoint)?;

    // With its default buffers, nginx is half as fast for large bodies.
    let [http, https] = THEIRS;
    let proxy = format!(
        "upstream e {{ server 127.0.0.1:{ENDPOINT}; keepalive 256; keepalive_requests \
         1000000000; }}\n\
         server {{ listen 127.0.0.1:{http}; listen 127.0.0.1:{https} ssl http2; ssl_certificate \
         {0}/cert.pem; ssl_certificate_key {0}/key.pem; \
         proxy_http_version 1.1; proxy_set_header Connection \"\"; proxy_set_header Host $host; \
         proxy_set_header X-Forwarded-For $remote_addr; location / {{ proxy_pass http://e; }} \
         location = /large {{ proxy_pass http://e; proxy_buffering off; proxy_buffer_size 64k; \
         proxy_buffers 4 64k; }} }}",
        dir.display()
    );
    let theirs = nginx(dir, "proxy", &proxy)?;

    let mut command = Command::new(std::env::current_exe()?);
    let ours = Server(command.arg("serve").arg(dir).spawn()?);
    std::thread::sleep(Duration::from_secs(1));

    let mut roots = RootCertStore::empty();
    roots.add(rustls::pki_types::CertificateDer::from_pem_file(dir.join("cert.pem"))?)?;
    let provider = rustls::crypto::aws_lc_rs::default_provider().into();
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let tls = config.with_root_certificates(roots).with_no_client_auth();

    let runtime = tokio::runtime::Runtime::new()?;
    for _ in 0..rounds {
        for case in CASES.into_iter().filter(|case| only.is_none_or(|name| name == case.name)) {
            let their_port = if case.protocol == Protocol::Http { http } else { https };
            for (name, server, port) in
                [("knarr", &ours, case.port), ("nginx", &theirs, their_port)]
            {
                let before = server.time();
                let times = runtime.block_on(round(Case { port, ..case }, tls.clone()))?;
                let rate = times.len() as f64 / (server.time() - before);
                let p50 = times[times.len() / 2];
                let p99 = times[times.len() * 99 / 100];
                let p50 = p50.as_micros();
                let p99 = p99.as_micros();
                println!("{name} {}: rate {rate:.0} p50 {p50} p99 {p99}", case.name);
            }
        }
    }
    Ok(())
}
