//! Builds a [`Router`] and statuses from objects, incrementally: a change recomputes only its
//! dependents, however many objects exist.

mod autoscaling;
mod cluster_settings;
mod internal;
mod needs;
mod replication;
mod status_updates;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use knarr_api_core::ApiRequest;
use knarr_api_core::ip::Cidr;
use knarr_gostd_core::fnv::fnv32a;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::{Key, Protocol as Transport, Services};
use knarr_reconcile_core::Change;

use self::autoscaling::{Autoscaling, Sleep};
use crate::auth_target::AuthProblem;
use crate::cluster::{Cluster, Id, Kind};
use crate::expressions::Expressions;
use crate::facts::{Address, Policy};
use crate::internal::cluster_suffix;
use crate::listeners::Listener;
use crate::objects::Metadata;
use crate::owners::{Claimant, Owners};
use crate::registration::Identity;
use crate::router::{Backend, LocalPort, Protocol, Router};
use crate::routes::{Context, RouteStatus};
use crate::rule::{Entry, Origin};
use crate::secret::{HasCertificate, ReadKeyPair};
use crate::status::conditions;
use crate::table::Terms;
use crate::warning::Warning;
use crate::{classes, clients, ingress, listeners, merge, policies};

/// The gateway's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The HTTP port; 0 disables it.
    pub http_port: u16,
    /// The HTTPS port; 0 disables it.
    pub https_port: u16,
    /// The gateway's shared addresses. Statuses have them until the gateways have published theirs.
    pub addresses: Vec<IpAddr>,
    /// Where the gateway runs.
    pub identity: Identity,
    /// Dedicated addresses. Each Gateway gets one until they run out.
    pub own_addresses: Vec<IpAddr>,
    /// The ports that are unavailable.
    pub taken_ports: BTreeSet<LocalPort>,
    /// The Pod CIDRs, each with the local address that connections to it use. Network policies
    /// identify the gateway by that address.
    pub sources: Arc<[(Cidr, IpAddr)]>,
    /// The addresses that Ingresses may reach by a DNS name outside the cluster.
    pub external_ranges: Arc<[Cidr]>,
    /// The proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` are trusted.
    pub trusted_proxies: Arc<[Cidr]>,
    /// The cluster's DNS domain, in lower case. Its names of Services are internal.
    pub cluster_domain: Box<str>,
    /// The clients of internal Gateways and cluster names, besides the Pods of [`Self::sources`].
    pub internal_ranges: Arc<[Cidr]>,
    /// Whether nodes are such clients too. Nodes are then watched when needed.
    pub has_internal_nodes: bool,
    /// The Secret with the certificate for hosts without their own.
    pub default_certificate: Option<Key>,
    /// Whether requests are logged.
    pub has_access_log: bool,
}

impl Config {
    /// The addresses at which Pods reach the gateway's host.
    pub(crate) fn host_addresses(&self) -> Vec<IpAddr> {
        match &*self.sources {
            [] => self.identity.host_addresses.clone(),
            sources => sources.iter().map(|(_, address)| *address).collect(),
        }
    }

    /// The host port for a listener's port.
    pub(crate) fn port(&self, port: u16) -> u16 {
        match port {
            80 => self.http_port,
            443 => self.https_port,
            port => port,
        }
    }
}

/// The reference of an Ingress without a class, which a change of any IngressClass can affect.
fn default_class() -> Id {
    (Kind::IngressClass, Key::new("", ""))
}

/// A hostname at a port.
pub(crate) type Place = (Box<str>, LocalPort);

/// How a claim takes part in a hostname's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The claim causes the hostname to be served.
    Primary,
    /// An Ingress without TLS at the HTTPS port: it yields to the listeners of Gateways.
    Follower,
    /// The claim adds canary backends to the rules of other Ingresses.
    Canary,
}

/// An object's claim on a hostname at a port.
#[derive(Debug)]
pub(crate) struct Claim<C> {
    pub(crate) claimant: Claimant,
    pub(crate) role: Role,
    pub(crate) origin: Arc<Origin>,
    pub(crate) terms: Terms<C>,
    pub(crate) entries: Vec<Arc<Entry>>,
}

impl<C> Claim<C> {
    fn has_rules(&self) -> bool {
        self.entries.iter().any(|entry| !entry.is_guard_only) || self.terms.stream.is_some()
    }
}

/// All claims of one object.
#[derive(Debug)]
pub(crate) struct Offer<C> {
    /// The objects that it refers to.
    pub(crate) references: BTreeSet<Id>,
    pub(crate) claims: BTreeMap<Place, Claim<C>>,
    /// The hostnames that the object claims, even unserved ones: a missing certificate frees none.
    pub(crate) names: BTreeMap<Claimant, Arc<Origin>>,
    pub(crate) backends: BTreeSet<Box<str>>,
    /// The listeners that it is attached to, with their owners.
    pub(crate) attached: BTreeSet<(Id, Box<str>)>,
    pub(crate) has_status: bool,
    /// The status of a route, as far as it does not depend on other claims.
    pub(crate) route_status: RouteStatus,
    /// Whether the Ingress is refused, and so serves no client.
    pub(crate) is_refused: bool,
    /// Whether an Ingress has an `auth-url`.
    pub(crate) has_auth_url: bool,
    /// An Ingress's problems that only the gateway can detect.
    pub(crate) warnings: Vec<Warning>,
}

impl<C> Default for Offer<C> {
    fn default() -> Self {
        Self {
            references: Default::default(),
            claims: Default::default(),
            names: Default::default(),
            backends: Default::default(),
            attached: Default::default(),
            has_status: false,
            route_status: Default::default(),
            is_refused: false,
            has_auth_url: false,
            warnings: Default::default(),
        }
    }
}

/// The cached cluster state and the router built from it.
pub struct Model<C> {
    config: Config,
    cluster: Cluster<C>,
    expressions: Expressions,
    owners: Owners,
    offers: BTreeMap<Id, Offer<C>>,
    dependents: BTreeMap<Id, BTreeSet<Id>>,
    claimants: BTreeMap<Place, BTreeSet<Id>>,
    /// The Service ports that rules refer to, with reference counts.
    wanted: BTreeMap<Key, BTreeMap<Box<str>, usize>>,
    autoscaling: Autoscaling,
    /// The number of routes attached to each listener of a Gateway or a ListenerSet.
    attached: BTreeMap<Id, BTreeMap<Box<str>, usize>>,
    /// The dedicated addresses of Gateways.
    assigned: BTreeMap<Key, IpAddr>,
    /// Whether another model assigns them.
    is_replica: bool,
    /// The objects to reconcile.
    changed: BTreeSet<Id>,
    /// The Gateways whose ListenerSets have changed.
    regrouped: BTreeSet<Key>,
    /// The kinds that annotations have referred to.
    referenced: BTreeSet<Kind>,
    /// The Ingresses that have an `auth-url`, with what their statuses report about it.
    auth_problems: BTreeMap<Key, Option<AuthProblem>>,
    /// The objects that opt in to automatic certificates.
    acme: BTreeSet<Id>,
    /// The LoadBalancer Services with the HTTPS port.
    https_services: BTreeSet<Key>,
    /// Whether the router's internal clients must be computed again.
    are_clients_outdated: bool,
    /// The statuses to write.
    statuses: BTreeMap<Id, Value>,
    /// The Ingresses that have left the gateway's classes since the last [`Model::statuses`].
    released_ingresses: BTreeSet<Key>,
    router: Router<C>,
}

impl<C: Clone + PartialEq> Model<C> {
    /// An empty model.
    pub fn new(
        config: Config,
        read_key_pair: ReadKeyPair<C>,
        has_certificate: HasCertificate,
    ) -> Self {
        let ingress_ports = (config.http_port, config.https_port);
        let Config { trusted_proxies, has_access_log, .. } = config.clone();
        let router = Router { ingress_ports, trusted_proxies, has_access_log, ..Router::default() };

        Self {
            config,
            cluster: Cluster::new(read_key_pair, has_certificate),
            expressions: Expressions::default(),
            owners: Owners::default(),
            offers: Default::default(),
            dependents: Default::default(),
            claimants: Default::default(),
            wanted: Default::default(),
            autoscaling: Autoscaling::default(),
            attached: Default::default(),
            assigned: Default::default(),
            is_replica: false,
            changed: Default::default(),
            regrouped: Default::default(),
            referenced: BTreeSet::new(),
            auth_problems: BTreeMap::new(),
            acme: BTreeSet::new(),
            https_services: BTreeSet::new(),
            are_clients_outdated: true,
            statuses: BTreeMap::new(),
            released_ingresses: BTreeSet::new(),
            router,
        }
    }

    /// Applies a watch event.
    ///
    /// # Errors
    /// If the object cannot be decoded. Nothing changes then.
    pub fn apply(&mut self, kind: Kind, change: &Change) -> Result<(), serde_json::Error> {
        for key in self.cluster.apply(kind, change)? {
            self.track_settings(kind, &key);
            match kind {
                Kind::EndpointSlice => self.resolve(&key),
                Kind::ConfigMap => self.track_config_map(key),
                Kind::Node => self.are_clients_outdated = true,
                Kind::Autoscaler => self.track_autoscaler(&key),
                Kind::Service => {
                    self.resolve(&key);
                    self.track_https_service(&key);
                    self.touch(&(kind, key));
                }
                // Referrers depend on all grants of a namespace, under an empty name.
                Kind::ReferenceGrant => self.touch(&(kind, Key::new(&key.namespace, ""))),
                Kind::Middleware | Kind::LegacyMiddleware => self.track_middleware(key),
                Kind::IngressClass => {
                    self.touch(&(kind, key));
                    self.touch(&default_class());
                }
                _ => {
                    self.track_needs(&(kind, key.clone()));
                    self.track_internal(kind, &key);
                    self.touch(&(kind, key.clone()));
                    if kind.has_status() {
                        self.changed.insert((kind, key));
                    }
                }
            }
        }
        Ok(())
    }

    /// Applies a watch event for [`crate::RECORD`].
    ///
    /// # Errors
    /// If the object cannot be decoded. Nothing changes then.
    pub fn apply_record(&mut self, change: &Change) -> Result<(), serde_json::Error> {
        self.owners.apply(change)
    }

    /// Whether [`Model::record`] must be called. Stays true until the watch shows the write.
    pub fn has_unrecorded_claims(&self, now: Timestamp) -> bool {
        let has_hold_ended = self.next_hold_end().is_some_and(|end| end <= now);
        (self.owners.is_unrecorded || has_hold_ended) && self.is_synced()
    }

    /// When the record must next be written to free a released hostname.
    pub fn next_hold_end(&self) -> Option<Timestamp> {
        self.owners.next_hold_end
    }

    /// The request that records the claims to hostnames as of the last [`Model::router`].
    pub fn record(&mut self, now: Timestamp) -> Option<ApiRequest> {
        self.owners.request(now)
    }

    /// The kinds to watch now.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> {
        let custom = Kind::GATEWAY_API.into_iter().chain(Kind::TRAEFIK);
        let served =
            custom.filter(|(kind, _)| classes::is_served(*kind, &self.cluster.definitions));
        let kinds = Kind::BUILT_IN.into_iter().chain(served).map(|(kind, _)| kind);
        let kinds = kinds.chain(self.referenced.iter().copied());
        kinds.chain(self.needs_config_maps().then_some(Kind::ConfigMap))
    }

    /// Whether the object of a [`crate::RouteName`] existed at the last [`Model::router`], and had
    /// the backend with this name unless that is empty.
    pub fn has_route(&self, kind: &str, namespace: &str, name: &str, backend: &str) -> bool {
        let mut kinds = [Kind::Ingress, Kind::HttpRoute, Kind::GrpcRoute].into_iter();
        let kind = kinds.find(|known| known.name() == kind);
        let offer = kind.and_then(|kind| self.offers.get(&(kind, Key::new(namespace, name))));
        offer.is_some_and(|offer| backend.is_empty() || offer.backends.contains(backend))
    }

    /// Whether the initial lists have been received. Until then, an owned hostname may look free.
    pub fn is_synced(&self) -> bool {
        self.owners.is_synced() && self.kinds().all(|kind| self.cluster.is_synced(kind))
    }

    /// Whether ConfigMaps must be watched: for BackendTLSPolicies, Gateways with client validation
    /// and the classes of ingress-nginx.
    fn needs_config_maps(&self) -> bool {
        let mut gateways = self.cluster.gateways.iter();
        !self.cluster.policies.is_empty()
            || self.cluster.nginx_classes().next().is_some()
            || gateways.any(|(_, gateway)| clients::has_authorities(gateway))
    }

    /// Sets the ports that are unavailable. Returns whether they changed.
    pub fn set_taken_ports(&mut self, taken: BTreeSet<LocalPort>) -> bool {
        let is_news = self.config.taken_ports != taken;
        if is_news {
            self.config.taken_ports = taken;
            self.changed.extend(self.cluster.listeners.keys().cloned());
            let ingresses = self.cluster.ingresses.iter();
            self.changed.extend(ingresses.map(|(key, _)| (Kind::Ingress, key.clone())));
        }
        is_news
    }

    /// Marks all dependents of an object for reconciliation.
    fn touch(&mut self, id: &Id) {
        self.changed.extend(self.dependents.get(id).into_iter().flatten().cloned());
    }

    /// Processes pending changes and returns the current router.
    pub fn router(&mut self) -> Router<C> {
        let mut places = BTreeSet::new();
        self.settle_expressions();

        // Dependents are of a later kind, so one pass in order is enough.
        while let Some(id) = self.next_changed() {
            let (mut offer, status) = self.offer(&id);
            let had_status = self.offers.get(&id).is_some_and(|offer| offer.has_status);
            offer.has_status = status.is_some();

            self.track_auth_url(&id, &offer);

            places.extend(self.replace(&id, offer));

            if let Some(status) = status {
                self.statuses.insert(id, status);
            } else if had_status && is_route(id.0) {
                // Clear the status of a route that no longer refers to this controller.
                self.statuses.insert(id, json!({"parents": []}));
            } else if had_status && id.0 == Kind::Ingress {
                self.released_ingresses.insert(id.1);
            }
        }

        // A host whose owner has changed is merged again at all its ports.
        for host in self.owners.settle(&mut self.router.owners) {
            let first_place = (host.clone(), (None, (0, Protocol::Http)));
            let from_host = self.claimants.range(first_place..).map(|(place, _)| place);
            places.extend(from_host.take_while(|(name, _)| *name == host).cloned());
        }

        // A merge affects the namespaces that serve the host before it and after it.
        let mut namespaces = BTreeSet::new();
        for (host, port) in places {
            namespaces.extend(self.serving_namespaces(port, &host));
            self.merge(port, &host);
            namespaces.extend(self.serving_namespaces(port, &host));
        }

        for namespace in &namespaces {
            self.review_auth_urls(namespace);
        }
        self.update_defaults();
        self.update_internal_clients();
        self.router.clone()
    }

    /// Keeps an entry in `auth_problems` for each Ingress with an `auth-url`.
    fn track_auth_url(&mut self, (kind, key): &Id, offer: &Offer<C>) {
        if offer.has_auth_url {
            self.auth_problems.insert(key.clone(), None);
        } else if *kind == Kind::Ingress {
            self.auth_problems.remove(key);
        }
    }

    fn serving_namespaces(&self, port: LocalPort, host: &str) -> Vec<Box<str>> {
        let table = self.router.ports.get(&port).and_then(|hosts| hosts.get(host));
        table.into_iter().flat_map(|table| table.namespaces()).map(Box::from).collect()
    }

    /// Rechecks `auth-url` conflicts. An `auth-url` can target any host of its Ingress's namespace.
    fn review_auth_urls(&mut self, namespace: &str) {
        let problems = self.auth_problems.range_mut(Key::new(namespace, "")..);
        for (key, recorded) in problems.take_while(|(key, _)| key.namespace == namespace) {
            let id = (Kind::Ingress, key.clone());
            let problem = self.offers.get(&id).and_then(|offer| self.router.auth_problem(offer));
            if core::mem::replace(recorded, problem) != problem {
                self.statuses.insert(id, Value::Null);
            }
        }
    }

    /// The next object to reconcile. The dependents of a Gateway's ListenerSets are queued once,
    /// after all sets and before any route.
    fn next_changed(&mut self) -> Option<Id> {
        if self.changed.first().is_none_or(|(kind, _)| *kind > Kind::ListenerSet) {
            for gateway in core::mem::take(&mut self.regrouped) {
                let gateway = (Kind::Gateway, gateway);
                self.touch(&gateway);
                self.statuses.insert(gateway, Value::Null);
            }
        }
        self.changed.pop_first()
    }

    /// An object's claims and its status.
    fn offer(&mut self, (kind, key): &Id) -> (Offer<C>, Option<Value>) {
        let cluster = &self.cluster;
        let config = &self.config;

        match kind {
            Kind::Ingress => {
                let Some(ingress) = cluster.ingresses.get(key) else { return Default::default() };
                let class = cluster.effective_class(ingress);
                let is_ours = cluster.is_own_class(Kind::IngressClass, class);

                let mut offer = if is_ours {
                    ingress.offer(config, cluster, &mut self.expressions)
                } else {
                    Offer::default()
                };
                offer.references.insert((Kind::IngressClass, Key::new("", class)));
                offer.references.extend(ingress.class().is_none().then(default_class));

                // The status depends on other claims, and is filled in later.
                (offer, is_ours.then_some(Value::Null))
            }
            Kind::GatewayClass => {
                let Some(class) = cluster.class(*kind, &key.name) else {
                    return Default::default();
                };

                let definition = |(kind, _)| (Kind::Definition, classes::definition(kind));
                let references = Kind::GATEWAY_API.map(definition).into();
                let status = classes::status(class, &cluster.definitions);
                (Offer { references, ..Offer::default() }, status)
            }
            Kind::Gateway => self.evaluate_gateway(key),
            Kind::ListenerSet => self.listener_set(key),
            Kind::BackendTlsPolicy => {
                let Some(policy) = cluster.policies.get(key) else { return Default::default() };
                let references = policies::references(policy);
                (Offer { references, ..Offer::default() }, Some(Value::Null))
            }
            _ => {
                // The remaining kinds with a status are routes.
                let route = cluster.routes.get(kind).and_then(|routes| routes.get(key));
                let Some(route) = route else { return Default::default() };
                Context { kind: *kind, route, cluster, config }.offer(&mut self.expressions)
            }
        }
    }

    /// Resolves a Gateway's listeners, and queues its routes.
    fn evaluate_gateway(&mut self, key: &Key) -> (Offer<C>, Option<Value>) {
        self.cluster.listeners.remove(&(Kind::Gateway, key.clone()));
        self.touch(&(Kind::Gateway, key.clone()));
        match self.dedicated_address(key) {
            Some(dedicated_ip) => drop(self.assigned.insert(key.clone(), dedicated_ip)),
            None => drop(self.assigned.remove(key)),
        }

        let Some(gateway) = self.cluster.gateways.get(key) else { return Default::default() };
        let class = &gateway.spec.gateway_class_name;
        let mut offer = Offer::default();
        offer.references.insert((Kind::GatewayClass, Key::new("", class)));
        if !self.cluster.is_own_class(Kind::GatewayClass, class) {
            return (offer, None);
        }

        let dedicated_ip = self.assigned.get(key).copied();
        let resolved =
            listeners::resolve_gateway(gateway, &self.cluster, &self.config, dedicated_ip);
        offer.references.extend(resolved.references);
        self.claim(&mut offer, &resolved.listeners, &gateway.metadata, key);
        self.cluster.listeners.insert((Kind::Gateway, key.clone()), resolved.listeners);
        // The status counts attached routes, and is filled in later.
        (offer, Some(Value::Null))
    }

    /// Claims the listeners' hostnames for their owner's namespace.
    fn claim(
        &self,
        offer: &mut Offer<C>,
        listeners: &[Listener<C>],
        metadata: &Metadata,
        gateway: &Key,
    ) {
        let origin = metadata.origin();
        for listener in listeners.iter().filter(|listener| !listener.is_conflicted()) {
            let Some(protocol) = listener.protocol else { continue };
            let host = &listener.hostname;
            let port = (listener.port, protocol);
            let claimant =
                Claimant::new(host, port, &metadata.namespace, Some(gateway.clone())).by(metadata);

            // A listener without a hostname claims nothing: only routes can claim a whole port.
            if !host.is_empty() {
                offer.names.insert(claimant.clone(), origin.clone());
            }

            if listener.is_served {
                let port = (listener.address, (self.config.port(listener.port), protocol));
                let terms = listener.terms();
                let claim = Claim {
                    claimant,
                    role: Role::Primary,
                    origin: origin.clone(),
                    terms,
                    entries: Vec::new(),
                };
                offer.claims.insert((host.clone(), port), claim);
            }
        }
    }

    /// Resolves a ListenerSet. The other sets of its Gateway, and the hostnames of their routes,
    /// depend on it.
    fn listener_set(&mut self, key: &Key) -> (Offer<C>, Option<Value>) {
        let id = (Kind::ListenerSet, key.clone());
        let before = (self.cluster.sets.remove(key), self.cluster.listeners.remove(&id));
        let (offer, status) = self.evaluate_set(key);
        self.touch(&id);
        let now = (self.cluster.sets.get(key), self.cluster.listeners.get(&id));
        if (before.0.as_ref(), before.1.as_ref()) != now {
            // A set that no Gateway accepts affects nothing else.
            let gateways = before.0.iter().chain(now.0).map(|(gateway, _)| gateway.clone());
            self.regrouped.extend(gateways);
        }
        (offer, status)
    }

    fn evaluate_set(&mut self, key: &Key) -> (Offer<C>, Option<Value>) {
        let Some(set) = self.cluster.listener_sets.get(key) else { return Default::default() };
        let gateway_key = set.gateway();
        let mut offer = Offer::default();
        offer.references.insert((Kind::Gateway, gateway_key.clone()));

        let is_ours = self.cluster.listeners.contains_key(&(Kind::Gateway, gateway_key.clone()));
        if !is_ours {
            return (offer, None);
        }
        let Some(gateway) = self.cluster.gateways.get(&gateway_key) else { return (offer, None) };

        let dedicated_ip = self.assigned.get(&gateway_key).copied();
        let resolved = listeners::resolve_listener_set(
            set,
            gateway,
            &self.cluster,
            &self.config,
            dedicated_ip,
        );
        offer.references.extend(resolved.references);
        self.claim(&mut offer, &resolved.listeners, &set.metadata, &gateway_key);

        if !resolved.listeners.is_empty() {
            self.cluster.sets.insert(gateway_key, set.metadata.origin());
        }
        self.cluster.listeners.insert((Kind::ListenerSet, key.clone()), resolved.listeners);
        // The status counts attached routes, and is filled in later.
        (offer, Some(Value::Null))
    }

    fn listener_set_status(&self, key: &Key) -> Option<Value> {
        let set = self.cluster.listener_sets.get(key)?;
        let id = (Kind::ListenerSet, key.clone());
        self.cluster.listeners.get(&id)?;

        let gateway = set.gateway();
        let generation = set.metadata.generation;
        let dedicated_ip = self.assigned.get(&gateway).copied();
        let gateway = self.cluster.gateways.get(&gateway)?;
        let resolved = listeners::resolve_listener_set(
            set,
            gateway,
            &self.cluster,
            &self.config,
            dedicated_ip,
        );

        Some(json!({"listeners": self.listener_statuses(&id, &resolved.listeners, generation),
            "conditions": conditions(&resolved.conditions, generation)}))
    }

    /// The number of ListenerSets that a Gateway has accepted.
    fn attached_sets(&self, gateway: &Key) -> usize {
        let sets = self.cluster.of_sets(gateway);
        sets.filter(|listeners| listeners.iter().any(Listener::is_valid)).count()
    }

    fn listener_statuses(&self, id: &Id, listeners: &[Listener<C>], generation: i64) -> Value {
        let attached = self.attached.get(id);
        let gateway = self.cluster.gateway_of(id);
        let merged: Vec<_> = gateway.iter().flat_map(|key| self.cluster.merged(key)).collect();

        let statuses = listeners.iter().map(|listener| {
            let mut listener_conditions = listener.conditions.clone();
            listener_conditions.extend(listener.overlap(&merged));

            let routes =
                attached.and_then(|counts| counts.get(&listener.name)).copied().unwrap_or(0);
            let kinds = listener.kinds.iter();
            let kinds: Value = kinds
                .map(|kind| json!({"group": crate::facts::GROUP, "kind": kind.name()}))
                .collect();
            json!({"name": listener.name, "attachedRoutes": routes, "supportedKinds": kinds,
                "conditions": conditions(&listener_conditions, generation)})
        });
        statuses.collect()
    }

    /// A Gateway's dedicated address: the requested one, its previous one, or the next free one.
    fn dedicated_address(&self, key: &Key) -> Option<IpAddr> {
        if self.is_replica {
            return self.assigned.get(key).copied();
        }

        let gateway = self.cluster.gateways.get(key)?;
        let class = &gateway.spec.gateway_class_name;
        if !self.cluster.is_own_class(Kind::GatewayClass, class) {
            return None;
        }

        let pool = &self.config.own_addresses;
        let pool_ip = |addresses: &[Address]| {
            let first: IpAddr = addresses.iter().find_map(|it| it.value.parse().ok())?;
            pool.contains(&first).then_some(first)
        };
        if !gateway.spec.addresses.is_empty() {
            return pool_ip(&gateway.spec.addresses);
        }

        let others = || self.cluster.gateways.iter().filter(|(other, _)| *other != key);
        let is_free = |ip: &IpAddr| {
            !others().any(|(other, gateway)| {
                self.assigned.get(other) == Some(ip)
                    || pool_ip(&gateway.status.addresses) == Some(*ip)
            })
        };
        let previous = self.assigned.get(key).copied().or(pool_ip(&gateway.status.addresses));
        previous.or_else(|| pool.iter().copied().find(is_free))
    }

    fn gateway_status(&self, key: &Key) -> Option<Value> {
        let id = (Kind::Gateway, key.clone());
        self.cluster.listeners.get(&id)?;
        let gateway = self.cluster.gateways.get(key)?;
        let generation = gateway.metadata.generation;

        let dedicated_ip = self.assigned.get(key).copied();
        let resolved =
            listeners::resolve_gateway(gateway, &self.cluster, &self.config, dedicated_ip);

        let addresses = resolved.addresses.iter();
        let addresses: Value =
            addresses.map(|ip| json!({"type": "IPAddress", "value": ip.to_string()})).collect();
        Some(json!({"addresses": addresses, "attachedListenerSets": self.attached_sets(key),
            "listeners": self.listener_statuses(&id, &resolved.listeners, generation),
            "conditions": conditions(&resolved.conditions, generation)}))
    }

    /// Replaces an object's claims. Returns the affected hostnames.
    fn replace(&mut self, id: &Id, offer: Offer<C>) -> BTreeSet<Place> {
        let old = self.offers.remove(id).unwrap_or_default();
        let places = old.claims.keys().chain(offer.claims.keys()).cloned().collect();
        self.replace_names(&old, &offer);

        for reference in old.references.difference(&offer.references) {
            leave(&mut self.dependents, reference, id);
        }
        for place in old.claims.keys().filter(|place| !offer.claims.contains_key(place)) {
            leave(&mut self.claimants, place, id);
        }

        for reference in offer.references.difference(&old.references) {
            self.dependents.entry(reference.clone()).or_default().insert(id.clone());
        }
        for place in offer.claims.keys() {
            self.claimants.entry(place.clone()).or_default().insert(id.clone());
        }
        self.replace_backends(&old, &offer);
        self.replace_attachments(&old, &offer);

        let services = old.references.union(&offer.references).cloned();
        let services: Vec<Id> = services.filter(|(kind, _)| *kind == Kind::Service).collect();
        let attachments_changed = offer.attached != old.attached;
        if !offer.references.is_empty() || offer.has_status {
            self.offers.insert(id.clone(), offer);
        }

        let is_policy = id.0 == Kind::BackendTlsPolicy;
        // A policy changes its Services' backends. Its status lists the Gateways of their routes.
        for (_, service) in services {
            if is_policy {
                self.resolve(&service);
            }
            if is_policy || attachments_changed {
                self.invalidate_policy_statuses(&service);
            }
        }
        places
    }

    /// A policy's status names the Gateways that use it, and whether an older policy takes
    /// precedence.
    fn invalidate_policy_statuses(&mut self, service: &Key) {
        let policies: Vec<Key> = self.policies(service).map(|(key, _)| key.clone()).collect();
        for key in policies {
            self.statuses.insert((Kind::BackendTlsPolicy, key), Value::Null);
        }
    }

    /// Resolves the backends that gain their first user, and drops those that lose their last.
    fn replace_backends(&mut self, old: &Offer<C>, new: &Offer<C>) {
        for name in new.backends.difference(&old.backends) {
            let service = backend_key(name).0;
            if count(self.wanted.entry(service.clone()).or_default(), name, true) == 1 {
                self.update_counters(&service);
                self.resolve(&service);
            }
        }

        for name in old.backends.difference(&new.backends) {
            let service = backend_key(name).0;
            let ports = self.wanted.entry(service.clone()).or_default();
            if count(ports, name, false) == 0 {
                self.router.backends.set(name, None);
            }
            if ports.is_empty() {
                self.wanted.remove(&service);
            }
            self.update_counters(&service);
        }
    }

    /// Updates the listeners' counts of attached routes, and queues their owners' statuses.
    fn replace_attachments(&mut self, old: &Offer<C>, new: &Offer<C>) {
        let added = new.attached.difference(&old.attached);
        let removed = old.attached.difference(&new.attached);
        for (is_added, listeners) in [(true, added), (false, removed)] {
            for (owner, listener) in listeners {
                count(self.attached.entry(owner.clone()).or_default(), listener, is_added);
                self.statuses.insert(owner.clone(), Value::Null);
            }
        }
    }

    fn replace_names(&mut self, old: &Offer<C>, new: &Offer<C>) {
        for claimant in old.names.keys().filter(|it| !new.names.contains_key(it)) {
            self.owners.release(claimant);
        }
        for (claimant, origin) in new.names.iter().filter(|it| !old.names.contains_key(it.0)) {
            self.owners.claim(claimant, origin);
        }
    }

    /// The policies that name a Service.
    fn policies(&self, service: &Key) -> impl Iterator<Item = (&Key, &Policy)> {
        let dependents = self.dependents.get(&(Kind::Service, service.clone()));
        let named = dependents.into_iter().flatten();
        // Policies sort first among a Service's dependents.
        named
            .take_while(|(kind, _)| *kind == Kind::BackendTlsPolicy)
            .filter_map(|(_, key)| Some((key, self.cluster.policies.get(key)?)))
    }

    fn policy_status(&self, key: &Key) -> Option<Value> {
        let policy = self.cluster.policies.get(key)?;
        let mut gateways = BTreeSet::new();
        let mut is_used = false;
        for (kind, service) in policies::references(policy) {
            if kind != Kind::Service {
                continue;
            }

            let ports = self.cluster.services.get(&service).into_iter().flat_map(|it| &it.ports);
            is_used |= ports.into_iter().any(|port| {
                let candidates = self.policies(&service).map(|(_, policy)| policy);
                policies::of_port(candidates, (&service, port)) == Some(policy)
            });

            let routes = self.dependents.get(&(Kind::Service, service)).into_iter().flatten();
            let attached = routes.filter_map(|id| Some(&self.offers.get(id)?.attached)).flatten();
            gateways.extend(attached.filter_map(|(owner, _)| self.cluster.gateway_of(owner)));
        }

        Some(policies::status(policy, is_used, &gateways, &self.cluster))
    }

    /// Resolves the backends of a Service's referenced ports again.
    fn resolve(&mut self, service: &Key) {
        for name in self.wanted.get(service).into_iter().flat_map(BTreeMap::keys) {
            let backend = self.backend(service, backend_key(name).1);
            if self.router.backends.get(name).map(|old| &**old) != backend.as_ref() {
                self.router.backends.set(name, backend);
            }
        }
    }

    /// The backend for a Service port; `None` if there is no such port, or its BackendTLSPolicy
    /// cannot be satisfied.
    fn backend(&self, key: &Key, port: &str) -> Option<Backend> {
        let service = self.cluster.services.get(key)?;
        let (port, protocol) = match port.strip_suffix("/udp") {
            Some(port) => (port, Transport::Udp),
            None => (port, Transport::Tcp),
        };
        let mut ports = service.ports.iter().filter(|p| p.protocol == protocol);
        let service_port = ports.find(|p| p.name == port || p.port.to_string() == port)?;

        let policy =
            policies::of_port(self.policies(key).map(|(_, policy)| policy), (key, service_port));
        let tls = match policy {
            Some(policy) => Some(Arc::new(policies::settings(policy, &self.cluster).ok()?)),
            None => None,
        };

        let sleep = self.sleep(key);
        let endpoints = endpoints(&self.cluster.services, key, &service_port.name, sleep.as_ref());
        let is_http2 = service_port.app_protocol == "kubernetes.io/h2c";
        let target_port = match &*service_port.target {
            "" => service_port.port.to_string().into(),
            target => target.into(),
        };
        Some(Backend {
            nodes: endpoints.values().copied().collect(),
            endpoints: endpoints.into_keys().collect(),
            is_http2,
            tls,
            sources: self.config.sources.clone(),
            target_port,
            counters: self.autoscaling.counters(key),
            wakes: sleep.is_some(),
        })
    }

    /// Rebuilds a hostname's routing table. Of the namespaces that the hostname's owner admits, the
    /// first one with rules supplies all of them, together with those that share the hostname.
    fn merge(&mut self, port: LocalPort, host: &str) {
        let place = (host.into(), port);
        let claimants = self.claimants.get(&place).into_iter().flatten();
        let all_claims: Vec<&Claim<C>> =
            claimants.filter_map(|id| self.offers.get(id)?.claims.get(&place)).collect();

        let mut claims = all_claims.clone();
        let owner = self.router.owners.get(host).map(|owner| &**owner);
        if let Some(owner) = owner {
            claims.retain(|claim| owner.admits(&claim.claimant));
        }
        claims.sort_by_cached_key(|&claim| {
            (!claim.has_rules(), self.owners.seniority(&claim.claimant), &claim.origin)
        });

        let mut table = merge::build_table(&claims, &all_claims, owner);
        if let Some(table) = &mut table {
            table.cluster_suffix = cluster_suffix(host, &self.config.cluster_domain);
        }

        let hosts = self.router.ports.entry(port).or_default();
        let old_outcome = hosts.get(host).map(|table| ingress::outcome(table));
        let new_outcome = table.as_ref().map(ingress::outcome);
        if old_outcome != new_outcome {
            // Queue the statuses of the host's Ingresses. A route's depends only on the namespaces.
            let has_other_namespaces = old_outcome.map(|it| it.0) != new_outcome.map(|it| it.0);
            let ids = self.claimants.get(&place).into_iter().flatten();
            let affected = ids.filter(|(kind, _)| {
                *kind == Kind::Ingress || (is_route(*kind) && has_other_namespaces)
            });
            self.statuses.extend(affected.map(|id| (id.clone(), Value::Null)));
        }

        hosts.set(host, table);
        if hosts.is_empty() {
            self.router.ports.remove(&port);
        }
    }
}

fn is_route(kind: Kind) -> bool {
    kind > Kind::ListenerSet
}

fn leave<K: Ord>(table: &mut BTreeMap<K, BTreeSet<Id>>, key: &K, id: &Id) {
    let Some(ids) = table.get_mut(key) else { return };
    ids.remove(id);
    if ids.is_empty() {
        table.remove(key);
    }
}

/// Increments or decrements a count, and returns the result.
fn count(counts: &mut BTreeMap<Box<str>, usize>, name: &str, is_more: bool) -> usize {
    let count = counts.entry(name.into()).or_default();
    *count = if is_more { *count + 1 } else { count.saturating_sub(1) };
    let left = *count;
    if left == 0 {
        counts.remove(name);
    }
    left
}

/// The Service and the port of a backend's name.
fn backend_key(name: &str) -> (Key, &str) {
    let (service, port) = name.rsplit_once(':').expect("a backend's name ends with its port");
    let (namespace, service) = service.split_once('/').expect("it begins with a namespace");
    (Key::new(namespace, service), port)
}

/// The ready endpoints of a port, or else the terminating ones that still serve. Each has the hash
/// of its node's name. A Service that sleeps gets no Pod that stops, since its requests can wait.
fn endpoints(
    services: &Services,
    key: &Key,
    port: &str,
    sleep: Option<&Sleep>,
) -> BTreeMap<SocketAddr, Option<u32>> {
    let mut ready = BTreeMap::new();
    let mut terminating = BTreeMap::new();
    for (_, slice) in services.slices(key) {
        for slice_port in slice.ports.iter().filter(|p| p.name == port && p.port != 0) {
            for endpoint in slice.endpoints.iter().filter(|it| !sleep.is_some_and(|s| s.stops(it)))
            {
                let address = SocketAddr::new(endpoint.address, slice_port.port);
                let name = &endpoint.node_name;
                let node = (!name.is_empty()).then(|| fnv32a(name.as_bytes()));
                if endpoint.ready {
                    ready.insert(address, node);
                } else if endpoint.serving && endpoint.terminating {
                    terminating.insert(address, node);
                }
            }
        }
    }

    if ready.is_empty() { terminating } else { ready }
}
