//! Members that join a group by themselves: witnesses and followers. They come with an id that
//! nobody had before, so that what a lost disk had promised is asked of nobody.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_etcd::{EtcdServer, Joiner, Named};
use knarr_peers::{
    Address, Admitted, Introduction, Joining, LocalMember, Member, Newcomer, Refusal, Role,
};
use knarr_store::Identity;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use super::force::Force;
use super::tls::PeerTls;
use super::{EtcdGroupFlags, Known, addresses, seed};
use crate::etcd::ClientUrl;
use crate::process::Fatal;

/// How long a start waits for a group that takes it in.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(500);
/// Where members are listened for when nobody says where.
const UNTOLD: &str = "http://localhost:2380";

/// Why no member has answered well.
#[derive(Debug)]
pub(super) struct NotTaken {
    /// What each has said.
    pub(super) why: String,
    /// One whose group goes on without who asked.
    pub(super) superseded_by: Option<Address>,
}

/// Takes in who wants to join, one after the other.
pub(super) async fn admit(server: Arc<EtcdServer>, mut joining: mpsc::Receiver<Joining>) {
    while let Some((newcomer, answer)) = joining.recv().await {
        let Newcomer { own, caller, member, name, site } = newcomer;
        let (id, has_joined) = (own.member, own.cluster != 0);
        let named = Named { name, peer_urls: caller.urls };
        let result = match own.cluster == 0 || own.cluster == server.cluster() {
            true => {
                let joiner = Joiner { id, has_joined, member, named, site };
                let admitted = server.admit(joiner).await.map(|()| {
                    let group = server.group().map(|group| group.borrow().clone());
                    let promoted_after = server.promoted_after();
                    group.map_or_else(Admitted::default, |group| Admitted {
                        promoted_after,
                        epochs: group.epochs,
                        is_led: group.leader.is_some(),
                    })
                });
                admitted.map_err(|why| match has_joined && server.went_on_without(id) {
                    true => Refusal::Superseded,
                    false => Refusal::Because(why),
                })
            }
            false => Err(Refusal::Because("it belongs to another group".to_owned())),
        };
        // Who has lost patience asks again.
        let _ = answer.send(result);
    }
}

impl EtcdGroupFlags {
    pub(super) fn joins_by_itself(&self) -> bool {
        self.witness || self.follower || self.joins
    }

    /// Has it join these members, given by their URLs, in the way that its flags say.
    pub(crate) fn join_members(&mut self, members: &[Vec<String>]) {
        let named = members
            .iter()
            .enumerate()
            .flat_map(|(at, urls)| urls.iter().map(move |url| format!("member-{at}={url}")));
        self.initial_cluster = named.collect();
        self.joins = true;
    }

    /// Has other members find it at an address of this machine, unless the flags say where.
    pub(crate) fn be_found_at(&mut self, address: IpAddr) {
        let told = self.listen_peer_urls.iter().map(ClientUrl::to_string);
        if told.chain(self.initial_advertise_peer_urls.clone()).all(|url| url == UNTOLD) {
            let url = ClientUrl::Tcp { secure: true, host: address.to_string(), port: 2380 };
            self.initial_advertise_peer_urls = vec![url.to_string()];
            self.listen_peer_urls = vec![url];
        }
    }

    /// Refuses what contradicts itself in the flags of a member that joins by itself.
    pub(super) fn check_joiner(&self) -> Result<(), Fatal> {
        if self.witness && self.follower {
            return Err(Fatal(
                "--witness and --follower: it is either the one or the other".into(),
            ));
        }
        if self.leader_priority > 0 && !self.joins {
            return Err(Fatal(
                "--leader-priority: neither a witness nor a follower ever leads".into(),
            ));
        }
        if self.force_new_cluster != Force::No {
            return Err(Fatal("--force-new-cluster: a group does not begin with this".into()));
        }
        self.check_times()
    }

    pub(super) fn are_own(&self, urls: &[String]) -> bool {
        urls.iter().any(|url| self.initial_advertise_peer_urls.contains(url))
    }

    /// What this member is for. Who is to vote on data has to have it first.
    pub(super) fn member(&self) -> Member {
        match (self.witness, self.follower) {
            (true, _) => Member { role: Role::Witness, priority: 0 },
            (false, true) => Member { role: Role::Learner, priority: 0 },
            (false, false) => Member { role: Role::Learner, priority: 1 },
        }
    }

    /// What this member says it is. It belongs to no group yet.
    pub(super) fn newcomer(&self, name: &str, member: Member) -> Newcomer {
        let (own, name, site) =
            (LocalMember { cluster: 0, member: 0 }, name.to_owned(), self.site.clone());
        Newcomer { own, caller: self.caller(), member, name, site }
    }

    /// Joins a group: who this member is there, and who the others are.
    pub(super) async fn joined(
        &self,
        newcomer: Newcomer,
        members: &[Vec<String>],
        tls: &PeerTls,
    ) -> Result<Known, Fatal> {
        if members.iter().all(|urls| self.are_own(urls)) {
            return Err(Fatal(
                "--initial-cluster has to name members that are to take it in".into(),
            ));
        }
        let newcomer =
            Newcomer { own: LocalMember { cluster: 0, member: seed()?.max(1) }, ..newcomer };
        let (start, mut told) = (Instant::now(), String::new());
        loop {
            match self.join(&newcomer, members, tls).await {
                Ok(Introduction { own, others, admitted, .. }) => {
                    let named = |peer_urls| Named { name: String::new(), peer_urls };
                    let others = others.into_iter().map(|(id, urls)| (id, named(urls)));
                    let identity = Identity { cluster: own.cluster, member: own.member };
                    return Ok(Known { admitted, ..Known::new(identity, others.collect()) });
                }
                Err(NotTaken { why, .. }) if start.elapsed() > PATIENCE => {
                    return Err(Fatal(format!(
                        "no member of --initial-cluster takes it in: {why}"
                    )));
                }
                Err(NotTaken { why, .. }) if why != told => {
                    warn!("not taken in yet: {why}");
                    told = why;
                }
                Err(_) => {}
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks members, given by their URLs, until one answers well.
    pub(super) async fn join(
        &self,
        newcomer: &Newcomer,
        members: &[Vec<String>],
        tls: &PeerTls,
    ) -> Result<Introduction, NotTaken> {
        let (mut told, mut superseded_by) = (Vec::new(), None);
        for urls in members.iter().filter(|urls| !self.are_own(urls)) {
            let unusable = |Fatal(why)| NotTaken { why, superseded_by: None };
            for address in addresses(urls).map_err(unusable)? {
                match knarr_peers::join(&address, newcomer, tls).await {
                    Ok(introduction) => return Ok(introduction),
                    Err(error) => {
                        told.push(format!("{address}: {error}"));
                        if knarr_peers::is_superseded(&error) {
                            superseded_by = Some(address);
                        }
                    }
                }
            }
        }
        Err(NotTaken { why: told.join("; "), superseded_by })
    }
}
