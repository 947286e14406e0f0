//! The Maintenance service: status, snapshots, hashes and alarms. Manual defragmentation and
//! disarming are unnecessary: space is reclaimed and alarms clear automatically.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use knarr_etcd_core::Image;
use knarr_etcdpb::etcdserverpb as pb;
use knarr_mvcc_core::Revision;
use pb::alarm_request::AlarmAction;
use pb::maintenance_server::Maintenance;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::errors::{failed, unreadable};
use crate::http_endpoints::ETCD_VERSION;
use crate::server::EtcdServer;
use crate::wire::{revision, signed};

/// The number of snapshot chunks buffered for the reader.
const PIECES_AHEAD: usize = 4;
/// The number of polls that disarming waits for an alarm to clear. Deleted keys must first be
/// trimmed, and members report only once a second.
const DISARM_PAUSES: usize = 30;
const PAUSE: Duration = Duration::from_millis(100);

/// Holds an `Arc`, because streams outlive their call.
#[derive(Clone, Debug)]
pub(crate) struct MaintenanceService(pub(crate) Arc<EtcdServer>);

impl MaintenanceService {
    fn administrator<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let caller = self.0.caller(request)?;
        self.0.require_admin(&self.0.auth(), &caller)
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        self.administrator(&request)?;
        let pb::AlarmRequest { action, member_id, alarm } = request.into_inner();
        let is_type_unset = alarm == i32::from(pb::AlarmType::None);

        let alarms = match AlarmAction::try_from(action) {
            Ok(AlarmAction::Get) => self
                .0
                .alarms()
                .into_iter()
                .filter(|active| is_type_unset || active.alarm == alarm)
                .collect(),
            Ok(AlarmAction::Deactivate) => {
                self.0.disarm(pb::AlarmMember { member_id, alarm }).await?
            }
            Ok(AlarmAction::Activate) if is_type_unset => Vec::new(),
            Ok(AlarmAction::Activate) | Err(_) => {
                return Err(Status::unimplemented(
                    "etcdserver: alarms cannot be activated manually",
                ));
            }
        };
        Ok(Response::new(pb::AlarmResponse { header: self.0.header_now(), alarms }))
    }

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        Ok(Response::new(self.0.status()))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.administrator(&request)?;
        tracing::info!("defragment: skipped, free space is reclaimed automatically");
        Ok(Response::new(pb::DefragmentResponse { header: self.0.header_now() }))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        self.administrator(&request)?;
        let hashed = self.0.hash(0).await?;
        Ok(Response::new(pb::HashResponse { header: self.0.header_now(), hash: hashed.hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        self.administrator(&request)?;
        self.0.hash(request.get_ref().revision).await.map(Response::new)
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.administrator(&request)?;
        self.0.refuse_if_corrupt()?;
        Ok(Response::new(self.0.clone().snapshot().boxed()))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        self.administrator(&request)?;
        let target = request.get_ref().target_id;
        let store = &self.0.store;

        match store.group() {
            Some(_) => store.move_leader(target).await.map_err(failed)?,
            None if target == store.identity().member => {}
            None => {
                return Err(Status::failed_precondition("etcdserver: bad leader transferee"));
            }
        }
        Ok(Response::new(pb::MoveLeaderResponse { header: self.0.header_now() }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        self.administrator(&request)?;
        let version = self.0.downgrade(request.get_ref()).await?;
        Ok(Response::new(pb::DowngradeResponse { header: self.0.header_now(), version }))
    }
}

impl EtcdServer {
    /// The active alarms of all members. They clear by themselves.
    pub(crate) fn alarms(&self) -> Vec<pb::AlarmMember> {
        let weights = self.store.weights();
        let local_id = self.store.identity().member;
        let is_full = weights.is_full() || weights.disk_full;
        let others = self.full_members().into_iter().filter(|id| *id != local_id);
        let full = is_full.then_some(local_id).into_iter().chain(others);

        let differing = self.store.check_status().alarms.into_keys();
        let alarms = full.map(|id| (id, pb::AlarmType::Nospace));
        let alarms = alarms.chain(differing.map(|id| (id, pb::AlarmType::Corrupt)));
        alarms
            .map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm: alarm.into() })
            .collect()
    }

    /// Disarms an alarm, and returns it if it was active. Refused while its cause lasts.
    async fn disarm(&self, alarm: pb::AlarmMember) -> Result<Vec<pb::AlarmMember>, Status> {
        if !self.alarms().contains(&alarm) {
            return Ok(Vec::new());
        }
        if alarm.alarm() == pb::AlarmType::Corrupt {
            return Err(Status::failed_precondition(format!(
                "etcdserver: the state of member {:x} still differs: the alarm ends when the \
                 member is replaced, or agrees with a majority again; see `knarr sites`",
                alarm.member_id
            )));
        }

        if alarm.member_id == self.store.identity().member {
            self.store.disarm();
        }
        for _ in 0..DISARM_PAUSES {
            if !self.alarms().contains(&alarm) {
                return Ok(vec![alarm]);
            }
            tokio::time::sleep(PAUSE).await;
        }

        Err(Status::failed_precondition(format!(
            "etcdserver: member {:x} still has no space: its alarm ends by itself once it has",
            alarm.member_id
        )))
    }

    fn status(&self) -> pb::StatusResponse {
        let group = self.raft_status();
        let weights = self.store.weights();
        let bytes = |bytes: usize| i64::try_from(bytes).unwrap_or(i64::MAX);
        let errors = self.alarms().into_iter().map(|alarm| {
            format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
        });
        let no_leader = group.leader.is_none().then(|| "etcdserver: no leader".to_owned());
        let downgrade_target = if self.is_downgrading() { self.agreed() } else { None };

        pb::StatusResponse {
            header: self.header_now(),
            version: ETCD_VERSION.to_owned(),
            db_size: bytes(weights.live + weights.history),
            db_size_in_use: bytes(weights.live),
            db_size_quota: bytes(weights.budget),
            errors: no_leader.into_iter().chain(errors).collect(),
            leader: group.leader.unwrap_or(0),
            raft_index: group.commit,
            raft_applied_index: group.applied,
            is_learner: group.is_learner,
            raft_term: self.store.term(),
            storage_version: ETCD_VERSION.rsplit_once('.').map_or("", |(minor, _)| minor).into(),
            downgrade_info: downgrade_target.map(|version| pb::DowngradeInfo {
                enabled: true,
                target_version: format!("{version}.0.0"),
            }),
        }
    }

    /// etcd's checksum over all key-values up to a revision; 0 is now.
    async fn hash(&self, at: i64) -> Result<pb::HashKvResponse, Status> {
        let items = self.store.items();
        let at = items.meta().resolve(revision(at)).map_err(unreadable)?;

        let compute = move || {
            let image = Image::new(items);
            (image.hash_kv(at), image.compacted())
        };
        let computed = tokio::task::spawn_blocking(compute).await;
        let (hash, compacted) = computed.map_err(|error| Status::internal(error.to_string()))?;

        Ok(pb::HashKvResponse {
            header: self.header_now(),
            hash,
            // etcd reports -1 before the first compaction.
            compact_revision: if compacted == Revision(0) { -1 } else { signed(compacted.0) },
            hash_revision: signed(at.0),
        })
    }

    /// Streams the current state as an etcd snapshot. A slow reader does not block writes.
    fn snapshot(
        self: Arc<Self>,
    ) -> impl futures_util::Stream<Item = Result<pb::SnapshotResponse, Status>> {
        let (send, pieces) = mpsc::channel(PIECES_AHEAD);
        tokio::task::spawn_blocking(move || {
            let snapshot = self.store.etcd_snapshot();
            let mut remaining_bytes = snapshot.size();

            for blob in snapshot {
                remaining_bytes -= blob.len() as u64;
                let header = self.header_now();
                let version = ETCD_VERSION.to_owned();
                let piece = pb::SnapshotResponse { header, remaining_bytes, blob, version };
                if send.blocking_send(Ok(piece)).is_err() {
                    return; // The client has disconnected.
                }
            }
        });

        ReceiverStream::new(pieces)
    }
}
