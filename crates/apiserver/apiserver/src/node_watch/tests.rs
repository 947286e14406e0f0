//! Watches and lists by node: they equal unindexed ones, and cost only what they deliver.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use bytes::Bytes;
use futures_util::FutureExt;
use knarr_api_core::EventType;
use knarr_apiserver_core::{Body, Credential, Method, Request, Response, User};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{LeaseId, Op, Txn};

use super::*;
use crate::test_server::{self, NAMESPACES, pod};
use crate::{Next, Watcher, WatcherEnd};

const NODES: [&str; 3] = ["a", "b", "c"];
/// `x-y/` sorts before `x/` as a key, and after it as a name.
const SPACES: [&str; 2] = ["x", "x-y"];

async fn get(server: &Arc<Server>, path: &str, query: String) -> Response {
    let user = Credential::Component(User::new("admin", &["system:masters"]));
    server.call(Request { query, ..Request::new(Method::Get, path, user) }).await
}

async fn watch(server: &Arc<Server>, path: &str, query: &str) -> Watcher {
    let Body::Watch(spec) = get(server, path, format!("watch=true&{query}")).await.body else {
        panic!("the watch was refused")
    };
    server.watch(spec)
}

fn on(node: &str) -> String {
    format!("fieldSelector=spec.nodeName%3D{node}")
}

/// Selects the same Pods as [`on`], without the index.
fn on_no_other(node: &str) -> String {
    let others = NODES.into_iter().chain([""]).filter(|other| *other != node);
    let terms: Vec<String> = others.map(|other| format!("spec.nodeName!%3D{other}")).collect();
    format!("fieldSelector={}", terms.join(","))
}

/// The events before the one for the Pod named `last`.
async fn until_last(watcher: &mut Watcher) -> Vec<(EventType, Revision, Bytes)> {
    let mut events = Vec::new();
    loop {
        let Ok(Next::Seen(seen)) = watcher.next().await else { panic!("the watch ended") };
        let object: Value = serde_json::from_slice(&seen.value).unwrap();
        if object["metadata"]["name"].as_str().unwrap().starts_with("zz-last") {
            return events;
        }
        events.push((seen.event, seen.revision, seen.value));
    }
}

/// Creates, binds, labels or deletes a random Pod. Many of these requests fail, which is harmless.
async fn mutate(server: &Arc<Server>, random: &mut impl FnMut(usize) -> usize) {
    let namespace = SPACES[random(2)];
    let name = format!("p{}", random(4));
    let node = NODES[random(3)];
    let path = format!("{NAMESPACES}/{namespace}/pods/{name}");
    let binding = json!({"metadata": {"name": name}, "target": {"kind": "Node", "name": node}});
    let labels = json!({"metadata": {"labels": {"l": random(2).to_string()}}});

    match random(5) {
        0 => server.create(&pod(namespace, &name, "")).await,
        1 => server.create(&pod(namespace, &name, node)).await,
        2 => server.send(Method::Post, path + "/binding", &binding).await,
        3 => server.send(Method::Patch, path, &labels).await,
        _ => server.send(Method::Delete, path, &json!({"gracePeriodSeconds": 0})).await,
    };
}

#[tokio::test]
async fn indexed_and_unindexed_watches_and_lists_agree() {
    let mut compared = 0;
    for seed in 0..12_u64 {
        let mut generator = knarr_random_core::Random(seed);
        let mut random = |end| generator.index(end);
        let server = test_server::start(&SPACES).await;
        let mut pairs = Vec::new();
        let mut revisions = vec![server.store().durable()];

        for _ in 0..80 {
            mutate(&server, &mut random).await;
            revisions.push(server.store().durable());

            let node = NODES[random(3)];
            let path = ["/api/v1/pods", "/api/v1/namespaces/x/pods"][random(2)];
            let labels = ["", "&labelSelector=l!%3D0"][random(2)];
            let [indexed, scanned] = [on(node), on_no_other(node)].map(|fields| fields + labels);
            let list = async |query: &String| get(&server, path, query.clone()).await.bytes();
            assert_eq!(list(&indexed).await, list(&scanned).await, "seed {seed}");

            let from = [0, revisions[random(revisions.len())].0][random(2)];
            let open = async |query| {
                let mut watcher =
                    watch(&server, path, &format!("{query}&resourceVersion={from}")).await;
                watcher.begin().await.unwrap();
                watcher
            };
            pairs.push([open(indexed).await, open(scanned).await]);
        }

        for node in NODES {
            server.create(&pod("x", &format!("zz-last-{node}"), node)).await;
        }
        for [indexed, scanned] in &mut pairs {
            let expected = until_last(scanned).await;
            assert_eq!(until_last(indexed).await, expected, "seed {seed}");
            compared += expected.len();
        }
    }

    assert!(compared > 1000, "only {compared} events were compared");
}

#[derive(Default)]
struct CountedWakes(AtomicUsize);

impl Wake for CountedWakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn pod_event_wakes_only_the_watchers_of_its_node() {
    let server = test_server::start(&["x"]).await;
    let mut on_node_a = watch(&server, "/api/v1/pods", &on("a")).await;
    let mut other = watch(&server, "/api/v1/pods", &on("b")).await;

    let wakes = Arc::new(CountedWakes::default());
    let mut waiting = Box::pin(tokio::task::unconstrained(other.next()));
    let waker = Waker::from(wakes.clone());
    assert!(waiting.poll_unpin(&mut Context::from_waker(&waker)).is_pending());

    server.create(&pod("x", "zz-last-a", "a")).await;
    until_last(&mut on_node_a).await;
    assert_eq!(wakes.0.load(Ordering::SeqCst), 0);

    server.create(&pod("x", "zz-last-b", "b")).await;
    until_last(&mut watch(&server, "/api/v1/pods", &on("b")).await).await;
    assert!(matches!(waiting.await, Ok(Next::Seen(_))));
}

#[tokio::test]
async fn lagging_watch_ends_and_resumes_without_a_gap() {
    let server = test_server::start(&["x"]).await;
    let mut slow = watch(&server, "/api/v1/pods", &on("a")).await;
    let mut fast = watch(&server, "/api/v1/pods", &on("a")).await;
    slow.begin().await.unwrap();
    fast.begin().await.unwrap();

    const PODS: usize = QUEUE_BYTES / 200_000 + 3;
    for index in 0..PODS {
        let mut pod = pod("x", &format!("p{index}"), "a");
        pod["metadata"]["annotations"] = json!({"padding": "x".repeat(200_000)});
        assert_eq!(server.create(&pod).await.code, 201);
        fast.next().await.unwrap();
    }

    let mut seen = 0;
    let mut last = Revision(0);
    let end = loop {
        match slow.next().await {
            Ok(Next::Seen(event)) => (seen, last) = (seen + 1, event.revision),
            other => break other.err(),
        }
    };
    assert_eq!(end, Some(WatcherEnd::Done));
    assert!(seen < PODS);

    server.create(&pod("x", "zz-last", "a")).await;
    let query = format!("{}&resourceVersion={}", on("a"), last.0);
    let rest = until_last(&mut watch(&server, "/api/v1/pods", &query).await).await;
    assert_eq!(seen + rest.len(), PODS);
}

#[tokio::test]
async fn watch_from_a_compacted_revision_expires() {
    let server = test_server::start(&["x"]).await;
    let mut running = watch(&server, "/api/v1/pods", &on("b")).await;
    running.begin().await.unwrap();
    let old = server.store().durable();
    for name in ["p", "q", "r"] {
        server.create(&pod("x", name, "b")).await;
    }
    server.store().compact(server.store().durable()).await.unwrap();
    let query = format!("{}&resourceVersion={}", on("a"), old.0);
    let end = watch(&server, "/api/v1/pods", &query).await.next().await;
    assert!(matches!(end, Err(WatcherEnd::Expired { .. })), "{end:?}");
}

/// As after a restart: the dispatcher is newer than the revisions that watches resume from.
#[tokio::test]
async fn watches_that_resume_before_the_dispatcher_share_one_scan() {
    const NODES: u64 = 40;
    let server = test_server::start(&["x"]).await;
    let start = server.store().durable();
    for name in ["p", "q", "zz-last"] {
        for node in 0..NODES {
            server.create(&pod("x", &format!("{name}-{node}"), &format!("n{node}"))).await;
        }
    }

    let scans = &server.store().metrics().watch_scans;
    let mut watchers = Vec::new();
    let before = scans.get();
    // Each starts further back than the one before.
    for node in (0..NODES).rev() {
        let query = format!("{}&resourceVersion={}", on(&format!("n{node}")), start.0 + node);
        let mut watcher = watch(&server, "/api/v1/pods", &query).await;
        let revisions: Vec<_> = until_last(&mut watcher).await.iter().map(|it| it.1.0).collect();
        assert_eq!(revisions, [start.0 + node + 1, start.0 + NODES + node + 1]);
        watchers.push(watcher);
    }

    // Every revision is read once for the index, and once by its watch.
    assert_eq!(scans.get() - before, 2 * 3 * NODES);
}

#[test]
fn trimmed_index_does_not_answer_for_older_revisions() {
    let mut state = State::default();
    let revisions = [1, INDEX_SPAN + 5, 2 * INDEX_SPAN + 1].map(Revision);
    for revision in revisions {
        let event = Event { revision, key: Bytes::new(), new: None, old: None };
        state.add([(&event, [None, Some("a".to_owned())])].into_iter(), revision);
    }
    assert_eq!(state.index["a"], &revisions[1..]);
    assert_eq!(state.revisions("a", Revision(0), revisions[2]), None);
    let found = state.revisions("a", Revision(INDEX_SPAN + 1), revisions[1]);
    assert_eq!(found.unwrap(), [revisions[1]]);
}

#[tokio::test]
async fn watch_expires_when_an_undecryptable_object_is_deleted() {
    let server = test_server::start(&["x"]).await;
    let stored = store_undecryptable(&server, "/registry/secrets/x/lost").await;

    let from = format!("resourceVersion={}", stored.0);
    let mut secrets = watch(&server, "/api/v1/secrets", &from).await;

    let admin = Credential::Component(User::new("admin", &["system:masters"]));
    let delete = Request::new(Method::Delete, "/api/v1/namespaces/x/secrets/lost", admin);
    let query = "ignoreStoreReadErrorWithClusterBreakingPotential=true".to_owned();
    assert_eq!(server.call(Request { query, ..delete }).await.code, 200);

    let end = secrets.next().await;
    assert!(matches!(end, Err(WatcherEnd::Expired { .. })), "{end:?}");
}

/// Upstream's etcd3 watcher ends with an InternalError at a value that it cannot transform.
#[tokio::test]
async fn watches_fail_at_an_undecryptable_object_after_the_earlier_events() {
    let server = test_server::start(&["x"]).await;
    let from = format!("resourceVersion={}", server.store().durable().0);
    let selectors = ["", "labelSelector=!x", &on("a")].map(|it| format!("{from}&{it}"));

    // These have begun before the write, and the others read it as a backlog.
    let mut watchers = Vec::new();
    for query in &selectors {
        let mut watcher = watch(&server, "/api/v1/pods", query).await;
        watcher.begin().await.unwrap();
        watchers.push(watcher);
    }

    server.create(&pod("x", "readable", "a")).await;
    store_undecryptable(&server, "/registry/pods/x/new").await;
    server.create(&pod("x", "later", "a")).await;
    for query in &selectors {
        watchers.push(watch(&server, "/api/v1/pods", query).await);
    }

    for mut watcher in watchers {
        let first = watcher.next().await;
        assert!(matches!(&first, Ok(Next::Seen(it)) if it.event == EventType::Added), "{first:?}");
        let end = watcher.next().await;
        assert!(matches!(&end, Err(WatcherEnd::Failed(it)) if it.code == 500), "{end:?}");
    }

    for query in ["", "labelSelector=!x", &on("a")] {
        let end = watch(&server, "/api/v1/pods", query).await.next().await;
        assert!(matches!(end, Err(WatcherEnd::Failed(_))), "{query}: {end:?}");
    }
}

async fn store_undecryptable(server: &Server, key: &'static str) -> Revision {
    let value = "k8s:enc:aesgcm:v1:lost:?".into();
    let success = vec![Op::Put { key: key.into(), value, lease: LeaseId(0) }];
    server.store().txn(Txn { success, ..Txn::default() }).await.unwrap().revision
}

#[tokio::test]
async fn watch_from_before_a_recreated_namespace_expires() {
    let server = test_server::start(&["x"]).await;
    let old = server.store().durable();
    server.create(&pod("x", "former", "a")).await;
    let query = format!("watch=true&resourceVersion={}", old.0);
    let Body::Watch(mut spec) = get(&server, "/api/v1/namespaces/x/pods", query).await.body else {
        panic!("the watch was refused")
    };
    spec.hidden_until = Some(server.store().durable());
    let end = server.watch(spec).next().await;
    assert!(matches!(end, Err(WatcherEnd::Expired { .. })), "{end:?}");
}
