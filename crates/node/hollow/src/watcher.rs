//! A watch that resumes from its last resourceVersion.
//!
//! It follows the protocol of `knarr_informer::reflect`, with the same [`Cursor`]. It differs in
//! needing no task or channel and in counting resumes and relists.

use std::sync::Arc;

use bytes::Bytes;
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::{
    Backoff, ClientError, EventType, KnownVersion, StreamItem, WatchError, WatchStream,
};
use knarr_informer::Scope;
use knarr_reconcile_core::{Change, Cursor, WatchItem};

use crate::api::BACKOFF;
use crate::node::Node;
use crate::stats::GaugeGuard;

/// An item of a watch. Unlike [`Change`], it tells additions from updates.
pub(crate) enum Item {
    /// A list begins; all objects follow as events.
    Listing,
    /// The list is complete, at this revision.
    Synced(u64),
    /// An event with its object and revision.
    Event(EventType, Bytes, u64),
}

pub(crate) struct Watcher {
    node: Arc<Node>,
    scope: Scope,
    /// The namespace of a ConfigMap or Secret that is watched by name. The kubelet does not resume
    /// such a watch, but reads the object again if it has changed.
    volume_namespace: Option<String>,
    known: KnownVersion,
    cursor: Cursor,
    stream: Option<WatchStream>,
    /// The delay before the next attempt; none before the first.
    backoff: Option<Backoff>,
    was_opened: bool,
    /// Counts this watch in the gauge of open, interrupted or refused watches.
    state: Option<GaugeGuard>,
    pending: Option<GaugeGuard>,
}

impl Watcher {
    pub(crate) fn new(node: &Arc<Node>, scope: Scope) -> Self {
        Self {
            node: node.clone(),
            scope,
            volume_namespace: None,
            known: KnownVersion::default(),
            cursor: Cursor::default(),
            stream: None,
            backoff: None,
            was_opened: false,
            state: None,
            pending: Some(node.api.stats.watches_pending.track()),
        }
    }

    /// A watch of one ConfigMap or Secret.
    pub(crate) fn of_volume(node: &Arc<Node>, resource: Resource, key: ObjectKey) -> Self {
        let scope = Scope::with_field(resource, "metadata.name", &key.name);
        Self { volume_namespace: Some(key.namespace), ..Self::new(node, scope) }
    }

    /// Waits for the next item.
    ///
    /// # Errors
    /// The watch could not be opened. The error has been counted, and the next call tries again
    /// after a back-off.
    pub(crate) async fn next(&mut self) -> Result<Item, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                // Boxed, so that an idle watch does not hold the memory of a request.
                match Box::pin(self.open()).await? {
                    Some(listing) => return Ok(listing),
                    None => continue,
                }
            };

            match stream.next().await.inspect(|item| self.known.observe(item)) {
                Ok(StreamItem::Event { event, object, revision }) => {
                    self.cursor.handle(WatchItem::Object(Change::Put(Bytes::new(), revision)));
                    return Ok(Item::Event(event, object, revision));
                }
                Ok(StreamItem::Bookmark { revision, initial_end }) => {
                    if self.cursor.handle(WatchItem::Bookmark { revision, initial_end }).is_some() {
                        self.pending = None;
                        return Ok(Item::Synced(revision));
                    }
                    // A plain bookmark replaces the list of an unchanged object.
                    if self.volume_namespace.is_some() {
                        self.pending = None;
                    }
                }
                Err(error) => self.handle_end(&error),
            }
        }
    }

    fn handle_end(&mut self, error: &WatchError) {
        self.stream = None;
        self.state = Some(self.node.api.stats.watches_interrupted.track());
        if *error != WatchError::Closed {
            self.fail(error);
        }
        if *error != WatchError::Closed || self.volume_namespace.is_some() {
            self.cursor.begin_anew();
        }
    }

    /// Opens the watch. Returns [`Item::Listing`] if it starts with a list.
    async fn open(&mut self) -> Result<Option<Item>, ClientError> {
        // Only the first attempt starts without a delay.
        match &mut self.backoff {
            Some(backoff) => backoff.sleep().await,
            None => self.backoff = Some(BACKOFF),
        }

        let (mut query, restarted) = self.cursor.begin(0);
        if !self.scope.selector.is_empty() {
            query = format!("{query}&{}", self.scope.selector);
        }
        if self.volume_namespace.is_some() {
            query += &self.known.begin();
        }

        let namespace = self.volume_namespace.as_deref().unwrap_or(self.scope.namespace);
        let opened = self.node.api.client.watch(self.scope.resource, namespace, &query).await;
        let mut stream = opened.inspect_err(|error| self.handle_refusal(error))?;
        stream.share_frames(&self.node.fleet.frames);
        self.stream = Some(stream);

        let stats = &self.node.api.stats;
        (self.backoff, self.state) = (Some(BACKOFF), Some(stats.watches.track()));
        if std::mem::replace(&mut self.was_opened, true) {
            match (&restarted, &self.volume_namespace) {
                (None, _) => stats.watch_resumes.increment(),
                (Some(_), None) => stats.watch_relists.increment(),
                (Some(_), Some(_)) => stats.volume_watch_relists.increment(),
            }
        }
        self.pending = restarted.is_some().then(|| stats.watches_pending.track());
        Ok(restarted.map(|_| Item::Listing))
    }

    fn handle_refusal(&mut self, error: &ClientError) {
        let code = match error {
            ClientError::Refused(status) => status.code,
            ClientError::Unknown(_) => 0,
        };
        match code {
            410 => self.cursor.begin_anew(),
            // Other clusters lack knarr's resources, and let nodes read less.
            403 | 404 if !self.was_opened => {
                (self.pending, self.state) =
                    (None, Some(self.node.api.stats.watches_refused.track()));
            }
            _ => {}
        }

        if !(code == 404 && self.scope.is_custom) {
            self.fail(error);
        }
    }

    fn fail(&self, error: &dyn std::fmt::Display) {
        self.node.api.stats.fail(&format!("watch {}", self.scope.resource), error);
    }
}
