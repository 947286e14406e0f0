//! Host network state shared by a node's components, which all configure the same network
//! namespace.
//!
//! A namespace belongs to the process, not to one component, so this state is looked up by the
//! calling thread's namespace. Code that creates a link or writes a watched table takes part
//! without being passed a handle, and cannot forget to.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knarr_kube_proxy_core::sets::TableKind;
use knarr_os::sync::lock;
use tokio::sync::{broadcast, watch};
use tracing::warn;

use crate::links::ManagedLink;

/// The interval of the full resync that backs up notifications.
const DEFAULT_RESYNC_PERIOD: Duration = Duration::from_secs(30);
/// The maximum number of notices waiting to become Events.
const MAX_NOTICES: usize = 256;

/// Something about the node's network that an administrator should know.
#[derive(Clone, Debug)]
pub struct Notice {
    /// The reason of its Event.
    pub reason: &'static str,
    /// What happened.
    pub message: String,
}

/// The state of the tables that network policies need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyTables {
    /// Write errors, by table.
    pub failures: BTreeMap<String, String>,
    /// Why the traffic between Pods on a bridge bypasses the tables, if it does.
    pub bridge_failure: Option<String>,
    /// Whether this process has written the policies yet. Until then, the absence of failures
    /// proves nothing.
    pub written: bool,
}

/// One network namespace.
#[derive(Debug)]
pub struct HostNetwork {
    notices: broadcast::Sender<Notice>,
    policy_tables: watch::Sender<PolicyTables>,
    resync_period: Mutex<Duration>,
    /// The links that are reconciled, by name.
    pub(crate) links: Mutex<BTreeMap<String, ManagedLink>>,
    /// Held while links are repaired, so that none is recreated just after its owner removed it.
    pub(crate) repairing: tokio::sync::Mutex<()>,
}

impl HostNetwork {
    /// The state of the calling thread's network namespace.
    pub fn current() -> Arc<Self> {
        static ALL: Mutex<BTreeMap<u64, Arc<HostNetwork>>> = Mutex::new(BTreeMap::new());
        let namespace = std::fs::metadata("/proc/thread-self/ns/net").map_or(0, |file| file.ino());
        let new = || Self {
            notices: broadcast::Sender::new(MAX_NOTICES),
            policy_tables: watch::Sender::default(),
            resync_period: Mutex::new(DEFAULT_RESYNC_PERIOD),
            links: Mutex::default(),
            repairing: tokio::sync::Mutex::default(),
        };
        lock(&ALL).entry(namespace).or_insert_with(|| Arc::new(new())).clone()
    }

    /// Sets the period of the full resync that backs up notifications.
    pub fn set_resync_period(&self, period: Duration) {
        *lock(&self.resync_period) = period;
    }

    /// The period of the full resync that backs up notifications.
    pub fn resync_period(&self) -> Duration {
        *lock(&self.resync_period)
    }

    /// Subscribes to notices.
    pub fn notices(&self) -> broadcast::Receiver<Notice> {
        self.notices.subscribe()
    }

    /// Logs a warning and has it recorded as an Event on the Node.
    pub fn warn(&self, reason: &'static str, message: String) {
        warn!("{message}");
        // Without a receiver, only the log line remains.
        self.notices.send(Notice { reason, message }).ok();
    }

    /// Reports that `what`, which something else had removed or changed, is back.
    pub fn restored(&self, what: &str) {
        self.warn("HostNetworkRestored", format!("restored {what}"));
    }

    /// Whether network policies can be enforced.
    pub fn policy_tables(&self) -> watch::Receiver<PolicyTables> {
        self.policy_tables.subscribe()
    }

    /// Records [`crate::BridgeFilter::failure`], on a node that enforces network policies.
    pub fn note_bridge_failure(&self, failure: Option<&str>) {
        self.policy_tables.send_if_modified(|tables| {
            let before = std::mem::replace(&mut tables.bridge_failure, failure.map(str::to_owned));
            before != tables.bridge_failure
        });
    }

    /// Records the outcome of a transaction on a table that network policies need.
    pub(crate) fn note_policy_write(&self, table: &str, kind: TableKind, failure: Option<String>) {
        self.policy_tables.send_if_modified(|tables| {
            let before = tables.clone();
            tables.written |= kind == TableKind::Policies;
            tables.failures.remove(table);
            tables.failures.extend(failure.map(|failure| (table.to_owned(), failure)));
            *tables != before
        });
    }
}
