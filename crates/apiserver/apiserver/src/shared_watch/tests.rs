//! Groups of identical watches, compared with a watch that reads the store itself.

use knarr_apiserver_core::{Body, Credential, Method, Request, User};
use knarr_client::compression::{MAX_EXPANDED, expand};
use knarr_json_core::{Value, json};

use super::reader::{BYTES_PER_WATCH, MAX_PAUSE};
use super::*;
use crate::{Watcher, WatcherEnd, test_server};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn alone(server: &Arc<Server>, query: &str) -> Watcher {
    watch_of(server, Request::new(Method::Get, MAPS, Credential::None), query).await
}

async fn watch_of(server: &Arc<Server>, request: Request, query: &str) -> Watcher {
    let admin = Credential::Component(User::new("admin", &["system:masters"]));
    let query = format!("watch=true&resourceVersion={}&{query}", server.store().durable().0);
    let request = Request { query, credential: admin, ..request };
    let Body::Watch(spec) = server.call(request).await.body else { panic!("refused") };
    server.watch(spec)
}

/// Opens enough identical watches, and changes an object until all of them follow the log.
async fn group(server: &Arc<Server>, query: &str, format: impl Into<Format>) -> Vec<Watcher> {
    let format = format.into();
    let mut watchers = Vec::new();
    for _ in 0..MIN_WATCHES {
        watchers.push(alone(server, query).await.remote(None, format));
    }
    rejoin(server, &mut watchers).await;
    watchers
}

async fn rejoin(server: &Arc<Server>, watchers: &mut [Watcher]) {
    for is_shared in [false, true, true] {
        put(server, "first", "on", &server.store().durable().0.to_string()).await;
        for watcher in &mut *watchers {
            let next = watcher.next().await.unwrap();
            assert_eq!(matches!(next, Next::Encoded(_)), is_shared, "{next:?}");
        }
    }
}

async fn put(server: &Arc<Server>, name: &str, label: &str, value: &str) {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"key": value},
        "metadata": {"namespace": "default", "name": name, "labels": {"state": label}}});
    assert!(server.put(&map).await.code < 300);
}

async fn delete(server: &Arc<Server>, name: &str) {
    assert_eq!(server.send(Method::Delete, format!("{MAPS}/{name}"), &json!({})).await.code, 200);
}

/// The next events on the wire, and how many of them came from a log.
async fn read(
    server: &Server,
    watcher: &mut Watcher,
    encoding: Encoding,
    count: usize,
) -> (Vec<Vec<u8>>, usize) {
    let schema = server.views().schema.clone();
    let mut events = Vec::new();
    let mut shared = 0;
    for _ in 0..count {
        let next = watcher.next().await.unwrap();
        let mut pieces = Vec::new();
        watcher.encode(&next, (encoding, &schema), &mut pieces);
        events.push(pieces.concat());
        shared += usize::from(matches!(next, Next::Encoded(_)));
    }
    (events, shared)
}

fn summary(event: &[u8]) -> String {
    let event: Value = serde_json::from_slice(event).unwrap();
    let text = |path| event.pointer(path).and_then(Value::as_str).unwrap();
    ["/type", "/object/metadata/name", "/object/data/key"].map(text).join(" ")
}

#[tokio::test]
async fn shared_events_equal_those_of_a_single_watch() {
    let server = test_server::start(&[]).await;
    for (query, encoding, count) in [
        ("", Encoding::Json, 5),
        ("", Encoding::Protobuf, 5),
        ("labelSelector=state=on", Encoding::Json, 4),
    ] {
        let mut watchers = group(&server, query, encoding).await;
        let mut single = alone(&server, query).await;
        for (label, value) in [("on", "1"), ("off", "2"), ("off", "3"), ("on", "4")] {
            put(&server, "a", label, value).await;
        }
        delete(&server, "a").await;

        let (expected, _) = read(&server, &mut single, encoding, count).await;
        for watcher in &mut watchers {
            assert_eq!(read(&server, watcher, encoding, count).await, (expected.clone(), count));
        }
    }
}

#[tokio::test]
async fn watches_that_wake_after_a_burst_share_all_of_it() {
    const WRITES: usize = 20;
    let server = test_server::start(&[]).await;
    let mut single = alone(&server, "").await;
    let mut watchers = Vec::new();
    for _ in 0..MIN_WATCHES {
        watchers.push(alone(&server, "").await.remote(None, Encoding::Json.into()));
    }
    for write in 0..WRITES {
        put(&server, &format!("map-{write}"), "on", "1").await;
    }

    let (expected, _) = read(&server, &mut single, Encoding::Json, WRITES).await;
    for watcher in &mut watchers {
        assert!(read(&server, watcher, Encoding::Json, WRITES).await == (expected.clone(), WRITES));
    }
}

#[tokio::test]
async fn watch_neither_waits_for_the_backlog_of_another_nor_joins_twice_without_progress() {
    let server = test_server::start(&[]).await;
    let spec = alone(&server, "").await.spec().clone();
    let mut watch = server.store().watch(spec.range.clone(), server.store().durable());
    for value in ["1", "2", "3"] {
        put(&server, "a", "on", value).await;
    }
    let changes = watch.next().await.unwrap().events;
    let join = |()| server.shared_watches.join(&spec, Encoding::Json.into()).unwrap();
    let [late, current, ..] = &mut [(); MIN_WATCHES].map(join);

    let mut follower = late.follow(&server, &spec, &changes).unwrap();
    assert!(current.follow(&server, &spec, &changes[2..]).is_none());
    follower.ready().await;
    assert!(current.follow(&server, &spec, &changes[2..]).is_some());

    assert!(late.follow(&server, &spec, &changes).is_none());
}

#[tokio::test]
async fn watches_that_differ_form_separate_groups_which_end_with_them() {
    let server = test_server::start(&[]).await;
    let mut watchers = Vec::new();
    for (query, encoding) in [
        ("", Encoding::Json),
        ("timeoutSeconds=99", Encoding::Json),
        ("", Encoding::Protobuf),
        ("labelSelector=a", Encoding::Json),
        ("labelSelector=b", Encoding::Json),
        ("fieldSelector=metadata.name!=a", Encoding::Json),
        ("knarr.io/allow-coalescing=true", Encoding::Json),
        ("fieldSelector=metadata.name=a", Encoding::Json),
    ] {
        watchers.push(alone(&server, query).await.remote(None, encoding.into()));
    }

    let groups = || server.shared_watches.formats().len();
    assert_eq!(groups(), 6);

    // Both versions of autoscalers have the same keys.
    for (path, accept) in [
        ("/api/v1/namespaces/other/configmaps", ""),
        ("/api/v1/configmaps", ""),
        ("/apis/autoscaling/v1/horizontalpodautoscalers", ""),
        ("/apis/autoscaling/v2/horizontalpodautoscalers", ""),
        ("/api/v1/secrets", "application/json;as=Table;v=v1;g=meta.k8s.io"),
    ] {
        let request = Request::new(Method::Get, path, Credential::None);
        let watcher = watch_of(&server, Request { accept: accept.into(), ..request }, "").await;
        watchers.push(watcher.remote(None, Encoding::Json.into()));
    }
    assert_eq!(groups(), 10);

    drop(watchers);
    assert_eq!(groups(), 0);
}

#[tokio::test]
async fn watch_that_falls_behind_the_log_misses_nothing_and_delays_no_other() {
    const WRITES: usize = 12;
    let server = test_server::start(&[]).await;
    let mut watchers = group(&server, "", Encoding::Json).await;
    let [fast, slow, ..] = &mut watchers[..] else { unreachable!() };

    let mut expected = Vec::new();
    for write in 0..WRITES {
        let value = write.to_string().repeat(MIN_WATCHES * BYTES_PER_WATCH / 8);
        put(&server, "a", "on", &value).await;
        let (events, shared) = read(&server, fast, Encoding::Json, 1).await;
        assert_eq!(shared, 1);
        expected.extend(events);
    }

    let (events, shared) = read(&server, slow, Encoding::Json, WRITES).await;
    assert!(events == expected && shared < WRITES, "{shared} events were shared");

    put(&server, "a", "on", "last").await;
    assert_eq!(read(&server, slow, Encoding::Json, 1).await.1, 1, "it follows the log again");
}

#[tokio::test]
async fn idle_log_ends_and_its_watches_outlast_a_compaction() {
    let server = test_server::start(&[]).await;
    let mut watchers = group(&server, "", Encoding::Json).await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "n"}});
    for label in ["1", "2", "3"] {
        let mut namespace = namespace.clone();
        namespace["metadata"]["labels"] = json!({"n": label});
        assert!(server.put(&namespace).await.code < 300);
    }

    let member = server.shared_watches.join(watchers[0].spec(), Encoding::Json.into()).unwrap();
    let mut log = lock(&member.group.log).upgrade().unwrap().subscribe();
    // Saves the second check, which this watch's last read would cause.
    log.borrow().was_read.store(false, Relaxed);
    while log.changed().await.is_ok() {}
    assert!(log.borrow().page(Revision(0)).0.is_empty(), "the events are freed");

    server.store().compact(server.store().durable()).await.unwrap();
    rejoin(&server, &mut watchers).await;
}

#[tokio::test]
async fn compacted_watch_expires_instead_of_skipping_to_the_log() {
    let server = test_server::start(&[]).await;
    let mut late = alone(&server, "").await.remote(None, Encoding::Json.into());
    let _watchers = group(&server, "", Encoding::Json).await;
    put(&server, "a", "on", "1").await;

    server.store().compact(server.store().durable()).await.unwrap();
    assert!(matches!(late.next().await, Err(WatcherEnd::Expired { .. })));
}

#[tokio::test]
async fn event_that_follows_another_waits_for_the_pause_of_a_large_group() {
    let server = test_server::start(&[]).await;
    let mut watchers = group(&server, "", Encoding::Json).await;
    let spec = watchers[0].spec();
    let _others = [(); 5000].map(|()| server.shared_watches.join(spec, Encoding::Json.into()));

    // A reader that is waiting already has counted the small group, for one more event.
    let began = Instant::now();
    for value in ["1", "2", "3"] {
        put(&server, "a", "on", value).await;
        assert_eq!(read(&server, &mut watchers[0], Encoding::Json, 1).await.1, 1);
    }
    assert!(began.elapsed() >= MAX_PAUSE);
}

#[tokio::test]
async fn coalescing_keeps_creations_and_deletions() {
    let server = test_server::start(&[]).await;
    let spec = alone(&server, "knarr.io/allow-coalescing=true").await.spec().clone();
    let mut changes = server.store().watch(spec.range.clone(), server.store().durable());
    for value in ["1", "2", "3"] {
        put(&server, "a", "on", value).await;
    }
    delete(&server, "a").await;

    let log = Arc::default();
    let reader = Reader { server, spec, format: Encoding::Json.into(), group: Weak::new(), log };
    let events = reader.encode(changes.next().await.unwrap().events).await.unwrap();
    let events = Vec::from_iter(events.iter().map(|entry| summary(&entry.event)));
    assert_eq!(events, ["ADDED a 1", "MODIFIED a 3", "DELETED a 3"]);
}

#[tokio::test]
async fn slow_watch_that_allows_coalescing_skips_updates_that_the_log_still_has() {
    let server = test_server::start(&[]).await;
    let mut watchers = group(&server, "knarr.io/allow-coalescing=true", Encoding::Json).await;
    let [fast, slow, ..] = &mut watchers[..] else { unreachable!() };

    let mut last = Vec::new();
    for write in 0..6 {
        put(&server, "first", "on", &write.to_string().repeat(MAX_UPDATE_LAG as usize / 4)).await;
        (last, _) = read(&server, fast, Encoding::Json, 1).await;
    }
    assert!(read(&server, slow, Encoding::Json, 1).await == (last, 0));
}

#[tokio::test]
async fn compressed_frames_expand_to_the_events_of_a_single_watch() {
    let server = test_server::start(&[]).await;
    let format = Format { encoding: Encoding::Json, is_compressed: true };
    let mut watchers = group(&server, "", format).await;
    let mut single = alone(&server, "").await;

    for (length, is_compressed) in [(1, false), (MAX_EXPANDED / 2, true), (MAX_EXPANDED, false)] {
        put(&server, "a", "on", &"x".repeat(length)).await;
        let (expected, _) = read(&server, &mut single, Encoding::Json, 1).await;
        let event = match watchers[0].next().await.unwrap() {
            Next::Compressed { frame, expanded } if is_compressed => {
                assert_eq!(expanded, expected[0].len());
                expand(&frame).unwrap()
            }
            Next::Encoded(event) if !is_compressed => event,
            other => panic!("{length} bytes: {other:?}"),
        };
        assert!(event == expected[0]);
    }
}
