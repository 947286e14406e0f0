//! The Kubernetes version of a cluster: its record in the store, and the rules for changing it.
//!
//! The [`Record`] is a key that holds no object, so no API request can reach it. Every server
//! serves the recorded version, and `--emulated-version` is a request to change the record:
//!
//! * Servers that share a store each keep an [`Announcement`] there, under a lease. One that
//!   requests a version writes it with a compare-and-swap once every server can serve it and none
//!   requests another ([`Servers::change_obstacle`]). A server that is down counts as an objection,
//!   so two requests never take turns.
//! * A server follows the record by restarting, one at a time ([`Servers::restart_obstacle`]).
//!   Swapping the version of a running server would touch every cache, controller and watch.
//! * Going back first looks for [`Losses`]. A write that would add one also rewrites the record
//!   ([`Record::guard`]). It thus either precedes the change, whose compare-and-swap then fails, or
//!   follows it and is refused.
//! * After going back, each server removes the newer version's default RBAC ([`SurplusRbac`]).
//!
//! The keys have no folder and contain a colon, so that they collide with no kind's prefix.

mod losses;
mod rbac;
mod servers;

use alloc::format;
use alloc::string::{String, ToString};

use bytes::Bytes;
use knarr_api_core::KubernetesVersion;
use knarr_api_core::json::text;
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{
    Compare, CompareOp, CompareTarget, KeyRange, Keyspace, LeaseId, Op, Revision, Txn,
};

pub use losses::Losses;
pub use rbac::{Removal, SurplusRbac};
pub use servers::{Announcement, Member, Servers};

/// The prefix of the record and the announcements.
pub const PREFIX: &str = "/registry/knarr:";
/// The key of the record.
pub const RECORD: &str = "/registry/knarr:version";
/// The version of a cluster without a record. Releases before 0.4 write none.
pub const UNRECORDED: KubernetesVersion = KubernetesVersion::V1_36;

/// The cluster's version, as it was read from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The version that every server must serve.
    pub version: KubernetesVersion,
    /// The version before the last change, if this release knows it.
    pub previous: Option<KubernetesVersion>,
    value: Bytes,
    /// The revision of its last write; 0 without a record.
    revision: Revision,
}

impl Record {
    /// Reads the record.
    ///
    /// # Errors
    /// It is damaged, or has a version that this release cannot serve.
    pub fn read(state: &Keyspace) -> Result<Self, String> {
        let stored = state.get(RECORD.as_bytes(), Revision(0));
        let Some(kv) = stored.map_err(|error| format!("failed to read {RECORD}: {error}"))? else {
            let value = Bytes::new();
            return Ok(Self { version: UNRECORDED, previous: None, value, revision: Revision(0) });
        };

        let tree: Value = serde_json::from_slice(&kv.value)
            .map_err(|error| format!("{RECORD} is damaged: {error}; restore a backup"))?;
        let version = text(&tree, "/version").parse::<KubernetesVersion>().map_err(|error| {
            format!("the cluster has an {error}; use a release of knarr that serves it")
        })?;

        let previous = text(&tree, "/previous").parse().ok();
        Ok(Self { version, previous, value: kv.value, revision: kv.mod_revision })
    }

    /// The stored form of a record.
    pub fn encode(version: KubernetesVersion, previous: KubernetesVersion) -> Bytes {
        json!({"version": version.to_string(), "previous": previous.to_string()}).to_string().into()
    }

    /// The transaction that changes the version, unless the record was written since it was read.
    pub fn change_to(&self, version: KubernetesVersion) -> Txn {
        Txn {
            compare: [record_equals(CompareTarget::Mod(self.revision))].into(),
            success: [put_record(Self::encode(version, self.version))].into(),
            ..Txn::default()
        }
    }

    /// Makes a transaction depend on the record's value, and rewrite it. The record must be stored.
    pub fn guard(&self, txn: &mut Txn) {
        txn.compare.push(record_equals(CompareTarget::Value(self.value.clone())));
        txn.success.push(put_record(self.value.clone()));
    }

    /// Whether the version has changed between two readings, even if it has changed back.
    pub fn differs_from(&self, other: &Self) -> bool {
        self.value != other.value
    }

    /// The transaction that returns to the version of an earlier state; `None` if it is the same.
    pub fn restore(&self, earlier: &Self) -> Option<Txn> {
        let success = [put_record(Self::encode(earlier.version, self.version))].into();
        (earlier.version != self.version).then_some(Txn { success, ..Txn::default() })
    }
}

fn record_equals(target: CompareTarget) -> Compare {
    Compare { range: KeyRange::single(RECORD), op: CompareOp::Equal, target }
}

fn put_record(value: Bytes) -> Op {
    Op::Put { key: RECORD.into(), value, lease: LeaseId(0) }
}

/// The minor version in `v1.36.2+knarr0.1.0`, also of a release that knarr does not implement.
pub fn minor_of(release: &str) -> Option<u32> {
    release.trim_start_matches('v').strip_prefix("1.")?.split(['.', '+', '-']).next()?.parse().ok()
}

/// The newest version that is not newer than 1.`minor`, or else the oldest.
pub fn nearest(minor: u32) -> KubernetesVersion {
    let version = KubernetesVersion::ALL.into_iter().rfind(|version| version.minor() <= minor);
    version.unwrap_or(KubernetesVersion::ALL[0])
}

/// The version that is nearest to that in an API server's `/version`.
pub fn of_server(info: &Value) -> Option<KubernetesVersion> {
    let emulated = text(info, "/emulationMinor").parse::<u32>().ok();
    emulated.or_else(|| minor_of(text(info, "/gitVersion"))).map(nearest)
}

#[cfg(test)]
mod tests {
    use knarr_api_core::KubernetesVersion::{V1_36, V1_37};
    use knarr_mvcc_core::{Answer, Command};

    use super::*;

    /// Returns whether the conditions held.
    pub(super) fn apply(state: &mut Keyspace, txn: Txn) -> bool {
        let answer = state.apply(state.index() + 1, &Command::Txn(txn));
        matches!(answer, Ok(Answer::Txn(response)) if response.succeeded)
    }

    pub(super) fn put(state: &mut Keyspace, key: &str, value: impl Into<Bytes>) {
        let put = Op::Put { key: key.to_string().into(), value: value.into(), lease: LeaseId(0) };
        assert!(apply(state, Txn { success: [put].into(), ..Txn::default() }));
    }

    fn at_1_37() -> (Keyspace, Record) {
        let mut state = Keyspace::new();
        let change = Record::read(&state).unwrap().change_to(V1_37);
        assert!(apply(&mut state, change));

        let record = Record::read(&state).unwrap();
        (state, record)
    }

    #[test]
    fn cluster_without_a_record_is_at_1_36() {
        assert_eq!(Record::read(&Keyspace::new()).unwrap().version, V1_36);
        assert_eq!(KubernetesVersion::DEFAULT, UNRECORDED, "a new cluster now needs a record");
    }

    #[test]
    fn only_the_first_of_two_concurrent_changes_is_written() {
        let (mut state, record) = at_1_37();

        assert!(apply(&mut state, record.change_to(V1_36)));
        assert!(!apply(&mut state, record.change_to(V1_37)));

        let changed = Record::read(&state).unwrap();
        assert_eq!((changed.version, changed.previous), (V1_36, Some(V1_37)));
    }

    #[test]
    fn guarded_write_and_change_exclude_each_other() {
        let (mut state, record) = at_1_37();
        let mut write = Txn::default();
        record.guard(&mut write);

        // Guarded writes do not conflict with each other.
        assert!(apply(&mut state, write.clone()));
        assert!(apply(&mut state, write.clone()));
        assert!(!apply(&mut state, record.change_to(V1_36)));

        let reread = Record::read(&state).unwrap();
        assert!(!reread.differs_from(&record));
        assert!(apply(&mut state, reread.change_to(V1_36)));
        assert!(!apply(&mut state, write));
    }

    #[test]
    fn restore_writes_the_record_only_for_another_version() {
        let (mut state, record) = at_1_37();
        assert_eq!(record.restore(&record), None);

        let earlier = Record::read(&Keyspace::new()).unwrap();
        assert!(apply(&mut state, record.restore(&earlier).unwrap()));
        assert_eq!(Record::read(&state).unwrap().version, V1_36);
    }

    #[test]
    fn unknown_or_damaged_record_is_an_error() {
        for (value, expected) in [(r#"{"version":"1.99"}"#, "1.99"), ("{", "damaged")] {
            let mut state = Keyspace::new();
            put(&mut state, RECORD, value);
            assert!(Record::read(&state).unwrap_err().contains(expected), "{value}");
        }
    }

    #[test]
    fn component_takes_the_version_that_is_nearest_to_its_server() {
        for (info, expected) in [
            (json!({"gitVersion": "v1.30.2"}), Some(V1_36)),
            (json!({"gitVersion": "v1.37.1+k3s1"}), Some(V1_37)),
            (json!({"gitVersion": "v1.99.0-eks-1"}), Some(KubernetesVersion::LATEST)),
            (json!({"gitVersion": "v1.37.0", "emulationMinor": "36"}), Some(V1_36)),
            (json!({}), None),
        ] {
            assert_eq!(of_server(&info), expected, "{info}");
        }
    }
}
