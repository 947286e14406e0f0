//! Raft membership flags. `knarr etcd` and the control plane share them, under etcd's names.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use knarr_membership::group::Force;
use knarr_membership::group::MemberConfig;
use knarr_membership::url::ListenUrl;
use knarr_peers::Versions;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::parse::{duration_or_zero, parse_bool};
use knarr_store::group::consensus::ReadMode;

/// A Go-style boolean flag: `--switch`, `--switch=true`, `--switch=false`.
const SWITCH: std::ops::RangeInclusive<usize> = 0..=1;

/// Raft membership flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "High availability")]
pub struct MemberFlags {
    /// URLs to listen on for peer traffic [default: `https://ADDRESS:2380`].
    ///
    /// ADDRESS is the advertised address. Set both peer URL flags, or neither. For `knarr etcd`
    /// both have etcd's default, `http://localhost:2380`.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    listen_peer_urls: Vec<ListenUrl>,
    /// Peer URLs to advertise to the other members.
    ///
    /// The default is the same as that of --listen-peer-urls.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    initial_advertise_peer_urls: Vec<String>,
    /// Initial members of the Raft group as NAME=URL, including this one.
    ///
    /// The group needs a majority of its voters (quorum) to be available.
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// Whether to bootstrap a new group or join an existing one.
    ///
    /// For `existing`, add this member first with `etcdctl member add`.
    #[arg(long, value_enum, value_name = "STATE", default_value_t = ClusterState::New)]
    initial_cluster_state: ClusterState,
    /// Recover from permanent loss of quorum by making this the only member.
    ///
    /// Also turns a standalone store into the first member of a group. It applies to one start, and
    /// asks on a terminal; without one it needs `=yes`. `=dry-run` only prints the effect.
    /// `=even-if-corrupt` accepts a state that failed the corruption check, also unattended.
    #[arg(long, value_parser = parse_force, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "MODE")]
    force_new_cluster: Force,
    /// Interval of corruption checks; 0 disables them.
    ///
    /// The members compare hashes of their state. Only the leader's setting is used.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration_or_zero)]
    #[arg(alias = "experimental-corrupt-check-time")]
    corrupt_check_time: Duration,
    /// Failure domain of this member, such as a data center.
    ///
    /// On a server it is also the member's name, unless --initial-cluster assigns one. Setting it
    /// starts a Raft group if there is none. `knarr sites` shows the impact of losing each site.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    #[arg(value_parser = site_name)]
    pub site: String,
    /// Leadership priority of this member.
    ///
    /// Leadership moves to the reachable, in-sync voter with the highest priority.
    #[arg(long, value_name = "0-255", default_value_t = 0, hide_default_value = true)]
    leader_priority: u8,
    /// Highest group protocol version to use [default: the newest].
    ///
    /// Set it on any member to hold the group at this version. Members can then still be rolled
    /// back to an older knarr, but only to one with the same state format.
    #[arg(long, value_name = "VERSION", value_parser = known_version)]
    group_version: Option<u32>,
    /// Run as a witness: votes for quorum, stores no data.
    ///
    /// A witness in a third site lets two data sites tolerate the loss of either. A server joins
    /// through --join, and `knarr etcd` through the members in --initial-cluster.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    pub witness: bool,
    /// Run as a follower: replicates asynchronously, never votes.
    ///
    /// For a remote site; writes do not wait for it. A server joins through --join, and
    /// `knarr etcd` through the members in --initial-cluster.
    #[arg(long, value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    follower: bool,

    /// Token that distinguishes groups with the same peer URLs.
    #[arg(long, value_name = "TEXT", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Interval of Raft heartbeats, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100)]
    heartbeat_interval: u64,
    /// Time without a heartbeat before a member starts an election, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    election_timeout: u64,
    /// How the leader confirms its leadership for linearizable reads.
    #[arg(long, value_enum, value_name = "BY", default_value_t = Reads::Index)]
    linearizable_reads: Reads,
    /// Peer certificate (PEM), used as server and as client.
    #[arg(long, value_name = "FILE", requires = "peer_key_file")]
    pub(super) peer_cert_file: Option<PathBuf>,
    /// Private key of --peer-cert-file (PEM).
    #[arg(long, value_name = "FILE", requires = "peer_cert_file")]
    pub(super) peer_key_file: Option<PathBuf>,
    /// CA for peer certificates (PEM); if set, every peer needs one.
    #[arg(long, value_name = "FILE", requires = "peer_cert_file")]
    pub(super) peer_trusted_ca_file: Option<PathBuf>,
    /// Require peer certificates signed by --peer-trusted-ca-file.
    #[arg(long, requires_if("true", "peer_trusted_ca_file"))]
    #[arg(value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    peer_client_cert_auth: bool,
    /// Rejected in a group: self-signed certificates do not authenticate peers.
    #[arg(long, hide = true)]
    #[arg(value_parser = parse_bool, action = ArgAction::Set, num_args = SWITCH)]
    #[arg(require_equals = true, default_value = "false", default_missing_value = "true")]
    peer_auto_tls: bool,
}

fn site_name(text: &str) -> Result<String, String> {
    match text.len() > 63 || text.chars().any(char::is_control) {
        true => Err("must be at most 63 bytes, without control characters".to_owned()),
        false => Ok(text.to_owned()),
    }
}

/// Accepts only the group versions that this build supports.
fn known_version(text: &str) -> Result<u32, String> {
    let Versions { oldest, newest } = Versions::OWN;
    let known = |version: &u32| (oldest..=newest).contains(version);
    text.parse().ok().filter(known).ok_or_else(|| format!("must be from {oldest} to {newest}"))
}

/// The value of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ClusterState {
    New,
    Existing,
}

/// The value of `--linearizable-reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Reads {
    /// Confirm each read with a quorum (ReadIndex).
    Index,
    /// Use a leader lease; needs bounded clock drift and the same --election-timeout on all
    /// members.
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

fn parse_force(text: &str) -> Result<Force, String> {
    match (text, parse_bool(text)) {
        ("yes", _) => Ok(Force::Yes),
        ("even-if-corrupt", _) => Ok(Force::EvenIfCorrupt),
        ("dry-run", _) => Ok(Force::DryRun),
        (_, Ok(true)) => Ok(Force::Ask),
        (_, Ok(false)) => Ok(Force::No),
        (_, Err(_)) => Err("must be true, false, yes, dry-run or even-if-corrupt".to_owned()),
    }
}

/// Prints the effect of `--force-new-cluster` and prompts. Exits the process after a dry run.
fn confirm_force(force: Force, effect: &str) -> Result<(), knarr_membership::Error> {
    let flags = ConfirmFlags { yes: force == Force::Yes, dry_run: force == Force::DryRun };
    if force == Force::Ask && !std::io::stdin().is_terminal() {
        return Err(knarr_membership::Error::Cancelled(format!(
            "{} Nothing was changed: use --force-new-cluster=yes to do it without a terminal",
            effect.replace('\n', " ")
        )));
    }

    if !flags
        .confirm(effect, Unattended::Proceed)
        .map_err(|Fatal(reason)| knarr_membership::Error::Cancelled(reason))?
    {
        // Nothing has been started yet that would have to be shut down.
        std::process::exit(0);
    }
    Ok(())
}

/// etcd's default for both peer URL flags.
fn etcd_peer_url() -> ListenUrl {
    ListenUrl::Tcp { secure: false, host: "localhost".to_owned(), port: 2380 }
}

impl MemberFlags {
    /// Whether a peer URL flag is set.
    pub(crate) fn has_peer_urls(&self) -> bool {
        !self.listen_peer_urls.is_empty() || !self.initial_advertise_peer_urls.is_empty()
    }

    /// Whether the start ends after printing the effect of `--force-new-cluster`.
    pub fn is_dry_run(&self) -> bool {
        self.force_new_cluster == Force::DryRun
    }

    /// `--listen-peer-urls`, or etcd's default.
    pub(crate) fn listen_urls(&self) -> Vec<ListenUrl> {
        match self.listen_peer_urls.as_slice() {
            [] => vec![etcd_peer_url()],
            urls => urls.to_vec(),
        }
    }

    /// `--initial-advertise-peer-urls`, or etcd's default.
    pub fn advertised_urls(&self) -> Vec<String> {
        match self.initial_advertise_peer_urls.as_slice() {
            [] => vec![etcd_peer_url().to_string()],
            urls => urls.to_vec(),
        }
    }

    /// Converts the flags to the membership crate's configuration.
    pub fn config(&self) -> Result<MemberConfig, Fatal> {
        let mut initial_cluster = BTreeMap::<String, Vec<String>>::new();
        for member in &self.initial_cluster {
            let (name, url) = member
                .split_once('=')
                .ok_or_else(|| Fatal(format!("--initial-cluster {member:?} is not NAME=URL")))?;
            initial_cluster.entry(name.to_owned()).or_default().push(url.to_owned());
        }

        Ok(MemberConfig {
            listen_peer_urls: self.listen_urls(),
            initial_advertise_peer_urls: self.advertised_urls(),
            initial_cluster,
            initial_cluster_token: self.initial_cluster_token.clone(),
            was_added: self.initial_cluster_state == ClusterState::Existing,
            force_new_cluster: self.force_new_cluster,
            confirm: confirm_force,
            corrupt_check_time: self.corrupt_check_time,
            site: self.site.clone(),
            leader_priority: self.leader_priority,
            group_version: self.group_version,
            witness: self.witness,
            follower: self.follower,
            joins: false,
            heartbeat_interval: self.heartbeat_interval,
            election_timeout: self.election_timeout,
            linearizable_reads: self.linearizable_reads.into(),
            peer_cert_file: self.peer_cert_file.clone(),
            peer_key_file: self.peer_key_file.clone(),
            peer_trusted_ca_file: self.peer_trusted_ca_file.clone(),
            peer_auto_tls: self.peer_auto_tls,
        })
    }
}
