//! Updates 10,000 HTTPRoutes one by one under client load, and stops at the first failed request.
//! Usage: `route_changes`, or `cargo xtask bench gateway`.
//!
//! Measured from the watch item to the first answer of the new backend; there is no API server.
#![allow(clippy::print_stdout, reason = "it reports to whoever runs it")]
#![allow(clippy::unwrap_used, dead_code, reason = "it uses the gateway of the tests")]

#[path = "../tests/world/mod.rs"]
mod world;

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use knarr_gateway_core::Kind;
use knarr_json_core::json;
use world::{Gateway, echo, read_answer};

/// The same allocator as the server's.
#[global_allocator]
static ALLOCATOR: knarr_allocator::ByRole = knarr_allocator::ByRole("pod-shim");

const ROUTES: usize = 10_000;
const CLIENTS: usize = 4;

/// The route that is being changed.
static CHANGING: AtomicUsize = AtomicUsize::new(0);

fn put(gateway: &Gateway, at: usize, service: &str) {
    let spec = json!({"parentRefs": [{"name": "g"}], "hostnames": [format!("h{at}.example")],
        "rules": [{"backendRefs": [{"name": service, "port": 80}]}]});
    gateway.apply_object(Kind::HttpRoute, &format!("r{at}"), json!({"spec": spec}));
}

fn ask(connection: &mut BufReader<TcpStream>, at: usize) -> String {
    let request = format!("GET / HTTP/1.1\r\nHost: h{at}.example\r\n\r\n");
    connection.get_mut().write_all(request.as_bytes()).unwrap();
    let answer = read_answer(connection);
    assert!(answer.starts_with("HTTP/1.1 200"), "a request for route {at} failed: {answer}");
    answer
}

/// Alternates requests between the changing route and another one. Returns their number.
fn load(stream: TcpStream) -> usize {
    let mut connection = BufReader::new(stream);
    let mut asked = 0;
    while let at @ ..ROUTES = CHANGING.load(Ordering::Relaxed) {
        ask(&mut connection, if asked % 2 == 0 { at } else { asked % ROUTES });
        asked += 1;
    }
    asked
}

fn main() {
    let gateway = Gateway::new();
    let new = echo();
    gateway.service("old", &[echo()]);
    gateway.service("new", &[new]);
    (0..ROUTES).for_each(|n| put(&gateway, n, "old"));

    let clients = [(); CLIENTS].map(|()| gateway.connect());
    let clients = clients.map(|stream| std::thread::spawn(|| load(stream)));
    let mut connection = BufReader::new(gateway.connect());

    let change = |n| {
        let began = Instant::now();
        put(&gateway, n, "new");
        assert!(ask(&mut connection, n).contains(&format!("served-by: {new}")));
        CHANGING.store(n + 1, Ordering::Relaxed);
        began.elapsed()
    };
    let mut times: Vec<Duration> = (0..ROUTES).map(change).collect();

    let requests: usize = clients.into_iter().map(|client| client.join().unwrap()).sum();
    times.sort();
    let ms = |percent: usize| times[(ROUTES - 1) * percent / 100].as_secs_f64() * 1e3;
    println!("{}", json!({"p50": ms(50), "p99": ms(99), "max": ms(100), "requests": requests}));
}
