//! The reflector: one watch per resource, restarted whenever it ends.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use knarr_api_core::{Reason, Resource, encoded};
use knarr_client::discovery::is_unserved;
use knarr_client::{Backoff, Client, EventType, StreamItem, WatchError, WatchStream};
use knarr_reconcile_core::{ALLOW_PLACEHOLDERS, Change, Cursor, WatchItem};
use tokio::sync::{Notify, mpsc};
use tracing::warn;

/// The resource of EndpointSlices.
pub const ENDPOINT_SLICES: Resource = Resource::new("discovery.k8s.io/v1", "endpointslices");
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A watch that the server closes sooner than this counts as failed.
const SHORTEST_WATCH: Duration = Duration::from_secs(1);

/// Receives the changes of a watch.
pub type Sender = mpsc::Sender<(Resource, Change)>;

/// The resource and selector of a watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    /// The resource.
    pub resource: Resource,
    /// The namespace; empty for all.
    pub namespace: &'static str,
    /// An encoded query with selectors or options; empty for all objects.
    pub selector: String,
    /// Whether the resource may be undefined, which is treated as having no objects.
    pub is_custom: bool,
}

impl Scope {
    /// Every object of a resource.
    pub fn all(resource: Resource) -> Self {
        Self { resource, namespace: "", selector: String::new(), is_custom: false }
    }

    /// Every object of a custom resource, whose CRD may not exist.
    pub fn custom(resource: Resource) -> Self {
        Self { is_custom: true, ..Self::all(resource) }
    }

    /// The objects with this field, such as `spec.nodeName`.
    pub fn with_field(resource: Resource, field: &str, value: &str) -> Self {
        let selector = format!("fieldSelector={field}%3D{}", encoded(value));
        Self { selector, ..Self::all(resource) }
    }

    /// One object. A Role with its name in `resourceNames` allows the watch.
    pub fn object(resource: Resource, namespace: &'static str, name: &str) -> Self {
        Self { namespace, ..Self::with_field(resource, "metadata.name", name) }
    }

    /// Every Node, reduced to the fields that node networking reads: name, labels, Pod CIDRs,
    /// addresses, kubelet port and version, readiness and `network.knarr.io` annotations. Changes
    /// to other fields cause no event. A server without the projection sends whole Nodes.
    pub fn network_of_nodes() -> Self {
        let selector = "knarr.io/projection=network".to_owned();
        Self { selector, ..Self::all(Resource::new("v1", "nodes")) }
    }

    /// Accepts a [placeholder](knarr_reconcile_core::is_placeholder) for each object that the
    /// server cannot decrypt. The reflector then relists until there is none.
    pub fn with_placeholders(self) -> Self {
        let separator = if self.selector.is_empty() { "" } else { "&" };
        Self { selector: [&self.selector, separator, ALLOW_PLACEHOLDERS].concat(), ..self }
    }

    /// Lets a server that is behind skip superseded versions, if this is the scope of all
    /// EndpointSlices. The first event of an object can then be a modification.
    pub fn coalescing_slices(self) -> Self {
        if self != Self::all(ENDPOINT_SLICES) {
            return self;
        }
        Self { selector: "knarr.io/allow-coalescing=true".to_owned(), ..self }
    }
}

/// Forces a reflector to relist.
#[derive(Debug, Default)]
pub struct Restart {
    asked: AtomicU64,
    notify: Notify,
}

impl Restart {
    /// Requests a relist and returns the request count, which [`Change::Restarted`] reports for
    /// that relist.
    pub fn ask(&self) -> u64 {
        let asked = self.asked.fetch_add(1, Ordering::AcqRel) + 1;
        self.notify.notify_one();
        asked
    }

    fn asked(&self) -> u64 {
        self.asked.load(Ordering::Acquire)
    }
}

/// Streams a resource's changes until the receiver is dropped.
pub async fn reflect(client: Client, scope: Scope, restart: Arc<Restart>, send: Sender) {
    let resource = scope.resource;
    let selector = match scope.selector.as_str() {
        "" => String::new(),
        selector => format!("&{selector}"),
    };
    let mut cursor = Cursor::default();

    let initial_backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    // Separate back-offs for watches that are refused and for those that fail once open.
    let mut refusal_backoff = initial_backoff.clone();
    let mut reopen_backoff = initial_backoff.clone();
    let mut warned_at = None::<Instant>;
    let mut was_served = false;

    while !send.is_closed() {
        let (query, restart_change) = cursor.begin(restart.asked());
        match client.watch(resource, scope.namespace, &format!("{query}{selector}")).await {
            Ok(stream) => {
                was_served = true;
                refusal_backoff = initial_backoff.clone();
                if let Some(change) = restart_change
                    && send.send((resource, change)).await.is_err()
                {
                    return;
                }

                let opened = Instant::now();
                let forwarded = forward_events(stream, resource, &mut cursor, &restart, &send);
                let Some(min_duration) = forwarded.await else { return };
                if opened.elapsed() < min_duration {
                    reopen_backoff.sleep().await;
                } else {
                    reopen_backoff = initial_backoff.clone();
                }
            }
            Err(error) => {
                // A custom resource without its CRD counts as synced and empty. A 404 without a
                // Status may be a proxy's, so it removes nothing that was seen.
                let is_absent = error.is(Reason::NotFound) || !was_served && is_unserved(&error);
                if scope.is_custom && is_absent {
                    for change in restart_change.into_iter().chain([Change::Synced(0)]) {
                        send.send((resource, change)).await.ok();
                    }
                } else if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                    warn!(%resource, %error, "failed to start a watch");
                    warned_at = Some(Instant::now());
                }
                refusal_backoff.sleep().await;
            }
        }
    }
}

/// Forwards a watch's events until it ends. Returns how long the watch must have lasted to be
/// reopened without a back-off, or `None` if the receiver is gone.
async fn forward_events(
    mut stream: WatchStream,
    resource: Resource,
    cursor: &mut Cursor,
    restart: &Restart,
    send: &Sender,
) -> Option<Duration> {
    let mut relist_at = None;
    loop {
        relist_at = relist_at.or_else(|| cursor.is_partial().then(|| Instant::now() + LAST_RETRY));
        let relist = async {
            let Some(deadline) = relist_at else { return pending().await };
            tokio::time::sleep_until(deadline.into()).await;
        };

        let item = tokio::select! {
            item = stream.next() => item,
            () = relist => return Some(Duration::ZERO),
            () = restart.notify.notified() => {
                cursor.begin_anew();
                return Some(Duration::ZERO);
            }
        };

        match item {
            Ok(item) => {
                if let Some(change) = cursor.handle(to_watch_item(item))
                    && send.send((resource, change)).await.is_err()
                {
                    return None;
                }
            }
            Err(WatchError::Closed) => return Some(SHORTEST_WATCH),
            Err(error) => {
                warn!(%resource, %error, "watch failed; starting a new one");
                cursor.begin_anew();
                return Some(LAST_RETRY);
            }
        }
    }
}

fn to_watch_item(item: StreamItem) -> WatchItem {
    match item {
        StreamItem::Event { event, object, revision } => WatchItem::Object(match event {
            EventType::Deleted => Change::Deleted(object, revision),
            EventType::Added | EventType::Modified => Change::Put(object, revision),
        }),
        StreamItem::Bookmark { revision, initial_end } => {
            WatchItem::Bookmark { revision, initial_end }
        }
    }
}
