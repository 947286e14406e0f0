//! A watch that resumes from its last resourceVersion.
//!
//! It follows the protocol of `knarr_informer::reflect`, with the same [`Cursor`]. It differs in
//! needing no task or channel and in counting resumes and relists.

use knarr_client::{ClientError, EventType, StreamItem, WatchError, WatchStream};
use knarr_informer::Scope;
use knarr_reconcile_core::{Change, Cursor, WatchItem};

use crate::api::Backoff;
use crate::node::Node;
use crate::stats::GaugeGuard;

/// One watch of a node.
pub(crate) struct Watcher<'a> {
    node: &'a Node,
    scope: Scope,
    cursor: Cursor,
    stream: Option<(WatchStream, GaugeGuard)>,
    /// The delay before the next attempt; none before the first.
    backoff: Option<Backoff>,
    was_opened: bool,
    pending: Option<GaugeGuard>,
}

impl<'a> Watcher<'a> {
    pub(crate) fn new(node: &'a Node, scope: Scope) -> Self {
        Self {
            node,
            scope,
            cursor: Cursor::default(),
            stream: None,
            backoff: None,
            was_opened: false,
            pending: Some(node.api.stats.watches_pending.track()),
        }
    }

    /// Waits for the next change.
    ///
    /// # Errors
    /// The watch could not be opened. The error has been counted, and the next call tries again
    /// after a back-off.
    pub(crate) async fn next(&mut self) -> Result<Change, ClientError> {
        loop {
            let Some((stream, _)) = &mut self.stream else {
                // Boxed, so that an idle watch does not hold the memory of a request.
                match Box::pin(self.open()).await? {
                    Some(restarted) => return Ok(restarted),
                    None => continue,
                }
            };
            match stream.next().await {
                Ok(item) => {
                    if let Some(change) = self.handle(item) {
                        return Ok(change);
                    }
                }
                Err(WatchError::Closed) => self.stream = None,
                Err(error) => {
                    self.fail(&error);
                    self.cursor.begin_anew();
                    self.stream = None;
                }
            }
        }
    }

    fn handle(&mut self, item: StreamItem) -> Option<Change> {
        self.backoff = Some(self.node.api.backoff());
        let change = self.cursor.handle(match item {
            StreamItem::Event { event: EventType::Deleted, object, revision } => {
                WatchItem::Object(Change::Deleted(object, revision))
            }
            StreamItem::Event { object, revision, .. } => {
                WatchItem::Object(Change::Put(object, revision))
            }
            StreamItem::Bookmark { revision, initial_end } => {
                WatchItem::Bookmark { revision, initial_end }
            }
        });
        if let Some(Change::Synced(_)) = change {
            self.pending = None;
        }
        change
    }

    /// Opens the watch. Returns [`Change::Restarted`] if it starts with a list.
    async fn open(&mut self) -> Result<Option<Change>, ClientError> {
        let api = &self.node.api;
        match &mut self.backoff {
            Some(backoff) => backoff.sleep().await,
            None => self.backoff = Some(api.backoff()),
        }
        let (query, restarted) = self.cursor.begin(0);
        let query = format!("{query}&{}", self.scope.selector);
        let opened = api.client.watch(self.scope.resource, "", &query).await;
        let stream = opened.inspect_err(|error| self.handle_refusal(error))?;
        self.stream = Some((stream, api.stats.watches.track()));
        match (std::mem::replace(&mut self.was_opened, true), &restarted) {
            (true, Some(_)) => api.stats.watch_relists.increment(),
            (true, None) => api.stats.watch_resumes.increment(),
            (false, _) => {}
        }
        Ok(restarted)
    }

    fn handle_refusal(&mut self, error: &ClientError) {
        if matches!(error, ClientError::Refused(status) if status.code == 410) {
            self.cursor.begin_anew();
        }
        self.fail(error);
    }

    fn fail(&self, error: &dyn std::fmt::Display) {
        self.node.api.stats.fail(&format!("watch {}", self.scope.resource), error);
    }
}
