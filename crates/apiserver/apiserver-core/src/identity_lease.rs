//! The Lease in `kube-system` by which an API server shows that it is running
//! (`APIServerIdentity`).

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::names;
use knarr_apiserver_context_core::metadata::uid;
use knarr_apiserver_context_core::object::text;
use knarr_json_core::{Value, json};
use sha2::{Digest as _, Sha256};

/// The path of the Leases.
pub const PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// The query that selects the Leases of API servers.
pub const QUERY: &str = "labelSelector=apiserver.kubernetes.io%2Fidentity%3Dkube-apiserver";
const COMPONENT: &str = "kube-apiserver";
const DURATION_SECONDS: i64 = 3600;

/// The Lease of the server on `host`, renewed at `now`. `process` is random, and the same until the
/// server restarts.
pub fn lease(host: &str, process: u128, now: Timestamp) -> Value {
    let name = name(host);
    let mut labels = json!({"apiserver.kubernetes.io/identity": COMPONENT});
    if names::label_value(host).is_ok() {
        labels["kubernetes.io/hostname"] = host.into();
    }
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"namespace": "kube-system", "name": name, "labels": labels},
        "spec": {"holderIdentity": format!("{name}_{}", uid(process)),
            "leaseDurationSeconds": DURATION_SECONDS,
            "renewTime": now.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()}})
}

/// Upstream's name: 128 bits of a hash of the host name and the component, in base32.
pub fn name(host: &str) -> String {
    const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

    let mut hash = Sha256::new();
    for part in [host, COMPONENT] {
        hash.update(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(part);
    }

    let bits = hash.finalize()[..16].iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte));
    let digits = (0..26).map(|index| char::from(BASE32[(bits << (5 * index) >> 123) as usize]));
    "apiserver-".chars().chain(digits).collect()
}

/// The path and the DeleteOptions of each expired Lease in a list. A Lease that is renewed in the
/// meantime fails the precondition.
pub fn expired(list: &Value, now: Timestamp) -> Vec<(String, Value)> {
    let mut deletions = Vec::new();
    for lease in list["items"].as_array().into_iter().flatten() {
        if is_lease_expired(lease, now) {
            let path = format!("{PATH}/{}", text(lease, "/metadata/name"));
            let version = text(lease, "/metadata/resourceVersion");
            deletions.push((path, json!({"preconditions": {"resourceVersion": version}})));
        }
    }
    deletions
}

fn is_lease_expired(lease: &Value, now: Timestamp) -> bool {
    let Ok(renewed) = text(lease, "/spec/renewTime").parse::<Timestamp>() else { return true };
    let Some(seconds) = lease["spec"]["leaseDurationSeconds"].as_i64() else { return true };
    now.duration_since(renewed) > SignedDuration::from_secs(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_has_upstream_name_and_labels() {
        let lease = lease("kind-control-plane", 0, Timestamp::UNIX_EPOCH);
        assert_eq!(lease["metadata"]["name"], "apiserver-c7uylvfxlbqccnk6myfkwetzze");
        assert_eq!(lease["metadata"]["labels"]["kubernetes.io/hostname"], "kind-control-plane");
        assert_eq!(lease["spec"]["renewTime"], "1970-01-01T00:00:00.000000Z");
    }

    #[test]
    fn lease_expires_an_hour_after_its_renewal() {
        let mut lease = lease("a", 0, Timestamp::UNIX_EPOCH);
        lease["metadata"]["resourceVersion"] = "7".into();
        let at =
            |second| expired(&json!({"items": [lease]}), Timestamp::from_second(second).unwrap());
        assert_eq!(at(3600), []);
        let options = json!({"preconditions": {"resourceVersion": "7"}});
        assert_eq!(at(3601), [(format!("{PATH}/{}", name("a")), options)]);
    }
}
