//! Audit backends: queues audit events for the log file and the webhook. Requests never block on
//! them.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use knarr_audit_core::{Event, Origin, Policy, Trail};
use knarr_kubeconfig::Kubeconfig;
use knarr_metrics::{Family, apiserver};
use knarr_pki::PkiError;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::audit_file::AuditFile;
pub use crate::audit_file::{AuditLog, Format};
use crate::server::{Server, now, random};
use crate::webhooks::ConfiguredWebhook;

/// The queue size of each backend, in bytes. Further events are dropped and counted.
const ROOM: usize = 64 << 20;
/// As upstream: the webhook's batch size, timeout and attempts.
const BATCH: usize = 400;
const CALL: Duration = Duration::from_secs(30);
const ATTEMPTS: u32 = 5;
/// How long shutdown waits for queued events.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The audit policy and backends.
pub struct AuditConfig {
    /// Selects the audit level of each request.
    pub policy: Policy,
    /// A file, or the standard output.
    pub log: Option<AuditLog>,
    /// A webhook that receives `EventList`s.
    pub webhook: Option<AuditWebhook>,
}

/// The audit webhook backend.
pub struct AuditWebhook {
    /// The webhook's address and credentials.
    pub config: Kubeconfig,
    /// Delay before the first retry.
    pub initial_backoff: Duration,
    /// Maximum time that an event waits for its batch to fill.
    pub batch_max_wait: Duration,
}

pub(crate) struct AuditCounts {
    pub(crate) events: AtomicU64,
    /// Dropped events, by backend.
    pub(crate) errors: Family,
}

impl Default for AuditCounts {
    fn default() -> Self {
        Self { events: 0.into(), errors: Family::new(apiserver::apiserver_audit_error_total) }
    }
}

pub(crate) struct Audit {
    policy: Arc<Policy>,
    outlets: Vec<Outlet>,
    counts: Arc<AuditCounts>,
}

/// An encoded event, and its share of the queue's size.
type Item = (String, OwnedSemaphorePermit);

/// An audit backend: a size-limited queue and its consumer.
struct Outlet {
    plugin: &'static str,
    write: fn(&Event) -> String,
    room: Arc<Semaphore>,
    queue: UnboundedSender<Item>,
    /// Notified at shutdown.
    end: Arc<Notify>,
}

impl Audit {
    pub(crate) fn new(config: AuditConfig, counts: Arc<AuditCounts>) -> Result<Self, PkiError> {
        let mut outlets = Vec::new();
        if let Some(log) = config.log {
            let write = match log.format {
                Format::Json => Event::to_line,
                Format::Legacy => Event::to_legacy_line,
            };
            let path = log.path.clone();
            let file = AuditFile::open(log).map_err(|error| PkiError::Io(path, error))?;

            let (outlet, queue) = Outlet::new("log", write);
            let errors = counts.clone();
            std::thread::Builder::new()
                .name("audit-log".to_owned())
                .spawn(move || write_log(file, queue, &errors))
                .map_err(|error| PkiError::Material(error.to_string()))?;
            outlets.push(outlet);
        }

        if let Some(webhook) = config.webhook {
            let client = ConfiguredWebhook::new(&webhook.config)?;
            let (outlet, queue) = Outlet::new("webhook", Event::to_json);
            let end = outlet.end.clone();
            tokio::spawn(call_webhook(client, webhook, queue, end, counts.clone()));
            outlets.push(outlet);
        }

        Ok(Self { policy: config.policy.into(), outlets, counts })
    }

    /// Starts a request's record, with the client's audit ID if it sent one.
    pub(crate) fn trail(&self, id: &str, uri: String, agent: &str, from: Vec<IpAddr>) -> Trail {
        let id = if id.is_empty() { knarr_apiserver_core::uid(random()) } else { id.to_owned() };
        let source_ips = from.iter().map(IpAddr::to_string).collect();
        let user_agent = agent.to_owned();
        let origin = Origin { id, uri, user_agent, source_ips, received: now() };
        Trail::new(self.policy.clone(), origin)
    }

    /// Queues the trail's pending events.
    pub(crate) fn write(&self, trail: &Trail) {
        for event in trail.take() {
            self.counts.events.fetch_add(1, Ordering::Relaxed);
            for outlet in &self.outlets {
                if !outlet.send(&event) {
                    self.counts.errors.add(&[outlet.plugin], 1);
                }
            }
        }
    }

    /// Waits, with a timeout, until all queued events are written.
    pub(crate) async fn finish(&self) {
        for outlet in &self.outlets {
            outlet.end.notify_one();
            let whole_queue = outlet.room.acquire_many(ROOM as u32);
            if tokio::time::timeout(FLUSH_TIMEOUT, whole_queue).await.is_err() {
                warn!(plugin = outlet.plugin, "failed to flush the last audit events");
            }
        }
    }
}

/// A request whose response is still streaming. Dropping it logs the completion.
pub(crate) struct Open(pub(crate) Arc<Server>, pub(crate) Trail);

impl Drop for Open {
    fn drop(&mut self) {
        self.1.completed(now());
        self.0.write_audit(&self.1);
    }
}

impl Outlet {
    fn new(plugin: &'static str, write: fn(&Event) -> String) -> (Self, UnboundedReceiver<Item>) {
        let (queue, events) = mpsc::unbounded_channel();
        let room = Arc::new(Semaphore::new(ROOM));
        (Self { plugin, write, room, queue, end: Arc::default() }, events)
    }

    /// Queues an event; false if the queue is full.
    fn send(&self, event: &Event) -> bool {
        let text = (self.write)(event);
        let share = u32::try_from(text.len()).ok();
        let share = share.and_then(|size| self.room.clone().try_acquire_many_owned(size).ok());
        share.is_some_and(|share| self.queue.send((text, share)).is_ok())
    }
}

/// The log's thread: writes queued events in batches.
fn write_log(mut file: AuditFile, mut queue: UnboundedReceiver<Item>, counts: &AuditCounts) {
    while let Some(first) = queue.blocking_recv() {
        let mut batch = vec![first];
        batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(BATCH));
        if let Err(error) = batch.iter().try_for_each(|(line, _)| file.write(line)) {
            warn!(%error, "failed to write audit events; dropping them");
            counts.errors.add(&["log"], batch.len() as u64);
        }
    }
}

/// The webhook's task.
async fn call_webhook(
    client: ConfiguredWebhook,
    webhook: AuditWebhook,
    mut queue: UnboundedReceiver<Item>,
    end: Arc<Notify>,
    counts: Arc<AuditCounts>,
) {
    while let Some(batch) = next_batch(&mut queue, webhook.batch_max_wait, &end).await {
        if let Err(error) = post(&client, &webhook, &batch).await {
            warn!(%error, events = batch.len(), "failed to send audit events; dropping them");
            counts.errors.add(&["webhook"], batch.len() as u64);
        }
    }
}

/// Collects events for up to `max_wait` after the first. `None` once the queue is closed and empty.
async fn next_batch(
    queue: &mut UnboundedReceiver<Item>,
    max_wait: Duration,
    end: &Notify,
) -> Option<Vec<Item>> {
    let mut batch = vec![queue.recv().await?];
    let deadline = Instant::now() + max_wait;

    while batch.len() < BATCH {
        tokio::select! {
            biased;
            next = queue.recv() => match next {
                Some(item) => batch.push(item),
                None => break,
            },
            () = sleep_until(deadline) => break,
            () = end.notified() => break,
        }
    }
    Some(batch)
}

async fn post(
    client: &ConfiguredWebhook,
    webhook: &AuditWebhook,
    batch: &[Item],
) -> Result<(), String> {
    let items: Vec<&str> = batch.iter().map(|(event, _)| event.as_str()).collect();
    let head = r#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
    let body = bytes::Bytes::from(format!("{head}{}]}}", items.join(",")));

    let mut backoff = webhook.initial_backoff;
    for attempt in 1.. {
        match client.post(body.clone(), CALL).await {
            Ok(_) => break,
            Err(error) if attempt == ATTEMPTS => return Err(error),
            Err(_) => tokio::time::sleep(backoff).await,
        }
        backoff = backoff.mul_f32(1.5);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closed_queue_ends_the_batch() {
        let (sender, mut queue) = mpsc::unbounded_channel();
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().expect("a free permit");
        sender.send(("event".to_owned(), permit)).expect("an open queue");
        drop(sender);

        let end = Notify::new();
        let batch = tokio::time::timeout(FLUSH_TIMEOUT, next_batch(&mut queue, CALL, &end)).await;
        assert_eq!(batch.expect("no wait").map(|batch| batch.len()), Some(1));
        assert!(next_batch(&mut queue, CALL, &end).await.is_none());
    }
}
