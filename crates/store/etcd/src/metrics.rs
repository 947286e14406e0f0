//! Metrics under etcd's names, limited to those that are measured here or are constant for a single
//! member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use knarr_metrics::{Metric, Page, etcd, open_files, process_page, replication};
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

/// Metrics that are constant for a standalone server, and not measured in a group.
const ALONE: &[(&Metric, u64)] = &[
    (etcd::etcd_server_heartbeat_send_failures_total, 0),
    (etcd::etcd_server_leader_changes_seen_total, 1),
    (etcd::etcd_server_learner_promote_successes, 0),
    (etcd::etcd_server_read_indexes_failed_total, 0),
    (etcd::etcd_server_slow_read_indexes_total, 0),
    (etcd::etcd_server_snapshot_apply_in_progress_total, 0),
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
                histogram(page, etcd::grpc_server_handling_seconds, &labels(path), durations);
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

fn histogram(page: &mut Page, metric: &Metric, labels: &[&str], values: &Histogram) {
    let buckets = values.buckets().map(|(bound, count)| (bound.as_secs_f64(), count));
    page.histogram(metric, labels, buckets, || (values.sum().as_secs_f64(), values.count()));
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
        let standalone = if self.store.group().is_none() { ALONE } else { &[] };
        for (metric, value) in standalone.iter().copied().chain(self.samples()) {
            page.sample(metric, &[], value);
        }

        page.sample(etcd::etcd_cluster_version, &[ETCD_CLUSTER_VERSION], 1);
        page.sample(etcd::etcd_server_version, &[ETCD_VERSION], 1);
        page.sample(etcd::etcd_server_id, &[&format!("{:x}", self.store.identity().member)], 1);

        self.write_replication_lag(&mut page);

        for (metric, value) in self.store.group_gauges() {
            page.sample(metric, &[], value);
        }
        let measures = self.store.metrics();
        for (metric, syncs) in [
            (etcd::etcd_disk_wal_fsync_duration_seconds, &measures.log_syncs),
            (etcd::etcd_disk_backend_commit_duration_seconds, &measures.state_syncs),
        ] {
            histogram(&mut page, metric, &[], syncs);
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

    fn samples(&self) -> Vec<(&'static Metric, u64)> {
        let count = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
        let (live, history, keys, revision, compacted, leases) =
            self.store.read(|keyspace, revision| {
                (
                    count(keyspace.live_bytes()),
                    count(keyspace.history_bytes()),
                    count(keyspace.held_keys()),
                    revision.0,
                    keyspace.compacted().0,
                    count(keyspace.leases().count()),
                )
            });

        let counters = self.store.metrics();
        let held = live + history;
        let quota = count(self.store.weights().budget);
        let watchers = count(self.store.watchers());
        let ranges = counters.ranges.get();
        let puts = counters.puts.get();
        let deletes = counters.deletes.get();
        let [healthy, unhealthy] = self.metrics.healthy.each_ref().map(read);

        let group = self.raft_status();
        let is_leader = group.leader == Some(self.store.identity().member);
        let has_leader = group.leader.is_some().into();

        vec![
            (etcd::etcd_disk_defrag_inflight, 0),
            (etcd::etcd_server_has_leader, has_leader),
            (etcd::etcd_server_is_leader, is_leader.into()),
            (etcd::etcd_server_is_learner, group.is_learner.into()),
            (etcd::etcd_debugging_auth_revision, self.auth().revision()),
            (etcd::etcd_debugging_lease_granted_total, counters.granted.get()),
            (etcd::etcd_debugging_lease_held, leases),
            (etcd::etcd_debugging_lease_renewed_total, counters.renewed.get()),
            (etcd::etcd_debugging_mvcc_compact_revision, compacted),
            (etcd::etcd_debugging_mvcc_current_revision, revision),
            (etcd::etcd_debugging_mvcc_db_total_size_in_bytes, held),
            (etcd::etcd_debugging_mvcc_delete_total, deletes),
            (etcd::etcd_debugging_mvcc_keys_total, keys),
            (etcd::etcd_debugging_mvcc_put_total, puts),
            (etcd::etcd_debugging_mvcc_range_total, ranges),
            (etcd::etcd_debugging_mvcc_txn_total, counters.txns.get()),
            (etcd::etcd_debugging_mvcc_watcher_total, watchers),
            (etcd::etcd_disk_wal_write_bytes_total, counters.log_bytes.get()),
            (etcd::etcd_mvcc_db_total_size_in_bytes, held),
            (etcd::etcd_mvcc_db_total_size_in_use_in_bytes, live),
            (etcd::etcd_mvcc_delete_total, deletes),
            (etcd::etcd_mvcc_put_total, puts),
            (etcd::etcd_mvcc_range_total, ranges),
            (etcd::etcd_mvcc_txn_total, counters.txns.get()),
            (etcd::etcd_server_health_failures, unhealthy),
            (etcd::etcd_server_health_success, healthy),
            (etcd::etcd_server_proposals_applied_total, group.applied),
            (etcd::etcd_server_proposals_committed_total, group.commit),
            (etcd::etcd_server_proposals_failed_total, counters.failed.get()),
            (etcd::etcd_server_proposals_pending, counters.pending()),
            (etcd::etcd_server_quota_backend_bytes, quota),
        ]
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
