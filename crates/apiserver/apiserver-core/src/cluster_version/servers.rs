//! What the servers of a shared store announce, and when they allow a change or a restart.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::KubernetesVersion;
use knarr_apiserver_context_core::servers::ANNOUNCEMENTS;
use knarr_mvcc_core::{Compare, CompareOp, CompareTarget, KeyRange, KeyValue, Keyspace, Revision};
use serde::{Deserialize, Serialize};

use crate::identity_lease;

/// Every API server on an etcd keeps these two leases, also upstream's and earlier releases. The
/// identity Lease outlives its server by an hour.
const IDENTITY_LEASES: &str = "/registry/leases/kube-system/";
const ENDPOINT_LEASES: &str = "/registry/masterleases/";

/// A running server's record. Its fields are a stored format, with versions as minor numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// The host name of its identity Lease.
    pub host: String,
    /// Its advertised IP address.
    pub address: String,
    /// The versions that it can serve.
    pub supported: Vec<u32>,
    /// Its `--emulated-version`.
    pub requested: Option<u32>,
    /// False while it starts or restarts.
    pub is_serving: bool,
    /// Whether its gateway and its autoscaler wake a workload on a request. False up to 0.4.
    pub wakes_workloads: bool,
    /// The newest state format that it reads. 0 up to 0.5.
    pub state_format: u32,
}

impl Announcement {
    /// The key for a server's ID. In a group, that is [`Member::server_id`].
    pub fn key(id: &str) -> String {
        format!("{ANNOUNCEMENTS}{id}")
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("it has a JSON form").into()
    }

    fn name(&self) -> String {
        format!("the server {} ({})", self.host, self.address)
    }
}

/// A member of the store's Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its member ID.
    pub id: u64,
    /// False for a witness.
    pub is_server: bool,
    /// False for a follower.
    pub votes: bool,
    /// Whether the leader finds it in sync.
    pub is_up: bool,
}

impl Member {
    /// The ID under which a member announces itself.
    pub fn server_id(member: u64) -> String {
        format!("{member:x}")
    }
}

/// The servers of a shared store, at one revision.
#[derive(Clone, Debug)]
pub struct Servers {
    /// By server ID.
    announced: BTreeMap<String, Announcement>,
    /// The names of the servers that are down, or have announced nothing.
    silent: Vec<String>,
    /// Empty on an external etcd.
    members: Vec<Member>,
    revision: Revision,
}

impl Servers {
    /// The servers of a group: all members but witnesses.
    pub fn of_group(state: &Keyspace, members: Vec<Member>) -> Self {
        let announced = announcements(state);

        let is_silent = |member: &&Member| {
            let is_announced = announced.contains_key(&Member::server_id(member.id));
            member.is_server && !(member.is_up && is_announced)
        };
        let silent = members.iter().filter(is_silent).map(|it| format!("the member {:x}", it.id));
        let silent = silent.collect();

        Self { announced, silent, members, revision: state.revision() }
    }

    /// The servers on an external etcd: those that have a lease there.
    pub fn of_etcd(state: &Keyspace) -> Self {
        let announced = announcements(state);
        let mut silent = Vec::new();

        for (address, _) in below(state, ENDPOINT_LEASES) {
            if !announced.values().any(|server| server.address == address) {
                silent.push(format!("the server at {address}"));
            }
        }

        // The labels of a Lease may be encrypted, so only the form of its name identifies it.
        let name_length = identity_lease::name("").len();
        for (name, _) in below(state, IDENTITY_LEASES) {
            let is_identity = name.starts_with("apiserver-") && name.len() == name_length;
            let is_announced = announced.values().any(|it| identity_lease::name(&it.host) == name);
            if is_identity && !is_announced {
                silent.push(format!("the server of the Lease kube-system/{name}"));
            }
        }

        Self { announced, silent, members: Vec::new(), revision: state.revision() }
    }

    /// Who keeps the cluster from changing to a version, and why.
    pub fn change_obstacle(&self, version: KubernetesVersion) -> Option<String> {
        let mut causes = self.silent_causes();
        for server in self.announced.values() {
            let name = server.name();
            if !server.supported.contains(&version.minor()) {
                causes.push(format!("{name} cannot serve it"));
            } else if let Some(other) = server.requested.filter(|it| *it != version.minor()) {
                causes.push(format!("{name} has --emulated-version 1.{other}"));
            }
        }

        (!causes.is_empty()).then(|| causes.join("; "))
    }

    /// Who keeps the store from being migrated to a state format, and why.
    pub fn migration_obstacle(&self, format: u32) -> Option<String> {
        let mut causes = self.silent_causes();
        let older = self.announced.values().filter(|server| server.state_format < format);
        causes.extend(older.map(|server| format!("{} is not upgraded", server.name())));

        (!causes.is_empty()).then(|| causes.join("; "))
    }

    fn silent_causes(&self) -> Vec<String> {
        self.silent.iter().map(|name| format!("{name} is down or runs an older release")).collect()
    }

    /// Why the server with this ID must not stop now.
    pub fn restart_obstacle(&self, id: &str) -> Option<String> {
        let mut others = self.announced.iter().filter(|(other, _)| *other != id);
        if let Some((_, server)) = others.find(|(_, server)| !server.is_serving) {
            return Some(format!("{} is starting", server.name()));
        }

        let is_starting = |member: &&Member| {
            let is_announced = self.announced.contains_key(&Member::server_id(member.id));
            member.is_server && member.is_up && !is_announced
        };
        if let Some(member) = self.members.iter().find(is_starting) {
            return Some(format!("the member {:x} is starting", member.id));
        }

        // One or two voters have no quorum without either, so waiting for that would never end.
        let voters = Vec::from_iter(self.members.iter().filter(|member| member.votes));
        let is_own = |member: &Member| Member::server_id(member.id) == id;
        let down = voters.iter().find(|member| !member.is_up && !is_own(member))?;
        let remaining = voters.iter().filter(|member| member.is_up && !is_own(member)).count();

        (remaining <= voters.len() / 2)
            .then(|| format!("the member {:x} is down, so the group would lose quorum", down.id))
    }

    /// The condition that no announcement was written since these were read.
    pub fn unchanged(&self) -> Compare {
        let target = CompareTarget::Mod(self.revision.next());
        Compare { range: KeyRange::prefix(ANNOUNCEMENTS), op: CompareOp::Less, target }
    }
}

/// One that cannot be parsed supports no version and is not serving, so it allows nothing.
fn announcements(state: &Keyspace) -> BTreeMap<String, Announcement> {
    let mut announced = BTreeMap::new();
    for (id, kv) in below(state, ANNOUNCEMENTS) {
        let unreadable = |_| Announcement { host: id.clone(), ..Announcement::default() };
        let announcement = serde_json::from_slice(&kv.value).unwrap_or_else(unreadable);
        announced.insert(id, announcement);
    }
    announced
}

/// The keys with a prefix, each with the rest of its name.
fn below(state: &Keyspace, prefix: &'static str) -> Vec<(String, KeyValue)> {
    // The newest revision can always be read.
    let kvs = state.iter(&KeyRange::prefix(prefix), Revision(0)).into_iter().flatten();
    kvs.map(|kv| (String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned(), kv)).collect()
}

#[cfg(test)]
mod tests {
    use knarr_api_core::KubernetesVersion::{V1_36, V1_37};
    use knarr_mvcc_core::Txn;

    use super::*;
    use crate::cluster_version::tests::{apply, put};

    fn server(id: u64) -> Announcement {
        Announcement {
            host: format!("s{id}"),
            address: format!("10.0.0.{id}"),
            supported: [36, 37].into(),
            requested: None,
            is_serving: true,
            wakes_workloads: true,
            state_format: 6,
        }
    }

    fn announce(state: &mut Keyspace, id: u64, announcement: &Announcement) {
        put(state, &Announcement::key(&Member::server_id(id)), announcement.encode());
    }

    /// A state in which the servers 1 to `count` serve.
    fn serving(count: u64) -> Keyspace {
        let mut state = Keyspace::new();
        (1..=count).for_each(|id| announce(&mut state, id, &server(id)));
        state
    }

    /// A letter per member: Voter, Follower or Witness, in lower case if it is down.
    fn group(state: &Keyspace, roles: &str) -> Servers {
        let members = roles.chars().zip(1..).map(|(role, id)| Member {
            id,
            is_server: !"Ww".contains(role),
            votes: !"Ff".contains(role),
            is_up: role.is_uppercase(),
        });
        Servers::of_group(state, members.collect())
    }

    #[test]
    fn migration_waits_until_every_server_is_up_and_upgraded() {
        let mut state = serving(3);
        assert_eq!(group(&state, "VVV").migration_obstacle(6), None);
        assert!(group(&state, "VVv").migration_obstacle(6).unwrap().contains("member 3 is down"));

        // What release 0.5.0 announces.
        let old = r#"{"host":"s2","address":"10.0.0.2","supported":[36,37],"is_serving":true}"#;
        put(&mut state, &Announcement::key("2"), old);
        let obstacle = group(&state, "VVV").migration_obstacle(6);
        assert_eq!(obstacle.unwrap(), "the server s2 (10.0.0.2) is not upgraded");
    }

    #[test]
    fn change_needs_every_server_of_a_group_but_no_witness() {
        let state = serving(3);
        let obstacle = |roles| group(&state, roles).change_obstacle(V1_37);
        let silent = |id| Some(format!("the member {id} is down or runs an older release"));

        assert_eq!(obstacle("VVV"), None);
        assert_eq!(obstacle("VVVw"), None);
        assert_eq!(obstacle("VvV"), silent(2));
        assert_eq!(obstacle("VVf"), silent(3));
        assert_eq!(obstacle("VVVF"), silent(4));
    }

    #[test]
    fn opposite_requests_block_each_other() {
        let mut state = serving(3);
        announce(&mut state, 1, &Announcement { requested: Some(37), ..server(1) });
        assert_eq!(group(&state, "VVV").change_obstacle(V1_37), None);

        announce(&mut state, 2, &Announcement { requested: Some(36), ..server(2) });
        let servers = group(&state, "VVV");
        let obstacles = [V1_37, V1_36].map(|version| servers.change_obstacle(version).unwrap());
        assert_eq!(obstacles[0], "the server s2 (10.0.0.2) has --emulated-version 1.36");
        assert_eq!(obstacles[1], "the server s1 (10.0.0.1) has --emulated-version 1.37");
    }

    #[test]
    fn server_that_lacks_the_version_or_is_unreadable_blocks_the_change() {
        let mut state = serving(2);
        announce(&mut state, 1, &Announcement { supported: [36].into(), ..server(1) });
        put(&mut state, &Announcement::key("2"), "{");

        let obstacle = group(&state, "VV").change_obstacle(V1_37).unwrap();
        assert_eq!(obstacle.matches("cannot serve it").count(), 2, "{obstacle}");
    }

    #[test]
    fn lease_of_an_unannounced_server_on_etcd_blocks_the_change() {
        let identity = |host| format!("{IDENTITY_LEASES}{}", identity_lease::name(host));
        let mut state = serving(1);
        put(&mut state, &identity("s1"), "");
        put(&mut state, "/registry/masterleases/10.0.0.1", "");
        put(&mut state, "/registry/leases/kube-system/apiserver-operator", "");
        assert_eq!(Servers::of_etcd(&state).change_obstacle(V1_37), None);

        for key in [identity("old"), String::from("/registry/masterleases/10.0.0.9")] {
            let mut state = state.clone();
            put(&mut state, &key, "");
            let obstacle = Servers::of_etcd(&state).change_obstacle(V1_37).unwrap();
            assert!(obstacle.contains(key.rsplit('/').next().unwrap()), "{obstacle}");
        }
    }

    #[test]
    fn restart_waits_while_it_would_cost_the_quorum() {
        for (roles, servers, may_restart) in [
            ("V", 1, true),
            ("VV", 2, true),
            ("VVV", 3, true),
            ("VVv", 2, false),
            ("VVW", 2, true),
            ("VVw", 2, false),
            ("VVVVv", 4, true),
            ("VVVf", 3, true),
            ("FVVv", 3, true),
        ] {
            let obstacle = group(&serving(servers), roles).restart_obstacle("1");
            assert_eq!(obstacle.is_none(), may_restart, "{roles}: {obstacle:?}");
        }
    }

    #[test]
    fn only_one_server_restarts_at_a_time() {
        let mut state = serving(3);
        let seen = group(&state, "VVV");
        let claim = Txn { compare: [seen.unchanged()].into(), ..Txn::default() };
        assert!(apply(&mut state, claim.clone()));

        announce(&mut state, 2, &Announcement { is_serving: false, ..server(2) });
        assert!(!apply(&mut state, claim));

        let servers = Servers::of_etcd(&state);
        assert_eq!(servers.restart_obstacle("1").unwrap(), "the server s2 (10.0.0.2) is starting");
        assert_eq!(servers.restart_obstacle("2"), None);

        let obstacle = group(&serving(2), "VVV").restart_obstacle("1");
        assert_eq!(obstacle.unwrap(), "the member 3 is starting");
    }
}
