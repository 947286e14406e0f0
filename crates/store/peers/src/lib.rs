//! The Raft peer transport: sends the store's messages to other members and delivers theirs.
//!
//! A connection carries frames in one direction. It starts with a handshake that names the cluster,
//! the caller and the callee, and gets a reply; after that each frame is length-prefixed. The
//! caller must be a member, which with TLS is proven by a certificate from the cluster's CA.
//!
//! * `outgoing` – one connection to each other member, re-established when it breaks; `incoming` –
//!   connections from the others; `greeting` – the handshake.

mod greeting;
mod incoming;
mod outgoing;
mod recent_errors;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use knarr_os::sync::lock;
use knarr_store::group::Network;
use knarr_store::group::consensus::{EpochStart, Membership, VersionError};
pub use knarr_store::group::consensus::{Member, Role, Versions};
use rustls::{ClientConfig, ServerConfig};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::sleep;

use greeting::Greeting;
pub use incoming::{Inbox, serve};
use outgoing::{Hints, Link, lines};
pub use outgoing::{Introduction, introduce, is_superseded, is_there, join};

/// A member's id.
pub type MemberId = u64;

/// A member's peer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// A host name or IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// Whether it uses TLS.
    pub is_secure: bool,
}

/// TLS configuration, fetched for each connection because the files may have changed.
pub trait Tls: fmt::Debug + Send + Sync + 'static {
    /// For an incoming connection; `None` refuses it.
    fn server(&self) -> Option<Arc<ServerConfig>>;
    /// For a connection to another member.
    fn client(&self) -> Option<Arc<ClientConfig>>;
}

/// The identity of the local member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalMember {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID.
    pub member: MemberId,
}

/// The attributes that every caller sends in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The cluster versions that it supports.
    pub versions: Versions,
    /// Its peer URLs.
    pub urls: Vec<String>,
}

/// A request to join a cluster, or to update a member's attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newcomer {
    /// Its identity; the cluster ID is 0 until it has joined.
    pub identity: LocalMember,
    /// Its supported versions and peer URLs.
    pub caller: Caller,
    /// Its role.
    pub member: Member,
    /// Its name.
    pub name: String,
    /// Its site.
    pub site: String,
}

/// A join request and the channel for its reply.
pub type Joining = (Newcomer, oneshot::Sender<Result<Admitted, Refusal>>);

/// The reply to an accepted join request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admitted {
    /// The last revision before the latest promotion, if there was one.
    pub promoted_after: u64,
    /// The log position of each promotion.
    pub epochs: Vec<EpochStart>,
    /// Whether the responder has a leader. If not, the cluster may have continued without it.
    pub is_led: bool,
}

/// Why a join request was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Another site was promoted, and the cluster continues without this member. It may rejoin
    /// under a previously unused ID, without its old state.
    #[error("another site was promoted, and the cluster continues without this member")]
    Superseded,
    /// Any other reason.
    #[error("{0}")]
    Because(String),
}

/// The maximum number of concurrent join requests.
const MAX_JOIN_REQUESTS: usize = 16;

/// How long a removed member is still served, because committing its removal may need its vote.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);

/// The number of outsiders that are remembered, and for how long after their last call.
const MAX_OUTSIDERS: usize = 16;
const OUTSIDER_SILENCE: Duration = Duration::from_secs(10);

/// A caller that claims to be a member but is not. It may belong to a second cluster: the one that
/// a restored backup or a new epoch was meant to replace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outsider {
    /// Its peer URLs.
    pub urls: Vec<String>,
    /// Whether it has another cluster id; if not, it was removed or is not known here.
    pub is_foreign: bool,
}

/// The transport to the other members.
#[derive(Debug)]
pub struct Peers {
    identity: LocalMember,
    caller: Caller,
    tls: Arc<dyn Tls>,
    known: Mutex<PeerTable>,
    hints: Hints,
    /// The supported versions of the connected members.
    versions: watch::Sender<BTreeMap<MemberId, Versions>>,
    /// The receiver that decides on join requests.
    joining: Mutex<Option<mpsc::Sender<Joining>>>,
    /// Notified when an unknown member calls.
    met: Notify,
}

#[derive(Debug, Default)]
struct PeerTable {
    links: BTreeMap<MemberId, Link>,
    /// The removed members, with the time of their removal.
    gone: BTreeMap<MemberId, Instant>,
    /// The members that have taken part in the group.
    begun: BTreeSet<MemberId>,
    /// This member's view of the leader, if it has one.
    leader: Option<LeaderView>,
    /// The version that the group has agreed on.
    agreed: Option<u32>,
    /// The newest connection of each caller.
    calls: BTreeMap<MemberId, Call>,
    /// The number of callers accepted so far.
    accepted: u64,
    /// Unknown callers that may be the leader. They are served while their connections last.
    guests: BTreeSet<MemberId>,
    /// The URLs of the last unknown caller.
    stranger: Vec<String>,
    admits_strangers: bool,
    /// The time of each outsider's last call.
    outsiders: BTreeMap<Outsider, Instant>,
}

/// The leader that a member knows of, if any.
#[derive(Clone, Copy, Debug)]
struct LeaderView(Option<MemberId>);

/// A caller's connection. Dropping this closes it.
#[derive(Debug)]
struct Call {
    /// The connection's unique number.
    number: u64,
    #[expect(dead_code, reason = "it is dropped")]
    end: oneshot::Sender<()>,
}

/// An accepted caller.
#[derive(Debug)]
struct AcceptedCaller {
    from: MemberId,
    number: u64,
    /// Completes when the connection must close.
    ended: oneshot::Receiver<()>,
}

impl Peers {
    /// A transport without peers.
    pub fn new(identity: LocalMember, caller: Caller, tls: Arc<dyn Tls>) -> Arc<Self> {
        let versions = watch::Sender::new(BTreeMap::from([(identity.member, caller.versions)]));
        Arc::new(Self {
            identity,
            caller,
            tls,
            known: Mutex::default(),
            hints: Hints::default(),
            versions,
            joining: Mutex::default(),
            met: Notify::new(),
        })
    }

    /// The supported versions of all connected members, including this one.
    pub fn versions(&self) -> watch::Receiver<BTreeMap<MemberId, Versions>> {
        self.versions.subscribe()
    }

    /// Sets the member addresses configured by the operator. They are tried after the recorded
    /// ones.
    pub fn configure(&self, members: BTreeMap<MemberId, Vec<Address>>) {
        self.hints.lock().configure(members);
    }

    /// The callers that were refused in the last few seconds, and guests that cannot be the leader.
    pub fn outsiders(&self) -> Vec<Outsider> {
        let known = self.lock();
        let recent = known.outsiders.iter().filter(|(_, at)| at.elapsed() < OUTSIDER_SILENCE);
        let guests = known.guests.iter().filter(|id| !known.may_lead(**id));
        let guests = guests.filter_map(|id| known.links.get(id)).map(|link| {
            let urls = link.addresses().iter().map(Address::to_string).collect();
            Outsider { urls, is_foreign: false }
        });
        recent.map(|(outsider, _)| outsider.clone()).chain(guests).collect()
    }

    fn record_outsider(&self, outsider: Outsider) {
        let outsiders = &mut self.lock().outsiders;
        outsiders.retain(|_, seen_at| seen_at.elapsed() < OUTSIDER_SILENCE);
        let is_new = !outsiders.contains_key(&outsider);
        if is_new && outsiders.len() >= MAX_OUTSIDERS {
            return;
        }

        if is_new && outsider.is_foreign {
            tracing::error!(
                "rejected peer {}: cluster ID mismatch. If this cluster was restored from a \
                 backup, stop the old members, move their DATA_DIR/store away, and join them to \
                 this cluster",
                outsider.urls.join(",")
            );
        }
        outsiders.insert(outsider, Instant::now());
    }

    /// Sets the agreed cluster version; callers that do not support it are refused.
    pub fn agree(&self, version: Option<u32>) {
        self.lock().agreed = version;
    }

    /// Subscribes to join requests, each of which must be answered.
    pub fn joining(&self) -> mpsc::Receiver<Joining> {
        let (send, joining) = mpsc::channel(MAX_JOIN_REQUESTS);
        *lock(&self.joining) = Some(send);
        joining
    }

    async fn admit(&self, newcomer: Newcomer) -> Result<Admitted, Refusal> {
        let known = lock(&self.joining).clone();
        let unavailable =
            || Refusal::Because("this member does not accept join requests".to_owned());
        let (answer, answered) = oneshot::channel();
        known.ok_or_else(unavailable)?.send((newcomer, answer)).await.map_err(|_| unavailable())?;
        answered.await.map_err(|_| unavailable())?
    }

    /// Waits until an unknown caller connects.
    pub async fn stranger(&self) {
        self.met.notified().await;
    }

    /// The URLs of the last unknown caller; empty if there was none.
    pub fn last_stranger(&self) -> Vec<String> {
        self.lock().stranger.clone()
    }

    /// Asks `other`, which may belong to a newer epoch, whether the cluster has continued without
    /// this member. `name` and `site` describe this member.
    pub async fn is_superseded_by(&self, other: &Address, name: String, site: String) -> bool {
        let identity = self.identity;
        let caller = self.caller.clone();
        // The role does not matter: the group knows it if this is already a member.
        let member = Member { role: Role::Learner, priority: 0 };
        let newcomer = Newcomer { identity, caller, member, name, site };
        let reply = join(other, &newcomer, &*self.tls).await;
        reply.is_err_and(|error| is_superseded(&error))
    }

    /// Sets the current leader. Without one, any caller with the cluster's certificates is
    /// accepted, because this member's log may end before the current members joined.
    pub fn follow(&self, leader: Option<MemberId>) {
        self.lock().leader = Some(LeaderView(leader));
    }

    /// Sets whether non-members are accepted even while there is a leader.
    pub fn admit_strangers(&self, admits: bool) {
        self.lock().admits_strangers = admits;
    }

    /// The URLs of callers that are not known as members, and may be the leader.
    pub fn guests(&self) -> Vec<Vec<String>> {
        let known = self.lock();
        let links = known.guests.iter().filter_map(|id| known.links.get(id));
        links.map(|link| link.addresses().iter().map(Address::to_string).collect()).collect()
    }

    /// Sets the other members' addresses, and which members have participated in the cluster.
    /// Connections to unchanged addresses are kept. Must be called within a Tokio runtime.
    pub fn set(
        self: &Arc<Self>,
        members: BTreeMap<MemberId, Vec<Address>>,
        begun: impl IntoIterator<Item = MemberId>,
    ) {
        let mut table = self.lock();
        let PeerTable { links, gone: removed, guests, .. } = &mut *table;

        // Close the links whose addresses have changed; they are reopened below.
        links.retain(|id, link| {
            members.get(id).is_none_or(|addresses| addresses == link.addresses())
        });
        guests.retain(|id| !members.contains_key(id));

        // The link to a removed member stays open for a grace period.
        for id in links.keys().filter(|id| !members.contains_key(id) && !guests.contains(id)) {
            removed.entry(*id).or_insert_with(Instant::now);
        }
        removed.retain(|id, _| !members.contains_key(id));

        if !removed.is_empty() {
            let peers = Arc::downgrade(self);
            tokio::spawn(async move {
                sleep(REMOVAL_GRACE).await;
                if let Some(peers) = peers.upgrade() {
                    peers.lock().drop_removed();
                }
            });
        }

        for (id, addresses) in members {
            if id != self.identity.member {
                links.entry(id).or_insert_with(|| self.open(id, addresses));
            }
        }
        table.begun = begun.into_iter().collect();
    }

    fn open(&self, to: MemberId, addresses: Vec<Address>) -> Link {
        Link::open(
            Greeting { from: self.identity, to, caller: self.caller.clone() },
            addresses,
            self.hints.clone(),
            self.tls.clone(),
        )
    }

    /// Accepts a caller. Returns `None` for an unknown caller, unless it may be a member that
    /// joined without this one's knowledge.
    fn accept_caller(&self, from: MemberId, caller: &Caller) -> Option<AcceptedCaller> {
        let mut table = self.lock();
        let announced: Option<Vec<Address>> =
            caller.urls.iter().map(|url| url.parse().ok()).collect();

        if !table.links.contains_key(&from) {
            table.stranger.clone_from(&caller.urls);
            self.met.notify_one();
            let may_be_member = table.admits_strangers || table.may_lead(from);
            if !may_be_member {
                return None;
            }
            let addresses = announced.clone()?;
            table.links.insert(from, self.open(from, addresses));
            table.guests.insert(from);
        }

        self.hints.lock().announce(from, announced.unwrap_or_default());
        table.outsiders.retain(|outsider, _| outsider.urls != caller.urls);

        let (end, ended) = oneshot::channel();
        table.accepted += 1;
        let number = table.accepted;
        table.calls.insert(from, Call { number, end });
        self.versions.send_modify(|versions| _ = versions.insert(from, caller.versions));
        Some(AcceptedCaller { from, number, ended })
    }

    /// Handles the end of a connection, unless the caller has already reconnected.
    fn release_caller(&self, from: MemberId, number: u64) {
        let mut known = self.lock();
        if known.calls.get(&from).is_some_and(|call| call.number != number) {
            return;
        }
        known.calls.remove(&from);
        self.hints.lock().withdraw(from);
        if known.guests.remove(&from) {
            known.links.remove(&from);
        }
        self.versions.send_modify(|versions| _ = versions.remove(&from));
    }

    /// The other members, each with its URLs on separate lines.
    fn member_urls(&self) -> Vec<(MemberId, String)> {
        let known = self.lock();
        let is_member = |id| !known.gone.contains_key(id) && !known.guests.contains(id);
        let members = known.links.iter().filter(|(id, _)| is_member(id));
        members.map(|(id, link)| (*id, lines(link.addresses()))).collect()
    }

    fn has_begun(&self, member: MemberId) -> bool {
        self.lock().begun.contains(&member)
    }

    /// Refuses a member that does not support the group's version.
    fn check_versions(&self, versions: Versions) -> Result<(), VersionError> {
        versions.fit(self.lock().agreed)
    }

    fn lock(&self) -> MutexGuard<'_, PeerTable> {
        lock(&self.known)
    }
}

impl PeerTable {
    /// Whether an unknown caller may be the leader, because no other leader is known.
    fn may_lead(&self, stranger: MemberId) -> bool {
        self.leader.is_some_and(|LeaderView(leader)| leader.is_none_or(|leader| leader == stranger))
    }

    /// Drops the removed members after the grace period. One that still calls must greet again: it
    /// may have rejoined later than this member knows.
    fn drop_removed(&mut self) {
        let Self { links, calls, .. } = self;
        self.gone.retain(|id, since| {
            let stays = since.elapsed() < REMOVAL_GRACE;
            if !stays {
                links.remove(id);
                calls.remove(id);
            }
            stays
        });
    }
}

impl Network for Peers {
    fn send(&self, to: MemberId, frame: Bytes) -> bool {
        self.lock().links.get(&to).is_some_and(|link| link.send(frame))
    }
}

/// The ID of an initial member, derived from the cluster token and the member's URLs.
pub fn member_id(token: &str, urls: &[String]) -> MemberId {
    let mut urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    hash_to_id(&[&[token], &urls[..]].concat().join("\n"))
}

/// The cluster ID, derived from the IDs of the initial members.
pub fn cluster_id<'a>(members: impl IntoIterator<Item = &'a MemberId>) -> u64 {
    let members: BTreeSet<&MemberId> = members.into_iter().collect();
    let members: Vec<String> = members.into_iter().map(MemberId::to_string).collect();
    hash_to_id(&members.join("\n"))
}

/// The first 8 bytes of a text's sha256.
fn hash_to_id(text: &str) -> u64 {
    let sum = Sha256::digest(text);
    u64::from_le_bytes(*sum.first_chunk().expect("32 bytes"))
}

/// The text is not a valid [`Address`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadAddress;

impl FromStr for Address {
    type Err = BadAddress;

    /// Reads `http://HOST:PORT` or `https://HOST:PORT`.
    fn from_str(text: &str) -> Result<Self, BadAddress> {
        let (scheme, rest) = text.split_once("://").ok_or(BadAddress)?;
        let is_secure = match scheme {
            "http" => false,
            "https" => true,
            _ => return Err(BadAddress),
        };

        let (host, port) = rest.trim_end_matches('/').rsplit_once(':').ok_or(BadAddress)?;
        let port = port.parse().map_err(|_| BadAddress)?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        match host.is_empty() || host.contains('/') {
            true => Err(BadAddress),
            false => Ok(Self { host, port, is_secure }),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_secure { "https" } else { "http" };
        match self.host.contains(':') {
            true => write!(f, "{scheme}://[{}]:{}", self.host, self.port),
            false => write!(f, "{scheme}://{}:{}", self.host, self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Open;

    impl Tls for Open {
        fn server(&self) -> Option<Arc<ServerConfig>> {
            None
        }

        fn client(&self) -> Option<Arc<ClientConfig>> {
            None
        }
    }

    #[tokio::test]
    async fn closing_an_old_connection_keeps_its_replacement() {
        let caller = Caller { versions: Versions::OWN, urls: Vec::new() };
        let peers =
            Peers::new(LocalMember { cluster: 7, member: 1 }, caller.clone(), Arc::new(Open));
        let address = "http://127.0.0.1:1".parse().expect("an address");
        peers.set(BTreeMap::from([(2, vec![address])]), []);
        let old = peers.accept_caller(2, &caller).expect("it is a member");
        let mut new = peers.accept_caller(2, &caller).expect("it is a member");
        peers.release_caller(2, old.number);
        assert_eq!(new.ended.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert!(peers.versions().borrow().contains_key(&2));
        peers.release_caller(2, new.number);
        assert!(!peers.versions().borrow().contains_key(&2));
    }
}
