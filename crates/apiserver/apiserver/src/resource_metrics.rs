//! The resource metrics API (metrics-server's role): scrapes kubelets on demand.
//!
//! Kubelets report cumulative counters, so a rate needs two samples. The first request waits for
//! the second sample; later ones are served from the cache for [`FRESH`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_apiserver_core::{ProxyTarget, ResourceMetrics, Usage};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::nodes;
use crate::server::{Server, now};

/// The cache lifetime of a result, equal to metrics-server's resolution.
const FRESH: Duration = Duration::from_secs(15);
/// The maximum age of a reading used for a rate.
const MAX_READING_AGE: Duration = Duration::from_secs(90);
/// The interval between the first two readings.
const SHORTEST_WINDOW: Duration = Duration::from_secs(1);
/// The scrape timeout.
const PATIENCE: Duration = Duration::from_secs(5);

/// The last reading and its metrics.
#[derive(Default)]
pub(crate) struct Meter(Mutex<Option<(Reading, Arc<ResourceMetrics>)>>);

/// All nodes' counters at one moment.
struct Reading {
    at: Instant,
    time: Timestamp,
    nodes: BTreeMap<String, Counters>,
}

/// One node's counters.
#[derive(Debug, Default, PartialEq)]
struct Counters {
    node: Counter,
    containers: BTreeMap<(ObjectKey, String), Counter>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Counter {
    /// Cumulative CPU seconds.
    cpu: f64,
    /// When the kubelet read `cpu`, in milliseconds of its clock.
    cpu_at: Option<i64>,
    memory: f64,
}

impl Meter {
    pub(crate) async fn measure(
        &self,
        server: &Arc<Server>,
        nodes: Vec<(String, ProxyTarget)>,
    ) -> Arc<ResourceMetrics> {
        let mut last = self.0.lock().await;
        if let Some((reading, metrics)) = &*last
            && reading.at.elapsed() < FRESH
        {
            return metrics.clone();
        }

        // A rate needs two readings.
        let previous =
            match last.take().filter(|(reading, _)| reading.at.elapsed() < MAX_READING_AGE) {
                Some((reading, _)) => reading,
                None => {
                    let first = scrape(server, &nodes).await;
                    sleep(SHORTEST_WINDOW).await;
                    first
                }
            };

        let reading = scrape(server, &nodes).await;
        let metrics = Arc::new(rates(&previous, &reading));
        *last = Some((reading, metrics.clone()));
        metrics
    }
}

async fn scrape(server: &Arc<Server>, nodes: &[(String, ProxyTarget)]) -> Reading {
    let at = Instant::now();
    let time = now();

    let pages = nodes.iter().map(async |(node, target)| {
        match timeout(PATIENCE, nodes::ask(server, target, <_>::default())).await {
            Ok(Ok((200, page))) => {
                return Some((node.clone(), parse_counters(&String::from_utf8_lossy(&page))));
            }
            Ok(Ok((code, _))) => debug!(node, code, "failed to scrape a node's resource metrics"),
            Ok(Err(error)) => debug!(node, error, "failed to scrape a node's resource metrics"),
            Err(_) => debug!(node, "timed out scraping a node's resource metrics"),
        }
        None
    });

    Reading { at, time, nodes: join_all(pages).await.into_iter().flatten().collect() }
}

/// Reads a page in Prometheus' text format.
fn parse_counters(page: &str) -> Counters {
    let mut counters = Counters::default();
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = line.split_at(line.find(['{', ' ']).unwrap_or(line.len()));
        let (labels, rest) = match rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
            Some(both) => both,
            None => ("", rest),
        };

        let mut words = rest.split_whitespace();
        let Some(value) = words.next().and_then(|value| value.parse().ok()) else { continue };

        let counter = if name.starts_with("container_") {
            let pod = ObjectKey::new(label_value(labels, "namespace"), label_value(labels, "pod"));
            counters.containers.entry((pod, label_value(labels, "container"))).or_default()
        } else {
            &mut counters.node
        };

        match name {
            "container_cpu_usage_seconds_total" | "node_cpu_usage_seconds_total" => {
                counter.cpu = value;
                counter.cpu_at = words.next().and_then(|millis| millis.parse().ok());
            }
            "container_memory_working_set_bytes" | "node_memory_working_set_bytes" => {
                counter.memory = value;
            }
            _ => {}
        }
    }
    counters
}

/// Looks a label up in `a="1",b="2"`. An absent one is empty.
fn label_value(labels: &str, wanted: &str) -> String {
    for (name, value) in labels.split(',').filter_map(|label| label.split_once('=')) {
        if name == wanted {
            return value.trim_matches('"').to_owned();
        }
    }
    String::new()
}

/// Usage between two readings. A counter that is new or has decreased is skipped.
fn rates(before: &Reading, now: &Reading) -> ResourceMetrics {
    let window = (now.at - before.at).as_secs_f64();
    let mut metrics = ResourceMetrics { timestamp: now.time, window, ..<_>::default() };
    for (node, counters) in &now.nodes {
        let Some(earlier) = before.nodes.get(node) else { continue };
        if let Some(usage) = usage_between(&earlier.node, &counters.node, window) {
            metrics.nodes.insert(node.clone(), usage);
        }

        for (key, counter) in &counters.containers {
            if let Some(earlier_counter) = earlier.containers.get(key)
                && let Some(usage) = usage_between(earlier_counter, counter, window)
            {
                let (pod, container) = key.clone();
                metrics.pods.entry(pod).or_default().insert(container, usage);
            }
        }
    }
    metrics
}

/// `window` is the time between the two scrapes, in seconds.
fn usage_between(before: &Counter, now: &Counter, window: f64) -> Option<Usage> {
    // A scrape takes a varying time, so the kubelet's timestamps count where they advance.
    let millis = now.cpu_at.zip(before.cpu_at).map(|(now, before)| now.saturating_sub(before));
    let seconds = millis.filter(|millis| *millis > 0).map_or(window, |millis| millis as f64 / 1e3);

    let cpu_nanocores = ((now.cpu - before.cpu) / seconds * 1e9) as u64;
    (before.cpu <= now.cpu).then_some(Usage { cpu_nanocores, memory_bytes: now.memory as u64 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = r#"# TYPE container_cpu_usage_seconds_total counter
container_cpu_usage_seconds_total{container="c",namespace="a",pod="p"} 1.5 1700000000000
container_cpu_usage_seconds_total{container="d",namespace="a",pod="p"} 9 1700000000000
container_memory_working_set_bytes{container="c",namespace="a",pod="p"} 4096 1700000000000
node_cpu_usage_seconds_total 100 1700000000000
node_memory_working_set_bytes 1e9 1700000000000
"#;

    #[test]
    fn cpu_rate_is_computed_from_two_samples() {
        let at = Instant::now();
        let reading = |page: &str, seconds: u64| Reading {
            at: at + Duration::from_secs(seconds),
            time: Timestamp::UNIX_EPOCH,
            nodes: [("n".to_owned(), parse_counters(page))].into(),
        };
        let later = PAGE.replace(" 1.5 ", " 2.5 ").replace(" 100 ", " 104 ").replace(" 9 ", " 1 ");
        let metrics = rates(&reading(PAGE, 0), &reading(&later, 2));
        let usage = |cpu_nanocores, memory_bytes| Usage { cpu_nanocores, memory_bytes };
        assert_eq!(metrics.nodes["n"], usage(2_000_000_000, 1_000_000_000));
        // The other container restarted in between.
        let containers = [("c".to_owned(), usage(500_000_000, 4096))].into();
        assert_eq!(metrics.pods, [(ObjectKey::new("a", "p"), containers)].into());

        let read_late = later.replace("1700000000000", "1700000004000");
        let metrics = rates(&reading(PAGE, 0), &reading(&read_late, 2));
        assert_eq!(metrics.nodes["n"], usage(1_000_000_000, 1_000_000_000));
    }
}
