//! Registers a gateway among the cluster's live gateways, and publishes them in the Service
//! `kube-system/gateway` and its EndpointSlices.
//!
//! All gateways share one Lease, so that their Role can name it. They cannot read or change the
//! Leases of leader elections, but could create a missing one: RBAC cannot limit `create` by name.
//!
//! Everything that they publish is a function of that Lease, so they agree
//! without a leader. Every write is conditional on the version that was read.
//!
//! A gateway is removed when another has renewed its own entry [`MAX_MISSED`] times in a row
//! without seeing it renew. No clocks are compared, and nothing expires while the API accepts no
//! writes. A single gateway has no observer, and does not renew.
//!
//! A gateway without routes to Pods registers as not serving while another has them. Every release
//! reads that field, so gateways of different releases still agree. If the gateway with routes has
//! the same ID on another host, the one without them does not register at all.
//!
//! The caller reads the Services and the slices *before* the Lease, so that an outdated Lease never
//! replaces what a newer one produced. It sends the request of [`Registrar::plan`], reports the
//! outcome, and then writes [`service_request`], [`status_request`], [`external_request`] and
//! [`slice_requests`].

mod external;
mod instance;
mod service;
mod slices;

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{ApiRequest, Method, ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::gateway_service::{NAME, NAMESPACE};
use knarr_network_api_core::traffic::REGISTRY;

pub use external::{EXTERNAL_NAME, external_request, is_own_external};
pub use instance::{AddressSource, HostPorts, Identity, Instance};
pub use service::{Writer, service_request, status_request};
pub use slices::{SLICE_SELECTOR, slice_requests};

/// The Lease resource.
pub const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
/// The time between two renewals.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The number of renewals that a gateway may miss.
pub const MAX_MISSED: u32 = 4;
/// How long a successor leaves its predecessor's entry alone while its own proxy starts.
const START_GRACE: Duration = Duration::from_secs(15);

/// The registered gateways by ID.
pub type Registry = BTreeMap<String, Instance>;

/// The key of the Service, and of the Lease.
pub fn key() -> ObjectKey {
    ObjectKey::new(NAMESPACE, NAME)
}

/// Reads the registry from the Lease, which is null if it does not exist.
///
/// # Errors
/// If its annotation is malformed.
pub fn decode(lease: &Value) -> Result<Registry, serde_json::Error> {
    serde_json::from_str(lease["metadata"]["annotations"][REGISTRY].as_str().unwrap_or("{}"))
}

/// Whether a route shows that a node has set up the Pod network `pods`. An unreachable route for a
/// part of it is the node's own Pod CIDR. One for all of it only blocks unencrypted traffic.
pub fn is_pod_route(pods: Cidr, destination: Cidr, is_reachable: bool) -> bool {
    let is_part = destination.prefix() > pods.prefix();
    pods.overlaps(&destination) && (is_part || is_reachable && destination == pods)
}

/// The last renewal that was seen of another gateway.
#[derive(Clone, Copy, Debug)]
struct Observation {
    renewals: u64,
    missed: u32,
}

/// One gateway's part in the registry. Times are measured from its start, on a monotonic clock.
#[derive(Clone, Debug)]
pub struct Registrar {
    id: String,
    /// This gateway's state at the last successful update.
    registered: Option<Instance>,
    has_served: bool,
    next_renewal: Duration,
    peers: BTreeMap<String, Observation>,
}

/// A planned update of the Lease.
#[derive(Debug)]
pub struct Update {
    /// The write, if one is needed.
    pub request: Option<ApiRequest>,
    /// The registry after that write.
    pub registry: Registry,
    /// When to plan again, even if nothing changes.
    pub deadline: Option<Duration>,
    /// Whether this gateway stays out because it has no routes to Pods.
    pub is_yielding: bool,
    /// Replaces the registrar once the write has succeeded.
    pub registrar: Registrar,
}

impl Registrar {
    /// A registrar for the gateway with this ID.
    pub fn new(id: String) -> Self {
        Self {
            id,
            registered: None,
            has_served: false,
            next_renewal: Duration::ZERO,
            peers: BTreeMap::new(),
        }
    }

    /// Records a failed request. The other gateways may have been unable to renew too.
    pub fn handle_failure(&mut self) {
        self.peers.clear();
    }

    /// Plans the next update of `lease`, whose content is `stored`.
    pub fn plan(
        &self,
        lease: &Value,
        stored: &Registry,
        instance: &Instance,
        now: Duration,
    ) -> Update {
        if stored.get(&self.id).is_some_and(|holder| instance.is_displaced_by(holder)) {
            // A renewal would keep the holder's entry alive after its gateway has died.
            let registrar = Self::new(self.id.clone());
            let registry = stored.clone();
            return Update {
                request: None,
                registry,
                deadline: None,
                is_yielding: true,
                registrar,
            };
        }

        let mut next = self.clone();
        let mut registry = stored.clone();
        next.has_served |= instance.is_serving;

        let is_yielding =
            stored.iter().any(|(id, other)| *id != self.id && instance.yields_to(other));
        let instance =
            &Instance { is_serving: instance.is_serving && !is_yielding, ..instance.clone() };

        let is_due = now >= self.next_renewal;
        let is_starting = !next.has_served && now < START_GRACE;
        let entry = registry.entry(self.id.clone()).or_insert_with(|| instance.clone());
        // During a handover, two processes have this ID. Neither answers the other's write at once.
        if !is_starting && (is_due || self.registered.as_ref() != Some(instance)) {
            *entry = Instance { renewals: entry.renewals, ..instance.clone() };
            next.registered = Some(instance.clone());
        }

        // Whether the entry still differs from `instance`, apart from its renewal count.
        let is_outdated = Instance { renewals: instance.renewals, ..entry.clone() } != *instance;

        if is_due {
            next.next_renewal = now + RENEW_INTERVAL;
            next.renew(&mut registry);
        }
        if !has_ports(&registry) {
            registry.clear();
        }

        Update {
            request: lease_request(lease, stored, &registry),
            deadline: (registry.len() > 1 || is_outdated).then_some(next.next_renewal),
            registry,
            is_yielding,
            registrar: next,
        }
    }

    /// Plans the removal of this gateway. An entry of another host under its ID stays.
    pub fn withdraw(&self, lease: &Value, stored: &Registry, instance: &Instance) -> Update {
        let mut registry = stored.clone();
        registry.retain(|id, entry| *id != self.id || instance.is_on_another_host(entry));

        Update {
            request: lease_request(lease, stored, &registry),
            deadline: None,
            registry,
            is_yielding: false,
            registrar: self.clone(),
        }
    }

    /// Renews this gateway's entry if there are others, and removes those that have expired.
    fn renew(&mut self, registry: &mut Registry) {
        let before = core::mem::take(&mut self.peers);
        if registry.len() == 1 {
            return;
        }

        registry.retain(|id, instance| {
            if *id == self.id {
                instance.renewals = instance.renewals.wrapping_add(1);
                return true;
            }

            let unchanged = before.get(id).filter(|seen| seen.renewals == instance.renewals);
            let missed = unchanged.map_or(0, |seen| seen.missed + 1);
            if missed >= MAX_MISSED {
                return false;
            }

            self.peers.insert(id.clone(), Observation { renewals: instance.renewals, missed });
            true
        });
    }
}

fn has_ports(registry: &Registry) -> bool {
    registry.values().any(|instance| !instance.ports.is_empty())
}

fn lease_request(lease: &Value, stored: &Registry, wanted: &Registry) -> Option<ApiRequest> {
    if wanted.is_empty() {
        return (!lease.is_null()).then(|| delete(LEASES, lease));
    }
    if wanted == stored {
        return None;
    }

    let text = serde_json::to_string(wanted).expect("all keys are strings");
    let object = json!({"apiVersion": LEASES.api_version, "kind": "Lease",
        "metadata": {"namespace": NAMESPACE, "name": NAME, "annotations": {REGISTRY: text}}});
    Some(create_or_replace(LEASES, lease, object))
}

/// Replaces `live` unless it has changed, or creates the object if `live` is null.
fn create_or_replace(resource: Resource, live: &Value, mut object: Value) -> ApiRequest {
    if live.is_null() {
        return ApiRequest::new(Method::Post, resource.path(NAMESPACE), Some(object));
    }

    object["metadata"]["resourceVersion"] = live["metadata"]["resourceVersion"].clone();
    ApiRequest::new(Method::Put, path(resource, live), Some(object))
}

/// Deletes `live` unless it has changed.
fn delete(resource: Resource, live: &Value) -> ApiRequest {
    let preconditions = json!({"resourceVersion": live["metadata"]["resourceVersion"]});
    let options = json!({"preconditions": preconditions});
    ApiRequest::new(Method::Delete, path(resource, live), Some(options))
}

fn path(resource: Resource, object: &Value) -> String {
    let name = knarr_api_core::json::text(object, "/metadata/name");
    resource.object_path(&ObjectKey::new(NAMESPACE, name), "")
}
