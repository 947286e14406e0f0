//! The gateway's controller: follows the cluster, binds ports, feeds the proxy and writes statuses.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use knarr_acme_core::Demand;
use knarr_client::Client;
use knarr_gateway_core::registration::HostPorts;
use knarr_gateway_core::{Config, Kind, Model, RECORD, Router, Topic};
use knarr_handover::Phase;
use knarr_informer::{Scope, Source};
use knarr_reconcile_core::Change;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::warn;

use crate::access_log::prune_metrics_if_due;
use crate::host_claims::Recorder;
use crate::listeners::Listeners;
use crate::registration::Registration;
use crate::reports::{Ports, Reports};
use crate::statuses::Statuses;
use crate::{
    Current, KeyPair, ProxyProcess, Settings, Sockets, TrafficLink, acme, has_certificate,
    read_key_pair, rejections,
};

/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 1024;
/// How long requests in flight may take when a proxy in this process stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The report is removed after these times, shortly before the process must end.
const WITHDRAW_AFTER_STOP: Duration = Duration::from_secs(8);
const WITHDRAW_AFTER_DRAIN: Duration = Duration::from_secs(58);
/// The longest delay of the first update for the list of autoscalers.
const AUTOSCALER_WAIT: Duration = Duration::from_secs(3);

/// Where a controller's traffic is served.
pub enum Proxy {
    /// Nowhere: the controller returns as soon as there is something to serve.
    Absent,
    /// On threads of this process.
    Threads(Sockets, Current),
    /// In a child process.
    Process(ProxyProcess),
}

impl Proxy {
    /// A proxy in this process.
    pub fn threads(settings: &Settings) -> Self {
        let current = Current::default();
        let sockets = Sockets::new(current.clone(), &settings.balancers, settings.capacity());
        Self::Threads(sockets, current)
    }

    /// Waits until a check is due. Cancel safe.
    async fn due(&mut self) {
        match self {
            Self::Process(process) => process.due().await,
            _ => pending().await,
        }
    }

    fn traffic(&self) -> TrafficLink {
        match self {
            Self::Absent => TrafficLink::default(),
            Self::Threads(sockets, _) => sockets.traffic(),
            Self::Process(process) => process.traffic.clone(),
        }
    }

    /// Closes the listeners. For threads, the result has a task that ends with the last connection.
    async fn begin_drain(&mut self) -> JoinSet<()> {
        let mut closed = JoinSet::new();
        match self {
            Self::Absent => {}
            Self::Threads(sockets, _) => {
                sockets.stop_accepting().await;
                let connections = timeout(STOP_TIMEOUT, sockets.close_connections());
                closed.spawn(async { connections.await.unwrap_or_default() });
            }
            Self::Process(process) => process.stop_accepting().await,
        }
        closed
    }

    fn has_ended(&self) -> bool {
        match self {
            Self::Process(process) => process.has_ended(),
            Self::Absent => true,
            Self::Threads(..) => false,
        }
    }
}

/// A controller that is not running yet.
pub struct Controller {
    /// The inputs of routing and of statuses.
    pub config: Config,
    /// A client with the gateway's identity.
    pub client: Client,
    /// The source of its watches.
    pub source: Source,
    /// Its proxy.
    pub proxy: Proxy,
    /// Gets the requests for automatic certificates, once their challenges are answered.
    pub demand: watch::Sender<Demand>,
    /// True while the proxy has the current routes.
    pub is_serving: watch::Sender<bool>,
    /// Becomes true once it has closed its listeners.
    pub is_released: watch::Sender<bool>,
    /// Whether an earlier process of this gateway may still have requests.
    pub may_have_predecessor: bool,
}

impl Controller {
    /// A controller that watches with its client, and whose progress nobody follows.
    pub fn new(config: Config, client: Client, proxy: Proxy) -> Self {
        Self {
            config,
            source: knarr_informer::Informers::reflectors(client.clone()),
            client,
            proxy,
            demand: watch::Sender::default(),
            is_serving: watch::Sender::default(),
            is_released: watch::Sender::default(),
            may_have_predecessor: true,
        }
    }

    /// Runs until it has drained. Fails if its first proxy does not start.
    pub async fn run(mut self, phase: watch::Receiver<Phase>) -> io::Result<()> {
        let mut state = State::new(&self);
        let traffic = self.proxy.traffic();
        let mut reports = Reports::new(&self, traffic, state.ports.subscribe());

        let has_drained = tokio::select! {
            result = self.serve_and_drain(&mut state, &phase) => result?,
            () = reports.run() => false,
        };
        if has_drained {
            reports.withdraw().await;
        }

        if let Proxy::Threads(sockets, _) = self.proxy {
            sockets.drain(Duration::ZERO).await;
        }
        Ok(())
    }

    /// Returns false if it needs a proxy and has none.
    async fn serve_and_drain(
        &mut self,
        state: &mut State,
        phase: &watch::Receiver<Phase>,
    ) -> io::Result<bool> {
        let ports = state.host_ports.subscribe();
        let is_serving = self.is_serving.subscribe();
        let registration =
            Registration::start(self.client.clone(), &self.config, ports, is_serving);

        let mut draining = pin!(Phase::Draining.reached(phase));
        let last_phase = loop {
            let event = tokio::select! {
                event = state.next(&mut self.proxy) => event,
                phase = &mut draining => break phase,
            };
            if self.handle(state, event).await && !self.serve(state).await? {
                return Ok(false);
            }
        };

        match last_phase {
            Phase::Stopping => registration.withdraw().await,
            _ => drop(registration),
        }
        self.drain(state, phase).await;
        Ok(true)
    }

    /// Keeps the proxy's routes current until its last request has ended.
    async fn drain(&mut self, state: &mut State, phase: &watch::Receiver<Phase>) {
        let mut closed = self.proxy.begin_drain().await;
        state.listeners.close();
        // The successor writes the statuses.
        state.writers = None;
        self.is_released.send_replace(true);

        // A report that stayed behind would keep every autoscaler from scaling down.
        let ports = state.ports.clone();
        let mut withdraw_in_time = pin!(async {
            let after_stop = async {
                Phase::Stopping.reached(phase).await;
                sleep(WITHDRAW_AFTER_STOP).await;
            };
            timeout(WITHDRAW_AFTER_DRAIN, after_stop).await.ok();
            ports.send_replace(Ports::None);
            pending().await
        });

        while !self.proxy.has_ended() {
            let event = tokio::select! {
                event = state.next(&mut self.proxy) => event,
                Some(_) = closed.join_next() => return,
                () = &mut withdraw_in_time => continue,
            };
            if self.handle(state, event).await {
                let router = state.model.router();
                state.model.discard_statuses();
                let thumbprint = state.thumbprint.borrow().clone();
                self.update_proxy(&state.model, router, &state.listeners, &thumbprint).await.ok();
            }
        }
    }

    /// Returns whether the proxy needs an update.
    async fn handle(&mut self, state: &mut State, event: Event) -> bool {
        match event {
            Event::Watch(first) => {
                let queued = std::iter::from_fn(|| state.items.try_recv().ok());
                for (topic, change) in [first].into_iter().chain(queued) {
                    self.apply(&mut state.model, topic, &change);

                    // The watches restart with knarr. An optional port is retried then.
                    if matches!((topic, change), (Topic::Record, Change::Restarted(_))) {
                        state.listeners.taken.clear();
                    }
                }
            }
            Event::Changed => {}
            Event::CheckDue => {
                self.check_proxy(&state.listeners).await;
                return false;
            }
        }
        state.is_synced()
    }

    /// Brings the ports, the proxy and the statuses up to date. Returns false if that needs a proxy
    /// and there is none.
    async fn serve(&mut self, state: &mut State) -> io::Result<bool> {
        let State { model, listeners, host_ports, .. } = state;

        // The demand depends on the owners of hostnames, which the first call settles.
        let has_ports = !model.router().ports().is_empty();
        let demand = model.acme_demand(&state.thumbprint.borrow());
        if matches!(self.proxy, Proxy::Absent) && (has_ports || !demand.requests.is_empty()) {
            return Ok(false);
        }

        listeners.follow(&model.router());
        model.set_taken_ports(listeners.taken.clone());
        let router = model.router();
        let ports = HostPorts::of(&router, &listeners.taken);
        let report_ports = match (ports.is_empty(), listeners.bound.is_empty()) {
            (true, _) => Ports::None,
            (false, true) => Ports::Unbound,
            (false, false) => Ports::Bound,
        };
        send_if_new(&state.ports, report_ports);

        let updated = self.update_proxy(model, router, listeners, &demand.thumbprint).await;
        let is_first_update = host_ports.borrow().is_none();
        if is_first_update && let Err(error) = &updated {
            return Err(io::Error::other(format!("failed to start the proxy: {error}")));
        }

        send_if_new(&self.is_serving, updated.is_ok());
        send_if_new(host_ports, Some(ports));
        send_if_new(&self.demand, demand);
        if let Some((statuses, _)) = &mut state.writers {
            statuses.write(model.statuses());
        }
        Ok(true)
    }

    fn apply(&mut self, model: &mut Model<KeyPair>, topic: Topic, change: &Change) {
        if let Err(error) = model.apply_topic(topic, change) {
            warn!(?topic, %error, "failed to decode an object; ignoring it");
        } else if let Proxy::Process(process) = &mut self.proxy {
            process.replica.apply(topic, change);
        }
    }

    /// Replaces a failed proxy, whether or not the model is synced.
    async fn check_proxy(&mut self, listeners: &Listeners) {
        if let Proxy::Process(process) = &mut self.proxy
            && process.check().await
        {
            let restarted = process.restart(listeners).await;
            send_if_new(&self.is_serving, restarted.is_ok());
        }
    }

    async fn update_proxy(
        &mut self,
        model: &Model<KeyPair>,
        router: Router<KeyPair>,
        listeners: &Listeners,
        thumbprint: &str,
    ) -> io::Result<()> {
        match &mut self.proxy {
            Proxy::Absent => Ok(()),
            Proxy::Threads(sockets, current) => {
                current.store(Arc::new(router));
                prune_metrics_if_due(model);
                let served = sockets.serve(&listeners.bound).await;
                served.inspect_err(|error| warn!(%error, "failed to serve a gateway port"))
            }
            Proxy::Process(process) => process.update(model, listeners, thumbprint).await,
        }
    }
}

/// A reason for a running controller to act.
enum Event {
    Watch((Topic, Change)),
    /// Another input of the routes has changed.
    Changed,
    CheckDue,
}

/// The state of a running controller.
struct State {
    model: Model<KeyPair>,
    watches: Watches,
    items: mpsc::Receiver<(Topic, Change)>,
    thumbprint: watch::Receiver<String>,
    listeners: Listeners,
    /// `None` while it drains.
    writers: Option<(Statuses, Recorder)>,
    host_ports: watch::Sender<Option<HostPorts>>,
    ports: watch::Sender<Ports>,
    autoscalers: AutoscalerWait,
    _tasks: JoinSet<()>,
}

/// Without its autoscalers, a new proxy would refuse the requests for sleeping Services.
#[derive(Clone, Copy)]
enum AutoscalerWait {
    /// It begins when everything else is listed.
    NotBegun,
    Until(Instant),
    Over,
}

impl State {
    fn new(controller: &Controller) -> Self {
        let Controller { config, client, source, proxy, .. } = controller;
        let (mut watches, items) = Watches::new(source.clone());
        watches.add(Topic::Record);
        let has_proxy = !matches!(proxy, Proxy::Absent);
        if has_proxy {
            watches.add(Topic::Objects(Kind::Autoscaler));
        }

        let (new_thumbprint, thumbprint) = watch::channel(String::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(acme::follow_thumbprint(source.clone(), new_thumbprint));
        tasks.spawn(rejections::record(client.clone()));

        Self {
            model: Model::new(config.clone(), read_key_pair, has_certificate),
            watches,
            items,
            thumbprint,
            listeners: Listeners::default(),
            writers: Some((Statuses::new(client.clone()), Recorder::new(client.clone()))),
            host_ports: watch::Sender::default(),
            ports: watch::Sender::default(),
            autoscalers: if has_proxy { AutoscalerWait::NotBegun } else { AutoscalerWait::Over },
            _tasks: tasks,
        }
    }

    /// Cancel safe.
    async fn next(&mut self, proxy: &mut Proxy) -> Event {
        let Self { model, watches, writers, .. } = self;
        model.kinds().for_each(|kind| watches.add(Topic::Objects(kind)));

        let recorded = async {
            let Some((statuses, recorder)) = writers else { return pending().await };
            loop {
                tokio::select! {
                    () = statuses.next() => {}
                    () = recorder.next(model) => return,
                }
            }
        };
        let waited = async {
            let AutoscalerWait::Until(deadline) = self.autoscalers else { return pending().await };
            sleep_until(deadline).await;
            warn!(
                "failed to list HorizontalPodAutoscalers; until the gateway may list and watch \
                 them, it holds no request for a sleeping Service"
            );
            self.autoscalers = AutoscalerWait::Over;
        };

        tokio::select! {
            Some(first) = self.items.recv() => Event::Watch(first),
            () = self.listeners.retry() => Event::Changed,
            () = recorded => Event::Changed,
            () = waited => Event::Changed,
            Ok(()) = self.thumbprint.changed() => Event::Changed,
            () = proxy.due() => Event::CheckDue,
        }
    }

    fn is_synced(&mut self) -> bool {
        if !self.model.is_synced() {
            return false;
        }

        self.autoscalers = match self.autoscalers {
            _ if self.model.has_autoscalers() => AutoscalerWait::Over,
            AutoscalerWait::NotBegun => AutoscalerWait::Until(Instant::now() + AUTOSCALER_WAIT),
            unchanged => unchanged,
        };
        matches!(self.autoscalers, AutoscalerWait::Over)
    }
}

struct Watches {
    source: Source,
    items: mpsc::Sender<(Topic, Change)>,
    topics: BTreeSet<Topic>,
    tasks: JoinSet<()>,
}

impl Watches {
    fn new(source: Source) -> (Self, mpsc::Receiver<(Topic, Change)>) {
        let (items, receiver) = mpsc::channel(MAX_ITEMS);
        (Self { source, items, topics: BTreeSet::new(), tasks: JoinSet::new() }, receiver)
    }

    fn add(&mut self, topic: Topic) {
        if !self.topics.insert(topic) {
            return;
        }

        // Two topics can have one resource, so each gets a channel.
        let (sender, mut changes) = mpsc::channel(MAX_ITEMS);
        self.tasks.spawn((self.source)(scope(topic), sender));

        let items = self.items.clone();
        self.tasks.spawn(async move {
            while let Some((_, change)) = changes.recv().await
                && items.send((topic, change)).await.is_ok()
            {}
        });
    }
}

fn scope(topic: Topic) -> Scope {
    let Topic::Objects(kind) = topic else {
        return Scope::object(Kind::ConfigMap.resource(), RECORD.0, RECORD.1);
    };

    // One Secret that cannot be decrypted must not stop all sites.
    let secrets =
        |field, value| Scope::with_field(kind.resource(), field, value).with_placeholders();
    match kind {
        Kind::Secret => secrets("type", "kubernetes.io/tls"),
        // Helm's releases are the largest Secrets, and no annotation can use one.
        Kind::Credentials => secrets("type!", "helm.sh/release.v1"),
        Kind::Node => Scope::network_of_nodes(),
        _ => Scope::all(kind.resource()),
    }
}

fn send_if_new<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|known| std::mem::replace(known, new) != *known);
}
