//! A witness: a member that votes for quorum and stores no data.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knarr_peers::{Address, LocalMember, MemberId, Newcomer, Peers};
use knarr_store::group::{Owner, WitnessStore, owner};
use knarr_store::{Clock as _, OpenError, RealDisk, SystemClock};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use super::{Bootstrap, MemberConfig, addresses};
use crate::Error;
use crate::group::joining::NotAdmitted;
use crate::group::superseded::{self, Superseded};
use crate::group::tls::PeerTls;

/// How often the member list is refreshed, unless an unknown member connects.
const REFRESH: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

impl MemberConfig {
    /// Runs a witness until shutdown, and calls `on_ready` once it votes. With `ca_dir`, peer
    /// certificates are issued from the shared CA in that directory. A `superseded` witness joins
    /// the newer epoch as a new member, without its old votes.
    pub async fn run_witness(
        &self,
        name: &str,
        data: &Path,
        ca_dir: Option<&Path>,
        superseded: Option<Superseded>,
        on_ready: impl FnOnce(MemberId),
        mut shutdown: watch::Receiver<bool>,
    ) -> Result<(), Error> {
        self.check(name)?;
        let unusable = |error: OpenError| {
            Error::DataDir(format!("failed to open --data-dir {}: {error}", data.display()))
        };
        let disk = Arc::new(RealDisk::open(knarr_os::paths::store(data)).map_err(unusable)?);
        let tls = Arc::new(self.tls(ca_dir)?);

        // Listen first, so that messages sent right after admission wait in the backlog.
        let listeners = self.listen(&tls).await?;
        let configured: Vec<Vec<String>> = self.initial_cluster.values().cloned().collect();
        let (identity, others) = match owner(&*disk).map_err(unusable)? {
            Owner::Witness(identity) => (identity, load(data)),
            Owner::Nobody => {
                let members = superseded.as_ref().map_or(&configured, |newer| &newer.members);
                self.join_as_witness(name, members, &tls, data).await?
            }
            Owner::Store | Owner::Member(_) => {
                return Err(Error::DataDir(format!(
                    "--witness: {} contains data; a witness needs an empty --data-dir",
                    data.display()
                )));
            }
        };

        let clock = Arc::new(SystemClock::default());
        let store = WitnessStore::open(disk, identity, self.election_timeout, clock.now());
        let local_member = LocalMember { cluster: identity.cluster, member: identity.member };
        let peers = Peers::new(local_member, self.caller(), tls.clone());
        peers.set(reachable(&others), []);
        let (inbox, failed) = store.map_err(unusable)?.run(clock, peers.clone())?;
        if let Some(superseded) = superseded {
            superseded.forget()?;
        }

        let mut served = JoinSet::new();
        for (listener, is_secure) in listeners {
            served.spawn(knarr_peers::serve(peers.clone(), inbox.clone(), listener, is_secure));
        }
        let newcomer = Newcomer { identity: local_member, ..self.newcomer(name, self.member()) };
        let config = self.clone();
        let data = data.to_owned();
        served.spawn(async move {
            config.track_members(&newcomer, &configured, others, &peers, &tls, &data).await;
        });

        on_ready(local_member.member);
        tokio::select! {
            _ = shutdown.wait_for(|shutdown| *shutdown) => Ok(()),
            error = failed => Err(Error::System(match error {
                Ok(error) => format!("failed to persist the witness's vote: {error}"),
                Err(_) => "the witness has stopped".to_owned(),
            })),
        }
    }

    /// Joins through one of `members`, and saves the peer URLs of the group.
    async fn join_as_witness(
        &self,
        name: &str,
        members: &[Vec<String>],
        tls: &PeerTls,
        data: &Path,
    ) -> Result<(knarr_store::Identity, PeerUrls), Error> {
        let newcomer = self.newcomer(name, self.member());
        let Bootstrap { identity, others, .. } =
            self.join_with_retries(newcomer, members, tls).await?;

        let peer_urls: PeerUrls =
            others.into_iter().map(|(id, member)| (id, member.peer_urls)).collect();
        save(data, &peer_urls)?;
        Ok((identity, peer_urls))
    }

    /// Keeps the member list current, until a newer epoch supersedes this witness.
    async fn track_members(
        &self,
        newcomer: &Newcomer,
        configured: &[Vec<String>],
        mut members: PeerUrls,
        peers: &Arc<Peers>,
        tls: &PeerTls,
        data: &Path,
    ) {
        loop {
            if let Err(newer) =
                self.refresh_members(newcomer, configured, &mut members, peers, tls).await
            {
                let mut contacts = vec![vec![newer.to_string()]];
                contacts.extend(members.into_values());
                return superseded::end(data, contacts);
            }

            peers.set(reachable(&members), []);
            if let Err(error) = save(data, &members) {
                warn!(%error, "failed to save the member list");
            }

            tokio::select! {
                () = sleep(REFRESH) => {}
                () = peers.stranger() => sleep(PAUSE).await,
            }
        }
    }

    /// Fetches the member list, retrying until a member responds.
    ///
    /// Fails with the address of a member of a newer epoch, if no member of this one responds.
    async fn refresh_members(
        &self,
        newcomer: &Newcomer,
        configured: &[Vec<String>],
        members: &mut PeerUrls,
        peers: &Peers,
        tls: &PeerTls,
    ) -> Result<(), Address> {
        let mut last_error = String::new();
        loop {
            // All known members may have been replaced meanwhile, so also ask the last unknown
            // caller.
            let candidates =
                members.values().chain(configured).cloned().chain([peers.last_stranger()]);
            let candidates: Vec<_> = candidates.collect();

            match self.ask_all(newcomer, &candidates, tls).await {
                Ok(others) => {
                    *members = others;
                    return Ok(());
                }
                Err(NotAdmitted { superseded_by: Some(newer), .. }) => return Err(newer),
                Err(NotAdmitted { reason, .. }) if reason != last_error => {
                    warn!("failed to fetch the member list; will retry: {reason}");
                    last_error = reason;
                }
                Err(_) => {}
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks each member until one that has a leader responds. Members without a leader may have
    /// been removed, or may be waiting for this very vote, so their lists are merged.
    async fn ask_all(
        &self,
        newcomer: &Newcomer,
        candidates: &[Vec<String>],
        tls: &PeerTls,
    ) -> Result<PeerUrls, NotAdmitted> {
        let mut merged = PeerUrls::new();
        let mut reasons = Vec::new();
        let mut newer = None;

        for urls in candidates {
            match self.join(newcomer, std::slice::from_ref(urls), tls).await {
                Ok(reply) if reply.admitted.is_led => return Ok(reply.others),
                Ok(reply) => reply.others.into_iter().for_each(|(id, urls)| {
                    merged.entry(id).or_insert(urls);
                }),
                Err(refused) => {
                    if !refused.reason.is_empty() {
                        reasons.push(refused.reason);
                    }
                    newer = refused.superseded_by.or(newer);
                }
            }
        }

        match merged.is_empty() {
            true => Err(NotAdmitted { reason: reasons.join("; "), superseded_by: newer }),
            false => Ok(merged),
        }
    }
}

/// The other members' peer URLs. A witness keeps them in a file, as it has no replicated state.
type PeerUrls = BTreeMap<MemberId, Vec<String>>;

/// Reads the saved list; empty if it is unreadable, as the members are asked too.
fn load(data: &Path) -> PeerUrls {
    let text = fs::read(knarr_os::paths::members(data)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn save(data: &Path, others: &PeerUrls) -> Result<(), Error> {
    match load(data) == *others {
        true => Ok(()),
        false => {
            let text = serde_json::to_vec(others)?;
            Ok(knarr_pki::write_private(&knarr_os::paths::members(data), &text)?)
        }
    }
}

fn reachable(others: &PeerUrls) -> BTreeMap<MemberId, Vec<Address>> {
    others.iter().filter_map(|(id, urls)| Some((*id, addresses(urls).ok()?))).collect()
}
