//! Shared informers, as in client-go's `SharedInformerFactory`: one reflector and one cache per
//! [`Scope`], for any number of subscribers. [`SharedCache`] decides what each receives.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};

use knarr_api_core::Resource;
use knarr_client::Client;
use knarr_os::sync::lock;
use knarr_reconcile_core::{Change, SharedCache, SubscriberId, Subset};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::warn;

use crate::reflector::{Scope, Sender, reflect};

/// The capacity of the channel between a reflector and its cache.
const MAX_ITEMS: usize = 64;

/// Streams the changes of a scope until the receiver is dropped, as [`reflect`] does.
pub type Source =
    Arc<dyn Fn(Scope, Sender) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// The shared informers of one identity; clones share them. An informer starts with its first
/// subscriber and stops with its last.
#[derive(Clone)]
pub struct Informers {
    client: Client,
    source: Source,
    running: Arc<Mutex<BTreeMap<Scope, Weak<Informer>>>>,
}

impl Informers {
    /// Informers that watch with this client's credentials.
    pub fn new(client: Client) -> Self {
        Self::with_source(client.clone(), Self::reflectors(client))
    }

    /// Informers that get their objects from `source`.
    pub fn with_source(client: Client, source: Source) -> Self {
        Self { client, source, running: Arc::default() }
    }

    /// The usual source.
    pub fn reflectors(client: Client) -> Source {
        Arc::new(move |scope, send| {
            Box::pin(reflect(client.clone(), scope.coalescing_slices(), Arc::default(), send))
        })
    }

    /// The list that a new subscriber would get, for each informer that has synced.
    pub fn lists(&self) -> Vec<(Resource, Vec<Change>)> {
        let list = |(scope, informer): (&Scope, &Weak<Informer>)| {
            let informer = informer.upgrade()?;
            let mut cache = lock(&informer.cache);

            let id = cache.subscribe(Subset::All);
            let changes: Vec<Change> = std::iter::from_fn(|| cache.poll(id)).collect();
            cache.unsubscribe(id);
            (!changes.is_empty()).then_some((scope.resource, changes))
        };
        lock(&self.running).iter().filter_map(list).collect()
    }

    /// The client that opens the watches.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Streams a scope's changes until the receiver is dropped, as [`reflect`] does. A receiver
    /// that falls behind delays no other; it gets a new list from the cache.
    pub fn subscribe(&self, scope: Scope, send: Sender) -> impl Future<Output = ()> + use<> {
        self.subscribe_to(scope, Subset::All, send)
    }

    /// As [`Informers::subscribe`], for some of the scope's objects. Use it instead of a selector
    /// where the process watches the whole scope anyway.
    pub fn subscribe_to(
        &self,
        scope: Scope,
        subset: Subset,
        send: Sender,
    ) -> impl Future<Output = ()> + use<> {
        let informers = self.clone();
        async move {
            let resource = scope.resource;
            let informer = informers.informer(scope);
            let mut changed = informer.changed.clone();
            let id = lock(&informer.cache).subscribe(subset);
            let subscription = Subscription { informer, id };

            loop {
                let next = lock(&subscription.informer.cache).poll(id);
                let is_open = match next {
                    Some(change) => send.send((resource, change)).await.is_ok(),
                    None => tokio::select! {
                        changed = changed.changed() => changed.is_ok(),
                        () = send.closed() => false,
                    },
                };
                if !is_open {
                    return;
                }
            }
        }
    }

    fn informer(&self, scope: Scope) -> Arc<Informer> {
        let mut running = lock(&self.running);
        running.get(&scope).and_then(Weak::upgrade).unwrap_or_else(|| {
            let informer = Arc::new(Informer::start(&self.source, scope.clone()));
            running.insert(scope, Arc::downgrade(&informer));
            informer
        })
    }
}

struct Informer {
    cache: Arc<Mutex<SharedCache>>,
    /// Signalled when the cache has changes for its subscribers.
    changed: watch::Receiver<()>,
    _tasks: JoinSet<()>,
}

impl Informer {
    fn start(source: &Source, scope: Scope) -> Self {
        let (send, mut items) = mpsc::channel(MAX_ITEMS);
        let (notify, changed) = watch::channel(());
        let cache = Arc::<Mutex<SharedCache>>::default();
        let task_cache = cache.clone();

        let mut tasks = JoinSet::new();
        tasks.spawn(source(scope, send));
        tasks.spawn(async move {
            while let Some((resource, change)) = items.recv().await {
                let has_changed = lock(&task_cache).handle(change);
                match has_changed {
                    Ok(true) => notify.send_replace(()),
                    Ok(false) => {}
                    Err(error) => {
                        warn!(%resource, %error, "failed to decode an object; ignoring it");
                    }
                }
            }
        });
        Self { cache, changed, _tasks: tasks }
    }
}

/// Keeps an informer running, and frees the subscriber's queue when dropped.
struct Subscription {
    informer: Arc<Informer>,
    id: SubscriberId,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        lock(&self.informer.cache).unsubscribe(self.id);
    }
}
