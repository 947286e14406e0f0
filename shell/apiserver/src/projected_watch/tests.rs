//! Projected watches of Nodes: their content, their events, and their cost.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::FutureExt;
use knarr_api_core::EventType::{self, Added, Deleted, Modified};
use knarr_apiserver_core::{Body, Credential, Method, Request, Response, User};
use serde_json::{Value, json};

use super::*;
use crate::{Next, Watcher, WatcherEnd, test_server};

const NODES: &str = "/api/v1/nodes";
const PROJECTED: &str = "knarr.io/projection=network";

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
    let next = tokio::time::timeout(Duration::from_secs(30), watcher.next()).await;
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
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}, "capacity": {"cpu": "2"}}})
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

#[tokio::test]
async fn a_projected_node_has_only_the_network_fields() {
    let server = start().await;
    let (event, _, mut projected) = next(&mut watch(&server, "").await).await;
    assert!(projected["metadata"]["uid"].take().is_string());
    let expected = json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "a", "uid": null, "labels": {"zone": "z"},
            "annotations": {"network.knarr.io/pod-routers": "10.0.0.254"}},
        "spec": {"podCIDR": "10.42.0.0/24", "podCIDRs": ["10.42.0.0/24"]},
        "status": {"addresses": addresses(1), "conditions": [{"type": "Ready", "status": "True"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}});
    assert_eq!((event, projected), (Added, expected));
}

#[tokio::test]
async fn only_changes_of_the_projection_are_events_live_and_after_a_resume() {
    let server = start().await;
    let from = format!("resourceVersion={}", server.store().durable().0);
    let mut live = watch(&server, &from).await;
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
    let resumed = format!("resourceVersion={}", moved.0);
    check(&mut watch(&server, &resumed).await, &expected[1..]).await;
    // Without a running dispatcher, the gap is read from the store.
    drop(live);
    let mut behind = watch(&server, &from).await;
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
async fn a_heartbeat_wakes_no_watcher_and_each_version_is_projected_once() {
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
    let beat = heartbeat(&server, 1).await;
    let projections = &server.event_cache.projections;
    let dispatcher = lock(&projections.dispatcher).upgrade().unwrap();
    while dispatcher.log.borrow().position < beat {
        tokio::task::yield_now().await;
    }
    assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
    drop(waiting);
    let moved = set_status(&server, "addresses", addresses(2)).await;
    for watcher in &mut watchers {
        assert_eq!(next(watcher).await.1, moved);
    }
    assert_eq!(projections.computed.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_watch_that_falls_behind_the_log_misses_nothing() {
    let server = start().await;
    let [mut slow, mut fast] = [watch(&server, "").await, watch(&server, "").await];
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
async fn a_watch_from_a_compacted_revision_expires() {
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
async fn other_uses_of_the_parameter_are_bad_requests() {
    let server = start().await;
    let watched = format!("watch=true&{PROJECTED}");
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io".to_owned();
    for (request, why) in [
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
        assert!(response.code == 400 && body.contains(why), "{why}: {body}");
    }
}

#[tokio::test]
async fn a_watch_from_a_compacted_revision_expires_although_the_log_covers_it() {
    let server = start().await;
    let (_running, before) = (watch(&server, "").await, server.store().durable());
    for last in 2..5 {
        set_status(&server, "addresses", addresses(last)).await;
    }
    server.store().compact(server.store().durable()).await.unwrap();
    let mut resumed = watch(&server, &format!("resourceVersion={}", before.0)).await;
    assert!(matches!(resumed.next().await, Err(WatcherEnd::Expired { .. })));
}
