//! Benchmarks the request pipeline on the writes that start a Pod: on one thread and over a
//! keyspace in memory, so without HTTP, the log and watches.
//!
//! `pod_writes PODS` prints the median time of each write.
#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "a benchmark prints or panics")]

#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../tests/cluster/mod.rs"]
mod cluster;

use std::time::{Duration, Instant};

use cluster::pod_life;

#[global_allocator]
static ALLOCATOR: knarr_allocator::ByRole = knarr_allocator::ByRole("pod-shim");

fn main() {
    let pods: usize = std::env::args().nth(1).map_or(5_000, |pods| pods.parse().unwrap());
    let mut cluster = pod_life::cluster();
    let mut times = pod_life::writes(0).map(|(name, _)| (name, Vec::<Duration>::new()));

    for number in 0..pods {
        for ((name, sent), (_, times)) in pod_life::writes(number).iter().zip(&mut times) {
            let started = Instant::now();
            let response = cluster.call(sent.request(), &sent.body);
            times.push(started.elapsed());
            assert!(response.code < 300, "{name}: {:?}", response.bytes());
        }
    }

    for (name, times) in &mut times {
        times.sort();
        println!("{name}: {:.1} µs", times[times.len() / 2].as_secs_f64() * 1e6);
    }
}
