//! Writes object statuses with bounded concurrency. Pending updates for one object are coalesced to
//! the latest.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use knarr_api_core::Reason;
use knarr_client::{Client, ClientError, is_transient};
use knarr_gateway_core::StatusUpdate;
use knarr_informer::{Recorder, RecorderTask};
use knarr_reconcile_core::EventSource;
use tokio::task::{Id, JoinSet};
use tracing::debug;

/// The maximum number of concurrent status writes.
const MAX_REQUESTS: usize = 8;
/// The delay after a transient failure.
const RETRY: Duration = Duration::from_secs(1);

/// The pending writes by path. One runs at a time per path, so that a retry cannot overwrite a
/// newer status.
#[derive(Debug)]
struct PendingWrites<T> {
    waiting: BTreeMap<String, T>,
    written: BTreeSet<String>,
}

impl<T> PendingWrites<T> {
    fn next(&mut self) -> Option<(String, T)> {
        let path = self.waiting.keys().find(|path| !self.written.contains(*path))?.clone();
        self.written.insert(path.clone());
        self.waiting.remove_entry(&path)
    }

    /// Finishes a write, and requeues `again` unless a newer one is waiting.
    fn finish(&mut self, path: String, again: Option<T>) {
        self.written.remove(&path);
        if let Some(again) = again {
            self.waiting.entry(path).or_insert(again);
        }
    }
}

pub(crate) struct Statuses {
    client: Client,
    recorder: Recorder,
    _recording: RecorderTask,
    waiting: PendingWrites<StatusUpdate>,
    requests: JoinSet<Option<StatusUpdate>>,
    paths: HashMap<Id, String>,
}

impl Statuses {
    pub(crate) fn new(client: Client) -> Self {
        let waiting = PendingWrites { waiting: BTreeMap::new(), written: BTreeSet::new() };
        let (recorder, _recording) = Recorder::start();
        Self {
            client,
            recorder,
            _recording,
            waiting,
            requests: JoinSet::new(),
            paths: HashMap::new(),
        }
    }

    /// Queues status updates.
    pub(crate) fn write(&mut self, updates: Vec<StatusUpdate>) {
        let path = |update: &StatusUpdate| update.resource.object_path(&update.object, "");
        self.waiting.waiting.extend(updates.into_iter().map(|update| (path(&update), update)));
        while self.requests.len() < MAX_REQUESTS
            && let Some((path, update)) = self.waiting.next()
        {
            let request =
                self.requests.spawn(write(self.client.clone(), self.recorder.clone(), update));
            self.paths.insert(request.id(), path);
        }
    }

    /// Waits for one write to finish, and starts the next.
    pub(crate) async fn next(&mut self) {
        let Some(done) = self.requests.join_next_with_id().await else {
            return std::future::pending().await;
        };
        let (id, again) = done.unwrap_or_else(|error| (error.id(), None));
        if let Some(path) = self.paths.remove(&id) {
            self.waiting.finish(path, again);
        }
        self.write(Vec::new());
    }
}

/// Merges a status into the live object. Returns the update if it must be retried.
async fn write(client: Client, recorder: Recorder, update: StatusUpdate) -> Option<StatusUpdate> {
    let attempt = async {
        let live = client.get(update.resource, &update.object).await?;
        if let Some(request) = update.request(&live, &now()) {
            client.request(&request).await?;
        }
        for event in update.events(&live) {
            let source = EventSource { component: "gateway", host: String::new() };
            recorder.record(&client, source, event);
        }
        Ok::<_, ClientError>(())
    };

    match attempt.await {
        Ok(()) => None,
        Err(error) if error.is(Reason::Conflict) => Some(update),
        Err(error) if is_transient(&error) => {
            debug!(?update, %error, "failed to update a status; will retry");
            tokio::time::sleep(RETRY).await;
            Some(update)
        }
        Err(error) => {
            debug!(?update, %error, "status update was rejected");
            None
        }
    }
}

/// The time, to the second.
fn now() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_second(since.as_secs().cast_signed()).unwrap_or_default().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_retry_does_not_replace_a_newer_status() {
        let by_path = |pairs: &[(&str, u8)]| -> BTreeMap<String, u8> {
            pairs.iter().map(|(path, status)| ((*path).to_owned(), *status)).collect()
        };

        let mut statuses =
            PendingWrites { waiting: by_path(&[("a", 1)]), written: BTreeSet::new() };
        let (path, first) = statuses.next().unwrap();
        statuses.waiting.extend(by_path(&[("a", 2), ("b", 1)]));
        assert_eq!(statuses.next(), Some(("b".to_owned(), 1)));
        assert_eq!(statuses.next(), None, "the first is still being written");

        statuses.finish(path, Some(first));
        assert_eq!(statuses.next(), Some(("a".to_owned(), 2)));
        statuses.finish("a".to_owned(), Some(2));
        assert_eq!(statuses.next(), Some(("a".to_owned(), 2)));
    }
}
