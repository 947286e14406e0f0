//! Reflectors on servers that refuse streaming lists or fail every watch.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use knarr_api_core::Resource;
use knarr_client::{
    Client, ClientError, EventSource, EventType, InProcess, RawRequest, StreamItem, WatchError,
};
use knarr_informer::{Scope, reflect};
use knarr_reconcile_core::Change;
use tokio::sync::mpsc;

const PODS: Resource = Resource::new("v1", "pods");

type Item = Result<StreamItem, WatchError>;

/// Lists the Pods `a` and `b` on two pages, and records the queries.
struct Server {
    /// The response to a watch with this query.
    watch: fn(&str) -> Result<Vec<Item>, ClientError>,
    queries: Mutex<Vec<String>>,
}

struct Stream(std::vec::IntoIter<Item>);

impl Server {
    fn record<'a>(&self, request: &RawRequest<'a>) -> &'a str {
        let (_, query) = request.target.split_once('?').unwrap();
        self.queries.lock().unwrap().push(query.to_owned());
        query
    }
}

#[async_trait]
impl InProcess for Server {
    async fn send(&self, request: RawRequest<'_>) -> Result<(u16, Bytes), ClientError> {
        let is_first = self.record(&request).ends_with("continue=");
        let (name, revision, next) = if is_first { ("a", 3, "more") } else { ("b", 5, "") };
        let page = format!(
            r#"{{"kind":"PodList","metadata":{{"resourceVersion":"7","continue":"{next}"}},
            "items":[{{"metadata":{{"name":"{name}","resourceVersion":"{revision}"}}}}]}}"#
        );
        Ok((200, page.into()))
    }

    async fn watch(&self, request: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError> {
        Ok(Box::new(Stream((self.watch)(self.record(&request))?.into_iter())))
    }
}

#[async_trait]
impl EventSource for Stream {
    async fn next(&mut self) -> Item {
        match self.0.next() {
            Some(item) => item,
            None => std::future::pending().await,
        }
    }
}

/// The first `count` changes that a reflector sends, and the queries that it made.
async fn reflected(
    watch: fn(&str) -> Result<Vec<Item>, ClientError>,
    count: usize,
) -> (Vec<Change>, Vec<String>) {
    reflected_in(Scope::with_field(PODS, "spec.nodeName", "n1"), watch, count).await
}

async fn reflected_in(
    scope: Scope,
    watch: fn(&str) -> Result<Vec<Item>, ClientError>,
    count: usize,
) -> (Vec<Change>, Vec<String>) {
    let server = Arc::new(Server { watch, queries: Mutex::default() });
    let (send, mut received) = mpsc::channel(1);
    tokio::spawn(reflect(Client::in_process(server.clone()), scope, Arc::default(), send));

    let mut changes = Vec::new();
    while changes.len() < count {
        let next = tokio::time::timeout(Duration::from_secs(60), received.recv());
        changes.push(next.await.unwrap().unwrap().1);
    }
    let queries = server.queries.lock().unwrap().clone();
    (changes, queries)
}

fn deletion() -> Result<Vec<Item>, ClientError> {
    let object = Bytes::from_static(br#"{"metadata":{"name":"a"}}"#);
    Ok(vec![Ok(StreamItem::Event { event: EventType::Deleted, object, revision: 8 })])
}

#[tokio::test]
async fn rejected_streaming_list_falls_back_to_list_and_watch() {
    let by_status = |query: &str| match query.contains("sendInitialEvents") {
        true => Err(ClientError::of_answer(422, b"")),
        false => deletion(),
    };
    let by_event = |query: &str| match query.contains("sendInitialEvents") {
        true => Ok(vec![Err(WatchError::Garbled("RequestWatchProgress is disabled".into()))]),
        false => deletion(),
    };

    for watch in [by_status, by_event] {
        let (changes, queries) = reflected(watch, 5).await;
        let [
            Change::Restarted(_),
            Change::Put(first, 3),
            Change::Put(_, 5),
            Change::Synced(7),
            Change::Deleted(_, 8),
        ] = &changes[..]
        else {
            panic!("{changes:?}");
        };
        assert!(str::from_utf8(first).unwrap().contains(r#""kind":"Pod""#));

        let kept = "allowWatchBookmarks=true&fieldSelector=spec.nodeName%3Dn1";
        let expected = [
            format!("{kept}&limit=500&continue="),
            format!("{kept}&limit=500&continue=more"),
            format!("watch=true&{kept}&resourceVersion=7"),
        ];
        assert_eq!(queries[1..], expected);
    }
}

#[tokio::test]
async fn watches_that_fail_immediately_are_reopened_with_backoff() {
    let failing = |_: &str| {
        let end = StreamItem::Bookmark { revision: 1, initial_end: true };
        Ok(vec![Ok(end), Err(WatchError::Garbled("an ERROR event".into()))])
    };
    let started = Instant::now();
    reflected(failing, 2 * 4).await;
    assert!(started.elapsed() >= Duration::from_millis(50 + 100 + 200));
}

/// Upstream's answer for a group that it lacks.
fn page_not_found() -> Result<Vec<Item>, ClientError> {
    Err(ClientError::of_answer(404, b"404 page not found\n"))
}

#[tokio::test]
async fn custom_resource_of_an_unknown_group_is_empty() {
    let (changes, _) = reflected_in(Scope::custom(PODS), |_| page_not_found(), 2).await;
    assert!(matches!(changes[..], [Change::Restarted(_), Change::Synced(0)]), "{changes:?}");
}

#[tokio::test]
async fn plain_404_does_not_empty_a_custom_resource_that_was_served() {
    static WATCHES: AtomicUsize = AtomicUsize::new(0);
    let served_with_a_gap = |_: &str| match WATCHES.fetch_add(1, Ordering::Relaxed) {
        1 => page_not_found(),
        _ => {
            let end = StreamItem::Bookmark { revision: 1, initial_end: true };
            Ok(vec![Ok(end), Err(WatchError::Garbled("an ERROR event".into()))])
        }
    };

    let (changes, _) = reflected_in(Scope::custom(PODS), served_with_a_gap, 4).await;
    assert!(!changes.iter().any(|change| matches!(change, Change::Synced(0))), "{changes:?}");
}
