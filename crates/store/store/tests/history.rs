//! History at scale: the retention of renewals, the history cache, pages of old states, and watches
//! that start far behind. Results are compared with a keyspace that forgets nothing.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use knarr_random_core::Random;
use knarr_store::mvcc::{
    Command, Event, KeyRange, Keyspace, LeaseId, Op, Restore, Revision, Segment, Txn,
};
use knarr_store::sim::{Pump, SimClock, SimDisk};
use knarr_store::{
    ArchiveConfig, Disk, Engine, Entry, ExpiredRenewals, HistoryCache, Past, PastError, Renewals,
    Store, StoreConfig, WatchError, purge_history,
};

const LEASES: &str = "/registry/leases/";
const PODS: &str = "/registry/pods/";
const RETENTION_MS: u64 = 20_000;

fn config() -> StoreConfig {
    let renewals = Some(Renewals { prefix: LEASES, age: Duration::from_millis(RETENTION_MS) });
    StoreConfig {
        segment_bytes: 64 << 10,
        checkpoint_bytes: 100 << 10,
        history_bytes: 8000,
        watch_batch_bytes: 4000,
        archive: ArchiveConfig { renewals, ..ArchiveConfig::default() },
        ..StoreConfig::default()
    }
}

fn put(key: String, len: usize) -> Op {
    Op::Put { key: key.into(), value: vec![7; len].into(), lease: LeaseId(0) }
}

fn delete(key: String) -> Op {
    Op::Delete { range: KeyRange::single(key) }
}

/// A store and its model.
struct Rig {
    disk: SimDisk,
    clock: Arc<SimClock>,
    store: Store,
    pump: Pump,
    model: Keyspace,
}

impl Rig {
    fn new(config: StoreConfig) -> Self {
        let disk = SimDisk::default();
        let clock = Arc::default();
        let (store, pump) = Store::simulated(&disk, &clock, config).unwrap();
        Self { disk, clock, store, pump, model: Keyspace::new() }
    }

    /// Commits a transaction, and leaves background jobs pending.
    fn commit(&mut self, success: Vec<Op>) {
        self.commit_by(None, success);
    }

    fn commit_by(&mut self, author: Option<Arc<str>>, success: Vec<Op>) {
        let txn = Txn { success, ..Txn::default() };
        self.model.apply(0, &Command::Txn(txn.clone())).unwrap();
        let mut write = Box::pin(tokio::task::unconstrained(self.store.txn_by(author, txn)));
        assert!(write.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending());
        while self.pump.step() {}
        write.now_or_never().unwrap().unwrap();
    }

    fn write(&mut self, op: Op) {
        self.commit(vec![op]);
        self.settle();
    }

    fn settle(&mut self) {
        while self.pump.work() || self.pump.step() {}
    }

    /// Cuts the power, somewhere in the pending background jobs, and starts again.
    fn crash(&mut self, rng: &mut Random, config: StoreConfig) {
        self.disk.crash_after(rng.below(16));
        while self.pump.work() {}
        self.disk.crash(rng.draw());
        (self.store, self.pump) = Store::simulated(&self.disk, &self.clock, config).unwrap();
    }

    fn bytes(&self, prefix: &str) -> u64 {
        let files = self.disk.files().into_iter();
        files.filter(|(name, _)| name.starts_with(prefix)).map(|(_, len)| len).sum()
    }

    fn names(&self, prefix: &str) -> Vec<String> {
        let names = self.disk.files().into_iter().map(|(name, _)| name);
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    fn remove_renewals(&self) {
        self.names("renewals-").iter().for_each(|name| self.disk.remove(name).unwrap());
        self.disk.sync_dir().unwrap();
    }

    fn expected(&self, range: &KeyRange, after: Revision) -> Vec<Event> {
        self.model.events(range, after, self.model.revision(), usize::MAX).unwrap().events
    }

    /// Reads a watch up to the latest revision, and checks each event against the model.
    async fn watch(&self, range: &KeyRange, after: Revision) -> Result<usize, WatchError> {
        let mut watch = self.store.watch(range.clone(), after);
        let expected = self.expected(range, after);
        let mut seen = 0;
        while let Some(batch) = watch.try_next().await? {
            assert_eq!(batch.events, expected[seen..][..batch.events.len()]);
            seen += batch.events.len();
        }
        assert_eq!(seen, expected.len());
        Ok(seen)
    }
}

fn random_key(rng: &mut Random) -> String {
    match rng.one_in(2) {
        true => format!("{LEASES}n/{}", rng.below(6)),
        false => format!("{PODS}{}/{}", rng.below(3), rng.below(20)),
    }
}

fn random_ops(rng: &mut Random) -> Vec<Op> {
    let mut keys = vec![random_key(rng)];
    keys.extend(Some(random_key(rng)).filter(|key| *key != keys[0] && rng.one_in(8)));
    let op = |key| if rng.one_in(6) { delete(key) } else { put(key, rng.below(200) as usize) };
    keys.into_iter().map(op).collect()
}

fn random_range(rng: &mut Random) -> KeyRange {
    match rng.below(6) {
        0 => KeyRange::prefix(""),
        1 => KeyRange::prefix(LEASES),
        2 => KeyRange::prefix(PODS),
        3 => KeyRange::prefix(format!("{PODS}1/")),
        4 => KeyRange { start: format!("{PODS}1/1").into(), ..KeyRange::prefix(PODS) },
        _ => KeyRange::single(random_key(rng)),
    }
}

/// Reads and watches at a revision; returns how many of the two were refused.
async fn probe(rig: &Rig, rng: &mut Random, at: Revision, is_recent: bool) -> usize {
    let range = random_range(rng);
    let past = rig.store.past();
    let limit = [1, 2, 7, usize::MAX][rng.below(4) as usize];

    let mut refused = 0;
    match past.page(&range, at, limit, ExpiredRenewals::Refuse) {
        Ok(page) => assert_eq!(page.kvs, rig.model.held_at(&range, at, limit)),
        Err(PastError::RenewalsExpired { .. }) => refused += 1,
        Err(error) => panic!("{error}"),
    }

    match rig.watch(&range, at).await {
        Ok(_) => {}
        Err(WatchError::Compacted(gone)) => {
            assert!(gone.oldest > at.next());
            refused += 1;
        }
        Err(error) => panic!("{error}"),
    }

    assert!(refused == 0 || !is_recent && range.overlaps_prefix(LEASES.as_bytes()));
    refused
}

/// A point-in-time restore has every key, and every version but those of Leases.
fn check_restore(rig: &Rig, past: &Past, at: Revision) {
    let mut restore = Restore::new();
    past.items(at).unwrap().into_iter().for_each(|item| restore.push(item).unwrap());
    let [found, expected] = [&restore.finish().unwrap(), &rig.model].map(|keyspace| {
        let kvs = keyspace.held_at(&KeyRange::prefix(""), at, usize::MAX).into_iter();
        let kvs = kvs.map(|kv| (kv.key.clone(), kv.key.starts_with(PODS.as_bytes()).then_some(kv)));
        kvs.collect::<Vec<_>>()
    });
    assert_eq!(found, expected);
}

#[test]
fn history_matches_the_model_except_for_expired_renewals() {
    const TICK_MS: u64 = 100;
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    knarr_test_runner::seeds::for_each(6, |seed| {
        let mut rng = Random(seed);
        let history_cache = HistoryCache { percent: 5000 * (seed as usize % 3), age_ms: 150_000 };
        let config = StoreConfig { history_cache, ..config() };

        // It begins as an older release, which keeps renewals with all other history.
        let archive = ArchiveConfig::default();
        let mut rig = Rig::new(StoreConfig { archive, ..config.clone() });
        let mut revisions = Vec::new();
        let mut refused = 0;

        for step in 0..3500 {
            rig.clock.advance(TICK_MS);
            rig.commit(random_ops(&mut rng));
            revisions.push(rig.model.revision());
            if step == 300 || step > 300 && rng.one_in(60) {
                rig.crash(&mut rng, config.clone());
            } else if rng.one_in(4) {
                rig.settle();
            }

            if step % 25 == 0 {
                let span = [200, 4000][rng.below(2) as usize].min(revisions.len() as u64);
                let age = rng.below(span);
                let at = revisions[step - age as usize];
                let is_recent = age * TICK_MS < RETENTION_MS - 1000 || step <= 300;
                refused += runtime.block_on(probe(&rig, &mut rng, at, is_recent));
                check_restore(&rig, &rig.store.past(), at);
            }
        }
        assert!(refused > 0, "no renewal expired");
    });
}

/// Renews Leases for ten times their retention, with one other write in 100.
fn renew(config: StoreConfig) -> Rig {
    let mut rig = Rig::new(StoreConfig { history_bytes: 200_000, ..config });
    for step in 0..10_000 {
        rig.clock.advance(RETENTION_MS / 1000);
        let prefix = if step % 100 == 0 { PODS } else { LEASES };
        rig.write(put(format!("{prefix}n/{}", step % 7), 500));
    }
    rig
}

#[tokio::test]
async fn renewals_do_not_displace_other_history() {
    let archive = ArchiveConfig { bytes: 6 << 20, ..config().archive };
    let rig = renew(StoreConfig { archive, ..config() });
    assert_eq!(rig.watch(&KeyRange::prefix(PODS), Revision(1)).await, Ok(100));
    // Of 11 MB of changes, 1 % are not renewals, and 10 % are within their retention.
    assert!(rig.bytes("hist-") < 150_000, "{}", rig.bytes("hist-"));
    assert!(rig.bytes("renewals-") < 1_600_000, "{}", rig.bytes("renewals-"));
    let leases = KeyRange::prefix(LEASES);
    let newest = rig.model.revision();
    assert_eq!(rig.watch(&leases, Revision(newest.0 - 1000)).await, Ok(990));
    assert!(matches!(rig.watch(&leases, Revision(500)).await, Err(WatchError::Compacted(_))));

    let archive = ArchiveConfig { renewals: None, ..archive };
    let rig = renew(StoreConfig { archive, ..config() });
    assert!(rig.watch(&KeyRange::prefix(PODS), Revision(1)).await.is_err());
    assert_eq!(rig.watch(&leases, Revision(newest.0 - 4000)).await, Ok(3960));
}

/// Deletes an object of namespace `a`. Then namespace `b` writes eight times the size limit.
async fn assert_flood_displaces_only_its_own_history(flood: impl Fn(u64) -> Op) {
    let archive = ArchiveConfig { bytes: 1 << 20, trims_writers: true, ..config().archive };
    let config = StoreConfig { archive, ..config() };
    let mut rig = Rig::new(config.clone());
    let mut rng = Random(1);
    let [of_a, of_b] = ["a", "b"].map(|name| KeyRange::prefix(format!("{PODS}{name}/")));

    rig.write(put(format!("{PODS}a/gone"), 500));
    let before_deletion = rig.model.revision();
    rig.write(delete(format!("{PODS}a/gone")));
    let mut early_reader = None;
    for step in 0..800 {
        rig.commit(vec![flood(step)]);
        if step % 10 == 0 {
            rig.commit(vec![put(format!("{PODS}a/calm"), 200)]);
        }
        if step % 37 == 0 {
            rig.crash(&mut rng, config.clone());
        }
        rig.settle();
        if step == 60 {
            early_reader = Some(Past::open(Arc::new(rig.disk.clone())).unwrap());
        }
    }
    assert!(rig.store.weights().archive <= archive.bytes);

    // The second has indexed the files before they were trimmed.
    let expected = rig.model.held_at(&of_a, before_deletion, usize::MAX);
    for past in [rig.store.past(), early_reader.unwrap()] {
        assert_eq!(past.state(&of_a, before_deletion).unwrap().kvs, expected);
    }
    assert_eq!(rig.watch(&of_a, Revision(1)).await, Ok(82));

    // A read of the flood is exact or refused.
    let past = rig.store.past();
    let mut refused = Vec::new();
    for at in (1..rig.model.revision().0).step_by(7).map(Revision) {
        match past.state(&of_b, at) {
            Ok(state) => assert_eq!(state.kvs, rig.model.held_at(&of_b, at, usize::MAX)),
            Err(PastError::Trimmed { .. }) => refused.push(at.0),
            Err(error) => panic!("{error}"),
        }
    }
    assert!(refused.last().is_some_and(|last| last + 20 < rig.model.revision().0), "{refused:?}");
    assert!(matches!(rig.watch(&of_b, Revision(1)).await, Err(WatchError::Compacted(_))));
}

#[tokio::test]
async fn edits_of_one_namespace_displace_only_its_own_history() {
    assert_flood_displaces_only_its_own_history(|_| put(format!("{PODS}b/hot"), 5000)).await;
}

#[tokio::test]
async fn deletions_of_one_namespace_displace_only_its_own_history() {
    let key = || format!("{PODS}b/brief");
    let flood = |step: u64| if step.is_multiple_of(2) { put(key(), 10_000) } else { delete(key()) };
    assert_flood_displaces_only_its_own_history(flood).await;
}

#[test]
fn renewals_count_towards_the_size_limit() {
    let archive = ArchiveConfig { bytes: 1 << 20, ..config().archive };
    let mut rig = Rig::new(StoreConfig { archive, ..config() });
    for prefix in [PODS, LEASES] {
        (0..1500).for_each(|_| rig.write(put(format!("{prefix}n/k"), 500)));
    }
    assert!(rig.bytes("renewals-") > archive.bytes / 5);
    assert!(rig.store.weights().archive <= archive.bytes + archive.bytes / 16);
}

#[test]
fn full_disk_drops_old_history_and_renewals_once_a_minute() {
    let archive = ArchiveConfig { bytes: 1 << 20, ..config().archive };
    let config = StoreConfig { archive, ..config() };
    let mut rig = Rig::new(config.clone());
    for prefix in [PODS, LEASES] {
        (0..1500).for_each(|_| rig.write(put(format!("{prefix}n/k"), 500)));
    }

    // Without a writer no archive job runs, whose failure would shed too.
    let mut engine = Engine::open(Arc::new(rig.disk.clone()), config).unwrap();
    let counts = || ["hist-", "renewals-"].map(|prefix| rig.names(prefix).len());
    let before = counts();

    rig.disk.set_capacity(0);
    let success = vec![put(format!("{PODS}n/k"), 1000)];
    let entries = [Entry::new(Command::Txn(Txn { success, ..Txn::default() }))];
    while engine.commit(&entries).is_ok() {}

    for (now, shed) in [(0, 1), (59_999, 1), (60_000, 2), (60_001, 2)] {
        assert!(!engine.finds_room(now));
        assert_eq!(counts(), before.map(|count| count - shed), "at {now} ms");
    }
}

#[test]
fn corrupt_renewals_are_an_error_and_missing_ones_count_as_expired() {
    /// Within the payload of a file's first record.
    const OFFSET: usize = 110;
    let rig = renew(config());
    for (name, len) in rig.disk.files() {
        if name.starts_with("renewals-") && len > OFFSET as u64 {
            rig.disk.flip(&name, OFFSET, 1);
        }
    }
    let past = rig.store.past();
    assert!(matches!(past.items(Revision(500)), Err(PastError::Damaged { .. })));
    rig.remove_renewals();
    check_restore(&rig, &past, Revision(500));
}

#[tokio::test]
async fn history_has_no_gap_after_a_restart_without_renewals_files() {
    // Without a checkpoint, every start replays the whole log.
    let config = StoreConfig { checkpoint_bytes: 64 << 20, ..config() };
    let mut rig = Rig::new(StoreConfig { archive: ArchiveConfig::default(), ..config.clone() });
    let mut rng = Random(1);
    let leases = KeyRange::prefix(LEASES);
    (0..500).for_each(|_| rig.write(put(format!("{LEASES}n/k"), 500)));
    rig.crash(&mut rng, config.clone());
    let held = rig.store.read(|keyspace, _| keyspace.history_bytes());
    assert!(held < 50_000, "{held} bytes after an upgrade");

    // As after a crash between the appends to the two series.
    (0..100).for_each(|_| rig.write(put(format!("{LEASES}n/k"), 500)));
    rig.remove_renewals();
    rig.crash(&mut rng, config);
    rig.settle();
    rig.write(put(format!("{LEASES}n/k"), 500));
    assert_eq!(rig.watch(&leases, Revision(1)).await, Ok(601));
}

#[test]
fn offline_tools_read_and_purge_renewals_without_configuration() {
    let rig = renew(config());
    let disk: Arc<dyn Disk> = Arc::new(rig.disk.clone());
    let past = Past::open(disk.clone()).unwrap();
    let leases = KeyRange::prefix(LEASES);
    let at = Revision(rig.model.revision().0 - 900);
    assert_eq!(past.state(&leases, at).unwrap().kvs, rig.model.held_at(&leases, at, usize::MAX));
    check_restore(&rig, &past, Revision(500));
    purge_history(&disk, &StoreConfig::default()).unwrap();
    assert_eq!(rig.bytes("hist-") + rig.bytes("renewals-"), 0);
}

#[test]
fn history_cache_is_bounded_by_store_size_and_age() {
    let history_cache = HistoryCache { percent: 25, age_ms: 60_000 };
    let memory_bytes = 2 << 20;
    let mut rig = Rig::new(StoreConfig { history_cache, memory_bytes, ..config() });
    let churn = |rig: &mut Rig, keys: std::ops::Range<usize>, tick_ms| {
        keys.for_each(|key| rig.write(put(format!("{PODS}n/{key}"), 1000)));
        for _ in 0..400 {
            rig.clock.advance(tick_ms);
            rig.write(put(format!("{PODS}n/0"), 1000));
        }
        rig.store.weights()
    };

    assert_eq!(churn(&mut rig, 0..20, 0).cached, 0, "a small store has no cache");
    let large = churn(&mut rig, 20..1000, 0);
    assert!((large.live / 5..large.live / 4).contains(&large.cached), "{large:?}");

    churn(&mut rig, 0..0, 1000);
    let held = rig.store.read(|keyspace, now| now.0 - keyspace.floor().0);
    assert!((59..=61).contains(&held), "{held} revisions, one a second");

    // Every write is accepted, because the cache shrinks.
    let full = churn(&mut rig, 1000..1850, 0);
    assert!(full.live + full.history + full.cached <= memory_bytes, "{full:?}");
}

#[tokio::test]
async fn watches_that_resume_after_a_crash_share_the_catch_up() {
    const REVISIONS: u64 = 30 * Segment::LEN;
    const NODES: u64 = 200;

    // First with all history in memory, and then with nearly all on disk.
    for history_bytes in [64 << 20, 100_000] {
        let config = StoreConfig { history_bytes, checkpoint_bytes: 2 << 20, ..config() };
        let mut rig = Rig::new(config.clone());
        let mut rng = Random(1);

        // The last segment is not indexed until it is complete: here it has ten revisions.
        for step in 1..REVISIONS + 10 {
            rig.write(match step % 100 {
                0 => put(format!("/registry/minions/{}", rng.below(NODES)), 10),
                1 => put(format!("/registry/endpointslices/n/{step}"), 10),
                _ => put(random_key(&mut rng), 10),
            });
        }
        rig.crash(&mut rng, config);

        let mut delivered = 0;
        for node in 0..NODES {
            let ranges = [
                KeyRange::single(format!("/registry/minions/{node}")),
                KeyRange::prefix("/registry/endpointslices/"),
                KeyRange::prefix("/registry/services/"),
            ];
            for range in ranges {
                delivered += rig.watch(&range, Revision(1 + rng.below(5000))).await.unwrap();
            }
        }

        // A few shared passes, and a short scan at the end. Without the index, each of the 600
        // watches scans nearly all revisions.
        let limit = delivered as u64 + 3 * REVISIONS + NODES * Segment::LEN;
        let scanned = rig.store.metrics().watch_scans.get();
        assert!(scanned < limit, "{scanned} for {delivered} events");
    }
}

#[test]
fn time_is_refused_while_later_revisions_are_dated_in_the_future() {
    const DAY: u64 = 86_400_000;
    let mut rig = Rig::new(config());
    let mut write_for = |seconds: u64, wall_ms: u64| {
        rig.clock.set_wall(wall_ms);
        for _ in 0..seconds {
            rig.clock.advance(1000);
            rig.write(put(format!("{PODS}a"), 500));
        }
        (rig.model.revision(), rig.store.past())
    };

    let (last, _) = write_for(10, DAY);
    write_for(5, 2 * DAY);

    // The second run is long enough to move the first marks to the archive.
    for seconds in [2, 100] {
        let (_, past) = write_for(seconds, DAY + 20_000);
        let now = DAY + 20_000 + seconds * 1000;
        let refused = past.revision_at(now - 1000, now);
        assert!(matches!(refused, Err(PastError::ClockWasAhead { after, .. }) if after == last));
        assert_eq!(past.revision_at(DAY + 5000, now).unwrap(), Revision(last.0 - 5));
    }
}

#[test]
fn backward_scan_has_every_author_from_memory_and_archive_after_crashes() {
    let mut rng = Random(1);
    let mut rig = Rig::new(config());
    let mut expected = Vec::new();

    for round in 1..=900 {
        let author = [None, Some("jane"), Some("joe")][rng.below(3) as usize].map(Arc::<str>::from);
        let key = random_key(&mut rng);
        rig.commit_by(author.clone(), vec![put(key.clone(), 600)]);
        if key.starts_with(PODS) {
            expected.push((rig.model.revision(), author));
        }

        // A transaction that writes nothing must not claim the previous revision.
        rig.commit_by(Some("nobody".into()), vec![delete("absent".into())]);
        if round % 200 == 0 {
            rig.crash(&mut rng, config());
        }
        rig.settle();
    }
    assert!(rig.bytes("hist-") > 0);

    let past = rig.store.past();
    let is_pod = |key: &[u8]| key.starts_with(PODS.as_bytes());
    let mut found = Vec::new();
    let mut cursor = past.newest();
    while let Some(batch) = past.events_backwards(cursor, &is_pod).unwrap() {
        found.extend(batch.events.into_iter().map(|it| (it.event.revision, it.author)));
        cursor = batch.next;
    }

    found.reverse();
    assert_eq!(found, expected);
    for (revision, author) in expected {
        assert_eq!(past.author_of(revision).unwrap(), author);
    }
}
