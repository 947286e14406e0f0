//! The controller manager (kube-controller-manager): runs controllers against watches and executes
//! their plans. Also runs the scheduler ([`run_scheduler`]), which has its own loop and thread.
//!
//! One [`run`] is one control loop: it watches the resources that its controllers declare, feeds
//! the engine, executes plans with bounded concurrency, and sleeps until the next event or the
//! engine's next deadline. It makes no decisions about objects.

mod call_limits;
mod debug_log;
mod discovery;
mod execute;
mod extenders;
mod leader_election;
mod metrics;
mod scheduler;
mod taint_rules;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_client::Client;
use knarr_informer::{Recorder, Restart, Scope, now, reflect};
use knarr_pki::Signer;
use knarr_reconcile_core::{
    Change, Config, Controller, DEFINITIONS, Engine, Guard, Outcome, WorkItem, is_optional,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::Instrument as _;

use call_limits::Callees;
use execute::PlanExecutor;
use metrics::QueueTimer;

pub use leader_election::{Lease, LeaseTiming, Peers, SERVER_PREFIX, lead};
pub use metrics::{Figures, Gauges};
pub use scheduler::run_scheduler;

/// The maximum number of plans executed concurrently.
const MAX_JOBS: usize = 64;
/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;
/// How long the engine may process watch events before it yields to other tasks on its thread.
const MAX_BATCH_TIME: Duration = Duration::from_millis(5);

/// The inputs of a control loop.
pub struct ControllerManager {
    /// The controllers to run.
    pub controllers: Vec<Controller>,
    /// The client used for watches.
    pub watcher: Client,
    /// The controllers' configuration.
    pub config: Config,
    /// The CA for controllers that sign certificates.
    pub signer: Option<Arc<Signer>>,
    /// A client for a controller's user.
    pub client_of: Box<dyn Fn(&str) -> Client + Send>,
    /// Receives the loop's metrics while it runs.
    pub gauges: Arc<Gauges>,
}

/// Waits for the shutdown signal.
pub(crate) async fn drained(drain: &mut watch::Receiver<bool>) {
    drain.wait_for(|drain| *drain).await.ok();
}

fn seed() -> u64 {
    let mut seed = [0; 8];
    getrandom::fill(&mut seed).expect("the kernel gives randomness");
    u64::from_le_bytes(seed)
}

/// Catches a controller's panic. The panic hook logs it, and no state that the function may have
/// changed is used afterwards.
const GUARD: Guard =
    |function| std::panic::catch_unwind(std::panic::AssertUnwindSafe(function)).is_ok();

/// Runs the controllers until `drain` is signalled. Writes in flight are completed.
pub async fn run(manager: ControllerManager, mut drain: watch::Receiver<bool>) {
    let mut engine = Engine::new(manager.controllers, manager.config)
        .with_guard(GUARD)
        .with_observer(debug_log::observer())
        .with_resync();

    let (change_sender, mut changes) = mpsc::channel::<(Resource, Change)>(MAX_ITEMS);
    let mut apis = watch::channel(Vec::new()).1;
    let mut discovery = JoinSet::new();
    if engine.watches_every_kind() {
        apis = discovery::start(&manager.watcher, &mut discovery).await;
        engine.discover(&apis.borrow());
    }

    let mut reflectors =
        Reflectors { client: manager.watcher, send: change_sender, by_resource: BTreeMap::new() };
    reflectors.follow(&engine);

    let (recorder, recording) = Recorder::start();
    let executors =
        plan_executors(&engine, &*manager.client_of, &reflectors.client, manager.signer, recorder);

    let mut jobs: JoinSet<(WorkItem, Outcome)> = JoinSet::new();
    // Jobs that call something other than the API server. Each callee has its own limit.
    let mut calls: JoinSet<(WorkItem, Outcome)> = JoinSet::new();
    let mut timers: Vec<_> = executors.iter().map(|_| QueueTimer::default()).collect();

    loop {
        let woke = Instant::now();
        start_jobs(&mut engine, &executors, &mut jobs, &mut calls);
        let queues = engine.queue_stats();
        timers.iter_mut().zip(&queues).for_each(|(timer, queue)| timer.update(queue, woke));
        manager.gauges.set(Some(Figures::Controllers(queues)));

        let deadline = engine.deadline();
        tokio::select! {
            Some((resource, change)) = changes.recv() => {
                if take_batch(&mut engine, (resource, change), &mut changes) {
                    reflectors.follow(&engine);
                }
                if !changes.is_empty() {
                    tokio::task::yield_now().await;
                }
            }
            Ok(()) = apis.changed() => {
                engine.discover(&apis.borrow_and_update());
                reflectors.follow(&engine);
            }
            Some(Ok((job, outcome))) = jobs.join_next(), if !jobs.is_empty() => {
                reflectors.relist_after(&outcome, &mut engine);
                engine.finish(&job, outcome, now());
            }
            Some(Ok((job, outcome))) = calls.join_next(), if !calls.is_empty() => {
                engine.finish(&job, outcome, now());
            }
            () = sleep_until(deadline), if deadline.is_some() && jobs.len() < MAX_JOBS => {}
            () = drained(&mut drain) => break,
        }
    }

    // The next leader repeats unfinished calls.
    calls.shutdown().await;
    while jobs.join_next().await.is_some() {}
    manager.gauges.set(None);
    drop(executors);
    recording.finish().await;
}

/// One executor for each controller, in the engine's order. They keep `recorder` alive.
fn plan_executors(
    engine: &Engine,
    client_of: &(dyn Fn(&str) -> Client + Send),
    watcher: &Client,
    signer: Option<Arc<Signer>>,
    recorder: Recorder,
) -> Vec<PlanExecutor> {
    let callees = Callees::default();
    let executors = engine.controllers().iter().map(move |controller| PlanExecutor {
        client: client_of(controller.user),
        watcher: watcher.clone(),
        signer: signer.clone(),
        controller: controller.name,
        event_source: controller.event_source(),
        recorder: recorder.clone(),
        callees: callees.clone(),
    });
    executors.collect()
}

/// Starts the plans that are ready, until `jobs` is full.
fn start_jobs(
    engine: &mut Engine,
    executors: &[PlanExecutor],
    jobs: &mut JoinSet<(WorkItem, Outcome)>,
    calls: &mut JoinSet<(WorkItem, Outcome)>,
) {
    while jobs.len() < MAX_JOBS
        && let Some(job) = engine.poll(now(), seed())
    {
        let executor = executors[job.controller].clone();
        let set = if job.plan.waits_for_others() { &mut *calls } else { &mut *jobs };
        let span = debug_log::reconcile_span(executor.controller, &job.key);
        set.spawn(executor.execute(job).instrument(span));
    }
}

/// Handles a watch item and those that are ready after it. Returns whether a CRD was among them.
fn take_batch(
    engine: &mut Engine,
    first: (Resource, Change),
    items: &mut mpsc::Receiver<(Resource, Change)>,
) -> bool {
    let started = Instant::now();
    let more = || (started.elapsed() < MAX_BATCH_TIME).then(|| items.try_recv().ok()).flatten();
    let mut defined = false;
    for (resource, change) in std::iter::once(first).chain(std::iter::from_fn(more)) {
        engine.handle(resource, &change);
        defined |= resource == DEFINITIONS;
    }
    defined
}

/// The reflector of each resource.
struct Reflectors {
    client: Client,
    send: mpsc::Sender<(Resource, Change)>,
    by_resource: BTreeMap<Resource, (Arc<Restart>, JoinSet<()>)>,
}

impl Reflectors {
    /// Relists the resources of writes whose outcome is unknown.
    fn relist_after(&self, outcome: &Outcome, engine: &mut Engine) {
        let Outcome::Unknown(_, resources) = outcome else { return };
        for resource in resources {
            if let Some((restart, _)) = self.by_resource.get(resource) {
                engine.distrust(*resource, restart.ask());
            }
        }
    }

    /// Starts and stops reflectors to match the engine's resources.
    fn follow(&mut self, engine: &Engine) {
        let wanted = engine.resources();
        self.by_resource.retain(|resource, _| wanted.contains(resource));
        for resource in wanted {
            let client = self.client.clone();
            let send = self.send.clone();
            self.by_resource.entry(resource).or_insert_with(|| {
                let restart = Arc::<Restart>::default();
                // No controller waits for a resource that the API server has stopped serving.
                let scope = Scope { is_custom: is_optional(resource), ..Scope::all(resource) };
                let mut task = JoinSet::new();
                task.spawn(reflect(client, scope, restart.clone(), send));
                (restart, task)
            });
        }
    }
}

async fn sleep_until(deadline: Option<Timestamp>) {
    let Some(deadline) = deadline else { return };
    let wait = deadline.duration_since(now());
    tokio::time::sleep(Duration::try_from(wait).unwrap_or_default()).await;
}
