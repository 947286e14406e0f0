//! The scheduler's event loop (kube-scheduler): watches Pods, Nodes and the objects that select
//! them, and sends each binding as a separate request.
//!
//! Scheduling runs on its own thread, so that a long search for nodes and a busy API server do not
//! delay each other. The decisions are in `knarr_scheduler_core`.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::IoError;
use knarr_api_core::{Features, Reason, Resource};
use knarr_client::{Client, ClientError, PatchType};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Change, EventSource};
use knarr_scheduler_core::{
    Action, BindingOutcome, Configuration, DEFAULT_SCHEDULER, Event, EventKind, ExtenderCall, Kind,
    PodRef, PreBindRequest, Scheduler, Verb,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{debug, error, warn};

use crate::extenders::Extenders;
use crate::metrics::{Figures, Gauges, declare_attempts, record_incoming_pods, record_intervals};
use crate::taint_rules::reflect_taint_rules;
use crate::{MAX_ITEMS, drained, now, seed, sleep_until};
use knarr_informer::Recorder;
use knarr_informer::{Restart, Scope, reflect};

const PODS: Resource = Kind::Pod.resource();
/// The most concurrent requests, mostly bindings.
const MAX_REQUESTS: usize = 64;
/// The pause after a panic.
const AFTER_PANIC: Duration = Duration::from_secs(10);
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(5);

type Items = mpsc::Receiver<(Resource, Change)>;

/// The result of a request.
enum Answer {
    Binding(PodRef, BindingOutcome),
    /// On failure, the remaining requests and the error.
    PreBind(PodRef, Result<(), (Vec<PreBindRequest>, ClientError)>),
    /// The Pod and its revision, if it exists.
    Read(PodRef, Option<(Vec<u8>, u64)>),
    Status(PodRef, Result<(), ClientError>),
    Preemption(PodRef, Result<(), ClientError>),
    Extender(ExtenderCall, Result<Value, IoError>),
}

/// Runs the scheduler until `drain` is signalled. Requests in flight are abandoned; the next leader
/// schedules those Pods again.
pub async fn run_scheduler(
    client: Client,
    configuration: Configuration,
    gauges: Arc<Gauges>,
    mut drain: watch::Receiver<bool>,
) {
    let (recorder, recording) = Recorder::start();
    let extenders = Extenders::new(&configuration.extenders);
    declare_attempts();
    if configuration.has_ineffective_shape() {
        warn!("the shape of VolumeBinding has no effect; enable the gate StorageCapacityScoring");
    }

    while !*drain.borrow() {
        let (send, items) = mpsc::channel(MAX_ITEMS);
        let mut helpers = JoinSet::new();
        for kind in Kind::watched(configuration.features) {
            let client = client.clone();
            let send = send.clone();
            if kind == Kind::DeviceTaintRule {
                helpers.spawn(reflect_taint_rules(client, send));
            } else {
                let scope = Scope::all(kind.resource());
                helpers.spawn(reflect(client, scope, Arc::<Restart>::default(), send));
            }
        }

        let recorder = recorder.clone();
        let event_loop = SchedulerLoop {
            client: client.clone(),
            recorder,
            extenders: extenders.clone(),
            requests: JoinSet::new(),
        };
        let scheduler = Scheduler::new(configuration.clone(), seed());
        let figures = gauges.clone();
        let stop = drain.clone();

        // Dropping `helpers` closes `items`, which ends the thread even if this future is dropped.
        let thread =
            move || Handle::current().block_on(event_loop.run(scheduler, items, &figures, stop));
        let ended = tokio::task::spawn_blocking(thread).await;
        gauges.set(None);

        if let Err(panic) = ended {
            error!(%panic, "the scheduler panicked; restarting it");
            tokio::select! {
                () = tokio::time::sleep(AFTER_PANIC) => {}
                () = drained(&mut drain) => {}
            }
        }
    }

    drop(recorder);
    recording.finish().await;
}

struct SchedulerLoop {
    client: Client,
    recorder: Recorder,
    extenders: Extenders,
    requests: JoinSet<Answer>,
}

impl SchedulerLoop {
    async fn run(
        mut self,
        mut scheduler: Scheduler,
        mut items: Items,
        gauges: &Gauges,
        mut drain: watch::Receiver<bool>,
    ) {
        loop {
            while self.requests.len() < MAX_REQUESTS
                && let Some(action) = scheduler.poll(now())
            {
                record_intervals(&mut scheduler);
                self.execute(action);
            }

            record_intervals(&mut scheduler);
            record_incoming_pods(&mut scheduler);
            gauges.set(Some(Figures::Scheduler(scheduler.pending(), scheduler.attempts())));

            let deadline = scheduler.deadline();
            tokio::select! {
                () = drained(&mut drain) => return,
                Some(answer) = self.requests.join_next() => {
                    handle_answer(&mut scheduler, answer.expect("a request does not panic"));
                    while let Some(answer) = self.requests.try_join_next() {
                        handle_answer(&mut scheduler, answer.expect("a request does not panic"));
                    }
                }
                item = items.recv() => {
                    let Some((resource, change)) = item else { return };
                    take_item(&mut scheduler, resource, &change);
                    while let Ok((resource, change)) = items.try_recv() {
                        take_item(&mut scheduler, resource, &change);
                    }
                }
                () = sleep_until(deadline), if deadline.is_some() => {}
            }
        }
    }

    fn execute(&mut self, action: Action) {
        let client = self.client.clone();
        match action {
            Action::Bind(pod, binding) => {
                self.requests.spawn(bind(client, pod, binding));
            }
            Action::PreBind(pod, requests) => {
                self.requests.spawn(pre_bind(client, pod, requests));
            }
            Action::Read(pod) => {
                self.requests.spawn(read(client, pod));
            }
            Action::PatchStatus(pod, patch) => {
                self.requests.spawn(async move {
                    let kind = PatchType::Strategic;
                    let answer = client.patch(PODS, &pod.key, "status", kind, &patch).await;
                    Answer::Status(pod, answer.map(drop))
                });
            }
            Action::Preempt(pod, patch) => {
                self.requests.spawn(preempt(client, pod, patch));
            }
            Action::Extend(call) => {
                let extenders = self.extenders.clone();
                self.requests.spawn(async move {
                    let answer = extenders.ask(&client, &call).await.map_err(IoError);
                    Answer::Extender(call, answer)
                });
            }
            Action::Record(event) => {
                let source = EventSource { component: DEFAULT_SCHEDULER, host: String::new() };
                self.recorder.record(&client, source, as_reported(event));
            }
        }
    }
}

async fn bind(client: Client, pod: PodRef, binding: Value) -> Answer {
    debug!(pod = %pod.key, node = binding["target"]["name"].as_str(), "planned binding");

    let outcome = match client.create_sub(PODS, &pod.key, "binding", &binding).await {
        Ok(_) => BindingOutcome::Bound,
        Err(ClientError::Unknown(why)) => {
            warn!(pod = %pod.key, why, "binding outcome is unknown");
            BindingOutcome::Unknown
        }
        Err(error) => {
            if error.is(Reason::NotFound) || error.is(Reason::Conflict) {
                debug!(pod = %pod.key, %error, "binding conflicted with a newer change");
            } else {
                warn!(pod = %pod.key, %error, "binding refused");
            }
            BindingOutcome::Refused(error.to_string())
        }
    };
    Answer::Binding(pod, outcome)
}

/// Binds a Pod's volume claims and allocates its resource claims.
async fn pre_bind(client: Client, pod: PodRef, requests: Vec<PreBindRequest>) -> Answer {
    for (index, request) in requests.iter().enumerate() {
        let PreBindRequest { verb, kind, key, subresource, body } = request;
        let resource = kind.resource();
        let patch_type = PatchType::Strategic;
        let answer = match verb {
            Verb::Create => client.create(resource, &key.namespace, body).await,
            Verb::Delete => client.delete(resource, key, body).await,
            Verb::Patch => client.patch(resource, key, subresource, patch_type, body).await,
        };
        if let Err(error) = answer {
            return Answer::PreBind(pod, Err((requests[index..].to_vec(), error)));
        }
    }
    Answer::PreBind(pod, Ok(()))
}

async fn preempt(client: Client, pod: PodRef, patch: Value) -> Answer {
    let options = json!({"preconditions": {"uid": pod.uid}});
    let outcome = match client.patch(PODS, &pod.key, "status", PatchType::Strategic, &patch).await {
        Ok(_) => client.delete(PODS, &pod.key, &options).await.map(drop),
        Err(error) => Err(error),
    };
    let gone = outcome.as_ref().is_err_and(|error| error.is(Reason::NotFound));
    Answer::Preemption(pod, if gone { Ok(()) } else { outcome })
}

/// Reads a Pod, retrying without limit, since the next step depends on it.
async fn read(client: Client, pod: PodRef) -> Answer {
    let mut wait = FIRST_RETRY;
    loop {
        match client.get(PODS, &pod.key).await {
            Ok(tree) => {
                let revision = tree["metadata"]["resourceVersion"].as_str();
                let revision = revision.and_then(|text| text.parse().ok()).unwrap_or(0);
                let bytes = serde_json::to_vec(&tree).expect("a tree has a JSON form");
                return Answer::Read(pod, Some((bytes, revision)));
            }
            Err(error) if error.is(Reason::NotFound) => return Answer::Read(pod, None),
            Err(error) => {
                warn!(
                    pod = %pod.key,
                    %error,
                    "failed to get a Pod after a binding with unknown outcome"
                );
                tokio::time::sleep(wait).await;
                wait = (wait * 2).min(LAST_RETRY);
            }
        }
    }
}

fn handle_answer(scheduler: &mut Scheduler, answer: Answer) {
    match answer {
        Answer::Binding(pod, outcome) => scheduler.handle_binding(&pod, outcome, now()),
        Answer::PreBind(_, Ok(())) => {}
        Answer::PreBind(pod, Err((remaining, error))) => {
            if error.is(Reason::Conflict) {
                debug!(pod = %pod.key, %error, "binding a Pod's claims conflicted with a change");
            } else {
                warn!(pod = %pod.key, %error, "failed to bind a Pod's claims");
            }
            scheduler.handle_pre_bind_failed(&pod, &remaining, &error, now());
        }
        Answer::Extender(call, answer) => {
            if let Err(why) = &answer {
                warn!(why = why.0, "scheduler extender failed");
            }
            scheduler.handle_extender(&call, answer, now());
        }
        Answer::Read(pod, found) => {
            let found = found.as_ref().map(|(bytes, revision)| (&**bytes, *revision));
            scheduler.handle_read(&pod, found, now());
        }
        Answer::Status(pod, Err(error)) => {
            debug!(pod = %pod.key, %error, "failed to update a Pod's condition");
            scheduler.handle_status_lost(&pod);
        }
        Answer::Status(_, Ok(())) => {}
        Answer::Preemption(pod, Ok(())) => scheduler.handle_preempted(&pod),
        Answer::Preemption(pod, Err(error)) => {
            warn!(pod = %pod.key, %error, "failed to delete a preempted Pod");
            scheduler.handle_preemption_failed(&pod, now());
        }
    }
}

fn take_item(scheduler: &mut Scheduler, resource: Resource, change: &Change) {
    let mut kinds = Kind::watched(Features::ALL);
    let kind = kinds.find(|kind| kind.resource().plural == resource.plural);
    let kind = kind.expect("only these are watched");

    match change {
        Change::Restarted(_) => scheduler.handle_restarted(kind),
        Change::Synced(_) => scheduler.handle_synced(kind),
        Change::Put(bytes, revision) => scheduler.handle_put(kind, bytes, *revision),
        Change::Deleted(bytes, _) => scheduler.handle_deleted(kind, bytes),
    }
}

fn as_reported(event: Event) -> knarr_reconcile_core::Event {
    let PodRef { key, uid, revision } = event.pod;
    knarr_reconcile_core::Event {
        kind: match event.kind {
            EventKind::Normal => knarr_reconcile_core::EventKind::Normal,
            EventKind::Warning => knarr_reconcile_core::EventKind::Warning,
        },
        reason: event.reason.into(),
        message: event.message,
        regarding: json!({"apiVersion": "v1", "kind": "Pod", "name": key.name,
            "namespace": key.namespace, "uid": uid, "resourceVersion": revision.to_string()}),
    }
}
