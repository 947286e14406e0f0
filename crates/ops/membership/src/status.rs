//! Collects the status of a group for `knarr sites` and the API server's `/sites` endpoint.

pub(crate) mod promote;
pub(crate) mod remove;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use knarr_backup::in_place::RestoreTarget;
use knarr_etcd::{EtcdServer, Named, SiteMember};
use knarr_peers::{MemberId, Peers, Versions};
use knarr_store::Store;
use knarr_store::group::ClusterStatus;
use knarr_store::group::consensus::CheckStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::group::reachable;
use crate::status::report::Report;

/// Timeout for the leader's status response.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The group's status according to the leader or, without one, as seen by this member.
pub(crate) async fn collect(
    LocalStore { server, store, versions, peers, .. }: &LocalStore,
) -> Report {
    let mut site_members = server.members_with_sites();
    let local_id = store.identity().member;
    site_members.sort_by_key(|member| (site(member), member.name.clone()));
    let sites = members_by_site(&site_members);

    let status = store.group().map(|group| group.borrow().clone()).unwrap_or_default();
    let cluster_status = match status.leader {
        Some(_) => {
            let sets = sites.values().map(|members| members.iter().copied().collect()).collect();
            timeout(STATUS_TIMEOUT, store.standing(sets)).await.ok().and_then(Result::ok)
        }
        None => None,
    };

    let behind = status.behind_since(store.now());
    let entries_behind = status.entries_behind();
    let version = server.agreed();
    let versions = versions.borrow().iter().map(|(id, known)| (*id, known.newest)).collect();
    let unreachable = unreachable(server, local_id, cluster_status.as_ref()).await;
    let outsiders = peers.iter().flat_map(|peers| peers.outsiders()).collect();
    let CheckStatus { alarms, last_check } = store.check_status();

    Report {
        members: site_members,
        peer_urls: server.members().into_iter().map(|it| (it.id, it.peer_ur_ls)).collect(),
        local_id,
        cluster_status,
        behind,
        entries_behind,
        version,
        versions,
        unreachable,
        outsiders,
        alarms,
        last_check,
    }
}

/// The members that refuse connections from here. Those in sync with the leader are not probed.
async fn unreachable(
    server: &EtcdServer,
    local_id: u64,
    cluster_status: Option<&ClusterStatus>,
) -> BTreeSet<u64> {
    let statuses = cluster_status.iter().flat_map(|cluster_status| &cluster_status.members);
    let in_sync: Vec<u64> = statuses.filter(|it| it.lag == Some(0)).map(|it| it.id).collect();

    let mut probes = JoinSet::new();
    for member in server.members() {
        if member.id != local_id && !in_sync.contains(&member.id) {
            let named = Named { name: member.name, peer_urls: member.peer_ur_ls };
            let probe = reachable(std::iter::once(named));
            probes.spawn(async move { probe.await.is_empty().then_some(member.id) });
        }
    }
    probes.join_all().await.into_iter().flatten().collect()
}

/// Groups member IDs by [`site`].
fn members_by_site(placed: &[SiteMember]) -> BTreeMap<String, BTreeSet<u64>> {
    let mut sites = BTreeMap::<String, BTreeSet<u64>>::new();
    for member in placed {
        sites.entry(site(member)).or_default().insert(member.id);
    }
    sites
}

/// A member's site. A member without one is its own site.
fn site(member: &SiteMember) -> String {
    match (&*member.site, &*member.name) {
        ("", "") => format!("{:x}", member.id),
        ("", name) => name.to_owned(),
        (site, _) => site.to_owned(),
    }
}

/// The handles needed to answer admin requests.
#[derive(Clone, Debug)]
pub struct LocalStore {
    /// The etcd API on top of the store, which keeps the member list.
    pub server: Arc<EtcdServer>,
    /// The local store.
    pub store: Store,
    /// The group versions that each connected member supports.
    pub versions: watch::Receiver<BTreeMap<MemberId, Versions>>,
    /// The connections to the other members, if there is a group.
    pub peers: Option<Arc<Peers>>,
    /// The control plane on top of the store; `None` for `knarr etcd`.
    pub target: Option<RestoreTarget>,
}
