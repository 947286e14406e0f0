//! Watches that resume from a revision that is not in the mirror's memory.

use knarr_store::Watch;

use super::*;

fn scope() -> Scope {
    Scope { ours: "/registry/".into(), theirs: "/etcd/".into(), ..Scope::everything() }
}

fn delete(range: KeyRange) -> Txn {
    Txn { success: vec![Op::Delete { range }], ..Txn::default() }
}

/// All changes that a watch has pending.
async fn drain(mut watch: Watch) -> Vec<Event> {
    let mut events = Vec::new();
    while let Some(batch) = watch.try_next().await.unwrap() {
        events.extend(batch.events);
    }
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_from_before_the_initial_load() {
    let etcd = Etcd::of(1).await;
    let early = connect(etcd.endpoints(), scope()).await;
    let start = early.txn(put("/registry/a/kept", "1")).await.unwrap().revision;

    // The deletion is one revision with more changes than a transaction can read.
    early.txn(put("/registry/a/kept", "2")).await.unwrap();
    for n in 0..140 {
        early.txn(put(&format!("/registry/a/gone/{n}"), "1")).await.unwrap();
    }
    let middle = early.txn(put("/registry/b", "1")).await.unwrap().revision;
    early.txn(delete(KeyRange::prefix("/registry/a/gone/"))).await.unwrap();
    // The revision of the load is another scope's.
    store(etcd.endpoints()).await.txn(put("/other", "1")).await.unwrap();

    let late = connect(etcd.endpoints(), scope()).await;
    early.txn(put("/registry/a/kept", "3")).await.unwrap();
    late.fresh().await.unwrap();

    // Each cursor extends the index further back.
    let range = KeyRange::prefix("/registry/a/");
    for (after, count) in [(middle, 141), (start, 282), (Revision(0), 283)] {
        let expected = drain(early.watch(range.clone(), after)).await;
        assert_eq!(expected.len(), count);
        assert_eq!(drain(late.watch(range.clone(), after)).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_after_its_revision_has_left_memory() {
    let etcd = Etcd::of(1).await;
    let server = store(etcd.endpoints()).await;
    let start = server.txn(put("quiet", "1")).await.unwrap().revision;

    let large = "x".repeat(500_000);
    let mut written = Vec::new();
    for _ in 0..20 {
        written.push(server.txn(put("busy", &large)).await.unwrap().revision);
    }
    assert!(server.read(|keyspace, _| keyspace.floor()) > start);

    let mut quiet = server.watch(KeyRange::single("quiet"), start);
    assert_eq!(quiet.try_next().await, Ok(None));
    assert_eq!(quiet.progress(), server.durable());

    let busy = drain(server.watch(KeyRange::single("busy"), start)).await;
    let revisions: Vec<Revision> = busy.iter().map(|event| event.revision).collect();
    assert_eq!(revisions, written);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_from_before_a_compaction_fails_even_if_it_is_indexed() {
    let etcd = Etcd::of(1).await;
    let early = store(etcd.endpoints()).await;
    let first = early.txn(put("a", "1")).await.unwrap().revision;
    for value in ["2", "3", "4"] {
        early.txn(put("a", value)).await.unwrap();
    }

    let late = store(etcd.endpoints()).await;
    assert_eq!(drain(late.watch(KeyRange::single("a"), first)).await.len(), 3);

    let compacted = first.next().next();
    early.compact(compacted).await.unwrap();
    for key in ["a", "quiet"] {
        let gone = late.watch(KeyRange::single(key), first).try_next().await;
        assert!(matches!(gone, Err(WatchError::Compacted(_))), "{key}: {gone:?}");
    }
    assert_eq!(drain(late.watch(KeyRange::single("a"), compacted)).await.len(), 1);
}

/// Less than the replay of [`write_large_history`], and far more than all responses before it.
const MID_REPLAY_BYTES: usize = 600_000;

/// Writes three versions of the key `a`. Returns the revision before them, and theirs.
async fn write_large_history(store: &Store) -> (Revision, Vec<Revision>) {
    let start = store.txn(put("a", "first")).await.unwrap().revision;

    let large = "x".repeat(400_000);
    let mut written = Vec::new();
    for value in [large.as_str(), large.as_str(), "last"] {
        written.push(store.txn(put("a", value)).await.unwrap().revision);
    }
    (start, written)
}

fn revisions_of(events: &[Event]) -> Vec<Revision> {
    events.iter().map(|event| event.revision).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_replay_skips_no_event() {
    let etcd = Etcd::of(1).await;
    let early = store(etcd.endpoints()).await;
    let (start, written) = write_large_history(&early).await;
    let proxy = Road::to(etcd.endpoint()).await;
    let late = store(vec![proxy.endpoint.clone()]).await;

    proxy.stall_after(MID_REPLAY_BYTES);
    let mut watch = late.watch(KeyRange::single("a"), start);
    let interrupt = async {
        proxy.stalled().await;
        proxy.interrupt().await;
    };
    let (outcome, ()) = tokio::join!(watch.try_next(), interrupt);

    assert!(outcome.is_err(), "the replay survived the interruption");
    assert_eq!(watch.progress(), start);

    late.fresh().await.unwrap();
    let retried = drain(late.watch(KeyRange::single("a"), start)).await;
    assert_eq!(revisions_of(&retried), written);
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_during_a_replay_fails_the_watch() {
    let etcd = Etcd::of(1).await;
    let early = store(etcd.endpoints()).await;
    let (start, written) = write_large_history(&early).await;
    let proxy = Road::to(etcd.endpoint()).await;
    let late = store(vec![proxy.endpoint.clone()]).await;

    proxy.stall_after(MID_REPLAY_BYTES);
    let mut watch = late.watch(KeyRange::single("a"), start);
    let compact = async {
        proxy.stalled().await;
        early.compact(written[1]).await.unwrap();
        proxy.open();
    };
    let (outcome, ()) = tokio::join!(watch.try_next(), compact);

    let error = outcome.err();
    assert!(matches!(error, Some(WatchError::Compacted(_))), "{error:?}");
    assert_eq!(watch.progress(), start);

    let remaining = drain(late.watch(KeyRange::single("a"), written[1])).await;
    assert_eq!(revisions_of(&remaining), [written[2]]);
}
