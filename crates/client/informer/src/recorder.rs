//! The Event recorder. Events are written asynchronously, so recording one never blocks.
//!
//! [`EventCorrelator`] decides which are written, and how. Several are written concurrently, but
//! never the same Event twice at once: of the updates that arrive during a write, only the last is
//! kept.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError};
use knarr_reconcile_core::{Event, EventCorrelator, EventSource, Recording};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::{debug, warn};

use crate::now;

/// Queue length, enough for a large backlog of Pods. Further Events are dropped; upstream drops
/// them beyond 1,000.
const MAX_EVENTS: usize = 1 << 16;
/// Dropped Events per log line.
const WARN_EVERY: u64 = 1000;
/// The maximum number of concurrent Event writes.
const MAX_REQUESTS: usize = 16;
/// Attempts to write an Event while the server is unreachable, and the delay between them.
const MAX_TRIES: usize = 12;
const RETRY: Duration = Duration::from_secs(10);
/// How long shutdown waits for queued Events.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

struct QueuedEvent {
    client: Client,
    source: EventSource,
    event: Event,
    form: Form,
}

enum Form {
    Plain,
    Annotated(BTreeMap<String, String>),
    Progress,
}

impl QueuedEvent {
    fn correlate(&self, correlator: &mut EventCorrelator) -> Option<Recording> {
        let Self { source, event, form, .. } = self;
        let mut recording = match form {
            Form::Progress => correlator.correlate_progress(source, event, now()),
            Form::Plain | Form::Annotated(_) => correlator.correlate(source, event, now())?,
        };
        if let Form::Annotated(annotations) = form {
            recording.event["metadata"]["annotations"] = annotations.clone().into_iter().collect();
        }
        Some(recording)
    }
}

/// Records Events; clones share the queue.
#[derive(Clone)]
pub struct Recorder {
    queue: mpsc::Sender<QueuedEvent>,
    dropped: Arc<AtomicU64>,
}

/// The task that writes the Events of a [`Recorder`]; it stops when dropped.
pub struct RecorderTask(JoinSet<()>);

impl Recorder {
    /// A recorder, and the task behind it.
    pub fn start() -> (Self, RecorderTask) {
        let (send, events) = mpsc::channel(MAX_EVENTS);
        let mut task = JoinSet::new();
        task.spawn(write_all(events));
        (Self { queue: send, dropped: Arc::default() }, RecorderTask(task))
    }

    /// Queues an Event to be written with this client. Never blocks.
    pub fn record(&self, client: &Client, source: EventSource, event: Event) {
        self.enqueue(QueuedEvent { client: client.clone(), source, event, form: Form::Plain });
    }

    /// As [`Recorder::record`], with annotations on the Event.
    pub fn record_annotated(
        &self,
        client: &Client,
        source: EventSource,
        event: Event,
        annotations: BTreeMap<String, String>,
    ) {
        let form = Form::Annotated(annotations);
        self.enqueue(QueuedEvent { client: client.clone(), source, event, form });
    }

    /// As [`Recorder::record`], for a [progress report](EventCorrelator::correlate_progress).
    pub fn record_progress(&self, client: &Client, source: EventSource, event: Event) {
        self.enqueue(QueuedEvent { client: client.clone(), source, event, form: Form::Progress });
    }

    fn enqueue(&self, event: QueuedEvent) {
        if let Err(error) = self.queue.try_send(event) {
            let total = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
            if total % WARN_EVERY == 1 {
                warn!(%error, total, "event queue is full; dropping events");
            }
        }
    }
}

impl RecorderTask {
    /// Flushes the queued Events, within the shutdown timeout. All clones of the recorder must have
    /// been dropped.
    pub async fn finish(mut self) {
        if tokio::time::timeout(STOP_TIMEOUT, self.0.join_next()).await.is_err() {
            warn!("failed to flush the last events: the API server is unreachable");
        }
    }
}

/// Events being written, each with the update that arrived since.
type InProgress = BTreeMap<ObjectKey, Option<(Client, Recording)>>;

async fn write_all(mut events: mpsc::Receiver<QueuedEvent>) {
    let mut correlator = EventCorrelator::default();
    let mut requests: JoinSet<ObjectKey> = JoinSet::new();
    // One request at a time per Event. Only its latest update waits for that request.
    let mut in_progress = InProgress::new();
    let mut is_open = true;

    while is_open || !requests.is_empty() {
        tokio::select! {
            event = events.recv(), if is_open && requests.len() < MAX_REQUESTS => {
                let Some(event) = event else {
                    is_open = false;
                    continue;
                };
                let Some(recording) = event.correlate(&mut correlator) else { continue };
                let client = event.client;
                match in_progress.get_mut(&recording.object) {
                    Some(next) => *next = Some((client, recording)),
                    None => start_write(&mut in_progress, &mut requests, client, recording),
                }
            }
            Some(done) = requests.join_next() => {
                let object = done.expect("a request does not panic");
                if let Some(Some((client, recording))) = in_progress.remove(&object) {
                    start_write(&mut in_progress, &mut requests, client, recording);
                }
            }
        }
    }
}

fn start_write(
    in_progress: &mut InProgress,
    requests: &mut JoinSet<ObjectKey>,
    client: Client,
    recording: Recording,
) {
    in_progress.insert(recording.object.clone(), None);
    requests.spawn(async move {
        write(&client, &recording).await;
        recording.object
    });
}

/// Writes one Event. A refused Event is not retried.
async fn write(client: &Client, recording: &Recording) {
    let object = &recording.object;
    for _ in 0..MAX_TRIES {
        let mut response = client.request_unparsed(&recording.request()).await;
        if response.as_ref().is_err_and(|error| error.is(Reason::NotFound)) {
            response = client.request_unparsed(&recording.creation()).await;
        }

        match response {
            Ok(_) => return,
            Err(ClientError::Unknown(cause)) => {
                debug!(%object, why = cause, "failed to write an event; will retry")
            }
            Err(error) => return debug!(%object, %error, "event was rejected"),
        }
        tokio::time::sleep(RETRY).await;
    }
    warn!(%object, "dropping an event: the API server is unreachable");
}
