//! Writes the ConfigMap that records the owner of each hostname.

use std::time::Duration;

use knarr_api_core::{ApiRequest, Reason};
use knarr_client::Client;
use knarr_gateway_core::Model;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

use crate::KeyPair;

/// The delay before each write. It batches changes, and gives a claim that another gateway has
/// recorded time to arrive, so that it is not mistaken for a released one.
const DELAY: Duration = Duration::from_secs(1);

/// The next write of the record.
pub(crate) struct Recorder {
    client: Client,
    /// At most one write is in flight.
    writes: JoinSet<()>,
    due: Option<Instant>,
}

impl Recorder {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, writes: JoinSet::new(), due: None }
    }

    /// Waits for one event and handles it. Cancel safe.
    pub(crate) async fn next(&mut self, model: &mut Model<KeyPair>) {
        let now = knarr_os::clock::now();
        let is_wanted = self.writes.is_empty() && model.has_unrecorded_claims(now);
        self.due = is_wanted.then(|| self.due.unwrap_or_else(|| Instant::now() + DELAY));
        let hold_end = model.next_hold_end().filter(|end| *end > now);
        let until_hold_end = hold_end.map(|end| end.duration_since(now).unsigned_abs());

        tokio::select! {
            () = tokio::time::sleep(until_hold_end.unwrap_or_default()), if hold_end.is_some() => {}
            Some(_) = self.writes.join_next() => {}
            () = tokio::time::sleep_until(self.due.unwrap_or_else(Instant::now)), if is_wanted => {
                self.due = None;
                if let Some(request) = model.record(knarr_os::clock::now()) {
                    self.writes.spawn(write(self.client.clone(), request));
                }
            }
            else => std::future::pending().await,
        }
    }
}

async fn write(client: Client, request: ApiRequest) {
    match client.request(&request).await {
        // Another gateway wrote it first.
        Err(error) if error.is(Reason::Conflict) || error.is(Reason::AlreadyExists) => {}
        Err(error) => warn!(%error, "failed to write the hostname claims; will retry"),
        Ok(_) => {}
    }
}
