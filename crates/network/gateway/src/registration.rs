//! Keeps this gateway in the registry of live gateways, and the Service `kube-system/gateway` in
//! sync with that registry. [`knarr_gateway_core::registration`] makes the decisions.
//!
//! Watches only wake the loop. Each pass reads the objects, because their order matters.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::json::items;
use knarr_api_core::{ApiRequest, Method, Reason, Resource};
use knarr_client::{Client, ClientError};
use knarr_gateway_core::gateway_service::{NAME, NAMESPACE, Published};
use knarr_gateway_core::registration::{
    self, EXTERNAL_NAME, HostPorts, Instance, LEASES, RENEW_INTERVAL, Registrar, Registry,
    SLICE_SELECTOR, Writer,
};
use knarr_gateway_core::{Config, Kind};
use knarr_informer::{Scope, reflect};
use knarr_json_core::Value;
use knarr_reconcile_core::Change;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use crate::pod_routes::PodRoutes;

/// The time limit of one pass.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a withdrawal may delay the shutdown.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failed pass.
const RETRY: Duration = Duration::from_secs(1);
/// The least time between two passes. It batches watch events.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The capacity of the queue of watch events.
const MAX_ITEMS: usize = 16;

/// A gateway's registration. Dropping it stops the renewals, and leaves the entry to a successor.
pub struct Registration {
    client: Client,
    instance: Instance,
    ports: watch::Receiver<Option<HostPorts>>,
    task: JoinSet<()>,
}

impl Registration {
    /// Registers the gateway while any gateway has ports. `ports` is `None` until they are known,
    /// and `serves` is true while the proxy serves.
    pub fn start(
        client: Client,
        config: &Config,
        ports: watch::Receiver<Option<HostPorts>>,
        serves: watch::Receiver<bool>,
    ) -> Self {
        let instance = Instance::new(config);
        let pod_routes = PodRoutes::new(config);

        let mut task = JoinSet::new();
        task.spawn(run(client.clone(), instance.clone(), pod_routes, ports.clone(), serves));
        Self { client, instance, ports, task }
    }

    /// Removes the gateway from the statuses and endpoints, at a final stop.
    pub async fn withdraw(mut self) {
        self.task.shutdown().await;
        if self.ports.borrow().as_ref().is_some_and(HostPorts::is_empty) {
            return;
        }

        let attempts = async {
            loop {
                match withdraw(&self.client, &self.instance).await {
                    Err(error) if is_race(&error) => sleep(MIN_INTERVAL).await,
                    result => return result,
                }
            }
        };
        if let Err(error) = within(WITHDRAW_TIMEOUT, attempts).await {
            // Without another server, the API has ended by now.
            info!(%error, "the gateway stays registered until another gateway removes it");
        }
    }
}

async fn run(
    client: Client,
    instance: Instance,
    mut pod_routes: PodRoutes,
    mut ports: watch::Receiver<Option<HostPorts>>,
    mut serves: watch::Receiver<bool>,
) {
    let (send, mut events) = mpsc::channel(MAX_ITEMS);
    let mut reconciler = Reconciler::new(client, instance.id(), send);

    loop {
        // One reconciliation covers all queued events.
        while events.try_recv().is_ok() {}
        let current_ports = ports.borrow_and_update().clone();
        let is_serving = *serves.borrow_and_update();

        let deadline = match current_ports {
            Some(ports) => {
                let current = instance.with_state(ports, is_serving);
                reconciler.reconcile(&current.with_pod_routes(!pod_routes.are_missing())).await
            }
            None => None,
        };
        sleep(MIN_INTERVAL).await;

        // A gateway that renews reads the Lease anyway, and need not follow the others' renewals.
        let relevant_event = async {
            while let Some((resource, _)) = events.recv().await {
                if resource != LEASES || deadline.is_none() {
                    break;
                }
            }
        };
        tokio::select! {
            Ok(()) = ports.changed() => {}
            Ok(()) = serves.changed() => {}
            () = pod_routes.appeared() => {}
            () = relevant_event => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
    }
}

struct Reconciler {
    client: Client,
    registrar: Registrar,
    started: Instant,
    events: mpsc::Sender<(Resource, Change)>,
    /// Empty until the gateway has registered.
    watches: JoinSet<()>,
    /// The state that was last published without access to the Lease.
    unregistered: Option<Instance>,
    is_failing: bool,
    is_yielding: bool,
    is_external_name_taken: bool,
}

impl Reconciler {
    fn new(client: Client, id: String, events: mpsc::Sender<(Resource, Change)>) -> Self {
        Self {
            client,
            registrar: Registrar::new(id),
            started: Instant::now(),
            events,
            watches: JoinSet::new(),
            unregistered: None,
            is_failing: false,
            is_yielding: false,
            is_external_name_taken: false,
        }
    }

    /// Runs one pass. Returns when the next is due.
    async fn reconcile(&mut self, instance: &Instance) -> Option<Instant> {
        match within(SYNC_TIMEOUT, self.sync(instance)).await {
            Ok(deadline) => {
                self.is_failing = false;
                deadline
            }
            Err(error) if is_race(&error) => {
                debug!(%error, "the gateway's registration conflicted with another write");
                Some(Instant::now() + MIN_INTERVAL)
            }
            Err(error) => {
                self.registrar.handle_failure();
                if !std::mem::replace(&mut self.is_failing, true) {
                    warn!(%error, "failed to publish the gateway's ports and address; will retry");
                }
                Some(Instant::now() + RETRY)
            }
        }
    }

    async fn sync(&mut self, instance: &Instance) -> Result<Option<Instant>, ClientError> {
        let objects = Objects::read(&self.client).await?;
        let Some((lease, stored)) = read_lease(&self.client).await? else {
            self.sync_unregistered(objects.service, instance).await?;
            return Ok(Some(Instant::now() + RENEW_INTERVAL));
        };
        self.unregistered = None;

        let update = self.registrar.plan(&lease, &stored, instance, self.started.elapsed());
        if let Some(request) = &update.request {
            self.client.request(request).await?;
        }
        self.registrar = update.registrar;

        if update.is_yielding && !self.is_yielding {
            info!("the gateway's address is not published until its node has routes to Pods");
        }
        self.is_yielding = update.is_yielding;

        if !update.registry.is_empty() {
            self.start_watches();
            for gateway in stored.keys().filter(|id| !update.registry.contains_key(*id)) {
                info!(gateway, "removed a gateway that stopped renewing its registration");
            }
        }

        let is_taken =
            !objects.external.is_null() && !registration::is_own_external(&objects.external);
        if is_taken && !self.is_external_name_taken {
            warn!(
                "the Service {NAMESPACE}/{EXTERNAL_NAME} is not the gateway's, so the gateway \
                 cannot get an address from another load balancer; rename that Service"
            );
        }
        self.is_external_name_taken = is_taken;

        objects.write(&self.client, &update.registry, Writer::Registered).await?;
        Ok(update.deadline.map(|deadline| self.started + deadline))
    }

    /// Reserves the ports with the permissions of an earlier release. Writes only after this
    /// gateway's own changes, so that several such gateways do not overwrite each other for ever.
    async fn sync_unregistered(
        &mut self,
        live: Value,
        instance: &Instance,
    ) -> Result<(), ClientError> {
        if self.unregistered.as_ref() == Some(instance) {
            return Ok(());
        }

        if Published::of(&live).is_none() {
            let registry = Registry::from([(instance.id(), instance.clone())]);
            write_service(&self.client, live, &Value::Null, &registry, Writer::Unregistered)
                .await?;
        }

        let is_first_sync = self.unregistered.replace(instance.clone()).is_none();
        if is_first_sync {
            warn!(
                "the gateway may not read the Lease {NAMESPACE}/{NAME}, so it is no endpoint of \
                 {NAME}.{NAMESPACE}.svc; allow it to manage that Lease and EndpointSlices in \
                 {NAMESPACE}"
            );
        }
        Ok(())
    }

    fn start_watches(&mut self) {
        if !self.watches.is_empty() {
            return;
        }

        let slices = Scope {
            namespace: NAMESPACE,
            selector: SLICE_SELECTOR.to_owned(),
            ..Scope::all(Kind::EndpointSlice.resource())
        };
        let [service, external] = [NAME, EXTERNAL_NAME]
            .map(|name| Scope::object(Kind::Service.resource(), NAMESPACE, name));
        for scope in [slices, service, external, Scope::object(LEASES, NAMESPACE, NAME)] {
            let events = self.events.clone();
            self.watches.spawn(reflect(self.client.clone(), scope, Arc::default(), events));
        }
    }
}

/// The objects that are derived from the registry.
struct Objects {
    /// Null if it does not exist.
    service: Value,
    /// The Service for another load balancer. Null if it does not exist.
    external: Value,
    slices: Vec<Value>,
}

impl Objects {
    async fn read(client: &Client) -> Result<Self, ClientError> {
        let service = read_service(client, NAME).await?;
        let external = read_service(client, EXTERNAL_NAME).await?;
        let slices = client.list(Kind::EndpointSlice.resource(), NAMESPACE, SLICE_SELECTOR).await?;

        Ok(Self { service, external, slices: items(&slices, "/items").cloned().collect() })
    }

    async fn write(
        self,
        client: &Client,
        registry: &Registry,
        writer: Writer,
    ) -> Result<(), ClientError> {
        let service = write_service(client, self.service, &self.external, registry, writer).await?;

        // The gateway's own slices do not depend on whether this write is accepted.
        let written = match registration::external_request(&self.external, &service, registry) {
            Some(request) => send(client, &request).await,
            None => Ok(self.external.clone()),
        };
        let external = written.as_ref().unwrap_or(&self.external);

        for request in registration::slice_requests(&self.slices, &service, external, registry) {
            client.request(&request).await?;
        }
        written.map(drop)
    }
}

/// Null if it does not exist.
async fn read_service(client: &Client, name: &str) -> Result<Value, ClientError> {
    // The gateway may list Services, but not get one.
    let by_name = format!("fieldSelector=metadata.name%3D{name}");
    let services = client.list(Kind::Service.resource(), NAMESPACE, &by_name).await?;
    Ok(services["items"][0].clone())
}

/// Returns the object as written; null if it was deleted.
async fn send(client: &Client, request: &ApiRequest) -> Result<Value, ClientError> {
    let object = client.request(request).await?;
    Ok(if request.method == Method::Delete { Value::Null } else { object })
}

/// Returns the Service as written; null if it does not exist.
async fn write_service(
    client: &Client,
    mut service: Value,
    external: &Value,
    registry: &Registry,
    writer: Writer,
) -> Result<Value, ClientError> {
    if let Some(request) = registration::service_request(&service, external, registry, writer) {
        service = send(client, &request).await?;
    }

    match registration::status_request(&service, external, registry, writer) {
        Some(request) => client.request(&request).await,
        None => Ok(service),
    }
}

/// The Lease, which is null if it does not exist, and its content. `None` if access is forbidden.
async fn read_lease(client: &Client) -> Result<Option<(Value, Registry)>, ClientError> {
    let lease = match client.get(LEASES, &registration::key()).await {
        Err(error) if error.is(Reason::Forbidden) => return Ok(None),
        Err(error) if error.is(Reason::NotFound) => Value::Null,
        result => result?,
    };

    let registry = registration::decode(&lease).map_err(|error| {
        ClientError::Unknown(format!("invalid Lease {NAMESPACE}/{NAME}: {error}; delete it"))
    })?;
    Ok(Some((lease, registry)))
}

async fn withdraw(client: &Client, instance: &Instance) -> Result<(), ClientError> {
    let objects = Objects::read(client).await?;
    let Some((lease, stored)) = read_lease(client).await? else { return Ok(()) };

    let update = Registrar::new(instance.id()).withdraw(&lease, &stored, instance);
    if let Some(request) = &update.request {
        client.request(request).await?;
    }
    objects.write(client, &update.registry, Writer::Withdrawn).await
}

/// Whether another gateway has changed the object since it was read.
fn is_race(error: &ClientError) -> bool {
    [Reason::Conflict, Reason::AlreadyExists, Reason::NotFound].into_iter().any(|it| error.is(it))
}

pub(crate) async fn within<T>(
    limit: Duration,
    requests: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let timed_out = |_| ClientError::Unknown(format!("no response within {limit:?}"));
    timeout(limit, requests).await.map_err(timed_out)?
}
