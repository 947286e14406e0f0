//! The store backend for an external etcd, which several servers may share (`--etcd-servers`).
//!
//! Reads and watches are served from an in-memory mirror, and writes go to etcd. A write is
//! acknowledged once the mirror has it, and [`External::fresh`] waits until the mirror has every
//! write previously acknowledged to any client, so reads behave as on a single store.
//!
//! * `peers` – endpoint selection; `wire` – message conversion; `failure` – error classification.
//! * `load` – the initial read; `mirror` – the watch.
//! * `fresh` – the read barrier and compaction detection.
//! * `history` – changes that have left the mirror's memory.
//! * `compact` – upstream's compaction protocol.
//!
//! Invariant: a write that may have been applied is never resent.

mod compact;
mod failure;
mod fresh;
mod history;
mod load;
mod mirror;
mod peers;
mod tls;
pub mod wire;

use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use knarr_etcdpb::etcdserverpb as pb;
use knarr_etcdpb::etcdserverpb::kv_client::KvClient;
use knarr_etcdpb::etcdserverpb::lease_client::LeaseClient;
use knarr_mvcc_core::{
    Answer, Command, Compacted, EventBatch, HistoryLimits, KeyRange, Keyspace, LeaseId, Refusal,
    Revision, Txn, TxnResponse,
};
use knarr_os::sync::lock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::clock::SystemClock;
use crate::error::{PastError, StoreError, WatchError};
use crate::external::history::History;
use crate::external::mirror::Mirror;
use crate::external::peers::{PATIENCE, Peers, Repeat};
use crate::external::wire::{Scope, revision, signed};
use crate::store::{read_lock, write_lock};
use crate::watch::Hub;

pub use tls::Tls;

/// How long to wait for a prefix watch to deliver a revision, before a write forces progress.
const DELIVERY: Duration = Duration::from_millis(10);

/// The connection to an external etcd, and the keys used in it.
#[derive(Clone)]
pub struct ExternalConfig {
    /// Its members' addresses, `https://HOST:PORT`.
    pub endpoints: Vec<String>,
    /// The TLS files.
    pub tls: Tls,
    /// Which keys are ours.
    pub scope: Scope,
    /// The compaction interval; zero disables compaction by this server.
    pub compact_every: Duration,
}

/// Whether etcd returns the versions that puts replace, which costs it a read for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replaced {
    Return,
    Omit,
}

/// A client of etcd, limited to a key scope.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    peers: Arc<Peers>,
    scope: Scope,
}

/// An etcd and the mirror of it.
#[derive(Debug)]
pub(crate) struct External {
    link: Link,
    keyspace: Arc<RwLock<Keyspace>>,
    durable: watch::Receiver<Revision>,
    fresh: mpsc::Sender<fresh::RevisionWaiter>,
    rolled_back: watch::Receiver<bool>,
    history: Arc<History>,
    /// With a prefix watch only: the revision of the last write that forced progress.
    synced: Option<tokio::sync::Mutex<Revision>>,
    tasks: Mutex<JoinSet<()>>,
}

/// The mirror's state that the store handle shares.
pub(crate) struct Connected {
    pub(crate) keyspace: Arc<RwLock<Keyspace>>,
    pub(crate) durable: watch::Receiver<Revision>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) cluster: u64,
    pub(crate) term: u64,
}

impl External {
    /// Loads the mirror and starts watching etcd.
    pub(crate) async fn connect(
        config: ExternalConfig,
        limits: HistoryLimits,
    ) -> Result<(Self, Connected), StoreError> {
        let peers = Peers::new(&config.endpoints, &config.tls);
        let peers = Arc::new(peers.map_err(|reason| StoreError::Etcd(reason.into()))?);
        let link = Link { peers, scope: config.scope };

        let load::Loaded { keyspace, header, anchor } = load::load(&link).await?;
        let is_limited = link.is_limited().await?;
        let revision = keyspace.revision();
        let keys = keyspace.held_keys();
        tracing::info!(revision = revision.0, keys, "loaded keys from etcd");

        let (announce, durable) = watch::channel(revision);
        let keyspace = Arc::new(RwLock::new(keyspace));
        let hub = Arc::<Hub>::default();
        let history = Arc::new(History::new(link.clone(), is_limited, revision));
        let cluster = header.cluster_id;
        let term = header.raft_term;
        let mirror = Mirror {
            link: link.clone(),
            is_limited,
            anchor,
            cluster,
            keyspace: keyspace.clone(),
            announce,
            hub: hub.clone(),
            history: history.clone(),
            limits,
            clock: SystemClock::default(),
        };
        mirror.publish();

        let (fresh, inbox) = fresh::queue();
        let mut tasks = JoinSet::new();
        let (rollback, rolled_back) = watch::channel(false);
        tasks.spawn(async move {
            mirror.run().await;
            rollback.send_replace(true);
        });

        let freshness = fresh::Freshness {
            link: link.clone(),
            keyspace: keyspace.clone(),
            durable: durable.clone(),
        };
        tasks.spawn(freshness.run(inbox));
        if !config.compact_every.is_zero() {
            tasks.spawn(compact::run(link.clone(), config.compact_every));
        }

        let connected = Connected { keyspace, durable: durable.clone(), hub, cluster, term };
        let tasks = Mutex::new(tasks);
        let keyspace = connected.keyspace.clone();
        let synced = is_limited.then(Default::default);
        let external = Self { link, keyspace, durable, fresh, rolled_back, history, synced, tasks };
        Ok((external, connected))
    }

    /// One batch of a range's changes with `after < revision <= upto`, read from etcd. Cancel safe.
    pub(crate) async fn events(
        &self,
        range: KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<EventBatch, WatchError> {
        let newest = *self.durable.borrow();
        let batch = self.history.clone().events(range, after, upto, newest).await;

        batch.map_err(|error| match error {
            // A watch can certainly resume where the mirror's own history begins.
            StoreError::Refused(Refusal::Compacted(_)) => {
                let oldest = read_lock(&self.keyspace).oldest_readable().next();
                WatchError::Compacted(Compacted { oldest })
            }
            // The client resumes its watch. A list would only add to the load of a failing etcd.
            StoreError::Closed | StoreError::Unreachable(_) => WatchError::Closed,
            error => {
                WatchError::Past(PastError::Io { file: "etcd".into(), why: error.to_string() })
            }
        })
    }

    /// Becomes true when etcd no longer has the history that the mirror followed.
    pub(crate) fn rolled_back(&self) -> watch::Receiver<bool> {
        self.rolled_back.clone()
    }

    /// Waits until the mirror has every write that was acknowledged before this call.
    pub(crate) async fn fresh(&self) -> Result<(), StoreError> {
        let (asker, answer) = oneshot::channel();
        self.fresh.send(asker).await.map_err(|_| StoreError::Closed)?;
        self.wait_for_revision(answer.await.map_err(|_| StoreError::Closed)??).await
    }

    /// Waits until the mirror reaches a revision. On a timeout it fails over, because the watched
    /// member may be partitioned.
    async fn wait_for_revision(&self, revision: Revision) -> Result<(), StoreError> {
        let mut durable = self.durable.clone();
        self.advance_limited_watch(revision).await?;

        let deadline = Instant::now() + PATIENCE;
        loop {
            let (turn, ..) = self.link.peers.current();
            let failover_at = deadline.min(Instant::now() + self.link.peers.response_timeout());
            match timeout_at(failover_at, durable.wait_for(|seen| *seen >= revision)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err(StoreError::Closed),
                Err(_) if Instant::now() >= deadline => {
                    let message = format!("the etcd watch has not reached revision {}", revision.0);
                    return Err(StoreError::Unreachable(message.into()));
                }
                Err(_) => self.link.peers.fail_over(turn),
            }
        }
    }

    /// Advances a prefix watch to `revision` by writing a key of ours after it. An etcd user that
    /// is limited to our prefix does not see the revisions of other writers.
    async fn advance_limited_watch(&self, revision: Revision) -> Result<(), StoreError> {
        let Some(synced) = &self.synced else { return Ok(()) };
        let mut durable = self.durable.clone();
        if timeout(DELIVERY, durable.wait_for(|seen| *seen >= revision)).await.is_ok() {
            return Ok(());
        }
        let mut synced = synced.lock().await;
        if *synced < revision {
            *synced = self.link.write_sync_key().await?;
        }
        Ok(())
    }

    /// Sends a command to etcd, and returns once the mirror reflects it.
    pub(crate) async fn submit(
        &self,
        command: Command,
        replaced: Replaced,
    ) -> Result<Answer, StoreError> {
        let (answer, etcd_revision) = match command {
            Command::Txn(txn) => {
                let seen = *self.durable.borrow();
                let response = self.link.txn(&txn, replaced).await?;
                let etcd_revision = response.revision;
                if etcd_revision < seen {
                    return Err(StoreError::Unknown(fresh::RESTORED.into()));
                }
                (Answer::Txn(response), etcd_revision)
            }
            Command::Compact { revision } => {
                let etcd_revision = self.link.compact(revision).await?;
                self.wait_for_revision(etcd_revision).await?;
                // Apply the compaction to the mirror too.
                let _ = write_lock(&self.keyspace).apply(0, &Command::Compact { revision });
                (Answer::Compact(etcd_revision), etcd_revision)
            }
            Command::LeaseGrant { id, ttl_secs, .. } => {
                (self.link.lease_grant(id, ttl_secs).await?, Revision(0))
            }
            Command::LeaseRevoke { id } => {
                let etcd_revision = self.link.lease_revoke(id).await?;
                (Answer::LeaseRevoke(etcd_revision), etcd_revision)
            }
            Command::Settings(_)
            | Command::Authored { .. }
            | Command::Under { .. }
            | Command::Time { .. }
            | Command::Advance { .. } => {
                let message = "this command is not supported with an external etcd";
                return Err(StoreError::Etcd(message.into()));
            }
        };

        // The write succeeded, but the caller could not read it back.
        self.wait_for_revision(etcd_revision)
            .await
            .map_err(|error| StoreError::Unknown(error.to_string().into()))?;
        Ok(answer)
    }

    /// Renews a lease; its time to live in seconds, or `None` when it is gone.
    pub(crate) async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, StoreError> {
        let call = |channel| async move {
            let request = stream::iter([pb::LeaseKeepAliveRequest { id: id.0 }]);
            let answers = LeaseClient::new(channel).lease_keep_alive(request).await?;
            let answer = answers.into_inner().message().await?;
            Ok(tonic::Response::new(answer.unwrap_or_default()))
        };
        let answer: pb::LeaseKeepAliveResponse = self.link.peers.ask(Repeat::Always, call).await?;
        Ok(Some(answer.ttl).filter(|ttl| *ttl > 0))
    }

    /// Stops the background tasks.
    pub(crate) async fn close(&self) {
        let mut tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
    }
}

impl Link {
    /// Reads one of etcd's keys at a revision (0: the newest).
    async fn get(&self, key: Bytes, at: Revision) -> Result<pb::RangeResponse, StoreError> {
        self.range(pb::RangeRequest { key, revision: signed(at.0), ..Default::default() }).await
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, StoreError> {
        let repeat = if request.range_end.is_empty() { Repeat::Always } else { Repeat::Large };
        let request = &request;
        let call = |channel| async move {
            let client = KvClient::new(channel);
            client.max_decoding_message_size(usize::MAX).range(request.clone()).await
        };
        self.peers.ask(repeat, call).await
    }

    /// Whether etcd's user may not read all keys.
    async fn is_limited(&self) -> Result<bool, StoreError> {
        let (key, range_end) = wire::named(&Scope::everything().range());
        let count_all = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        match self.range(count_all).await {
            Err(StoreError::EtcdPermissionDenied(_)) => Ok(true),
            other => other.map(|_| false),
        }
    }

    /// Makes a revision that a watch of our prefix sees, and returns it.
    async fn write_sync_key(&self) -> Result<Revision, StoreError> {
        let request = &pb::PutRequest { key: self.scope.sync_key(), ..Default::default() };
        let put = |channel| async move { KvClient::new(channel).put(request.clone()).await };
        Ok(at(self.peers.ask(Repeat::Always, put).await?.header))
    }

    pub(crate) async fn txn(
        &self,
        txn: &Txn,
        replaced: Replaced,
    ) -> Result<TxnResponse, StoreError> {
        let repeat = if txn.only_reads() { Repeat::Always } else { Repeat::Undone };
        let mut request = self.scope.txn(txn);
        if replaced == Replaced::Omit {
            wire::omit_replaced(&mut request);
        }
        self.send_txn(repeat, &request).await
    }

    async fn send_txn(
        &self,
        repeat: Repeat,
        request: &pb::TxnRequest,
    ) -> Result<TxnResponse, StoreError> {
        let call = |channel| async move {
            let client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
            { client }.txn(request.clone()).await
        };
        Ok(self.scope.done(self.peers.ask(repeat, call).await?))
    }

    pub(crate) async fn compact(&self, upto: Revision) -> Result<Revision, StoreError> {
        let call = |channel| async move {
            let request = pb::CompactionRequest { revision: signed(upto.0), physical: false };
            KvClient::new(channel).compact(request).await
        };
        let answer: pb::CompactionResponse = self.peers.ask(Repeat::Undone, call).await?;
        Ok(at(answer.header))
    }

    async fn lease_grant(&self, id: LeaseId, ttl: i64) -> Result<Answer, StoreError> {
        let call = |channel| async move {
            LeaseClient::new(channel).lease_grant(pb::LeaseGrantRequest { id: id.0, ttl }).await
        };
        let answer: pb::LeaseGrantResponse = self.peers.ask(Repeat::Undone, call).await?;
        Ok(Answer::LeaseGrant { id: LeaseId(answer.id), ttl_secs: answer.ttl })
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, StoreError> {
        let call = |channel| async move {
            LeaseClient::new(channel).lease_revoke(pb::LeaseRevokeRequest { id: id.0 }).await
        };
        let answer: pb::LeaseRevokeResponse = self.peers.ask(Repeat::Undone, call).await?;
        Ok(at(answer.header))
    }
}

fn at(header: Option<pb::ResponseHeader>) -> Revision {
    revision(header.unwrap_or_default().revision)
}
