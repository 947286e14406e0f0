//! Benchmarks lookups of 1,000 Services against a node's DNS server, and against Debian's unbound
//! with the same names as local data. Usage: `questions ROUNDS`, or `cargo xtask bench dns`.
#![allow(clippy::print_stdout, reason = "it reports to whoever runs it")]

use std::fmt::Write;
use std::io::{IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use knarr_dns::{Answerer, ClusterState, DnsConfig, Forwarder, Resolvers, Threads};
use knarr_dns_core::{Query, Zone, addresses_in, kind};
use knarr_kube_proxy_core::Services;
use knarr_pki::Trust;
use knarr_reconcile_core::Change;
use nix::sys::socket::{MsgFlags, MultiHeaders, recvmmsg};
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, sendmmsg};

/// The same allocator as the server.
#[global_allocator]
static ALLOCATOR: knarr_allocator::ByRole = knarr_allocator::ByRole("pod-shim");

const SERVICES: usize = 1_000;
/// The number of queries in flight.
const WINDOW: usize = 64;
/// The most queries per system call.
const BATCH: usize = 16;
const ROUND: Duration = Duration::from_secs(2);
const OURS: ([u8; 4], u16) = ([127, 0, 0, 53], 5301);
const THEIRS: ([u8; 4], u16) = ([127, 0, 0, 53], 5302);

fn name(at: usize) -> String {
    format!("s{at}.default.svc.cluster.local")
}

fn address(at: usize) -> String {
    format!("10.43.{}.{}", at / 250, at % 250 + 1)
}

/// Starts knarr's DNS server with the benchmark's Services.
fn ours(threads: &Threads) {
    let mut zone = Zone::new("cluster.local", Vec::new());
    for at in 0..SERVICES {
        let ip = address(at);
        let service = format!(
            r#"{{"metadata":{{"namespace":"default","name":"s{at}"}},
            "spec":{{"clusterIP":"{ip}","clusterIPs":["{ip}"],"ports":[{{"port":80}}]}}}}"#
        );
        let change = Change::Put(service.into(), 1);
        zone.apply(Services::SERVICES, &change).expect("a Service");
    }

    let known = Arc::new(RwLock::new(ClusterState::new(zone)));
    let resolvers = Resolvers::new(&DnsConfig {
        addresses: Vec::new(),
        port: 0,
        link: None,
        domain: "cluster.local".to_owned(),
        ranges: Vec::new(),
        resolv_conf: "/dev/null".into(),
        stub_domains: Vec::new(),
        host_addresses: Vec::new(),
    });
    let forwarder = Forwarder::new(resolvers, Trust::System).expect("none is asked by TLS");
    let answerer = Arc::new(Answerer::new(known, forwarder));
    threads.serve(&answerer, OURS.into()).expect("the port is free");
}

struct Unbound(Child);

impl Drop for Unbound {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn theirs(dir: &std::path::Path) -> Unbound {
    let mut config = format!(
        "server:\n  interface: 127.0.0.53@{}\n  num-threads: 2\n  so-reuseport: yes\n  \
         do-daemonize: no\n  username: \"\"\n  chroot: \"\"\n  pidfile: \"\"\n  use-syslog: no\n  \
         verbosity: 0\n  local-zone: \"cluster.local.\" static\n",
        THEIRS.1
    );
    for at in 0..SERVICES {
        writeln!(config, "  local-data: \"{}. 30 IN A {}\"", name(at), address(at)).expect("text");
    }
    let file = dir.join("unbound.conf");
    std::fs::write(&file, config).expect("a folder that can be written");

    let mut unbound = Command::new("/usr/sbin/unbound");
    unbound.arg("-d").arg("-c").arg(&file).stdout(Stdio::null()).stderr(Stdio::null());
    let unbound = Unbound(unbound.spawn().expect("unbound (apt-get install unbound)"));

    let began = Instant::now();
    while ask_one(THEIRS.into()).is_none() {
        assert!(began.elapsed() < Duration::from_secs(10), "unbound never answered");
    }
    unbound
}

fn ask_one(server: SocketAddr) -> Option<()> {
    let socket = UdpSocket::bind("127.0.0.1:0").ok()?;
    socket.set_read_timeout(Some(Duration::from_millis(100))).ok()?;
    socket.connect(server).ok()?;
    socket.send(&Query::new(1, &name(7), kind::A).bytes()).ok()?;
    let mut buffer = [0; 1500];
    let length = socket.recv(&mut buffer).ok()?;
    (addresses_in(&buffer[..length]) == [address(7).parse::<std::net::IpAddr>().ok()?])
        .then_some(())
}

/// Sends `count` queries in one system call. `sent` has the send time of every query so far.
fn send(socket: &UdpSocket, queries: &[Vec<u8>], sent: &mut Vec<Instant>, count: usize) {
    let numbers = sent.len()..sent.len() + count;
    let ids: Vec<_> = numbers.clone().map(|number| (number as u16).to_be_bytes()).collect();
    let parts = numbers.zip(&ids).map(|(number, id)| {
        let parts = [id, &queries[number % SERVICES][2..]].map(IoSlice::new);
        (parts, SendAncillaryBuffer::default())
    });
    let mut parts: Vec<_> = parts.collect();
    let mut messages: Vec<_> =
        parts.iter_mut().map(|(parts, none)| MMsgHdr::new(parts, none)).collect();
    sent.resize(sent.len() + count, Instant::now());
    assert_eq!(sendmmsg(socket, &mut messages, SendFlags::empty()), Ok(count));
}

/// The latency of each query that was answered in one round. System calls are batched, or the
/// client would limit the rate.
fn round(server: SocketAddr) -> Vec<Duration> {
    let queries: Vec<Vec<u8>> =
        (0..SERVICES).map(|at| Query::new(0, &name(at), kind::A).bytes()).collect();
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.set_read_timeout(Some(Duration::from_secs(1))).expect("a socket");
    socket.connect(server).expect("a socket");

    let mut sent = Vec::new();
    let mut latencies = Vec::new();
    (0..WINDOW / BATCH).for_each(|_| send(&socket, &queries, &mut sent, BATCH));

    let began = Instant::now();
    let mut buffers = [[0; 512]; BATCH];
    let mut headers = MultiHeaders::<()>::preallocate(BATCH, None);
    while latencies.len() < sent.len() {
        let mut slices = buffers.each_mut().map(|buffer| [IoSliceMut::new(buffer)]);
        let flags = MsgFlags::MSG_WAITFORONE;
        let replies = recvmmsg(socket.as_raw_fd(), &mut headers, &mut slices, flags, None);
        let count = replies.expect("no query is lost").count();

        for reply in &buffers[..count] {
            let age = (sent.len() as u16).wrapping_sub(u16::from_be_bytes([reply[0], reply[1]]));
            latencies.push(sent[sent.len() - usize::from(age)].elapsed());
            assert_eq!(reply[7], 1, "one address");
        }
        if began.elapsed() < ROUND {
            send(&socket, &queries, &mut sent, count);
        }
    }
    latencies
}

/// The CPU time of a process's threads, without the client's.
fn server_cpu(pid: u32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process").flatten();
    let client = std::process::id().to_string();
    let nanoseconds = threads.filter(|thread| thread.file_name() != *client).filter_map(|thread| {
        let statistics = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        statistics.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanoseconds.sum())
}

fn main() {
    let rounds = std::env::args().nth(1).and_then(|word| word.parse().ok()).unwrap_or(3);
    let dir = std::env::temp_dir().join(format!("questions-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a folder");
    let threads = Threads::start().expect("threads");
    ours(&threads);
    let unbound = theirs(&dir);

    let mut servers = [("knarr", OURS, std::process::id()), ("unbound", THEIRS, unbound.0.id())]
        .map(|(name, at, pid)| (name, SocketAddr::from(at), pid, Vec::new(), Vec::new()));
    let before = servers.each_ref().map(|(_, _, pid, ..)| server_cpu(*pid));
    for _ in 0..rounds {
        for (_, server, _, rates, waits) in &mut servers {
            let latencies = round(*server);
            rates.push(latencies.len() as f64 / ROUND.as_secs_f64());
            waits.extend(latencies);
        }
    }

    std::fs::remove_dir_all(&dir).ok();
    for ((name, _, pid, mut rates, mut waits), before) in servers.into_iter().zip(before) {
        rates.sort_by(f64::total_cmp);
        waits.sort();
        let part = |of: usize| waits[waits.len() * of / 1000];
        println!(
            "{name}: p50 {:?} p90 {:?} p99 {:?} cpu {:.2} rate {:.0}",
            part(500),
            part(900),
            part(990),
            server_cpu(pid).saturating_sub(before).as_secs_f64() * 1e6 / waits.len() as f64,
            rates[rates.len() / 2]
        );
    }
}
