//! Fills the log of a group from the store.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use knarr_api_core::EventType;
use knarr_apiserver_core::{WatchSpec, coalesce_updates};
use knarr_client::compression;
use knarr_mvcc_core::Event;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::log::{Entry, Log, Run};
use super::{Format, Group, IDLE, MIN_WATCHES};
use crate::http::FRAME;
use crate::server::{Server, now};
use crate::watcher::observe;

/// The pause per watch after a delivery, so that the events of a busy range share a write. A write
/// takes a small part of it, which leaves the CPU to the controllers that cause the events.
const PAUSE_PER_WATCH: Duration = Duration::from_micros(200);
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The size limit of a log. It grows with the watches, so a client cannot multiply it by opening
/// many small groups.
pub(super) const BYTES_PER_WATCH: usize = FRAME;
const MAX_BYTES: usize = 64 << 20;
/// Shorter runs of events are not worth compressing.
const MIN_COMPRESSED: usize = 2 << 10;

pub(super) struct Reader {
    pub(super) server: Arc<Server>,
    pub(super) spec: WatchSpec,
    pub(super) format: Format,
    pub(super) group: Weak<Group>,
    pub(super) log: Arc<watch::Sender<Log>>,
}

impl Reader {
    /// Runs until the log is unused or the group is small. It also ends at any error, which each
    /// watch then meets in its own read.
    pub(super) async fn run(self) -> Option<()> {
        let store = self.server.store();
        let mut changes = store.watch(self.spec.range.clone(), self.log.borrow().position);
        let mut check_at = Instant::now() + IDLE;

        while let watches @ MIN_WATCHES.. = self.group.strong_count() {
            let backlog_end = store.durable();
            let entries = match timeout_at(check_at, changes.next()).await {
                Ok(batch) => self.encode(batch.ok()?.events).await?,
                Err(_idle) => Vec::new(),
            };

            // A check also wakes the watches, whose cursors must stay ahead of compaction.
            let is_check_due = Instant::now() >= check_at;
            let has_events = !entries.is_empty();
            let is_behind = changes.progress() < backlog_end;
            self.log.send_if_modified(|log| {
                log.append(entries, changes.progress());
                log.truncate(MAX_BYTES.min(watches * BYTES_PER_WATCH));
                log.is_behind = is_behind;
                has_events || is_check_due
            });
            if has_events || is_check_due {
                check_at = Instant::now() + IDLE;
            }
            if is_check_due && !self.log.borrow().was_read.swap(false, Relaxed) && !has_events {
                break;
            }

            // A backlog of several batches is read without a pause.
            match has_events && !is_behind {
                true => sleep(MAX_PAUSE.min(PAUSE_PER_WATCH * watches as u32)).await,
                false => tokio::task::yield_now().await,
            }
        }
        Some(())
    }

    pub(super) async fn encode(&self, mut changes: Vec<Event>) -> Option<Vec<Entry>> {
        self.server.decrypt(&mut changes);
        if self.spec.allows_coalescing {
            coalesce_updates(&mut changes);
        }
        let observed = observe(&self.server, &self.spec, &mut changes).await.ok()?;
        // The log must not pass an unreadable change.
        if !changes.is_empty() {
            return None;
        }

        let schema = self.server.views().schema.clone();
        let mut entries = Vec::from_iter(observed.iter().map(|seen| {
            let mut json = Vec::new();
            self.spec.encode(seen, now(), &mut json);
            Entry {
                revision: seen.revision,
                event: self.format.encoding.event(&schema, &json),
                is_update: seen.event == EventType::Modified,
                run: None,
            }
        }));

        if self.format.is_compressed {
            compress(&mut entries);
        }
        Some(entries)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.log.send_modify(Log::end);
    }
}

/// Divides entries into runs that fit a compressed frame.
fn compress(mut entries: &mut [Entry]) {
    while !entries.is_empty() {
        let mut expanded = 0;
        let fits = |entry: &&Entry| {
            expanded += entry.event.len();
            expanded <= compression::MAX_EXPANDED
        };
        let events = entries.iter().take_while(fits).count().max(1);
        let (run, rest) = entries.split_at_mut(events);

        let text = Vec::from_iter(run.iter().map(|entry| &entry.event[..])).concat();
        if text.len() >= MIN_COMPRESSED {
            let frame = compression::compress(&text);
            run[0].run = frame.map(|frame| Run { frame, events, expanded: text.len() });
        }
        entries = rest;
    }
}
