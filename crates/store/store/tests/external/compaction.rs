//! Upstream's compaction protocol, with two servers that share a three-member etcd.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use knarr_etcdpb::etcdserverpb::kv_client::KvClient;
use knarr_etcdpb::etcdserverpb::{CompactionRequest, RangeRequest};

use super::*;

const EVERY: Duration = Duration::from_millis(300);

async fn compacting(endpoints: Vec<String>) -> Store {
    let scope = Scope::everything();
    let external = ExternalConfig { endpoints, tls: Tls::default(), scope, compact_every: EVERY };
    Store::connect(external, StoreConfig::default()).await.unwrap()
}

/// Reads from etcd directly at a revision; 0 is the current one.
async fn ask(etcd: &Etcd, member: usize, revision: Revision) -> Result<i64, String> {
    let mut kv = KvClient::connect(etcd.endpoints()[member].clone()).await.unwrap();
    let revision = i64::try_from(revision.0).unwrap();
    let request = RangeRequest { key: "a".into(), revision, ..Default::default() };
    let answer = kv.range(request).await.map_err(|status| status.message().to_owned())?;
    Ok(answer.into_inner().header.unwrap().revision)
}

/// Watches the compaction rounds: the key's revision, and the compacted revision.
struct Turns(knarr_store::Watch);

impl Turns {
    async fn next(&mut self) -> (KeyValue, Revision) {
        let batch = tokio::time::timeout(Duration::from_secs(60), self.0.next()).await;
        let turn = batch.unwrap().unwrap().events.pop().unwrap().new.unwrap();
        let upto = std::str::from_utf8(&turn.value).unwrap().parse().unwrap();
        (turn, Revision(upto))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_compact_once_per_interval() {
    let mut etcd = Etcd::of(3).await;
    let observer = store(etcd.endpoints()).await;
    let servers = [compacting(etcd.endpoints()).await, compacting(etcd.endpoints()).await];
    let first = servers[0].txn(put("a", "0")).await.unwrap().revision;
    let key = KeyRange::single("compact_rev_key");
    let mut turns = Turns(observer.watch(key, observer.durable()));
    let mut watch = servers[1].watch(KeyRange::single("a"), first.previous());

    let start = Instant::now();
    let mut last = Revision(0);
    let mut written = vec![first];
    for turn in 1..=6 {
        let (kv, upto) = turns.next().await;
        assert_eq!(kv.version, turn, "a turn was taken twice");
        assert!(upto >= last && upto < kv.mod_revision, "{upto:?} at {kv:?}");
        last = upto;

        servers[0].fresh().await.unwrap();
        match servers[0].txn(put("a", &turn.to_string())).await {
            Ok(answer) => written.push(answer.revision),
            // The member may have been the leader.
            Err(StoreError::Unknown(_)) => {}
            Err(error) => panic!("{error}"),
        }
        if turn == 3 {
            etcd.kill(2);
        }
    }

    // Rounds are at least one interval apart.
    assert!(start.elapsed() >= EVERY * 4, "{:?} for six turns", start.elapsed());
    // The first rounds compact nothing, or only revisions before the writes.
    assert!(last > first, "{last:?}");
    compacted(&etcd, last).await;

    // An existing watch has missed nothing.
    let mut delivered = Vec::new();
    while delivered.last() < written.last() {
        delivered
            .extend(watch.next().await.unwrap().events.into_iter().map(|event| event.revision));
    }
    assert!(
        delivered.is_sorted() && written.iter().all(|at| delivered.contains(at)),
        "{delivered:?} {written:?}"
    );

    // A new server can neither watch nor read compacted revisions.
    let late = compacting(etcd.endpoints()).await;
    assert!(matches!(late.watch(KeyRange::single("a"), first).next().await,
        Err(WatchError::Compacted(gone)) if gone.oldest > first));
    let old = Query { at: first, ..Query::one("a") };
    let answer = late.read(|keyspace, _| keyspace.query(&old));
    assert!(matches!(answer, Err(ReadError::Compacted(_))), "{answer:?}");

    // The other servers take over from one that stops.
    servers[0].close().await;
    for _ in 0..2 {
        let (_, upto) = turns.next().await;
        servers[1].fresh().await.unwrap();
        last = last.max(upto);
    }
    compacted(&etcd, last).await;
}

/// A mirror refuses compacted revisions as etcd does, even though it still has them.
#[tokio::test(flavor = "multi_thread")]
async fn mirror_honours_compaction_by_other_clients() {
    let etcd = Etcd::of(1).await;
    let mirror = store(etcd.endpoints()).await;
    let writer = store(etcd.endpoints()).await;

    let first = writer.txn(put("a", "0")).await.unwrap().revision;
    let mut newest = first;
    for number in 1..40 {
        newest = writer.txn(put("a", &number.to_string())).await.unwrap().revision;
    }
    mirror.fresh().await.unwrap();

    let mut compactor = KvClient::connect(etcd.endpoint().to_owned()).await.unwrap();
    let oldest = first.previous();
    for upto in [oldest.0, oldest.0 + 1, oldest.0 + 2, oldest.0 + 20, newest.0 - 1, newest.0] {
        let revision = i64::try_from(upto).unwrap();
        compactor.compact(CompactionRequest { revision, physical: false }).await.unwrap();
        mirror.fresh().await.unwrap();

        let compacted_at = |at| ReadError::Compacted(Revision(at));
        for at in oldest.0..=newest.0 {
            let old = Query { at: Revision(at), ..Query::one("a") };
            let from_mirror = mirror.read(|keyspace, _| keyspace.query(&old));
            let from_etcd = ask(&etcd, 0, Revision(at)).await;
            assert_eq!(from_mirror.is_ok(), from_etcd.is_ok(), "{at}, compacted at {upto}");
            assert!(
                from_mirror.is_ok() || from_mirror == Err(compacted_at(upto)),
                "{at}: {from_mirror:?}"
            );
        }
    }

    let gone = mirror.watch(KeyRange::single("a"), first).next().await;
    assert!(matches!(gone, Err(WatchError::Compacted(gone)) if gone.oldest == newest), "{gone:?}");
}

/// Waits until etcd has compacted to a revision.
async fn compacted(etcd: &Etcd, upto: Revision) {
    let gone = futures_util::stream::repeat(()).then(|()| ask(etcd, 0, upto.previous()));
    let gone = gone.skip_while(|answer| std::future::ready(answer.is_ok()));
    let why = tokio::time::timeout(Duration::from_secs(60), std::pin::pin!(gone).next()).await;
    let why = why.unwrap().unwrap().unwrap_err();
    assert_eq!(why, "etcdserver: mvcc: required revision has been compacted");
    ask(etcd, 0, upto).await.unwrap();
}
