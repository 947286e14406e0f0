//! Network programming latency: from the change of an EndpointSlice until its rules apply.

use jiff::Timestamp;
use knarr_api_core::ip::Family;
use knarr_metrics::{kube_proxy, observe};
use knarr_reconcile_core::Change;

const ANNOTATION: &[u8] = br#""endpoints.kubernetes.io/last-change-trigger-time":""#;
/// The maximum number of pending trigger times. Further changes are not measured while commits
/// fail.
const MAX_PENDING: usize = 4096;

/// The trigger times of changes that are not committed yet.
#[derive(Default)]
pub(crate) struct TriggerTimes {
    pending: Vec<(Timestamp, Family)>,
    /// Whether the initial list is complete. Its slices changed at unknown times, and are not
    /// measured.
    is_synced: bool,
}

impl TriggerTimes {
    /// Records the trigger time of an EndpointSlice change.
    pub(crate) fn record(&mut self, change: &Change) {
        match change {
            Change::Restarted(_) => self.is_synced = false,
            Change::Synced(_) => self.is_synced = true,
            Change::Put(slice, _) if self.is_synced && self.pending.len() < MAX_PENDING => {
                let is_v6 = memchr::memmem::find(slice, br#""addressType":"IPv6""#).is_some();
                let family = if is_v6 { Family::V6 } else { Family::V4 };
                self.pending.extend(trigger_time(slice).map(|time| (time, family)));
            }
            Change::Put(..) | Change::Deleted(..) => {}
        }
    }

    /// Records the latency of all pending changes, whose rules are now in the kernel.
    pub(crate) fn committed(&mut self) {
        for (time, family) in self.pending.drain(..) {
            let seconds = knarr_informer::now().duration_since(time).as_secs_f64().max(0.0);
            observe(
                kube_proxy::kubeproxy_network_programming_duration_seconds,
                &[family.word()],
                seconds,
            );
        }
    }
}

/// A slice's last-change-trigger-time annotation, found by search to avoid parsing the JSON twice.
fn trigger_time(slice: &[u8]) -> Option<Timestamp> {
    let value = &slice[memchr::memmem::find(slice, ANNOTATION)? + ANNOTATION.len()..];
    str::from_utf8(&value[..memchr::memchr(b'"', value)?]).ok()?.parse().ok()
}
