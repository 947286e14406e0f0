//! Stores that are members of a group: who the others are, and how they are reached. `knarr etcd`
//! and a control plane take the same flags, which are etcd's.

mod force;
mod joining;
mod priority;
mod room;
mod superseded;
mod tls;
mod version;
mod witness;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use knarr_etcd::{EtcdConfig, EtcdServer, Named};
use knarr_peers::{
    Address, Admitted, Caller, Introduction, LocalMember, MemberId, Peers, Versions,
};
use knarr_store::group::consensus::{Member, Members, ReadMode, Role, Start, StartOptions};
use knarr_store::group::{GroupConfig, Owner, owner, plan_start, prepare_start};
use knarr_store::{Identity, OpenError, RealDisk, Store, StoreConfig, SystemClock};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::etcd::ClientUrl;
use crate::flags::{duration_or_zero, parse_bool};
use crate::in_place::Plane;
use crate::process::Fatal;
use crate::socket::{self, Answering};
use force::Force;
pub(crate) use force::UNDO;
pub(crate) use superseded::Superseded;
use tls::PeerTls;

/// A switch, as Go has it: `--switch`, `--switch=true`, `--switch=false`.
const SWITCH: std::ops::RangeInclusive<usize> = 0..=1;

/// What the members of a group need to know of each other.
#[derive(Clone, Debug, Args)]
pub(crate) struct EtcdGroupFlags {
    /// Where to listen for other members.
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    pub(crate) listen_peer_urls: Vec<ClientUrl>,
    /// What other members are told to dial.
    #[arg(
        long,
        value_name = "URL",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    pub(crate) initial_advertise_peer_urls: Vec<String>,
    /// NAME=URL of every member, this one among them: several make a group, which goes on while a
    /// majority of them does.
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// Whether the group begins with the members in --initial-cluster, or is there already and has
    /// added this one (`etcdctl member add`).
    #[arg(long, value_enum, value_name = "STATE", default_value_t = ClusterState::New)]
    initial_cluster_state: ClusterState,
    /// Make this member the only one of its group after quorum is lost for good, or a store without
    /// a group the first member of one. It counts for one start, and asks on a terminal: =yes does
    /// not ask, =dry-run only shows the effect.
    #[arg(long, value_parser = Force::parse, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    force_new_cluster: Force,
    /// How often the members compare hashes of their state while this one leads; 0 is never.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration_or_zero)]
    #[arg(alias = "experimental-corrupt-check-time")]
    corrupt_check_time: Duration,
    /// Where this member stands, such as a data centre: `knarr sites` says what the loss of each
    /// site would cost.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    #[arg(value_parser = site_name)]
    site: String,
    /// Which member leads: of those that are there and have everything, one with the highest
    /// priority.
    #[arg(long, value_name = "0-255", default_value_t = 0, hide_default_value = true)]
    leader_priority: u8,
    /// Take part in the group up to this version only. As long as one member does, the group waits
    /// with what is newer, and each can go back to an older knarr [default: all that is known].
    #[arg(long, value_name = "VERSION", value_parser = known_version)]
    group_version: Option<u32>,
    /// Only vote, and keep no data: for a third room, so that two others outlive each other. It
    /// joins the group of the members in --initial-cluster by itself.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    pub(crate) witness: bool,
    /// Follow without a vote: for another city, which nobody waits for. It joins the group of the
    /// members in --initial-cluster by itself.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    follower: bool,
    /// It joins the members in --initial-cluster by itself, to vote once it has everything.
    #[arg(skip)]
    joins: bool,
    /// Tells groups apart whose members have the same URLs.
    #[arg(long, value_name = "TEXT", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// How often a leader is heard of, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100)]
    heartbeat_interval: u64,
    /// How long a member waits for news of a leader before it campaigns, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    election_timeout: u64,
    /// How this member, while it leads, makes sure of that before it answers a read.
    #[arg(long, value_enum, value_name = "BY", default_value_t = Reads::Index)]
    linearizable_reads: Reads,
    /// This member's certificate for the others, PEM: as server and as client.
    #[arg(long, value_name = "FILE", requires = "peer_key_file")]
    peer_cert_file: Option<PathBuf>,
    /// Its key, PEM.
    #[arg(long, value_name = "FILE", requires = "peer_cert_file")]
    peer_key_file: Option<PathBuf>,
    /// The authority of members' certificates, PEM; with it every member needs one.
    #[arg(long, value_name = "FILE", requires = "peer_cert_file")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Ask members for a certificate of --peer-trusted-ca-file.
    #[arg(long, requires_if("true", "peer_trusted_ca_file"))]
    #[arg(value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    peer_client_cert_auth: bool,
    /// Refused in a group: members that anybody can be are no protection.
    #[arg(long, hide = true)]
    #[arg(value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    peer_auto_tls: bool,
}

/// Reads where a member stands.
fn site_name(text: &str) -> Result<String, String> {
    match text.len() > 63 || text.chars().any(char::is_control) {
        true => Err("must be a line of at most 63 bytes".to_owned()),
        false => Ok(text.to_owned()),
    }
}

/// Reads a version of a group that this build knows.
fn known_version(text: &str) -> Result<u32, String> {
    let Versions { oldest, newest } = Versions::OWN;
    let known = |version: &u32| (oldest..=newest).contains(version);
    text.parse().ok().filter(known).ok_or_else(|| format!("must be from {oldest} to {newest}"))
}

/// Whether a group is there already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ClusterState {
    New,
    Existing,
}

/// How reads are made linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Reads {
    /// It asks a majority each time.
    Index,
    /// It trusts the clocks, and that all members have the same --election-timeout.
    Lease,
}

impl From<Reads> for ReadMode {
    fn from(reads: Reads) -> Self {
        match reads {
            Reads::Index => Self::Index,
            Reads::Lease => Self::Lease { drift_percent: 10 },
        }
    }
}

/// What a member knows when it starts.
struct Known {
    identity: Identity,
    /// Who the members are, as far as it was told.
    others: BTreeMap<MemberId, Named>,
    /// Who begins a new group; nobody where there is one.
    first: Members,
    /// Where the group went on elsewhere, if it did.
    admitted: Admitted,
}

impl Known {
    fn new(identity: Identity, others: BTreeMap<MemberId, Named>) -> Self {
        Self { identity, others, first: Members::new(), admitted: Admitted::default() }
    }
}

/// A store, of a member or alone.
pub(crate) enum Opened {
    Member(Joined),
    Alone(Arc<RealDisk>, StoreConfig),
}

/// A store that belongs to a group.
pub(crate) struct Joined {
    pub(crate) store: Store,
    /// The others, as the flags name them.
    pub(crate) others: BTreeMap<MemberId, Named>,
    /// The URLs that --initial-cluster has for each name.
    configured: BTreeMap<String, Vec<String>>,
    /// Its own URLs for them.
    urls: Vec<String>,
    /// Where it stands.
    pub(crate) site: String,
    /// Whether it is to lead rather than others.
    priority: u8,
    /// The versions of a group that it can take part in.
    versions: Versions,
    /// The way to them.
    pub(crate) peers: Option<Arc<Peers>>,
    /// What answers questions about the store, if that is kept here.
    pub(crate) answering: Option<Answering>,
    /// Connections of the other members.
    pub(crate) served: JoinSet<()>,
}

impl Joined {
    /// Has the member of a control plane say who it is, and keeps up with who the others are.
    pub(crate) fn take_part(
        mut self,
        name: String,
        data: &Path,
        plane: Plane,
    ) -> Result<Self, Fatal> {
        let (members, site) = (self.others.clone(), self.site.clone());
        let peer_urls = self.urls.clone();
        let config = EtcdConfig { name, site, peer_urls, members, ..EtcdConfig::default() };
        let server = EtcdServer::new(self.store.clone(), config)?;
        if let Some(peers) = self.peers.clone() {
            self.meet(&server, peers, data, Some(plane));
        }
        self.served.spawn(async move { server.join().await });
        Ok(self)
    }

    /// Keeps up with who the others are, takes in who wants to join, and says how the group stands.
    pub(crate) fn meet(
        &mut self,
        server: &Arc<EtcdServer>,
        peers: Arc<Peers>,
        data: &Path,
        plane: Option<Plane>,
    ) {
        self.served.spawn(joining::admit(server.clone(), peers.joining()));
        let versions = peers.versions();
        self.served.spawn(follow(
            server.clone(),
            self.store.clone(),
            peers.clone(),
            self.configured.clone(),
        ));
        self.warn_if_moved();
        self.served.spawn(priority::keep(self.store.clone(), self.priority));
        self.served.spawn(room::keep(server.clone()));
        let (store, known) = (self.store.clone(), self.versions);
        self.served.spawn(version::keep(server.clone(), store, peers.clone(), known));
        let watched =
            superseded::watch(server.clone(), self.store.clone(), peers.clone(), data.to_owned());
        self.served.spawn(watched);
        let (server, store) = (server.clone(), self.store.clone());
        self.answer(Answering { server, store, versions, peers: Some(peers), plane }, data);
    }

    fn warn_if_moved(&self) {
        let own = self.store.identity().member;
        let recorded = self.store.read(|state, _| Named::recorded(state, own));
        if let Some(Named { peer_urls, .. }) = recorded.filter(|it| it.peer_urls != self.urls) {
            let (old, new) = (peer_urls.join(","), self.urls.join(","));
            warn!(
                "the peer address of this member has changed from {old} to {new}. The others \
                 follow once it reaches them; if they run an older knarr, use `etcdctl member \
                 update {own:x} --peer-urls={new}`"
            );
        }
    }

    fn answer(&mut self, answering: Answering, data: &Path) {
        self.served.spawn(socket::serve(answering.clone(), data.to_owned()));
        self.answering = Some(answering);
    }

    /// The URLs of the members that are known: this one's, and the others'.
    pub(crate) fn known_urls(&self) -> Vec<Vec<String>> {
        let members = self.answering.iter().flat_map(|answering| answering.server.members());
        let others = members.map(|member| member.peer_ur_ls).filter(|urls| *urls != self.urls);
        [self.urls.clone()].into_iter().chain(others).filter(|urls| !urls.is_empty()).collect()
    }

    /// The store of a control plane without others, which other commands can ask all the same.
    pub(crate) fn alone_on(store: Store, data: &Path, plane: Plane) -> Result<Self, Fatal> {
        let server = EtcdServer::new(store.clone(), EtcdConfig::default())?;
        let (versions, plane) = (watch::channel(BTreeMap::new()).1, Some(plane));
        let answering = Answering { server, store: store.clone(), versions, peers: None, plane };
        let mut joined = Self::alone(store);
        joined.answer(answering, data);
        Ok(joined)
    }

    /// A store that is kept elsewhere.
    pub(crate) fn alone(store: Store) -> Self {
        let (others, served) = (BTreeMap::new(), JoinSet::new());
        let (urls, site) = (Vec::new(), String::new());
        Self {
            store,
            others,
            configured: BTreeMap::new(),
            urls,
            site,
            priority: 0,
            versions: Versions::OWN,
            peers: None,
            answering: None,
            served,
        }
    }
}

impl EtcdGroupFlags {
    /// Says where the member stands.
    pub(crate) fn stand_at(&mut self, site: &str) {
        site.clone_into(&mut self.site);
    }

    fn start_options(&self, superseded: Option<&Superseded>) -> Result<StartOptions, Fatal> {
        Ok(StartOptions {
            force: self.force_new_cluster != Force::No,
            is_superseded: superseded.is_some(),
            joins: self.joins_by_itself(),
            was_added: self.initial_cluster_state == ClusterState::Existing,
            has_site: !self.site.is_empty(),
            named: self.names()?.len(),
        })
    }

    /// Refuses what contradicts itself.
    pub(crate) fn check(&self, name: &str) -> Result<(), Fatal> {
        let members = self.names()?;
        if self.joins_by_itself() {
            return self.check_joiner();
        }
        if !members.is_empty() && !members.contains_key(name) {
            return Err(Fatal(format!("--initial-cluster does not name {name:?}")));
        }
        if members.len() < 2 {
            return Ok(());
        }
        let (own, told) = (&members[name], &self.initial_advertise_peer_urls);
        if own.iter().any(|url| !told.contains(url)) || own.len() != told.len() {
            return Err(Fatal(format!(
                "--initial-cluster has {name}={}, but --initial-advertise-peer-urls is {}",
                own.join(","),
                told.join(",")
            )));
        }
        if self.peer_auto_tls {
            return Err(Fatal(
                "--peer-auto-tls: with certificates that are made anew anybody could be a member; \
                 name them by --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
                    .to_owned(),
            ));
        }
        self.check_times()
    }

    fn check_times(&self) -> Result<(), Fatal> {
        if self.heartbeat_interval == 0 || self.election_timeout < 5 * self.heartbeat_interval {
            return Err(Fatal(format!(
                "--election-timeout={} must be at least five times --heartbeat-interval={}",
                self.election_timeout, self.heartbeat_interval
            )));
        }
        Ok(())
    }

    /// The name that --initial-cluster has for this member's URLs.
    pub(crate) fn own_name(&self) -> Result<String, Fatal> {
        let names = self.names()?;
        let is_own = |(_, urls): &(&String, &Vec<String>)| {
            urls.iter().all(|url| self.initial_advertise_peer_urls.contains(url))
        };
        match names.iter().find(is_own) {
            Some((name, _)) => Ok(name.clone()),
            None if names.is_empty() || self.joins_by_itself() => Ok(match &*self.site {
                "" => "default".to_owned(),
                site => site.to_owned(),
            }),
            None => Err(Fatal(format!(
                "--initial-cluster has no member with --initial-advertise-peer-urls {}",
                self.initial_advertise_peer_urls.join(",")
            ))),
        }
    }

    /// The URLs of each name.
    fn names(&self) -> Result<BTreeMap<String, Vec<String>>, Fatal> {
        let mut names = BTreeMap::<String, Vec<String>>::new();
        for member in &self.initial_cluster {
            let (name, url) = member
                .split_once('=')
                .ok_or_else(|| Fatal(format!("--initial-cluster {member:?} is not NAME=URL")))?;
            names.entry(name.to_owned()).or_default().push(url.to_owned());
        }
        Ok(names)
    }

    /// Whether the flags name members.
    pub(crate) fn names_members(&self) -> bool {
        !self.initial_cluster.is_empty()
    }

    /// The members that the flags name, by the ids that they have if they began the group.
    fn named(&self) -> Result<BTreeMap<MemberId, Named>, Fatal> {
        let named = |(name, peer_urls): (String, Vec<String>)| {
            let id = knarr_peers::member_id(&self.initial_cluster_token, &peer_urls);
            (id, Named { name, peer_urls })
        };
        Ok(self.names()?.into_iter().map(named).collect())
    }

    /// Opens the store as a member, if the flags name several or the directory has the data of one.
    /// With `made`, a folder that all members have, certificates are made of its authority. One
    /// whose group goes on elsewhere joins that.
    pub(crate) async fn open(
        &self,
        name: &str,
        made: Option<&Path>,
        disk: RealDisk,
        config: StoreConfig,
        superseded: Option<Superseded>,
    ) -> Result<Opened, Fatal> {
        let disk = Arc::new(disk);
        let (dir, options) = (disk.clone() as _, self.start_options(superseded.as_ref())?);
        refuse_witness(&disk)?;
        let start = match plan_start(&*disk, options).map_err(unusable)? {
            Start::Standalone => return self.alone(disk, config),
            Start::Refuse => return Err(has_no_group()),
            start => start,
        };
        self.confirm_force(start, &dir, &config).await?;
        let tls = Arc::new(self.tls(made)?);
        prepare_start(&dir, &config, options).map_err(unusable)?;
        let known = match (owner(&*disk).map_err(unusable)?, &superseded) {
            (Owner::Member(identity), _) => Known::new(identity, self.named()?),
            (_, Some(superseded)) => self.rejoined(name, superseded, &tls).await?,
            _ => self.identify(name, start, &tls).await?,
        };
        let Known { identity, mut others, first, admitted } = known;
        others.retain(|id, member| *id != identity.member && member.name != name);
        let own = LocalMember { cluster: identity.cluster, member: identity.member };
        let peers = Peers::new(own, self.caller(), tls.clone());
        let listeners = self.listen(&tls).await?;
        let group = self.group_config(first, peers.clone())?;
        let corrupt_check_interval = self.corrupt_check_interval();
        let config = StoreConfig { identity, corrupt_check_interval, ..config };
        if let Some(superseded) = superseded.as_ref().filter(|_| start == Start::Rejoin) {
            // Before there is a new member: another start would not know since when.
            superseded.salvage(&dir, &config, &admitted)?;
        }
        let store =
            Store::join(disk, Arc::new(SystemClock::default()), config, group).map_err(unusable)?;
        superseded.map_or(Ok(()), |superseded| superseded.finish())?;
        let known = others.iter().map(|(id, member)| Ok((*id, addresses(&member.peer_urls)?)));
        peers.set(known.collect::<Result<_, Fatal>>()?, []);
        let mut served = JoinSet::new();
        for (listener, is_secure) in listeners {
            let (peers, store) = (peers.clone(), store.clone());
            served.spawn(knarr_peers::serve(peers, store, listener, is_secure));
        }
        let (urls, site) = (self.initial_advertise_peer_urls.clone(), self.site.clone());
        let (priority, versions, peers) = (self.leader_priority, self.versions(), Some(peers));
        let (configured, alone) = (self.names()?, Joined::alone(store));
        let joined =
            Joined { others, configured, urls, site, priority, versions, peers, served, ..alone };
        Ok(Opened::Member(joined))
    }

    fn group_config(&self, members: Members, network: Arc<Peers>) -> Result<GroupConfig, Fatal> {
        Ok(GroupConfig {
            members,
            election_timeout: self.election_timeout,
            heartbeat_interval: self.heartbeat_interval,
            reads: self.linearizable_reads.into(),
            versions: self.versions(),
            seed: seed()?,
            network,
        })
    }

    /// In milliseconds. Only 0 turns the check off.
    fn corrupt_check_interval(&self) -> u64 {
        u64::try_from(self.corrupt_check_time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
    }

    fn alone(&self, disk: Arc<RealDisk>, config: StoreConfig) -> Result<Opened, Fatal> {
        match self.leader_priority {
            0 => Ok(Opened::Alone(disk, config)),
            _ => Err(Fatal(
                "--leader-priority: this store has no group; it begins one with --site".to_owned(),
            )),
        }
    }

    /// The versions of a group that this member can take part in.
    fn versions(&self) -> Versions {
        let newest = self.group_version.unwrap_or(Versions::OWN.newest);
        Versions { newest, ..Versions::OWN }
    }

    /// What this member says of itself whenever it calls another one.
    fn caller(&self) -> Caller {
        Caller { versions: self.versions(), urls: self.initial_advertise_peer_urls.clone() }
    }

    /// What members show each other: certificates of the flags, or made of the authority in a
    /// folder.
    fn tls(&self, made: Option<&Path>) -> Result<PeerTls, Fatal> {
        let Some(dir) = made else { return PeerTls::of(self) };
        let is_open = |url: &&ClientUrl| match url {
            ClientUrl::Tcp { secure, .. } => !secure,
            ClientUrl::Unix(_) => false,
        };
        if let Some(url) = self.listen_peer_urls.iter().find(is_open) {
            return Err(Fatal(format!(
                "--listen-peer-urls {url}: whoever can connect there would own the cluster; use \
                 https://"
            )));
        }
        match self.peer_cert_file {
            Some(_) => PeerTls::of(self),
            None => {
                let told = self.initial_advertise_peer_urls.iter().flat_map(|url| url.parse());
                PeerTls::made(dir, &told.chain(self.listen_peer_urls.clone()).collect::<Vec<_>>())
            }
        }
    }

    /// Who a member without data is, and everybody whom it knows, itself included if it begins a
    /// group.
    async fn identify(&self, name: &str, start: Start, tls: &PeerTls) -> Result<Known, Fatal> {
        let members = self.named()?;
        let voter = Member { role: Role::Voter, priority: 0 };
        match start {
            Start::Join => {
                let urls: Vec<_> = members.into_values().map(|member| member.peer_urls).collect();
                self.joined(self.newcomer(name, self.member()), &urls, tls).await
            }
            Start::Introduce => self.introduced(name, &members, tls).await,
            // Nobody else has to know who it is. Had it been the first of a group once, and lost
            // its disk, the others must not take it for what it was.
            _ if members.len() < 2 => {
                let identity = Identity { cluster: seed()?, member: seed()?.max(1) };
                let first = Members::from([(identity.member, voter)]);
                Ok(Known { first, ..Known::new(identity, members) })
            }
            _ => {
                let own = members.iter().find(|(_, member)| member.name == name);
                let member = *own.expect("it was checked").0;
                // Without its votes and entries it would agree to what it had ruled out.
                if self.ask(name, &members, tls).await.is_ok_and(|told| told.has_begun) {
                    return Err(has_lost_its_data(member));
                }
                let cluster = knarr_peers::cluster_id(members.keys());
                let first = members.keys().map(|id| (*id, voter)).collect();
                Ok(Known { first, ..Known::new(Identity { cluster, member }, members) })
            }
        }
    }

    /// Joins the epoch that has superseded this member, under a new id.
    async fn rejoined(&self, name: &str, old: &Superseded, tls: &PeerTls) -> Result<Known, Fatal> {
        let members = old.members.iter().cloned().chain(self.names()?.into_values());
        let (members, newcomer): (Vec<_>, _) =
            (members.collect(), self.newcomer(name, self.member()));
        let joined = self.joined(newcomer, &members, tls).await;
        joined.map_err(|Fatal(why)| Fatal(format!("{why}. {}", old.way_back())))
    }

    /// Asks the other members who this one is.
    async fn ask(
        &self,
        name: &str,
        members: &BTreeMap<MemberId, Named>,
        tls: &PeerTls,
    ) -> Result<Introduction, String> {
        let own = self.caller();
        let mut told = "--initial-cluster names no other member".to_owned();
        for other in members.values().filter(|member| member.name != name) {
            for address in addresses(&other.peer_urls).map_err(|error| error.to_string())? {
                match knarr_peers::introduce(&address, &own, tls).await {
                    Ok(introduction) => return Ok(introduction),
                    Err(error) => told = format!("{address}: {error}"),
                }
            }
        }
        Err(told)
    }

    /// Who a member is that was added to a group, and who the others are.
    async fn introduced(
        &self,
        name: &str,
        members: &BTreeMap<MemberId, Named>,
        tls: &PeerTls,
    ) -> Result<Known, Fatal> {
        let Introduction { own, has_begun, others, .. } =
            self.ask(name, members, tls).await.map_err(|told| {
                Fatal(format!(
                    "--initial-cluster-state=existing: no member says who this one is ({told}); it \
                     has to be added first: etcdctl member add {name} --peer-urls={}",
                    self.initial_advertise_peer_urls.join(",")
                ))
            })?;
        if has_begun {
            return Err(has_lost_its_data(own.member));
        }
        let named = |peer_urls| Named { name: String::new(), peer_urls };
        let others = others.into_iter().map(|(id, urls)| (id, named(urls))).collect();
        Ok(Known::new(Identity { cluster: own.cluster, member: own.member }, others))
    }

    async fn listen(&self, tls: &PeerTls) -> Result<Vec<(TcpListener, bool)>, Fatal> {
        let mut listeners = Vec::new();
        for url in &self.listen_peer_urls {
            let failed = |error| Fatal(format!("cannot listen on {url}: {error}"));
            let ClientUrl::Tcp { secure, host, port } = url else {
                return Err(Fatal(format!("--listen-peer-urls {url}: members need TCP")));
            };
            if *secure && !tls.proves() {
                return Err(Fatal(format!(
                    "{url} needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file: \
                     without them anybody could be a member"
                )));
            }
            if !*secure && !is_loopback(host) {
                warn!("{url}: whoever can connect there can take part in the group: use https://");
            }
            let listener = TcpListener::bind((&host[..], *port)).await.map_err(failed)?;
            info!(%url, "other members are listened for");
            listeners.push((listener, *secure));
        }
        Ok(listeners)
    }
}

fn unusable(error: OpenError) -> Fatal {
    Fatal(format!("cannot use --data-dir: {error}"))
}

fn refuse_witness(disk: &RealDisk) -> Result<(), Fatal> {
    match owner(disk).map_err(unusable)? {
        Owner::Witness(_) => Err(Fatal(
            "--data-dir has what a witness promised: start it with --witness, or use another one"
                .to_owned(),
        )),
        _ => Ok(()),
    }
}

fn has_no_group() -> Fatal {
    Fatal(
        "--data-dir has the data of a store without a group, such as a restored backup, and the \
         flags are those of a member: stop any old members, start it alone with \
         --force-new-cluster, and add the others with empty data directories"
            .to_owned(),
    )
}

/// Those of some members that take connections, each as `NAME (URL)`.
pub(crate) async fn reachable(members: impl Iterator<Item = Named>) -> Vec<String> {
    let mut asked = JoinSet::new();
    for Named { name, peer_urls } in members {
        for address in addresses(&peer_urls).into_iter().flatten() {
            let text = format!("{name} ({address})");
            asked.spawn(async move { knarr_peers::is_there(&address).await.then_some(text) });
        }
    }
    asked.join_all().await.into_iter().flatten().collect()
}

fn has_lost_its_data(member: MemberId) -> Fatal {
    Fatal(format!(
        "member {member:x} has already been bootstrapped, but --data-dir has nothing: remove it \
         (etcdctl member remove {member:x}), add it anew, and start it with \
         --initial-cluster-state=existing"
    ))
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Keeps the ways to the other members as these say they are, and until they do, as the flags do.
/// Whoever leads and is none of them calls by itself.
async fn follow(
    server: Arc<EtcdServer>,
    store: Store,
    peers: Arc<Peers>,
    configured: BTreeMap<String, Vec<String>>,
) {
    let Some(mut group) = server.group() else { return };
    loop {
        peers.follow(group.borrow_and_update().leader);
        peers.admit_strangers(store.began_epoch());
        // Those of before a promotion have to hear of it when they come back.
        let told = server.members_and_former();
        let named = told
            .iter()
            .filter_map(|member| Some((member.id, addresses(configured.get(&member.name)?).ok()?)));
        peers.configure(named.collect());
        let known = told.iter().filter_map(|member| match addresses(&member.peer_ur_ls) {
            Ok(addresses) => Some((member.id, addresses)).filter(|(_, known)| !known.is_empty()),
            Err(error) => {
                warn!(%error, "member {:x} cannot be reached", member.id);
                None
            }
        });
        peers.set(known.collect(), server.begun());
        if group.changed().await.is_err() {
            return;
        }
    }
}

fn seed() -> Result<u64, Fatal> {
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(|error| Fatal(format!("no randomness: {error}")))?;
    Ok(u64::from_le_bytes(random))
}

pub(crate) fn addresses(urls: &[String]) -> Result<Vec<Address>, Fatal> {
    let address = |url: &String| {
        let told = |_| Fatal(format!("--initial-cluster: {url:?} is no URL such as http://h:2380"));
        url.parse::<Address>().map_err(told)
    };
    urls.iter().map(address).collect()
}
