//! The mirror: an in-memory copy of our keys in etcd, loaded once and then kept current by one
//! watch.
//!
//! The watch covers *all* of etcd's keys, so that every revision arrives and the mirror's revision
//! is always one that it has received in full. (Rejected: watching only our keys and advancing by
//! progress notifications. Before etcd 3.4.25, including Debian's, requested notifications could
//! overtake events, and the mirror would have claimed revisions that it had not seen.) If the etcd
//! user may read only our prefix, the watch covers that prefix.
//!
//! Each new watch first checks that etcd still has the history that was followed. After a restore
//! it does not, and the mirror stops, because every cache built on it is also invalid.
//!
//! Invariants: revisions are applied atomically, in order, and exactly once.

use std::sync::{Arc, RwLock};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use knarr_etcdpb::etcdserverpb::kv_client::KvClient;
use knarr_etcdpb::etcdserverpb::watch_client::WatchClient;
use knarr_etcdpb::etcdserverpb::watch_request::RequestUnion;
use knarr_etcdpb::{etcdserverpb as pb, mvccpb};
use knarr_mvcc_core::{HistoryLimits, KeyRange, KeyValue, Keyspace, Refusal, Revision};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use crate::clock::{Clock, SystemClock};
use crate::error::StoreError;
use crate::external::Link;
use crate::external::failure::{chain, refusal};
use crate::external::history::History;
use crate::external::load::load;
use crate::external::peers::ANSWER;
use crate::external::wire::{self, Scope, named, signed};
use crate::store::{read_lock, write_lock};
use crate::watch::Hub;

/// The task that keeps the keyspace in sync with etcd.
pub(crate) struct Mirror {
    pub(crate) link: Link,
    /// Whether etcd's user may read only our prefix.
    pub(crate) is_limited: bool,
    /// The latest write seen, in etcd's form.
    pub(crate) anchor: Option<mvccpb::KeyValue>,
    pub(crate) cluster: u64,
    pub(crate) keyspace: Arc<RwLock<Keyspace>>,
    pub(crate) announce: watch::Sender<Revision>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) history: Arc<History>,
    pub(crate) limits: HistoryLimits,
    pub(crate) clock: SystemClock,
}

/// Releases all waiters, however the mirror stops.
impl Drop for Mirror {
    fn drop(&mut self) {
        self.hub.close();
    }
}

/// The reason why a watch of etcd ended.
enum End {
    /// The connection failed; try another member.
    Broken(String),
    /// The next revision has been compacted.
    Compacted,
    /// The member belongs to another cluster, with this ID.
    Foreign(u64),
    /// etcd was restored from a snapshot.
    RolledBack,
}

/// A revision and its changes.
type Step = (Revision, Vec<(Bytes, Option<KeyValue>)>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Serializable,
    Linearizable,
}

impl Mirror {
    /// Follows etcd until it is restored from a snapshot.
    pub(crate) async fn run(mut self) {
        let peers = self.link.peers.clone();
        let mut failures = 0;
        let mut foreign_members = 0;

        loop {
            let (turn, name, channel) = peers.current();
            let start_revision = *self.announce.borrow();
            let end = self.follow(turn, channel).await;
            foreign_members = if matches!(end, End::Foreign(_)) { foreign_members + 1 } else { 0 };

            let reason = match end {
                End::Compacted => {
                    self.reload().await;
                    continue;
                }
                End::Broken(reason) => reason,
                End::Foreign(theirs) if foreign_members < peers.count() => {
                    format!("the member belongs to cluster {theirs:x}, not {:x}", self.cluster)
                }
                End::Foreign(_) | End::RolledBack if self.has_state().await => return,
                // Following an empty etcd would stop every Pod.
                End::Foreign(_) | End::RolledBack => {
                    sleep(ANSWER).await;
                    "etcd has lost the cluster's state: restore it from a snapshot".to_owned()
                }
            };

            tracing::warn!(
                member = %name,
                why = %reason,
                "etcd watch ended; trying another member"
            );
            peers.fail_over(turn);

            // Pause once every member has failed without progress.
            let has_progressed = *self.announce.borrow() != start_revision;
            failures = if has_progressed { 1 } else { failures + 1 };
            if failures >= peers.count() {
                failures = 0;
                sleep(ANSWER / 10).await;
            }
        }
    }

    /// Whether etcd has a cluster's Namespaces. Any key would not do: running servers create
    /// Leases and Events in an empty etcd before they notice that it is one.
    async fn has_state(&self) -> bool {
        let namespaces = [&self.link.scope.theirs[..], b"namespaces/"].concat();
        let (key, range_end) = named(&KeyRange::prefix(namespaces));
        let ours = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        self.link.range(ours).await.is_ok_and(|answer| answer.count > 0)
    }

    /// Watches one member from the mirror's revision, until the watch ends or the client fails
    /// over.
    async fn follow(&mut self, turn: usize, channel: Channel) -> End {
        let peers = self.link.peers.clone();
        let failed_over = peers.left(turn);
        tokio::pin!(failed_over);

        let next = read_lock(&self.keyspace).revision().next();
        let checked = async {
            let responses = self.link.watch(channel.clone(), self.is_limited, next).await;
            let responses = responses.map_err(|status| End::Broken(chain(&status)))?;
            // A serializable read needs no leader, but only a linearizable read can tell a lagging
            // member from a restored one.
            if self.check_history(&channel, Consistency::Serializable).await.is_err() {
                self.check_history(&channel, Consistency::Linearizable).await?;
            }
            Ok(responses)
        };

        let opened = tokio::select! {
            opened = timeout(peers.response_timeout() * 5, checked) => opened,
            () = &mut failed_over => return End::Broken("a request went unanswered".to_owned()),
        };
        let mut responses = match opened {
            Ok(Ok(responses)) => responses,
            Ok(Err(end)) => return end,
            Err(_) => return End::Broken("request timed out".to_owned()),
        };

        let mut fragments = Vec::new();
        loop {
            let response = tokio::select! {
                answer = responses.message() => answer,
                () = &mut failed_over => return End::Broken("a request went unanswered".to_owned()),
            };
            let end = match response {
                Ok(Some(response)) => self.handle_response(response, &mut fragments),
                Ok(None) => Some(End::Broken("it ended".to_owned())),
                Err(status) => Some(End::Broken(chain(&status))),
            };
            if let Some(end) = end {
                return end;
            }
        }
    }

    /// Checks that a member has the mirror's revision and its newest write. The revision alone
    /// would not do: after a restore others may have written past it.
    async fn check_history(&self, channel: &Channel, consistency: Consistency) -> Result<(), End> {
        let serializable = consistency == Consistency::Serializable;
        let get = async |key: Bytes, revision: i64| {
            let mut client = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
            let request = pb::RangeRequest { key, revision, serializable, ..Default::default() };
            client.range(request).await.map(tonic::Response::into_inner)
        };

        let latest = get(self.link.scope.sync_key(), 0).await;
        let header =
            latest.map_err(|status| End::Broken(chain(&status)))?.header.unwrap_or_default();
        if header.cluster_id != self.cluster {
            return Err(End::Foreign(header.cluster_id));
        }
        if wire::revision(header.revision) < *self.announce.borrow() {
            return Err(End::RolledBack);
        }

        let Some(anchor) = &self.anchor else { return Ok(()) };
        match get(anchor.key.clone(), anchor.mod_revision).await {
            Ok(response) if response.kvs.first() == Some(anchor) => Ok(()),
            Ok(_) => Err(End::RolledBack),
            Err(status) => match refusal(&status) {
                StoreError::Refused(Refusal::Compacted(_)) => Ok(()),
                _ => Err(End::Broken(chain(&status))),
            },
        }
    }

    /// Handles a watch response. A fragmented one is applied when its last fragment arrives.
    fn handle_response(
        &mut self,
        response: pb::WatchResponse,
        fragments: &mut Vec<mvccpb::Event>,
    ) -> Option<End> {
        if response.compact_revision > 0 {
            return Some(End::Compacted);
        }
        if response.canceled {
            return Some(End::Broken(response.cancel_reason));
        }

        fragments.extend(response.events);
        if !response.fragment {
            self.apply(std::mem::take(fragments));
        }
        None
    }

    fn apply(&mut self, events: Vec<mvccpb::Event>) {
        let last_put = events.iter().rfind(|event| event.r#type() == mvccpb::event::EventType::Put);
        self.anchor = last_put.and_then(|event| event.kv.clone()).or(self.anchor.take());

        let compacted = read_lock(&self.keyspace).compacted();
        self.history.append(&events, compacted);

        let steps = group_by_revision(&self.link.scope, events);
        if steps.is_empty() {
            return;
        }

        let mut keyspace = write_lock(&self.keyspace);
        for (revision, changes) in steps {
            keyspace.mirror(revision, changes);
        }
        keyspace.forget_within(self.limits, usize::MAX);
        drop(keyspace);

        self.publish();
        self.hub.catch_up.expire(self.clock.now());
    }

    /// Wakes watchers and the waiters for a revision.
    pub(crate) fn publish(&self) {
        self.hub.publish(&read_lock(&self.keyspace), &self.announce);
    }

    /// Reloads all keys. Watchers behind the new revision get a compaction error.
    async fn reload(&mut self) {
        tracing::warn!("etcd has compacted revisions that the mirror needs; reloading all keys");
        let fresh = loop {
            match load(&self.link).await {
                Ok(loaded) => break loaded,
                Err(error) => tracing::warn!(%error, "failed to load keys from etcd; will retry"),
            }
            sleep(ANSWER / 10).await;
        };

        self.anchor = fresh.anchor;
        self.history.reset(fresh.keyspace.revision());
        let old = std::mem::replace(&mut *write_lock(&self.keyspace), fresh.keyspace);
        self.publish();
        // Dropping a large keyspace is slow.
        tokio::task::spawn_blocking(move || drop(old));
    }
}

impl Link {
    /// Watches all keys that etcd's user may read, from revision `next`. etcd's `hasleader`
    /// metadata makes a partitioned member end the watch.
    pub(super) async fn watch(
        &self,
        channel: Channel,
        is_limited: bool,
        next: Revision,
    ) -> Result<Streaming<pb::WatchResponse>, Status> {
        let (key, range_end) = named(&match is_limited {
            true => self.scope.range(),
            false => KeyRange::prefix(Bytes::new()),
        });
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: signed(next.0),
            fragment: true,
            ..pb::WatchCreateRequest::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

        let mut request = Request::new(stream::iter([create]).chain(stream::pending()));
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        Ok(client.watch(request).await?.into_inner())
    }
}

/// Groups events by revision.
fn group_by_revision(scope: &Scope, events: Vec<mvccpb::Event>) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for event in events {
        let is_delete = event.r#type() == mvccpb::event::EventType::Delete;
        let Some(kv) = event.kv else { continue };
        let revision = wire::revision(kv.mod_revision);
        if steps.last().is_none_or(|(last, _)| *last != revision) {
            steps.push((revision, Vec::new()));
        }

        let Some((_, changes)) = steps.last_mut() else { continue };
        if is_delete {
            changes.extend(scope.key(&kv.key).map(|key| (key, None)));
        } else {
            changes.extend(scope.key_value(kv).map(|kv| (kv.key.clone(), Some(kv))));
        }
    }
    steps
}
