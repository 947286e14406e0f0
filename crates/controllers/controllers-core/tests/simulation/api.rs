//! The simulated API server, the real pipeline on an in-memory keyspace, and its watch clients.

use std::collections::VecDeque;

use knarr_api_core::{ApiRequest, ClientError, Method, Resource};
use knarr_apiserver_core::{Body, EventType, ObservedEvent, WatchSpec, WatchStart};
use knarr_json_core::Value;
use knarr_mvcc_core::Revision;
use knarr_reconcile_core::{Change, Cursor, WatchItem};

use super::cluster::{Cluster, ScriptRequest};

pub const ADMIN: &str = "admin system:masters";

/// Executes a request as a user, given as `name group…`.
pub fn request(
    cluster: &mut Cluster,
    user: &str,
    request: &ApiRequest,
) -> Result<Value, ClientError> {
    let mut sent = ScriptRequest::new(request.method, &request.target);
    sent.user = user.to_owned();
    sent.content_type = request.content_type.to_owned();
    sent.body = request.body.as_ref().map(Value::to_string).unwrap_or_default();

    let response = cluster.respond(&sent);
    let body = response.bytes().expect("it is no stream");
    match response.code {
        200..300 => Ok(serde_json::from_slice(&body).expect("the API speaks JSON")),
        code => Err(ClientError::of_answer(code, &body)),
    }
}

/// All objects of a resource.
pub fn list(cluster: &mut Cluster, resource: Resource) -> Vec<Value> {
    let get = ApiRequest::new(Method::Get, resource.path(""), None);
    let mut list = request(cluster, ADMIN, &get).expect("an administrator may list");
    match list["items"].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

struct Stream {
    spec: WatchSpec,
    after: Revision,
    items: VecDeque<WatchItem>,
}

/// A client that lists and watches a resource, and reconnects.
pub struct Reflector {
    resource: Resource,
    user: String,
    selector: String,
    cursor: Cursor,
    stream: Option<Stream>,
    /// The number of relists requested.
    asked: u64,
}

impl Reflector {
    pub fn new(resource: Resource, user: &str, selector: &str) -> Self {
        Self {
            resource,
            user: user.to_owned(),
            selector: selector.to_owned(),
            cursor: Cursor::default(),
            stream: None,
            asked: 0,
        }
    }

    /// Requests a relist, and returns the number of such requests.
    pub fn restart(&mut self) -> u64 {
        self.asked += 1;
        self.cursor.begin_anew();
        self.stream = None;
        self.asked
    }

    /// Drops the watch connection.
    pub fn disconnect(&mut self) {
        self.stream = None;
    }

    /// The next watch event, if there is one.
    pub fn next(&mut self, cluster: &mut Cluster) -> Option<Change> {
        let Some(stream) = &mut self.stream else {
            let (query, first_change) = self.cursor.begin(self.asked);
            self.stream = Some(self.open(cluster, &query));
            return first_change.or_else(|| self.next(cluster));
        };

        if stream.items.is_empty() {
            stream.follow(cluster);
        }
        while let Some(item) = stream.items.pop_front() {
            let change = self.cursor.handle(item);
            if change.is_some() {
                return change;
            }
        }
        None
    }

    fn open(&self, cluster: &mut Cluster, query: &str) -> Stream {
        let path = self.resource.path("");
        let mut sent =
            ScriptRequest::new(Method::Get, &format!("{path}?watch=true&{query}{}", self.selector));
        sent.user = self.user.clone();
        let response = cluster.respond(&sent);
        let Body::Watch(spec) = response.body else { panic!("{} may not watch {path}", self.user) };

        let mut items = VecDeque::new();
        let after = match spec.start {
            WatchStart::After(after) => after,
            WatchStart::Initial => {
                let snapshot = cluster.snapshot();
                items.extend(
                    spec.select(snapshot.prefix(&spec.kind().prefix())).into_iter().map(item),
                );
                let revision = snapshot.revision().0;
                items.push_back(WatchItem::Bookmark { revision, initial_end: true });
                snapshot.revision()
            }
        };
        Stream { spec, after, items }
    }
}

impl Stream {
    fn follow(&mut self, cluster: &Cluster) {
        let keyspace = cluster.keyspace();
        let upto = keyspace.revision();
        let events = keyspace.events(&self.spec.range, self.after, upto, usize::MAX);
        let events = events.expect("nothing is compacted").events;
        let see = |event| self.spec.see(event, |stored| self.spec.decode(stored).into());
        self.items.extend(events.iter().filter_map(see).map(item));
        self.after = upto;
    }
}

fn item(seen: ObservedEvent) -> WatchItem {
    let ObservedEvent { event, value, revision } = seen;
    WatchItem::Object(match event {
        EventType::Deleted => Change::Deleted(value, revision.0),
        EventType::Added | EventType::Modified => Change::Put(value, revision.0),
    })
}
