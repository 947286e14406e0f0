//! Names and limits of the log tails that a node keeps of removed containers.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

/// The size limit of one tail.
pub const MAX_BYTES: u64 = 64 << 10;
/// The number of tails on a node.
const MAX_TAILS: usize = 512;
/// A Node's annotation that asks its kubelet to remove all tails, and then the annotation.
pub const PURGE_REQUEST: &str = "knarr.io/purge-log-tails";

/// The file name for the tail of the log `…/NAMESPACE_POD_UID/CONTAINER/ATTEMPT.log`. `None` for
/// any other path, such as a rotated log's.
pub fn tail_name(log_path: &str) -> Option<String> {
    let mut parts = log_path.rsplit('/');
    let attempt: u64 = parts.next()?.strip_suffix(".log")?.parse().ok()?;
    let container = parts.next()?;
    let (namespace, rest) = parts.next()?.split_once('_')?;
    let (_, uid) = rest.rsplit_once('_')?;

    (!container.starts_with('.')).then(|| format!("{namespace}_{uid}_{container}_{attempt}.log"))
}

/// A stored tail.
#[derive(Clone, Debug)]
pub struct Tail {
    /// Its [`tail_name`].
    pub name: String,
    /// The time since it was saved.
    pub age: Duration,
}

/// The tails to remove: the expired ones, and then the oldest of the namespace that has the most,
/// so that a busy tenant does not displace the others.
pub fn surplus(tails: &[Tail], retention: Duration) -> Vec<&Tail> {
    let (mut surplus, mut fresh): (Vec<&Tail>, Vec<&Tail>) =
        tails.iter().partition(|tail| tail.age >= retention);
    fresh.sort_by_key(|tail| tail.age);

    // A tail's rank counts from the newest one of its namespace.
    let mut counts = BTreeMap::new();
    let mut ranked = Vec::new();
    for tail in fresh {
        let rank = counts.entry(tail.name.split('_').next()).or_insert(0_usize);
        *rank += 1;
        ranked.push((*rank, tail));
    }
    ranked.sort_by_key(|(rank, tail)| Reverse((*rank, tail.age)));
    ranked.truncate(ranked.len().saturating_sub(MAX_TAILS));

    surplus.extend(ranked.into_iter().map(|(_, tail)| tail));
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_log_of_a_container_has_a_tail() {
        assert_eq!(tail_name("/logs/ns_pod_uid/c/3.log").as_deref(), Some("ns_uid_c_3.log"));
        for path in ["ns_pod_uid/c/3.log.20260101-000000", "ns_pod_uid/../3.log", "x/c/3.log", ""] {
            assert_eq!(tail_name(path), None, "{path}");
        }
    }

    #[test]
    fn busy_namespace_displaces_only_its_own_tails() {
        let tail =
            |name: &str, seconds| Tail { name: name.into(), age: Duration::from_secs(seconds) };
        let mut tails = Vec::from([tail("quiet_old", 86_399), tail("quiet_expired", 86_400)]);
        tails.extend((1..=512).map(|age| tail(&format!("busy_{age}"), age)));

        let removed = surplus(&tails, Duration::from_hours(24));
        let names: Vec<&str> = removed.into_iter().map(|tail| tail.name.as_str()).collect();
        assert_eq!(names, ["quiet_expired", "busy_512"]);
    }
}
