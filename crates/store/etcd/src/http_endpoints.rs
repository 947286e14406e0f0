//! The version, health and metrics endpoints, under etcd's paths and names.

use std::sync::atomic::Ordering;

use knarr_etcdpb::etcdserverpb::AlarmType;

pub(crate) use crate::metrics::Metrics;
use crate::server::EtcdServer;

/// The etcd API version served; clients use it to select features.
pub const ETCD_VERSION: &str = "3.6.6";
/// [`ETCD_VERSION`] with the patch version zeroed.
pub(crate) const ETCD_CLUSTER_VERSION: &str = "3.6.0";

/// An HTTP response: status code, content type and body.
pub(crate) type Page = (u16, &'static str, String);

/// A named check of `/livez` or `/readyz`, which returns its failure, if any.
type Check = (&'static str, fn(&EtcdServer) -> Option<String>);

/// Whether the disk accepts writes.
const WRITES: Check = ("disk_writes", EtcdServer::failed);
/// Whether the disk has space. A full disk recovers without a restart, so `/livez` omits this
/// check.
const DISK_ROOM: Check = ("disk_room", EtcdServer::without_room);
/// A serializable read needs no quorum, and always succeeds.
const LOCAL_READ: Check = ("serializable_read", |_| None);

const LIVEZ: &[Check] = &[WRITES, LOCAL_READ];
const READYZ: &[Check] = &[
    ("data_corruption", |server| server.store.is_corrupt().then(|| "ALARM CORRUPT".to_owned())),
    DISK_ROOM,
    WRITES,
    ("linearizable_read", EtcdServer::without_leader),
    ("non_learner", |server| {
        server.raft_status().is_learner.then(|| "this member is a learner".to_owned())
    }),
    LOCAL_READ,
];

impl EtcdServer {
    pub(crate) fn page(&self, path: &str, query: &str) -> Option<Page> {
        let json = |text: String| (200, "application/json", text);
        let path = path.trim_matches('/');
        let (root, check) = path.split_once('/').unwrap_or((path, ""));

        Some(match (root, check) {
            ("version", "") => {
                let versions = knarr_json_core::json!({
                    "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_CLUSTER_VERSION,
                });
                json(versions.to_string())
            }
            ("health", "") => self.health(query),
            ("livez", check) => self.run_checks(LIVEZ, check, query)?,
            ("readyz", check) => self.run_checks(READYZ, check, query)?,
            ("metrics", "") => {
                (200, "text/plain; version=0.0.4; charset=utf-8", self.metrics_text())
            }
            _ => return None,
        })
    }

    /// The disk failure that stopped writes, if any.
    fn failed(&self) -> Option<String> {
        self.store.failure().map(|why| format!("the disk failed: {why}"))
    }

    fn without_leader(&self) -> Option<String> {
        self.raft_status().leader.is_none().then(|| "RAFT NO LEADER".to_owned())
    }

    fn without_room(&self) -> Option<String> {
        self.store.weights().disk_full.then(|| "no space left on the store's disk".to_owned())
    }

    /// Serves `/health`. Alarms can be excluded, but a disk failure cannot. `CORRUPT` counts only
    /// on the member that has stopped serving, so that probes do not take the healthy ones down.
    fn health(&self, query: &str) -> Page {
        let reason = self.unhealthy_reason(query);
        let is_healthy = reason.is_none();
        self.metrics.healthy[usize::from(!is_healthy)].fetch_add(1, Ordering::Relaxed);

        let (code, health) = if is_healthy { (200, "true") } else { (503, "false") };
        let body =
            knarr_json_core::json!({ "health": health, "reason": reason.unwrap_or_default() });
        (code, "application/json", body.to_string())
    }

    fn unhealthy_reason(&self, query: &str) -> Option<String> {
        if let Some(failure) = self.failed() {
            return Some(failure);
        }

        for raised in self.alarms() {
            let name = raised.alarm().as_str_name();
            let is_relevant = raised.alarm() != AlarmType::Corrupt || self.store.is_corrupt();
            let is_excluded = values(query, "exclude").any(|value| value == name);
            if is_relevant && !is_excluded {
                return Some(format!("ALARM {name}"));
            }
        }

        // A serializable check needs no leader.
        let is_serializable = values(query, "serializable").any(|value| value == "true");
        if is_serializable { None } else { self.without_leader() }
    }

    /// Runs all checks but the excluded ones, or only the named one. Failures are always listed.
    fn run_checks(&self, checks: &[Check], requested: &str, query: &str) -> Option<Page> {
        let is_excluded = |name: &str| match requested {
            "" => values(query, "exclude").any(|value| value == name),
            requested => requested != name,
        };
        if !requested.is_empty() && checks.iter().all(|(name, _)| *name != requested) {
            return None;
        }

        let mut is_healthy = true;
        let mut text = String::new();
        for (name, check) in checks.iter().filter(|(name, _)| !is_excluded(name)) {
            let failure = check(self);
            is_healthy &= failure.is_none();
            text.push_str(&match failure {
                None => format!("[+]{name} ok\n"),
                Some(reason) => format!("[-]{name} failed: {reason}\n"),
            });
        }

        let is_verbose = values(query, "verbose").next().is_some();
        let (code, body) = if !is_healthy {
            (503, text)
        } else if is_verbose {
            (200, text + "ok\n")
        } else {
            (200, "ok\n".to_owned())
        };
        Some((code, "text/plain; charset=utf-8", body))
    }
}

/// The values of a query parameter.
fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(move |(word, _)| *word == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use knarr_mvcc_core::{Op, Txn};
    use knarr_store::sim::{Fault, SimClock, SimDisk};
    use knarr_store::{Store, StoreConfig, StoreError};

    use super::*;
    use crate::server::EtcdConfig;

    fn put() -> Txn {
        let op = Op::Put { key: "a".into(), value: "1".into(), lease: Default::default() };
        Txn { success: vec![op], ..Txn::default() }
    }

    #[tokio::test]
    async fn health_checks_fail_after_a_disk_failure() {
        let disk = SimDisk::default();
        let store = Store::open(
            Arc::new(disk.clone()),
            Arc::new(SimClock::default()),
            StoreConfig::default(),
        );
        let store = store.expect("a new disk is empty");
        let server = EtcdServer::new(store.clone(), EtcdConfig::default()).expect("simple tokens");
        let get = |path: &str, query: &str| {
            let (code, _, text) = server.page(path, query).expect("there is such a page");
            (code, text)
        };

        store.txn(put()).await.expect("the disk works");
        assert_eq!(get("/health", ""), (200, r#"{"health":"true","reason":""}"#.to_owned()));
        assert_eq!(get("/livez", ""), (200, "ok\n".to_owned()));
        let livez = "[+]disk_writes ok\n[+]serializable_read ok\nok\n";
        assert_eq!(get("/livez", "verbose"), (200, livez.to_owned()));
        assert_eq!(server.page("/livez/nothing", ""), None);

        disk.set_fault(Fault::SyncFails);
        assert!(matches!(store.txn(put()).await, Err(StoreError::Failed(_))));
        let (code, text) = get("/health", "exclude=NOSPACE&serializable=true");
        assert_eq!(code, 503);
        assert!(text.contains(r#""health":"false","reason":"the disk failed: "#), "{text}");
        for page in ["/livez", "/readyz", "/livez/disk_writes"] {
            let (code, text) = get(page, "");
            assert_eq!(code, 503);
            assert!(text.contains("[-]disk_writes failed: the disk failed: "), "{page}: {text}");
        }
        assert_eq!(get("/readyz", "exclude=disk_writes"), (200, "ok\n".to_owned()));
        assert_eq!(get("/livez/serializable_read", ""), (200, "ok\n".to_owned()));

        let metrics = get("/metrics", "").1;
        for sample in [
            "etcd_server_health_success 1",
            "etcd_server_health_failures 1",
            "etcd_server_proposals_failed_total 1",
            "etcd_server_proposals_pending 0",
            "etcd_mvcc_put_total 1",
        ] {
            assert!(metrics.contains(&format!("\n{sample}\n")), "{sample}: {metrics}");
        }
    }
}
