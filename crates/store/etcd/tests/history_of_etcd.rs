//! etcd's own record of correctness bugs (the table of its robustness tests), each as a scenario
//! that would show it here: the test whose name ends in the number.
//!
//! | issue | what went wrong there | here |
//! |---|---|---|
//! | 13766 | a crash under load left data and applied index apart | below |
//! | 14370 | a lone member answered before the write was on disk | below |
//! | 14571 | a write was judged by other users and roles on each member | below |
//! | 14685 | a crash during defragmentation lost the applied index | below |
//! | 15220 | progress overtook events on the stream | below |
//! | 15271 | a watch went back in time on a member cut off from others | several members |
//! | 17247 | an event of a transaction came twice | below |
//! | 17529 | a starved stream lost events | below |
//! | 17780 | a crash during compaction made the revision smaller | below |
//! | 18055 | two snapshots in a row made a lagging member panic | several members |
//! | 18089 | compacting at a deletion lost its event | below |
//! | 18667 | members differed in what a transaction could read | below |
//! | 19179 | a watch from the compaction on missed a deletion | below |
//! | 20221 | a watch of the future was told of progress | below |
//! | 20221 | a watch of the future was told old events | below |
//! | 20271 | a page of the database was not the one expected | below |
//! | 20418 | a member that had been paused answered from its past | several members |
//!
//! "Several members" waits for consensus: one member cannot diverge or lag.
//! That a watch which is resumed after a crash does not go back, and that no read is stale, the
//! simulation of the store shows for one (`crates/store/store/tests/linearizable`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knarr_etcd::{EtcdConfig, EtcdServer, Listener, serve};
use knarr_etcdpb::authpb::{Permission, permission};
use knarr_etcdpb::etcdserverpb as pb;
use knarr_etcdpb::mvccpb::{self, event::EventType};
use knarr_mvcc_core::{Command, KeyRange, LeaseId, Op, Query, Refusal, Revision, Txn};
use knarr_store::sim::{Pump, SimClock, SimDisk};
use knarr_store::{ArchiveConfig, OpenError, Store, StoreConfig, StoreError};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as Operation;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Streaming};

/// A server of a store, and a connection to it.
struct Served {
    channel: Channel,
    /// Dropping it stops the server.
    _drain: watch::Sender<bool>,
}

impl Served {
    async fn new(store: &Store) -> Self {
        let config = EtcdConfig {
            bcrypt_cost: 4,
            progress_interval: Duration::from_millis(1),
            ..EtcdConfig::default()
        };
        let server = EtcdServer::new(store.clone(), config).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, drain) = watch::channel(false);
        tokio::spawn(serve(server, Listener::Tcp(listener, None), drain));
        let channel = Channel::from_shared(format!("http://{address}")).unwrap();
        Self { channel: channel.connect().await.unwrap(), _drain: stop }
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        let answer = self.kv().put(put(key, value)).await.unwrap();
        answer.into_inner().header.unwrap().revision
    }

    async fn delete(&self, key: &str) -> i64 {
        let request = pb::DeleteRangeRequest { key: bytes(key), ..Default::default() };
        self.kv().delete_range(request).await.unwrap().into_inner().header.unwrap().revision
    }

    async fn puts(&self, puts: Vec<pb::PutRequest>) {
        let op = |put| pb::RequestOp { request: Some(Operation::RequestPut(put)) };
        let success = puts.into_iter().map(op).collect();
        self.kv().txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }

    async fn compact(&self, revision: i64) {
        self.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    }

    async fn stream(&self) -> Watching {
        let (ask, asked) = mpsc::channel(1000);
        let mut watches = WatchClient::new(self.channel.clone());
        let answers = watches.watch(ReceiverStream::new(asked)).await.unwrap().into_inner();
        Watching { ask, answers }
    }
}

struct Watching {
    ask: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl Watching {
    async fn ask(&self, request: RequestUnion) {
        self.ask.send(pb::WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    async fn next(&mut self) -> pb::WatchResponse {
        self.answers.message().await.unwrap().unwrap()
    }

    /// Watches all keys, and returns the creation response.
    async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        let watch_all =
            pb::WatchCreateRequest { key: bytes("\0"), range_end: bytes("\0"), ..request };
        self.ask(RequestUnion::CreateRequest(watch_all)).await;
        loop {
            let answer = self.next().await;
            if answer.created {
                return answer;
            }
        }
    }

    async fn request_progress(&self) {
        self.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    }

    /// Reads at least `count` events.
    async fn events(&mut self, count: usize) -> Vec<String> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events.iter().map(describe));
        }
        events
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

fn from(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { start_revision, ..Default::default() }
}

fn describe(event: &mvccpb::Event) -> String {
    let kv = event.kv.as_ref().unwrap();
    let key = String::from_utf8_lossy(&kv.key);
    let value = String::from_utf8_lossy(&kv.value);
    match event.r#type() {
        EventType::Put => format!("@{} {key}={value}", kv.mod_revision),
        EventType::Delete => format!("@{} {key} gone", kv.mod_revision),
    }
}

/// Small files, so that segments roll over and checkpoints are written. No archive, so that trimmed
/// history is gone.
fn config() -> StoreConfig {
    let archive = ArchiveConfig::OFF;
    StoreConfig { segment_bytes: 4096, checkpoint_bytes: 2000, archive, ..StoreConfig::default() }
}

fn open(disk: &SimDisk, history_bytes: usize) -> Store {
    let config = StoreConfig { history_bytes, ..config() };
    Store::open(Arc::new(disk.clone()), Arc::<SimClock>::default(), config).unwrap()
}

fn write(key: &str, value: &str) -> Op {
    Op::Put { key: bytes(key), value: bytes(value), lease: LeaseId(0) }
}

fn txn(success: Vec<Op>) -> Txn {
    Txn { success, ..Txn::default() }
}

/// A manually stepped store on a disk that can lose power.
struct Machine {
    disk: SimDisk,
    store: Store,
    pump: Pump,
}

impl Machine {
    fn new() -> Self {
        Self::start(SimDisk::default())
    }

    fn start(disk: SimDisk) -> Self {
        let (store, pump) = Store::simulated(&disk, &Arc::default(), config()).unwrap();
        Self { disk, store, pump }
    }

    fn power_cut(self, seed: u64) -> Self {
        self.disk.crash(seed);
        Self::start(self.disk)
    }

    /// Sends commands concurrently and runs until idle. Returns their revisions.
    async fn all(&mut self, commands: Vec<Command>) -> Vec<Result<Revision, StoreError>> {
        let send = |command| {
            let store = self.store.clone();
            async move { store.command(command).await.map(|_| store.durable()) }
        };
        let sent: Vec<_> =
            commands.into_iter().map(|command| tokio::spawn(send(command))).collect();

        tokio::task::yield_now().await;
        while self.pump.step() || self.pump.work() {}

        let mut answers = Vec::new();
        for sent in sent {
            answers.push(sent.await.unwrap());
        }
        answers
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<Revision, StoreError> {
        self.all(vec![Command::Txn(txn(vec![write(key, value)]))]).await.remove(0)
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        self.store.read(|keyspace, _| {
            Some(keyspace.get(key.as_bytes(), Revision(0)).unwrap()?.value.clone())
        })
    }
}

#[tokio::test]
async fn crash_under_load_keeps_writes_and_revisions_13766() {
    let mut lost = 0;
    let mut kept = 0;
    for seed in 0..60 {
        let mut machine = Machine::new();
        let mut answered = BTreeMap::new();
        machine.disk.crash_after(1 + seed);

        for round in 10..22 {
            let value = format!("{round}{}", ".".repeat(300));
            let put = |key| Command::Txn(txn(vec![write(&format!("k{key}"), &value)]));
            let answers = machine.all((0..4).map(put).collect()).await;
            for (key, _) in answers.iter().enumerate().filter(|(_, answer)| answer.is_ok()) {
                answered.insert(format!("k{key}"), bytes(&value));
            }
        }

        let before = machine.store.durable();
        let machine = machine.power_cut(seed);
        for (key, value) in &answered {
            // A later, unacknowledged write may have survived too.
            assert!(machine.value(key).unwrap() >= value, "seed {seed}: {key} fell back");
        }

        // Each revision has exactly one put.
        let (revision, events) = machine.store.read(|keyspace, revision| {
            let every_key = KeyRange::prefix("");
            (
                revision,
                keyspace.events(&every_key, Revision(1), revision, usize::MAX).unwrap().events,
            )
        });
        assert!(revision >= before, "seed {seed}");
        let revisions: Vec<u64> = events.iter().map(|event| event.revision.0).collect();
        assert_eq!(revisions, (2..=revision.0).collect::<Vec<_>>(), "seed {seed}");
        *(if answered.is_empty() { &mut lost } else { &mut kept }) += 1;
    }

    assert!(lost > 0 && kept > 20, "{lost} {kept}");
}

#[tokio::test]
async fn acknowledged_writes_survive_a_power_cut_14370() {
    for fuse in 1..30 {
        for seed in 0..3 {
            let mut machine = Machine::new();
            machine.disk.crash_after(fuse);
            let mut answered = Vec::new();
            for number in 0..10 {
                let key = format!("k{number}");
                answered.extend(machine.put(&key, "x").await.is_ok().then_some(key));
            }

            let machine = machine.power_cut(seed);
            let lost: Vec<_> = answered.iter().filter(|key| machine.value(key).is_none()).collect();
            assert!(lost.is_empty(), "fuse {fuse}, seed {seed}: {lost:?}");
        }
    }
}

/// A write is authorized at its position in the log, not when it arrives.
#[tokio::test]
async fn auth_survives_a_restart_and_applies_in_log_order_14571() {
    let disk = SimDisk::default();
    let store = open(&disk, 1 << 20);
    let served = Served::new(&store).await;
    make_users(&served).await;
    let settings = store.read(|keyspace, _| keyspace.settings().clone());

    let check_access = async |served: Served| {
        let mut ann = LoggedIn::new("ann", &served).await;
        assert_eq!(ann.put("a").await, Ok(()));
        assert_eq!(ann.put("b").await, Err(Code::PermissionDenied));
        let nobody = served.kv().put(put("a", "x")).await.unwrap_err();
        assert_eq!(nobody.code(), Code::InvalidArgument);
    };
    check_access(served).await;

    store.close().await;
    disk.crash(1);
    let store = open(&disk, 1 << 20);
    assert_eq!(store.read(|keyspace, _| keyspace.settings().clone()), settings);
    check_access(Served::new(&store).await).await;

    let command = Box::new(Command::Txn(txn(vec![write("b", "x")])));
    let stale = Command::Under { settings: settings.version() - 1, command };
    let refused = store.command(stale).await.unwrap_err();
    assert!(matches!(refused, StoreError::Refused(Refusal::SettingsChanged(_))));
}

/// Creates the users root and ann, who may write the key `a`.
async fn make_users(served: &Served) {
    let mut auth = AuthClient::new(served.channel.clone());
    for name in ["root", "ann"] {
        let user = pb::AuthUserAddRequest {
            name: name.to_owned(),
            password: "secret".to_owned(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
    }

    auth.role_add(pb::AuthRoleAddRequest { name: "a".into() }).await.unwrap();
    let perm_type = permission::Type::Write.into();
    let perm = Some(Permission { perm_type, key: bytes("a"), range_end: Bytes::new() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "a".into(), perm };
    auth.role_grant_permission(grant).await.unwrap();

    for (user, role) in [("root", "root"), ("ann", "a")] {
        let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        auth.user_grant_role(grant).await.unwrap();
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

/// A client with a token.
struct LoggedIn(KvClient<Channel>, String);

impl LoggedIn {
    async fn new(name: &str, served: &Served) -> Self {
        let request = pb::AuthenticateRequest { name: name.into(), password: "secret".into() };
        let mut auth = AuthClient::new(served.channel.clone());
        Self(served.kv(), auth.authenticate(request).await.unwrap().into_inner().token)
    }

    async fn put(&mut self, key: &str) -> Result<(), Code> {
        let mut request = Request::new(put(key, "x"));
        request.metadata_mut().insert("authorization", self.1.parse().unwrap());
        self.0.put(request).await.map(drop).map_err(|status| status.code())
    }
}

#[tokio::test]
async fn defragmentation_writes_nothing_14685() {
    let disk = SimDisk::default();
    let store = open(&disk, 1 << 20);
    let served = Served::new(&store).await;
    served.put("a", "x").await;
    let before = (store.durable(), disk.trace());
    let mut maintenance = MaintenanceClient::new(served.channel.clone());
    maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    assert_eq!((store.durable(), disk.trace()), before);
}

/// Every revision has an event for this watch, so progress notifications can be checked against
/// them.
#[tokio::test]
async fn progress_notification_follows_its_events_15220() {
    let served = Arc::new(Served::new(&Store::in_memory()).await);
    let load = |served: Arc<Served>| async move {
        for number in 0..200 {
            served.put(&format!("k{number}"), &".".repeat(5_000)).await;
        }
    };

    load(served.clone()).await;
    let mut watching = served.stream().await;
    watching.create(pb::WatchCreateRequest { progress_notify: true, ..from(2) }).await;
    let writer = tokio::spawn(load(served));

    let mut delivered = 1;
    let mut notified = 0;
    let mut answered = 0;
    while delivered < 401 || notified == 0 || answered == 0 {
        watching.request_progress().await;
        let response = watching.next().await;
        for event in &response.events {
            let at = event.kv.as_ref().unwrap().mod_revision;
            assert_eq!(at, delivered + 1, "lost, doubled or out of order");
            delivered = at;
        }

        let reached = response.header.unwrap().revision;
        assert_eq!(reached, delivered, "the head says that all up to there was told");
        notified += u32::from(response.events.is_empty() && response.watch_id == 0);
        answered += u32::from(response.events.is_empty() && response.watch_id == -1);
    }
    writer.await.unwrap();
}

#[tokio::test]
async fn transaction_events_are_delivered_once_17247() {
    let served = Served::new(&Store::in_memory()).await;
    let mut watching = served.stream().await;
    watching.create(from(0)).await;
    served.puts(vec![put("a", "x"), put("b", "x")]).await;
    served.put("a", "y").await;
    assert_eq!(watching.events(3).await, ["@2 a=x", "@2 b=x", "@3 a=y"]);
}

/// The client reads only after far more events than any buffer holds.
#[tokio::test]
async fn slow_watch_stream_loses_no_events_17529() {
    let store = Store::in_memory();
    let served = Served::new(&store).await;
    let mut watching = served.stream().await;
    watching.create(from(0)).await;

    let value = ".".repeat(20_000);
    for number in 0..500 {
        store.txn(txn(vec![write(&format!("k{number}"), &value)])).await.unwrap();
    }

    let mut delivered = 1;
    while delivered < 501 {
        for event in watching.next().await.events {
            assert_eq!(event.kv.unwrap().mod_revision, delivered + 1);
            delivered += 1;
        }
    }
}

/// All keys are deleted and compacted, so that nothing else records the revision.
#[tokio::test]
async fn revision_never_decreases_after_compaction_and_crash_17780() {
    for fuse in 1..40 {
        let mut machine = Machine::new();
        for number in 0..8 {
            machine.put(&format!("k{number}"), &".".repeat(200)).await.unwrap();
        }
        let delete = Command::Txn(txn(vec![Op::Delete { range: KeyRange::prefix("") }]));
        let newest = machine.all(vec![delete]).await.remove(0).unwrap();

        machine.disk.crash_after(fuse);
        let compact = Command::Compact { revision: newest };
        let compacted = machine.all(vec![compact]).await.remove(0).is_ok();
        // Refused commands are logged too, and so trigger checkpoints.
        for _ in 0..20 {
            let _ = machine.all(vec![Command::Compact { revision: Revision(1) }]).await;
        }

        let machine = machine.power_cut(fuse);
        let (now, at) = machine.store.read(|keyspace, now| (now, keyspace.compacted()));
        assert_eq!(now, newest, "fuse {fuse}");
        assert!(!compacted || at == newest, "fuse {fuse}: an answered compaction is undone");
    }
}

#[tokio::test]
async fn deletion_at_the_compacted_revision_is_delivered_18089() {
    let served = Served::new(&Store::in_memory()).await;
    served.put("a", "x").await;
    let deleted = served.delete("a").await;
    served.put("b", "x").await;
    served.compact(deleted).await;
    let mut watching = served.stream().await;
    watching.create(from(deleted)).await;
    assert_eq!(watching.events(2).await, ["@3 a gone", "@4 b=x"]);
}

#[tokio::test]
async fn watch_can_start_at_the_compacted_revision_19179() {
    let served = Served::new(&Store::in_memory()).await;
    served.put("a", "x").await;
    let deleted = served.delete("a").await;
    served.compact(deleted).await;
    let mut watching = served.stream().await;
    watching.create(from(deleted)).await;
    assert_eq!(watching.events(1).await, ["@3 a gone"]);
    // A watch from one revision earlier is cancelled with the compact revision.
    assert!(!watching.create(from(deleted - 1)).await.canceled);
    let answer = watching.next().await;
    assert!(answer.canceled);
    assert_eq!((answer.watch_id, answer.compact_revision), (1, deleted));
}

/// Memory may have trimmed history that was never compacted.
#[tokio::test]
async fn transaction_result_is_independent_of_in_memory_history_18667() {
    let disk = SimDisk::default();
    let old = |at| Op::Range(Query { at: Revision(at), ..Query::one("a") });
    let state = |store: &Store| {
        store.read(|keyspace, at| (at, keyspace.range(&KeyRange::prefix(""), at, 0).unwrap().kvs))
    };

    let store = open(&disk, 1 << 20);
    store.txn(txn(vec![write("a", "x")])).await.unwrap();
    store.txn(txn(vec![write("a", "y")])).await.unwrap();
    let kept = store.txn(txn(vec![old(2), write("b", "kept")])).await.unwrap();
    assert_eq!(kept.revision, Revision(4));

    store.compact(Revision(3)).await.unwrap();
    let refused = store.txn(txn(vec![old(2), write("b", "refused")])).await.unwrap_err();
    assert!(matches!(refused, StoreError::Refused(Refusal::Compacted(Revision(3)))));
    let before = state(&store);
    store.close().await;

    // Replaying the log without history in memory gives the same state, and vice versa.
    let store = open(&disk, 0);
    assert_eq!(state(&store), before);
    store.txn(txn(vec![write("a", "z")])).await.unwrap();
    let refused = store.txn(txn(vec![old(4), write("b", "refused")])).await.unwrap_err();
    assert!(matches!(refused, StoreError::Refused(Refusal::Compacted(_))), "{refused}");
    let before = state(&store);
    store.close().await;
    assert_eq!(state(&open(&disk, 1 << 20)), before);
}

#[tokio::test]
async fn watch_on_a_future_revision_gets_no_early_progress_20221() {
    let served = Served::new(&Store::in_memory()).await;
    served.put("a", "1").await;
    let mut watching = served.stream().await;
    watching.create(pb::WatchCreateRequest { progress_notify: true, ..from(5) }).await;

    // While it waits, it gets no progress notification, even on request.
    watching.request_progress().await;
    let other = pb::WatchCreateRequest { progress_notify: true, ..from(0) };
    let single_key = pb::WatchCreateRequest { key: bytes("a"), ..other };
    watching.ask(RequestUnion::CreateRequest(single_key)).await;
    for _ in 0..4 {
        let quiet = watching.next().await;
        assert_eq!((quiet.watch_id, quiet.events.len()), (1, 0), "{quiet:?}");
    }

    for value in ["2", "3", "4", "5"] {
        served.put("a", value).await;
    }
    let mut events = Vec::new();
    while events.len() < 2 {
        let response = watching.next().await;
        if response.watch_id == 0 {
            assert!(response.header.unwrap().revision >= 5, "{response:?}");
            events.extend(response.events.iter().map(describe));
        }
    }
    assert_eq!(events, ["@5 a=4", "@6 a=5"]);

    watching.request_progress().await;
    while watching.next().await.watch_id != -1 {}
}

/// Startup reads every file that it needs and reports any damage. The exception is the last batch
/// of a log without a clean shutdown's marker, which may never have been synced.
#[tokio::test]
async fn corrupt_file_is_rejected_at_startup_20271() {
    let mut machine = Machine::new();
    for number in 0..30 {
        machine.put(&format!("k{number}"), &".".repeat(200)).await.unwrap();
    }

    let disk = machine.disk.clone();
    let mut refused = 0;
    // Temporary files are removed at the next start.
    let named = disk.files().into_iter().filter(|(name, _)| !name.starts_with("tmp-"));
    for (name, len) in named {
        for offset in (0..len).step_by(97) {
            let offset = usize::try_from(offset).unwrap();
            disk.flip(&name, offset, 0x10);
            match Store::simulated(&disk, &Arc::default(), config()) {
                Err(OpenError::Corrupt { .. } | OpenError::TooNew { .. }) => refused += 1,
                Err(error) => panic!("{error}"),
                Ok((store, _)) => assert!(store.durable() >= Revision(30), "{name} {offset}"),
            }
            disk.flip(&name, offset, 0x10);
        }
    }
    assert!(refused > 10, "only {refused} flips were seen");
}

/// Not in the table: an expired lease cannot be renewed, even before its keys are deleted.
#[tokio::test]
async fn expired_lease_cannot_be_kept_alive() {
    let clock = Arc::<SimClock>::default();
    let store = Store::open(Arc::new(SimDisk::default()), clock.clone(), config()).unwrap();
    let served = Served::new(&store).await;
    let mut leases = LeaseClient::new(served.channel.clone());

    leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 5 }).await.unwrap();
    served.kv().put(pb::PutRequest { lease: 7, ..put("a", "x") }).await.unwrap();
    let mut watching = served.stream().await;
    watching.create(from(0)).await;

    let (ask, asked) = mpsc::channel(4);
    ask.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    let mut alive = leases.lease_keep_alive(ReceiverStream::new(asked)).await.unwrap().into_inner();
    assert_eq!(alive.message().await.unwrap().unwrap().ttl, 5);

    clock.advance(5_000);
    ask.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    assert_eq!(alive.message().await.unwrap().unwrap().ttl, 0);
    store.wake();
    assert_eq!(watching.events(1).await, ["@3 a gone"]);
}

/// Not in the table: a revision too large for one message is fragmented, and is complete before the
/// next one.
#[tokio::test]
async fn fragmented_revision_is_delivered_completely_and_in_order() {
    let store = Store::in_memory();
    let served = Served::new(&store).await;
    let mut watching = served.stream().await;
    let request = pb::WatchCreateRequest { fragment: true, progress_notify: true, ..from(0) };
    watching.create(request).await;

    let value = ".".repeat(40_000);
    let ops = (0..45).map(|key| write(&format!("k{key:02}"), &value)).collect();
    store.txn(txn(ops)).await.unwrap();

    let mut delivered = Vec::new();
    let mut pieces = 0;
    while delivered.len() < 45 {
        let response = watching.next().await;
        if response.events.is_empty() {
            assert!(delivered.is_empty(), "something else in between");
            continue;
        }
        pieces += 1;
        delivered.extend(response.events.into_iter().map(|event| event.kv.unwrap()));
        assert_eq!(response.fragment, delivered.len() < 45);
    }

    // Fragments are as large as a request may be.
    assert!(pieces == 2 && delivered.iter().all(|kv| kv.mod_revision == 2));
    assert!(delivered.is_sorted_by_key(|kv| kv.key.clone()));
}
