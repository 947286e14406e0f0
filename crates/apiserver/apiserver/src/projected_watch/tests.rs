//! Projected watches of Nodes: their content, their events, and their cost.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::FutureExt;
use knarr_api_core::EventType::{self, Added, Deleted, Modified};
use knarr_apiserver_core::{Body, Credential, Method, Request, Response, User};
use knarr_json_core::{Value, json};

use super::*;
use crate::{Next, Watcher, WatcherEnd, test_server};

const NODES: &str = "/api/v1/nodes";
const PROJECTED: &str = "knarr.io/projection=network";
/// A selector that matches all Nodes of these tests.
const EVERY_VERSION: &str = "labelSelector=zone";

fn request(method: Method, path: &str, query: &str) -> Request {
    let user = Credential::Component(User::new("system:node:a", &["system:nodes"]));
    Request { query: query.to_owned(), ..Request::new(method, path, user) }
}

/// A projected watch with a node's identity.
async fn watch(server: &Arc<Server>, query: &str) -> Watcher {
    let query = format!("watch=true&{PROJECTED}&{query}");
    let Body::Watch(spec) = server.call(request(Method::Get, NODES, &query)).await.body else {
        panic!("the watch was refused")
    };
    let mut watcher = server.watch(spec);
    watcher.begin().await.unwrap();
    watcher
}

async fn next(watcher: &mut Watcher) -> (EventType, Revision, Value) {
    let next = tokio::time::timeout(Duration::from_secs(60), watcher.next()).await;
    let Ok(Ok(Next::Seen(seen))) = next else { panic!("no event: {next:?}") };
    (seen.event, seen.revision, serde_json::from_slice(&seen.value).unwrap())
}

fn addresses(last: usize) -> Value {
    json!([{"type": "InternalIP", "address": format!("10.0.{}.{}", last / 256, last % 256)}])
}

fn ready(status: &str, second: usize) -> Value {
    let at = format!("2026-01-01T00:00:{second:02}Z");
    json!([{"type": "MemoryPressure", "status": "False", "lastHeartbeatTime": at},
        {"type": "Ready", "status": status, "lastHeartbeatTime": at, "reason": "Test"}])
}

fn node(name: &str) -> Value {
    let annotations = json!({"network.knarr.io/pod-routers": "10.0.0.254", "other": "x"});
    json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"zone": "z"}, "annotations": annotations},
        "spec": {"podCIDR": "10.42.0.0/24", "podCIDRs": ["10.42.0.0/24"], "providerID": "p"},
        "status": {"addresses": addresses(1), "conditions": ready("True", 0),
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}, "capacity": {"cpu": "2"},
            "nodeInfo": {"kubeletVersion": "v1", "bootID": "b"}}})
}

async fn start() -> Arc<Server> {
    let server = test_server::start(&[]).await;
    assert_eq!(server.create(&node("a")).await.code, 201);
    server
}

/// Patches a Node or its status, and returns the revision of that write.
async fn patch(server: &Arc<Server>, path: &str, patch: Value) -> Revision {
    let before = server.store().durable();
    assert_eq!(server.send(Method::Patch, format!("{NODES}/{path}"), &patch).await.code, 200);
    assert!(server.store().durable() > before, "{patch} changed nothing");
    server.store().durable()
}

async fn set_status(server: &Arc<Server>, field: &str, value: Value) -> Revision {
    patch(server, "a/status", json!({"status": {field: value}})).await
}

async fn heartbeat(server: &Arc<Server>, second: usize) -> Revision {
    set_status(server, "conditions", ready("True", second)).await
}

/// Waits until the log has all writes, the last of which must be of a Node.
async fn dispatched(server: &Server) {
    let dispatcher = lock(&server.event_cache.projections.dispatcher).upgrade().unwrap();
    while dispatcher.log.borrow().position < server.store().durable() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn projected_node_has_only_the_network_fields() {
    let server = start().await;
    let (event, _, mut projected) = next(&mut watch(&server, "").await).await;
    assert!(projected["metadata"]["uid"].take().is_string());
    let expected = json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "a", "uid": null, "labels": {"zone": "z"},
            "annotations": {"network.knarr.io/pod-routers": "10.0.0.254"}},
        "spec": {"podCIDR": "10.42.0.0/24", "podCIDRs": ["10.42.0.0/24"]},
        "status": {"addresses": addresses(1), "conditions": [{"type": "Ready", "status": "True"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "nodeInfo": {"kubeletVersion": "v1"}}});
    assert_eq!((event, projected), (Added, expected));
}

#[tokio::test]
async fn only_projection_changes_produce_events_live_and_after_resume() {
    let server = start().await;
    let from = format!("resourceVersion={}", server.store().durable().0);
    let mut live = watch(&server, &format!("{from}&{EVERY_VERSION}")).await;

    heartbeat(&server, 1).await;
    let moved = set_status(&server, "addresses", addresses(2)).await;
    set_status(&server, "images", json!([{"names": ["i"], "sizeBytes": 1}])).await;
    patch(&server, "a", json!({"metadata": {"annotations": {"other": "y"}}})).await;
    let unready = set_status(&server, "conditions", ready("Unknown", 1)).await;
    server.send(Method::Delete, format!("{NODES}/a"), &json!({})).await;

    let expected = [(Modified, moved), (Modified, unready), (Deleted, server.store().durable())];
    let check = async |watcher: &mut Watcher, expected: &[(EventType, Revision)]| {
        for expected in expected {
            let (event, revision, node) = next(watcher).await;
            assert_eq!((event, revision), *expected);
            assert_eq!(node["status"]["addresses"], addresses(2));
            assert!(node["status"]["capacity"].is_null());
        }
    };

    check(&mut live, &expected).await;
    let resumed = format!("resourceVersion={}&{EVERY_VERSION}", moved.0);
    check(&mut watch(&server, &resumed).await, &expected[1..]).await;

    // A new dispatcher's log begins later.
    drop(live);
    let mut behind = watch(&server, &format!("{from}&{EVERY_VERSION}")).await;
    check(&mut behind, &expected).await;
    server.create(&node("b")).await;
    assert_eq!(next(&mut behind).await.2["metadata"]["name"], "b");
}

#[tokio::test]
async fn selectors_apply_to_a_projected_watch() {
    let server = start().await;
    let from = format!("resourceVersion={}", server.store().durable().0);
    let mut cordoned =
        watch(&server, &format!("{from}&fieldSelector=spec.unschedulable%3Dtrue")).await;
    let mut named = watch(&server, &format!("{from}&fieldSelector=metadata.name%3Db")).await;
    for (value, event) in [(true, Added), (false, Deleted)] {
        patch(&server, "a", json!({"spec": {"unschedulable": value}})).await;
        assert_eq!(next(&mut cordoned).await.0, event);
    }
    server.create(&node("b")).await;
    assert_eq!(next(&mut named).await.2["metadata"]["name"], "b");
}

#[derive(Default)]
struct CountedWakes(AtomicUsize);

impl Wake for CountedWakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn heartbeat_wakes_no_watcher_and_each_version_is_projected_once() {
    let server = start().await;
    let mut watchers = Vec::new();
    for _ in 0..10 {
        let mut watcher = watch(&server, "").await;
        next(&mut watcher).await;
        watchers.push(watcher);
    }

    let wakes = Arc::new(CountedWakes::default());
    let mut waiting = Box::pin(tokio::task::unconstrained(watchers[0].next()));
    let waker = Waker::from(wakes.clone());
    assert!(waiting.poll_unpin(&mut Context::from_waker(&waker)).is_pending());

    heartbeat(&server, 1).await;
    dispatched(&server).await;
    assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
    drop(waiting);

    let moved = set_status(&server, "addresses", addresses(2)).await;
    for watcher in &mut watchers {
        assert_eq!(next(watcher).await.1, moved);
    }
    assert_eq!(server.event_cache.projections.computed.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn watch_that_falls_behind_the_log_misses_nothing() {
    let server = start().await;
    let [mut slow, mut fast] = [watch(&server, EVERY_VERSION).await, watch(&server, "").await];
    let mut revisions = vec![next(&mut fast).await.1];
    for last in 2..MAX_EVENTS + 10 {
        set_status(&server, "addresses", addresses(last)).await;
        revisions.push(next(&mut fast).await.1);
    }
    for revision in revisions {
        assert_eq!(next(&mut slow).await.1, revision);
    }
}

#[tokio::test]
async fn slow_watch_gets_the_newest_versions_and_every_deletion() {
    let server = start().await;
    let mut slow = watch(&server, "").await;
    next(&mut slow).await;

    let mut expected = Vec::new();
    for last in 2..5 {
        set_status(&server, "addresses", addresses(last)).await;
    }
    server.send(Method::Delete, format!("{NODES}/a"), &json!({})).await;
    expected.push((Deleted, server.store().durable()));
    server.create(&node("a")).await;
    for other in 0..PAGE + 5 {
        server.create(&node(&format!("n{other}"))).await;
        expected.push((Added, server.store().durable()));
    }
    expected.push((Modified, set_status(&server, "addresses", addresses(5)).await));

    dispatched(&server).await;
    for expected in expected {
        let (event, revision, _) = next(&mut slow).await;
        assert_eq!((event, revision), expected);
    }
}

#[tokio::test]
async fn watches_that_resume_before_the_log_read_the_history_once() {
    let server = start().await;
    let from = format!("resourceVersion={}", server.store().durable().0);
    set_status(&server, "addresses", addresses(2)).await;
    let moved = set_status(&server, "addresses", addresses(3)).await;
    let mut first = watch(&server, &from).await;
    assert_eq!(next(&mut first).await.1, moved);
    let scanned = server.store().metrics().watch_scans.get();
    assert_eq!(next(&mut watch(&server, &from).await).await.1, moved);
    assert_eq!(server.store().metrics().watch_scans.get(), scanned);
}

#[tokio::test]
async fn watch_resuming_beyond_the_log_capacity_misses_nothing() {
    let server = start().await;
    let from = format!("resourceVersion={}&{EVERY_VERSION}", server.store().durable().0);
    let mut revisions = Vec::new();
    for last in 2..MAX_EVENTS + 10 {
        revisions.push(set_status(&server, "addresses", addresses(last)).await);
    }
    let mut resumed = watch(&server, &from).await;
    for revision in revisions {
        assert_eq!(next(&mut resumed).await.1, revision);
    }
}

#[tokio::test]
async fn stale_watch_does_not_prevent_backfill_for_a_recent_one() {
    let server = start().await;
    let mut revisions = Vec::new();
    for last in 2..2 * MAX_EVENTS {
        revisions.push(set_status(&server, "addresses", addresses(last)).await);
    }

    let from = |revision: Revision| format!("resourceVersion={}", revision.0);
    let newest = revisions.pop().unwrap();
    let mut stale = watch(&server, &from(revisions[0])).await;
    while next(&mut stale).await.1 < newest {}

    let scanned = server.store().metrics().watch_scans.get();
    let mut recent = watch(&server, &from(revisions[revisions.len() - 9])).await;
    assert_eq!(next(&mut recent).await.1, newest);
    assert_eq!(server.store().metrics().watch_scans.get(), scanned);
}

#[tokio::test]
async fn stalled_backfill_delays_no_live_event_and_leaves_no_gap() {
    let server = start().await;
    let before = server.store().durable();
    let missed = set_status(&server, "addresses", addresses(2)).await;
    let from = format!("resourceVersion={}&{EVERY_VERSION}", missed.0);
    let mut live = watch(&server, &from).await;
    let mut revisions = vec![set_status(&server, "addresses", addresses(3)).await];
    assert_eq!(next(&mut live).await.1, revisions[0]);

    let projections = &server.event_cache.projections;
    let dispatcher = lock(&projections.dispatcher).upgrade().unwrap();
    let gate = projections.backfill_gate.lock().await;
    dispatcher.wanted.send_replace(before);

    // These events overflow the log.
    for last in 4..MAX_EVENTS + 10 {
        let revision = set_status(&server, "addresses", addresses(last)).await;
        assert_eq!(next(&mut live).await.1, revision);
        revisions.push(revision);
    }

    let mut log = dispatcher.log.clone();
    log.mark_unchanged();
    drop(gate);
    log.changed().await.unwrap();

    let mut resumed = watch(&server, &from).await;
    for revision in revisions {
        assert_eq!(next(&mut resumed).await.1, revision);
    }
}

#[tokio::test]
async fn large_projections_are_limited_by_size_and_still_delivered() {
    const LARGE: usize = 100_000;
    let server = start().await;
    let mut slow = watch(&server, EVERY_VERSION).await;
    let mut revisions = Vec::new();
    next(&mut slow).await;

    for index in 0..2 * MAX_BYTES / LARGE {
        let address =
            json!([{"type": "Hostname", "address": format!("{index}{}", "a".repeat(LARGE))}]);
        revisions.push(set_status(&server, "addresses", address).await);
    }

    dispatched(&server).await;
    let dispatcher = lock(&server.event_cache.projections.dispatcher).upgrade().unwrap();
    assert!((1..=MAX_BYTES).contains(&size(&dispatcher.log.borrow().events)));
    for revision in revisions {
        assert_eq!(next(&mut slow).await.1, revision);
    }
}

#[tokio::test]
async fn watch_from_a_compacted_revision_expires() {
    let server = start().await;
    let old = server.store().durable();
    for second in 1..4 {
        heartbeat(&server, second).await;
    }
    server.store().compact(server.store().durable()).await.unwrap();
    let end = watch(&server, &format!("resourceVersion={}", old.0)).await.next().await;
    assert!(matches!(end, Err(WatcherEnd::Expired { .. })), "{end:?}");
}

#[tokio::test]
async fn invalid_uses_of_the_projection_parameter_are_bad_requests() {
    let server = start().await;
    let watched = format!("watch=true&{PROJECTED}");
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io".to_owned();

    for (request, expected) in [
        (request(Method::Get, NODES, "watch=true&knarr.io/projection=x"), "unsupported value"),
        (request(Method::Get, NODES, "watch=true&knarr.io/projection="), "unsupported value"),
        (request(Method::Get, NODES, PROJECTED), "not to list nodes"),
        (request(Method::Get, "/api/v1/nodes/a", PROJECTED), "not to get nodes"),
        (request(Method::Patch, "/api/v1/nodes/a", PROJECTED), "not to patch nodes"),
        (request(Method::Get, "/api/v1/services", &watched), "not to watch services"),
        (Request { accept, ..request(Method::Get, NODES, &watched) }, "Table"),
    ] {
        let response: Response = server.call(request).await;
        let body = String::from_utf8(response.bytes().unwrap().into()).unwrap();
        assert!(response.code == 400 && body.contains(expected), "{expected}: {body}");
    }
}

#[tokio::test]
async fn watch_from_a_compacted_revision_expires_even_within_the_log() {
    let server = start().await;
    let _running = watch(&server, "").await;
    let before = server.store().durable();
    for last in 2..5 {
        set_status(&server, "addresses", addresses(last)).await;
    }
    server.store().compact(server.store().durable()).await.unwrap();
    let mut resumed = watch(&server, &format!("resourceVersion={}", before.0)).await;
    assert!(matches!(resumed.next().await, Err(WatcherEnd::Expired { .. })));
}
