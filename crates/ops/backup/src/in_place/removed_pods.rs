//! Lets the Pods that a restore removes terminate gracefully.
//!
//! To a watcher, the removal of a running Pod looks like a forced deletion, after which the kubelet
//! allows only two seconds. So each such Pod is annotated first.

use knarr_json_core::Value;
use knarr_store::mvcc::{KeyValue, Keyspace, Op, Revision, Txn};

const PODS: &[u8] = b"/registry/pods/";
/// The kubelet gives a removed Pod with this annotation its own grace period.
const REMOVED_BY_RESTORE: &str = "knarr.io/removed-by-restore";
/// An upper bound of an encoded operation's size, excluding its key and value.
const OVERHEAD: usize = 32;

/// The transactions that annotate the Pods which `plan` deletes, each of about `max_bytes` at most.
pub(super) fn annotate(plan: &[Txn], now: &Keyspace, max_bytes: usize) -> Vec<Txn> {
    let mut txns: Vec<Txn> = Vec::new();
    let mut room = 0;

    for op in plan.iter().flat_map(|txn| &txn.success) {
        let Op::Delete { range } = op else { continue };
        if !range.start.starts_with(PODS) {
            continue;
        }
        let Ok(Some(KeyValue { key, value, lease, .. })) = now.get(&range.start, Revision(0))
        else {
            continue;
        };
        let Some(value) = annotated(&value) else { continue };

        let size = OVERHEAD + key.len() + value.len();
        if size > max_bytes {
            // Its write could be refused, and must not fail the restore.
            continue;
        }
        if size > room {
            txns.push(Txn::default());
            room = max_bytes;
        }
        room -= size;

        let txn = txns.last_mut().expect("there is room only in a transaction");
        txn.success.push(Op::Put { key, value: value.into(), lease });
    }
    txns
}

/// A stored Pod with the annotation; `None` if it is on no node, or cannot be read.
fn annotated(stored: &[u8]) -> Option<Vec<u8>> {
    let mut pod: Value = serde_json::from_slice(stored).ok()?;
    pod["spec"]["nodeName"].as_str()?;

    pod["metadata"]["annotations"][REMOVED_BY_RESTORE] = "true".into();
    Some(knarr_schema_core::encode("Pod", "v1", &pod))
}
