//! Shared informers on a scripted API server.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use knarr_api_core::Resource;
use knarr_client::{
    Client, ClientError, EventSource, EventType, InProcess, RawRequest, StreamItem, WatchError,
};
use knarr_informer::{Informers, Scope};
use knarr_reconcile_core::Change;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

const SERVICES: Resource = Resource::new("v1", "services");

type Item = Result<StreamItem, WatchError>;

/// Hands each watch to the test.
struct Server(UnboundedSender<OpenWatch>);

struct OpenWatch {
    target: String,
    items: UnboundedSender<Item>,
}

struct Stream(UnboundedReceiver<Item>);

#[async_trait]
impl InProcess for Server {
    async fn send(&self, _: RawRequest<'_>) -> Result<(u16, Bytes), ClientError> {
        panic!("an informer only watches")
    }

    async fn watch(&self, request: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError> {
        let (items, stream) = mpsc::unbounded_channel();
        self.0.send(OpenWatch { target: request.target.to_owned(), items }).unwrap();
        Ok(Box::new(Stream(stream)))
    }
}

#[async_trait]
impl EventSource for Stream {
    async fn next(&mut self) -> Item {
        self.0.recv().await.unwrap_or(Err(WatchError::Closed))
    }
}

impl OpenWatch {
    fn put(&self, revision: u64) {
        let object = Bytes::from_static(br#"{"metadata":{"name":"a"}}"#);
        let event = StreamItem::Event { event: EventType::Modified, object, revision };
        self.items.send(Ok(event)).unwrap();
    }

    fn list(&self, revision: u64) {
        self.put(revision);
        self.items.send(Ok(StreamItem::Bookmark { revision, initial_end: true })).unwrap();
    }
}

fn start() -> (Informers, UnboundedReceiver<OpenWatch>) {
    let (send, watches) = mpsc::unbounded_channel();
    (Informers::new(Client::in_process(std::sync::Arc::new(Server(send)))), watches)
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("timed out")
}

struct Subscriber(mpsc::Receiver<(Resource, Change)>);

impl Subscriber {
    fn new(informers: &Informers, scope: Scope) -> Self {
        let (send, items) = mpsc::channel(1);
        tokio::spawn(informers.subscribe(scope, send));
        Self(items)
    }

    async fn next(&mut self) -> Change {
        in_time(self.0.recv()).await.unwrap().1
    }

    async fn expect_list(&mut self, revision: u64) {
        assert!(matches!(self.next().await, Change::Restarted(_)));
        assert!(matches!(self.next().await, Change::Put(_, at) if at == revision));
        assert!(matches!(self.next().await, Change::Synced(at) if at == revision));
    }
}

#[tokio::test]
async fn subscribers_share_one_watch_until_the_last_is_dropped() {
    let (informers, mut watches) = start();
    let mut early = Subscriber::new(&informers, Scope::all(SERVICES));
    let first = in_time(watches.recv()).await.unwrap();
    first.list(1);
    early.expect_list(1).await;
    let mut late = Subscriber::new(&informers, Scope::all(SERVICES));
    late.expect_list(1).await;
    assert!(watches.is_empty());

    first.items.send(Err(WatchError::Expired)).unwrap();
    let second = in_time(watches.recv()).await.unwrap();
    second.list(2);
    early.expect_list(2).await;
    late.expect_list(2).await;

    drop(early);
    second.put(3);
    assert!(matches!(late.next().await, Change::Put(_, 3)));
    drop(late);
    in_time(second.items.closed()).await;
    let _others = [Scope::all(SERVICES), Scope::network_of_nodes()]
        .map(|scope| Subscriber::new(&informers, scope));
    assert!(in_time(watches.recv()).await.unwrap().target.starts_with("/api/v1/services?"));
    let nodes = in_time(watches.recv()).await.unwrap().target;
    assert!(nodes.ends_with("&knarr.io/projection=network"), "{nodes}");
}

#[tokio::test]
async fn stalled_subscriber_delays_no_other_and_catches_up_from_the_cache() {
    let (informers, mut watches) = start();
    let [mut stalled, mut fast] =
        [(); 2].map(|()| Subscriber::new(&informers, Scope::all(SERVICES)));
    let watch = in_time(watches.recv()).await.unwrap();
    watch.list(1);
    stalled.expect_list(1).await;
    fast.expect_list(1).await;

    for revision in 2..=3000 {
        watch.put(revision);
        assert!(matches!(fast.next().await, Change::Put(_, at) if at == revision));
    }

    let mut received = 0;
    while !matches!(stalled.next().await, Change::Put(_, 3000)) {
        received += 1;
    }
    assert!(received < 10, "{received} changes were queued");
    assert!(watches.is_empty());
}
