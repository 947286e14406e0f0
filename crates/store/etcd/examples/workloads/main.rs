//! A lightweight client that runs the workloads of etcd's `benchmark` tool against any
//! etcd-compatible server. It writes HTTP/2 frames directly, so that client overhead does not skew
//! the results.
//!
//! `workloads WORKLOAD ADDRESS CLIENTS VALUE_BYTES SECONDS [SERVER_PIDS]`; WORKLOAD is put, range,
//! txn-put, txn-mixed, watch or watch-latency. Prints one line of JSON: operations per second,
//! latencies in microseconds, and the CPU per operation, the client's own and the server's, and the
//! server's memory, where its processes are named, with commas between them.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a measuring program may fail where it stands"
)]

mod connection;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use connection::{Connection, StreamEvent};
use futures_util::future::join_all;
use knarr_etcdpb::etcdserverpb as pb;
use prost::Message;

/// The number of clients per connection.
const PER_CONNECTION: usize = 100;
/// The number of keys that are put and read.
const KEYS: u64 = 100_000;
/// Streams and watches of the watch workload.
const STREAMS: usize = 10;

struct Load {
    workload: String,
    address: String,
    clients: usize,
    value: Bytes,
    time: Duration,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize| args[at].parse::<usize>().unwrap();
    let load = Load {
        workload: args[0].clone(),
        address: args[1].clone(),
        clients: number(2),
        value: vec![b'v'; number(3)].into(),
        time: Duration::from_secs(number(4) as u64),
    };

    let pids: Vec<&str> = args.get(5).map(|pids| pids.split(',').collect()).unwrap_or_default();
    let servers = || pids.iter().map(|pid| cpu_micros(pid)).sum::<u64>();
    let cpu = || [cpu_micros("self"), servers()];
    let before = cpu();
    let began = Instant::now();

    let mut latencies = match load.workload.as_str() {
        "watch" | "watch-latency" => watch(&load).await,
        _ => unary(&load).await,
    };
    let seconds = began.elapsed().as_secs_f64();
    let cpu: Vec<_> = cpu().iter().zip(before).map(|(after, before)| after - before).collect();

    latencies.sort_unstable();
    let ops = latencies.len();
    let quantile = |part: f64| latencies[((ops - 1) as f64 * part) as usize];
    println!(
        "{{\"ops\":{ops},\"ops_per_second\":{:.0},\"p50_us\":{},\"p99_us\":{},\
         \"client_cpu_us_per_op\":{:.1},\"cpu_us_per_op\":{:.1},\"memory_mb\":{:.1}}}",
        ops as f64 / seconds,
        quantile(0.5),
        quantile(0.99),
        cpu[0] as f64 / ops as f64,
        cpu[1] as f64 / ops as f64,
        pids.iter().map(|pid| memory_mb(pid)).sum::<f64>(),
    );
}

/// A process's CPU time in microseconds. A tick is 10 ms.
fn cpu_micros(pid: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let words: Vec<&str> = text.rsplit(')').next().unwrap().split_whitespace().collect();
    let ticks = |at: usize| words[at].parse::<u64>().unwrap();
    (ticks(11) + ticks(12)) * 10_000
}

/// The proportional set size of a process.
fn memory_mb(pid: &str) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with("Pss:")).unwrap_or("Pss: 0 kB");
    line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1024.0
}

fn key(number: u64) -> Bytes {
    format!("{:08}", number % KEYS).into()
}

fn put(number: u64, value: &Bytes) -> pb::PutRequest {
    pb::PutRequest { key: key(number), value: value.clone(), ..Default::default() }
}

fn range(number: u64) -> pb::RangeRequest {
    pb::RangeRequest { key: key(number), ..Default::default() }
}

fn txn(request: pb::request_op::Request) -> pb::TxnRequest {
    let success = vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest { success, ..Default::default() }
}

impl Load {
    fn method(&self) -> &'static str {
        match self.workload.as_str() {
            "put" => "etcdserverpb.KV/Put",
            "range" => "etcdserverpb.KV/Range",
            "txn-put" | "txn-mixed" => "etcdserverpb.KV/Txn",
            other => panic!("unknown workload {other}"),
        }
    }

    /// Sends an operation.
    fn operation(&self, number: u64, to: &mut Connection) -> u32 {
        use pb::request_op::Request;
        // Scatter the keys.
        let number = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;

        let stream = to.call();
        match self.workload.as_str() {
            "put" => to.send(stream, &put(number, &self.value), true),
            "range" => to.send(stream, &range(number), true),
            "txn-mixed" if number.is_multiple_of(2) => {
                to.send(stream, &txn(Request::RequestRange(range(number))), true);
            }
            _ => to.send(stream, &txn(Request::RequestPut(put(number, &self.value))), true),
        }
        stream
    }
}

/// Runs closed-loop clients.
async fn unary(load: &Load) -> Vec<u64> {
    let connections = load.clients.div_ceil(PER_CONNECTION);
    let clients = |at| PER_CONNECTION.min(load.clients - at * PER_CONNECTION);
    let runs = (0..connections).map(|at| some_clients(load, at as u64, clients(at)));
    join_all(runs).await.concat()
}

async fn some_clients(load: &Load, connection: u64, clients: usize) -> Vec<u64> {
    let ends = Instant::now() + load.time;
    let mut to = Connection::open(&load.address, load.method()).await;
    let mut next = connection << 32;
    let mut latencies = Vec::new();

    // The calls in flight: their start time, and whether a message has arrived. Errors come as
    // headers only.
    let mut calls = HashMap::new();
    for _ in 0..clients {
        next += 1;
        calls.insert(load.operation(next, &mut to), (Instant::now(), false));
    }

    while !calls.is_empty() {
        for event in to.receive().await {
            match event {
                StreamEvent::Data(stream, _) => calls.get_mut(&stream).unwrap().1 = true,
                StreamEvent::End(stream) => {
                    let (began, answered) = calls.remove(&stream).unwrap();
                    assert!(answered, "{} was refused", load.method());
                    let now = Instant::now();
                    latencies.push((now - began).as_micros() as u64);
                    if now < ends {
                        next += 1;
                        calls.insert(load.operation(next, &mut to), (now, false));
                    }
                }
            }
        }
    }
    latencies
}

/// Watches single keys across several streams, and measures the latency from a put to its event.
async fn watch(load: &Load) -> Vec<u64> {
    let per_stream = (load.clients / STREAMS).max(1);
    let streams = load.clients.min(STREAMS);
    let (notify, mut notifications) = tokio::sync::mpsc::unbounded_channel();

    for stream in 0..streams {
        let first = (stream * per_stream) as u64;
        let mut watcher = Watcher::open(load, first..first + per_stream as u64).await;
        let notify = notify.clone();
        tokio::spawn(async move {
            loop {
                for _ in 0..watcher.receive().await {
                    // The receiver is gone at the end of the run.
                    let _ = notify.send(());
                }
            }
        });
    }

    let watches = (streams * per_stream) as u64;
    let ends = Instant::now() + load.time;
    let mut to = Connection::open(&load.address, "etcdserverpb.KV/Put").await;
    let mut latencies = Vec::new();
    for number in 0.. {
        let began = Instant::now();
        if began >= ends {
            break;
        }

        let stream = to.call();
        to.send(stream, &put(number % watches, &load.value), true);
        tokio::join!(ended(&mut to), notifications.recv());
        latencies.push(began.elapsed().as_micros() as u64);
        if load.workload == "watch-latency" {
            // One put every two milliseconds, so that nothing queues.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    latencies
}

/// Waits for the end of the one call of a connection.
async fn ended(to: &mut Connection) {
    while !to.receive().await.iter().any(|event| matches!(event, StreamEvent::End(_))) {}
}

struct Watcher {
    from: Connection,
    read: BytesMut,
}

impl Watcher {
    /// Returns when all watches are established.
    async fn open(load: &Load, keys: std::ops::Range<u64>) -> Self {
        let mut from = Connection::open(&load.address, "etcdserverpb.Watch/Watch").await;
        let stream = from.call();
        let mut pending = keys.end - keys.start;
        for number in keys {
            let create = pb::WatchCreateRequest { key: key(number), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            from.send(stream, &pb::WatchRequest { request_union }, false);
        }

        let mut watcher = Self { from, read: BytesMut::new() };
        while pending > 0 {
            pending -=
                watcher.responses().await.iter().filter(|answer| answer.created).count() as u64;
        }
        watcher
    }

    /// Waits for the next events.
    async fn receive(&mut self) -> usize {
        self.responses().await.iter().map(|response| response.events.len()).sum()
    }

    async fn responses(&mut self) -> Vec<pb::WatchResponse> {
        for event in self.from.receive().await {
            let StreamEvent::Data(stream, data) = event else { panic!("the watch ended") };
            self.from.put_window_update(stream, data.len());
            self.read.extend_from_slice(&data);
        }

        let mut responses = Vec::new();
        while self.read.len() >= 5 {
            let len = (&self.read[1..]).get_u32() as usize;
            if self.read.len() < 5 + len {
                break;
            }
            let message = self.read.split_to(5 + len).freeze().slice(5..);
            responses.push(pb::WatchResponse::decode(message).unwrap());
        }
        responses
    }
}
