//! Connection draining: delays a terminating Pod's stop signal until it receives no new traffic.
//!
//! Upstream sends the signal while the endpoint removal is still propagating, so connections made
//! in between fail unless a `preStop` hook sleeps. Here the signal waits until the EndpointSlices
//! show that the Pod takes no new connections, and two seconds longer, so that every node's
//! rules catch up and the program accepts its backlog. The wait takes at most half of the grace
//! period. It is skipped if no Service selects the Pod, or if its hooks handle draining.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::NameMetadata;
use knarr_typed_core::Pod;
use serde::Deserialize;

/// The delay from the EndpointSlice update to the stop signal. Proxies do not acknowledge updates,
/// so this is how far a proxy may lag behind this kubelet.
const SETTLE: SignedDuration = SignedDuration::from_secs(2);
/// The longest total delay, even if the EndpointSlices are never updated.
const MAX_WAIT: SignedDuration = SignedDuration::from_secs(5);

#[derive(Deserialize)]
struct Slice {
    metadata: NameMetadata,
    #[serde(default)]
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    target_ref: Option<Target>,
    #[serde(default)]
    conditions: Conditions,
}

#[derive(Deserialize)]
struct Target {
    #[serde(default)]
    uid: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
    terminating: Option<bool>,
}

impl Endpoint {
    /// The UID of the Pod if this endpoint takes new connections. Unset readiness counts as ready.
    fn served(self) -> Option<String> {
        let Conditions { ready, terminating } = self.conditions;
        let open = ready.unwrap_or(true) && !terminating.unwrap_or(false);
        self.target_ref.map(|target| target.uid).filter(|uid| open && !uid.is_empty())
    }
}

type Key = (String, String);

/// Whether new connections are sent to a Pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndpointState {
    /// The Pod is not known to have received traffic.
    #[default]
    NeverServed,
    /// It receives new connections.
    Served,
    /// It has received no new connections since this time.
    Drained(Timestamp),
}

/// The Pods that EndpointSlices send new connections to.
#[derive(Clone, Debug, Default)]
pub struct PodEndpoints {
    by_slice: BTreeMap<Key, BTreeSet<String>>,
    slices_of: BTreeMap<String, usize>,
    drained: BTreeMap<String, Timestamp>,
    stale: BTreeSet<Key>,
}

impl PodEndpoints {
    /// Records an added or updated EndpointSlice.
    ///
    /// # Errors
    /// If it is not an EndpointSlice.
    pub fn put(&mut self, slice: &[u8], now: Timestamp) -> Result<(), serde_json::Error> {
        let Slice { metadata, endpoints } = serde_json::from_slice(slice)?;
        let uids = endpoints.into_iter().flatten().filter_map(Endpoint::served).collect();
        self.set((metadata.namespace, metadata.name), uids, now);
        Ok(())
    }

    /// Forgets an EndpointSlice.
    ///
    /// # Errors
    /// If it is not an EndpointSlice.
    pub fn remove(&mut self, slice: &[u8], now: Timestamp) -> Result<(), serde_json::Error> {
        let Slice { metadata, .. } = serde_json::from_slice(slice)?;
        self.set((metadata.namespace, metadata.name), BTreeSet::new(), now);
        Ok(())
    }

    /// The watch restarted: marks all cached EndpointSlices stale.
    pub fn restarted(&mut self) {
        self.stale = self.by_slice.keys().cloned().collect();
    }

    /// The relist is complete.
    pub fn synced(&mut self, now: Timestamp) {
        for key in core::mem::take(&mut self.stale) {
            self.set(key, BTreeSet::new(), now);
        }
    }

    fn set(&mut self, key: Key, uids: BTreeSet<String>, now: Timestamp) {
        self.stale.remove(&key);
        // Count the new members first, so that a Pod that stays never drops to zero slices.
        for uid in &uids {
            *self.slices_of.entry(uid.clone()).or_default() += 1;
            self.drained.remove(uid);
        }

        let old = match uids.is_empty() {
            true => self.by_slice.remove(&key),
            false => self.by_slice.insert(key, uids),
        };
        for uid in old.into_iter().flatten() {
            let Some(count) = self.slices_of.get_mut(&uid) else { continue };
            *count -= 1;
            if *count == 0 {
                self.slices_of.remove(&uid);
                self.drained.insert(uid, now);
            }
        }

        // Forget Pods that were drained long ago; they no longer wait.
        self.drained.retain(|_, at| now.duration_since(*at) < MAX_WAIT * 4);
    }

    /// A Pod's endpoint state.
    pub fn state(&self, uid: &str) -> EndpointState {
        match (self.slices_of.contains_key(uid), self.drained.get(uid)) {
            (true, _) => EndpointState::Served,
            (false, Some(at)) => EndpointState::Drained(*at),
            (false, None) => EndpointState::NeverServed,
        }
    }
}

/// Until when to delay SIGTERM for a Pod that is terminating since `since`; `None` for no delay.
pub(crate) fn delay_until(
    pod: &Pod,
    endpoint: EndpointState,
    grace: u64,
    since: Timestamp,
    now: Timestamp,
) -> Option<Timestamp> {
    let has_pre_stop = |container: &knarr_typed_core::Container| {
        container.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.pre_stop.is_some())
    };
    let spec = pod.spec.as_ref()?;
    if grace == 0 || spec.containers.iter().any(has_pre_stop) {
        return None;
    }

    let half_grace =
        SignedDuration::from_millis(i64::try_from(grace).unwrap_or(i64::MAX / 1000) * 500);
    let deadline = since.saturating_add(MAX_WAIT.min(half_grace)).ok()?;
    let until = match endpoint {
        EndpointState::NeverServed => return None,
        EndpointState::Served => deadline,
        EndpointState::Drained(at) => at.saturating_add(SETTLE).ok()?.min(deadline),
    };
    (now < until).then_some(until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    fn at(millis: i64) -> Timestamp {
        Timestamp::from_millisecond(millis).expect("a time")
    }

    fn slice(name: &str, endpoints: knarr_json_core::Value) -> Vec<u8> {
        let tree = json!({"metadata": {"namespace": "a", "name": name}, "endpoints": endpoints});
        serde_json::to_vec(&tree).expect("a tree")
    }

    fn endpoint(uid: &str, ready: bool, terminating: bool) -> knarr_json_core::Value {
        json!({"targetRef": {"uid": uid}, "conditions": {"ready": ready,
            "terminating": terminating}})
    }

    #[test]
    fn pod_is_drained_once_no_endpoint_slice_serves_it() {
        let mut served = PodEndpoints::default();
        assert_eq!(served.state("1"), EndpointState::NeverServed);
        for name in ["x", "y"] {
            served.put(&slice(name, json!([endpoint("1", true, false)])), at(0)).expect("a slice");
        }
        assert_eq!(served.state("1"), EndpointState::Served);

        served.put(&slice("x", json!([endpoint("1", false, true)])), at(5)).expect("a slice");
        assert_eq!(served.state("1"), EndpointState::Served);

        // With `publishNotReadyAddresses`, an endpoint stays ready while it terminates.
        served.put(&slice("y", json!([endpoint("1", true, true)])), at(7)).expect("a slice");
        assert_eq!(served.state("1"), EndpointState::Drained(at(7)));
        served.put(&slice("y", json!([endpoint("1", true, false)])), at(9)).expect("a slice");
        assert_eq!(served.state("1"), EndpointState::Served);

        served.restarted();
        served.synced(at(11));
        assert_eq!(served.state("1"), EndpointState::Drained(at(11)));
    }

    #[test]
    fn drain_delay_is_bounded_by_a_limit_and_the_grace_period() {
        let pod = |containers: knarr_json_core::Value| -> Pod {
            knarr_json_core::from_value(json!({"metadata": {}, "spec": {"containers": containers}}))
                .expect("a Pod")
        };
        let plain = pod(json!([{"name": "c"}]));
        let delay =
            |pod: &Pod, endpoint, grace, now| delay_until(pod, endpoint, grace, at(0), at(now));

        assert_eq!(delay(&plain, EndpointState::NeverServed, 30, 0), None);
        assert_eq!(delay(&plain, EndpointState::Served, 30, 0), Some(at(5000)));
        assert_eq!(delay(&plain, EndpointState::Served, 1, 0), Some(at(500)), "half of its time");
        assert_eq!(delay(&plain, EndpointState::Served, 0, 0), None);
        assert_eq!(delay(&plain, EndpointState::Served, 30, 5000), None);

        assert_eq!(delay(&plain, EndpointState::Drained(at(10)), 30, 20), Some(at(2010)));
        assert_eq!(delay(&plain, EndpointState::Drained(at(10)), 30, 2010), None);
        assert_eq!(delay(&plain, EndpointState::Drained(at(4900)), 30, 4900), Some(at(5000)));

        let hooked =
            pod(json!([{"name": "c", "lifecycle": {"preStop": {"sleep": {"seconds": 5}}}}]));
        assert_eq!(delay(&hooked, EndpointState::Served, 30, 0), None);
    }
}
