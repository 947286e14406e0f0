//! The store's metrics under etcd's names, which both the etcd API and the API server export.

use knarr_metrics_core::{Metric, Page, etcd};

use crate::group::consensus::Role;
use crate::{Histogram, Store};

/// Metrics that are constant for a standalone server, and not measured in a group.
const ALONE: &[(&Metric, u64)] = &[
    (etcd::etcd_server_heartbeat_send_failures_total, 0),
    (etcd::etcd_server_leader_changes_seen_total, 1),
    (etcd::etcd_server_learner_promote_successes, 0),
    (etcd::etcd_server_read_indexes_failed_total, 0),
    (etcd::etcd_server_slow_read_indexes_total, 0),
    (etcd::etcd_server_snapshot_apply_in_progress_total, 0),
];

impl Histogram {
    /// Adds it to a page.
    pub fn write(&self, page: &mut Page, metric: &Metric, labels: &[&str]) {
        let buckets = self.buckets().map(|(bound, count)| (bound.as_secs_f64(), count));
        page.histogram(metric, labels, buckets, || (self.sum().as_secs_f64(), self.count()));
    }
}

impl Store {
    /// Adds the metrics of the disk, the keyspace and Raft to a page.
    pub fn write_etcd_metrics(&self, page: &mut Page) {
        let standalone = if self.group().is_none() { ALONE } else { &[] };
        let measured = self.etcd_samples().into_iter().chain(self.raft_samples());
        for (metric, value) in standalone.iter().copied().chain(measured) {
            page.sample(metric, &[], value);
        }

        let measures = self.metrics();
        measures.log_syncs.write(page, etcd::etcd_disk_wal_fsync_duration_seconds, &[]);
        measures.state_syncs.write(page, etcd::etcd_disk_backend_commit_duration_seconds, &[]);
    }

    fn raft_samples(&self) -> [(&'static Metric, u64); 5] {
        let id = self.identity().member;
        let index = self.read(|keyspace, _| keyspace.index());
        let group = self.group().map(|group| group.borrow().clone());
        let group = group.as_ref();

        let leader = group.map_or(Some(id), |group| group.leader);
        let member = group.and_then(|group| group.members.get(&id));
        let is_learner = member.is_some_and(|member| member.role == Role::Learner);

        [
            (etcd::etcd_server_has_leader, leader.is_some().into()),
            (etcd::etcd_server_is_leader, (leader == Some(id)).into()),
            (etcd::etcd_server_is_learner, is_learner.into()),
            (etcd::etcd_server_proposals_applied_total, group.map_or(index, |it| it.applied)),
            (etcd::etcd_server_proposals_committed_total, group.map_or(index, |it| it.commit)),
        ]
    }

    fn etcd_samples(&self) -> Vec<(&'static Metric, u64)> {
        let count = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
        let (live, history, keys, revision, compacted, leases) = self.read(|keyspace, revision| {
            (
                count(keyspace.live_bytes()),
                count(keyspace.history_bytes()),
                count(keyspace.held_keys()),
                revision.0,
                keyspace.compacted().0,
                count(keyspace.leases().count()),
            )
        });

        let counters = self.metrics();
        let held = live + history;
        let quota = count(self.weights().budget);
        let watchers = count(self.watchers());
        let ranges = counters.ranges.get();
        let puts = counters.puts.get();
        let deletes = counters.deletes.get();

        vec![
            (etcd::etcd_disk_defrag_inflight, 0),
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
            (etcd::etcd_server_proposals_failed_total, counters.failed.get()),
            (etcd::etcd_server_proposals_pending, counters.pending()),
            (etcd::etcd_server_quota_backend_bytes, quota),
        ]
    }
}
