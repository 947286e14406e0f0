//! The initial read of an etcd with many keys.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

async fn fill(etcd: &Etcd, prefix: &str, count: usize, size: usize) {
    let store = store(etcd.endpoints()).await;
    let value = "x".repeat(size);
    for first in (0..count).step_by(100) {
        let puts = (first..first + 100).flat_map(|n| put(&format!("{prefix}{n}"), &value).success);
        store.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
    }
}

/// The number of range requests that etcd has served.
async fn ranges(etcd: &Etcd) -> usize {
    let address = etcd.endpoint().trim_start_matches("http://");
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).await.unwrap();
    let is_range =
        |line: &&str| line.starts_with("grpc_server_started_total{grpc_method=\"Range\"");
    metrics.lines().find(is_range).unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn small_values_are_read_in_large_pages() {
    let etcd = Etcd::of(1).await;
    fill(&etcd, "a", 20_000, 1).await;
    let before = ranges(&etcd).await;
    let late = store(etcd.endpoints()).await;
    assert_eq!(late.read(|keyspace, _| keyspace.held_keys()), 20_000);
    let requests = ranges(&etcd).await - before;
    assert!(requests < 15, "{requests} requests");
}

/// At 100 kB/s, 2,000 of the large values exceed the timeout of 5 s, and 500 do not.
#[tokio::test(flavor = "multi_thread")]
async fn page_that_times_out_is_read_again_in_smaller_pages() {
    let etcd = Etcd::of(1).await;
    fill(&etcd, "a", 500, 1).await;
    fill(&etcd, "b", 2_000, 240).await;
    let road = Road::to(etcd.endpoint()).await;
    road.narrow();
    let late = store(vec![road.endpoint.clone()]).await;
    assert_eq!(late.read(|keyspace, _| keyspace.held_keys()), 2_500);
}
