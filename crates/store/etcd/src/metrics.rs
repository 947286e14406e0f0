//! Metrics under etcd's names, limited to those that are measured here or are constant for a single
//! member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use knarr_metrics::{Page, etcd, open_files, process_page, replication};
use knarr_store::Histogram;
use tonic::Code;

use crate::gateway::methods;
use crate::http_endpoints::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::server::EtcdServer;
use crate::unary::PREFIX;

/// The number of gRPC status codes: 0 to 16.
const CODES: i32 = 17;

/// The streaming methods and their types. All others are unary.
const STREAMS: &[(&str, &str)] = &[
    ("Watch", "bidi_stream"),
    ("LeaseKeepAlive", "bidi_stream"),
    ("Snapshot", "server_stream"),
    ("Observe", "server_stream"),
];

#[derive(Debug)]
pub(crate) struct Metrics {
    /// The counters of each method, by path.
    calls: BTreeMap<String, Arc<Calls>>,
    /// The numbers of successful and of failed health checks.
    pub(crate) healthy: [AtomicU64; 2],
}

/// The counters of one method.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    started: AtomicU64,
    handled: [AtomicU64; CODES as usize],
    /// The number of received messages, and their bytes.
    received: [AtomicU64; 2],
    /// The number of sent messages, and their bytes.
    sent: [AtomicU64; 2],
    /// The call latency, if it is measured.
    took: Option<Histogram>,
}

/// A guard that records a call's duration when it is dropped.
pub(crate) struct Timed(Arc<Calls>, Instant);

impl Drop for Timed {
    fn drop(&mut self) {
        self.0.took.iter().for_each(|took| took.note(self.1.elapsed()));
    }
}

/// Finds the length-prefixed messages in a byte stream.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    prefix: Vec<u8>,
    /// The remaining bytes of the current message.
    left: usize,
}

impl Meter {
    /// Consumes more of the stream, and calls `tell` with the length of each new message.
    pub(crate) fn take(&mut self, mut data: &[u8], mut tell: impl FnMut(usize)) {
        while !data.is_empty() {
            let part = self.left.min(data.len());
            (self.left, data) = (self.left - part, &data[part..]);
            let part = (PREFIX - self.prefix.len()).min(data.len());
            self.prefix.extend_from_slice(&data[..part]);
            data = &data[part..];
            if let [_, a, b, c, d] = self.prefix[..] {
                self.left = u32::from_be_bytes([a, b, c, d]) as usize;
                tell(self.left);
                self.prefix.clear();
            }
        }
    }
}

impl Metrics {
    /// `timed` enables the latency histograms.
    pub(crate) fn new(timed: bool) -> Self {
        let calls = || Calls { took: timed.then(Histogram::default), ..Calls::default() };
        let calls = methods().map(|path| (path, Arc::new(calls()))).collect();
        Self { calls, healthy: Default::default() }
    }

    /// The counters of a method; `None` for an unknown one.
    pub(crate) fn calls(&self, path: &str) -> Option<&Arc<Calls>> {
        self.calls.get(path)
    }

    fn write(&self, page: &mut Page) {
        for (path, calls) in &self.calls {
            page.sample(etcd::grpc_server_started_total, &labels(path), read(&calls.started));
        }

        self.write_traffic(page);
        self.write_handled(page);

        for (path, calls) in &self.calls {
            if let Some(durations) = &calls.took {
                durations.write(page, etcd::grpc_server_handling_seconds, &labels(path));
            }
        }
    }

    fn write_traffic(&self, page: &mut Page) {
        let mut received_bytes: u64 = 0;
        for (path, calls) in &self.calls {
            let [messages, bytes] = &calls.received;
            page.sample(etcd::grpc_server_msg_received_total, &labels(path), read(messages));
            received_bytes += read(bytes);
        }

        let mut sent_bytes: u64 = 0;
        for (path, calls) in &self.calls {
            let [messages, bytes] = &calls.sent;
            page.sample(etcd::grpc_server_msg_sent_total, &labels(path), read(messages));
            sent_bytes += read(bytes);
        }

        page.sample(etcd::etcd_network_client_grpc_received_bytes_total, &[], received_bytes);
        page.sample(etcd::etcd_network_client_grpc_sent_bytes_total, &[], sent_bytes);
    }

    /// Writes the finished calls by status code. Errors that never occurred are left out.
    fn write_handled(&self, page: &mut Page) {
        for (path, calls) in &self.calls {
            let [service, method, kind] = labels(path);
            for (number, counter) in (0..CODES).zip(&calls.handled) {
                let count = read(counter);
                let code = match Code::from_i32(number) {
                    Code::Ok => "OK".to_owned(),
                    _ if count == 0 => continue,
                    Code::Cancelled => "Canceled".to_owned(),
                    other => format!("{other:?}"),
                };
                let labels = [service, method, kind, &code];
                page.sample(etcd::grpc_server_handled_total, &labels, count);
            }
        }
    }
}

/// The service, method and type of an RPC.
fn labels(path: &str) -> [&str; 3] {
    let (service, method) = path.trim_matches('/').split_once('/').unwrap_or_default();
    let kind = STREAMS.iter().find(|(name, _)| *name == method).map_or("unary", |(_, kind)| kind);
    [service, method, kind]
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn add([messages, sum]: &[AtomicU64; 2], bytes: usize) {
    messages.fetch_add(1, Ordering::Relaxed);
    sum.fetch_add(bytes as u64, Ordering::Relaxed);
}

impl Calls {
    pub(crate) fn received(&self, bytes: usize) {
        add(&self.received, bytes);
    }

    pub(crate) fn sent(&self, bytes: usize) {
        add(&self.sent, bytes);
    }

    pub(crate) fn begun(&self) {
        self.started.fetch_add(1, Ordering::Relaxed);
    }

    /// Starts timing a call, if latency is measured.
    pub(crate) fn timed(self: &Arc<Self>) -> Option<Timed> {
        self.took.as_ref().map(|_| Timed(self.clone(), Instant::now()))
    }

    pub(crate) fn ended(&self, code: Code) {
        let at = usize::try_from(code as i32).unwrap_or(0);
        self.handled[at.min(self.handled.len() - 1)].fetch_add(1, Ordering::Relaxed);
    }
}

impl EtcdServer {
    /// All metrics. Those of the store are read from it at each scrape.
    pub(crate) fn metrics_text(&self) -> String {
        let mut page = Page::default();
        self.store.write_etcd_metrics(&mut page);

        let [healthy, unhealthy] = self.metrics.healthy.each_ref().map(read);
        page.sample(etcd::etcd_server_health_success, &[], healthy);
        page.sample(etcd::etcd_server_health_failures, &[], unhealthy);
        page.sample(etcd::etcd_debugging_auth_revision, &[], self.auth().revision());

        page.sample(etcd::etcd_cluster_version, &[ETCD_CLUSTER_VERSION], 1);
        page.sample(etcd::etcd_server_version, &[ETCD_VERSION], 1);
        page.sample(etcd::etcd_server_id, &[&format!("{:x}", self.store.identity().member)], 1);

        self.write_replication_lag(&mut page);

        for (metric, value) in self.store.group_gauges() {
            page.sample(metric, &[], value);
        }

        self.metrics.write(&mut page);
        for (metric, value) in [etcd::os_fd_used, etcd::os_fd_limit].into_iter().zip(open_files()) {
            if let Some(value) = value {
                page.sample(metric, &[], value);
            }
        }
        page.into_text() + &process_page()
    }

    fn write_replication_lag(&self, page: &mut Page) {
        let Some(group) = self.store.group() else { return };
        let group = group.borrow();
        let seconds = |millis| Duration::from_millis(millis).as_secs_f64();

        page.sample(etcd::knarr_group_entries_behind, &[], group.entries_behind());
        let limit = seconds(knarr_store::group::consensus::Config::LEARNER_LAG);
        page.sample(etcd::knarr_group_follower_lag_limit_seconds, &[], limit);
        // Unknown until the member has caught up once since it started.
        if let Some(millis) = group.behind_since(self.store.now()) {
            page.sample(replication::knarr_group_lag_seconds, &[], seconds(millis));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_messages_are_measured_regardless_of_chunking() {
        let message =
            |length: u8| [&[0, 0, 0, 0, length][..], &vec![7; usize::from(length)]].concat();
        let stream = [message(3), message(0), message(200)].concat();
        for size in [1, 4, 6, 1000] {
            let mut meter = Meter::default();
            let mut lengths = Vec::new();
            stream.chunks(size).for_each(|chunk| meter.take(chunk, |length| lengths.push(length)));
            assert_eq!(lengths, [3, 0, 200], "in pieces of {size}");
        }
    }
}
