//! The cached cluster objects from which routing rules are built.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::Resource;
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_ingress_annotations_core::{
    CONFIG_MAP_NAMESPACES, DEFAULT_CLASS, SERVED_CLASS, UnhonouredSetting, is_token, newest_class,
    unhonoured_settings,
};
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::gateway_service::Published;
use knarr_kube_proxy_core::{Key, Services};
use knarr_network_api_core::autoscaling::Autoscaler;
use knarr_reconcile_core::{Change, or_default};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::classes::Definition;
use crate::facts::{Gateway, Grant, ListenerSet, NamespaceSelection, Policy, Route};
use crate::filters::Headers;
use crate::ingress::Ingress;
use crate::internal::Node;
use crate::listeners::Listener;
use crate::middlewares::{Middleware, RawTraefik};
use crate::model::Config;
use crate::objects::{Metadata, Objects};
use crate::route_rules::is_framing;
use crate::router::{Port, Protocol};
use crate::secret::{Credentials, HasCertificate, ReadKeyPair, Secret};
use crate::service_restrictions::ServiceRestrictions;
use crate::sets::TakenSets;

/// A watched kind. Each sorts after the kinds that it depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, Deserialize)]
pub enum Kind {
    /// A Service; its EndpointSlices are read with it.
    Service,
    /// The endpoints of Services.
    EndpointSlice,
    /// Secrets with certificates.
    Secret,
    /// Secrets of any type, for annotations that name one.
    Credentials,
    /// ConfigMaps with authorities or headers.
    ConfigMap,
    /// Namespaces, for their labels and the shared hostnames.
    Namespace,
    /// Nodes, whose addresses are those of internal clients.
    Node,
    /// HorizontalPodAutoscalers, for those on the gateways' metrics.
    Autoscaler,
    /// Grants of cross-namespace references, keyed by namespace alone.
    ReferenceGrant,
    /// CustomResourceDefinitions, for those of the Gateway API.
    Definition,
    /// A Middleware of Traefik. Ingresses depend on it by its name in annotations.
    Middleware,
    /// A Middleware in the API group of Traefik before version 3.
    LegacyMiddleware,
    /// A TLSStore of Traefik.
    TlsStore,
    /// A TLSStore in the API group of Traefik before version 3.
    LegacyTlsStore,
    /// The class of an Ingress.
    IngressClass,
    /// The class of a Gateway.
    GatewayClass,
    /// A BackendTLSPolicy.
    BackendTlsPolicy,
    /// An Ingress.
    Ingress,
    /// A Gateway.
    Gateway,
    /// A ListenerSet: additional listeners for a Gateway.
    ListenerSet,
    /// A route for HTTP.
    HttpRoute,
    /// A route for gRPC.
    GrpcRoute,
    /// A TLSRoute, matched by SNI.
    TlsRoute,
    /// A route for all of a port's connections.
    TcpRoute,
    /// A route for all of a port's datagrams.
    UdpRoute,
}

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

impl Kind {
    /// The kind's name in objects and references.
    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "Service",
            Self::EndpointSlice => "EndpointSlice",
            Self::Secret | Self::Credentials => "Secret",
            Self::ConfigMap => "ConfigMap",
            Self::Namespace => "Namespace",
            Self::Node => "Node",
            Self::Autoscaler => "HorizontalPodAutoscaler",
            Self::ReferenceGrant => "ReferenceGrant",
            Self::Definition => "CustomResourceDefinition",
            Self::Middleware | Self::LegacyMiddleware => "Middleware",
            Self::TlsStore | Self::LegacyTlsStore => "TLSStore",
            Self::IngressClass => "IngressClass",
            Self::GatewayClass => "GatewayClass",
            Self::BackendTlsPolicy => "BackendTLSPolicy",
            Self::Ingress => "Ingress",
            Self::Gateway => "Gateway",
            Self::ListenerSet => "ListenerSet",
            Self::HttpRoute => "HTTPRoute",
            Self::GrpcRoute => "GRPCRoute",
            Self::TlsRoute => "TLSRoute",
            Self::TcpRoute => "TCPRoute",
            Self::UdpRoute => "UDPRoute",
        }
    }

    /// Whether the gateway writes the status of this kind.
    pub(crate) fn has_status(self) -> bool {
        self >= Self::GatewayClass
    }

    pub(crate) fn all() -> impl Iterator<Item = &'static (Self, Resource)> {
        Self::BUILT_IN
            .iter()
            .chain(&Self::GATEWAY_API)
            .chain(&Self::TRAEFIK)
            .chain(&Self::ON_DEMAND)
    }

    /// The resource to watch.
    pub fn resource(self) -> Resource {
        let mut kinds = Self::all();
        kinds.find(|(kind, _)| *kind == self).expect("every kind is in a table").1
    }

    /// The kinds that are watched only once an object or a proxy needs them.
    const ON_DEMAND: [(Self, Resource); 4] = [
        (Self::Autoscaler, Resource::new("autoscaling/v2", "horizontalpodautoscalers")),
        (Self::Node, Resource::new("v1", "nodes")),
        (Self::ConfigMap, Resource::new("v1", "configmaps")),
        (Self::Credentials, Resource::new("v1", "secrets")),
    ];

    /// Traefik's kinds, which are watched if their CRDs are installed.
    pub(crate) const TRAEFIK: [(Self, Resource); 4] = [
        (Self::Middleware, Resource::new("traefik.io/v1alpha1", "middlewares")),
        (Self::LegacyMiddleware, Resource::new("traefik.containo.us/v1alpha1", "middlewares")),
        (Self::TlsStore, Resource::new("traefik.io/v1alpha1", "tlsstores")),
        (Self::LegacyTlsStore, Resource::new("traefik.containo.us/v1alpha1", "tlsstores")),
    ];

    /// The built-in kinds and their resources.
    pub const BUILT_IN: [(Self, Resource); 7] = [
        (Self::Definition, Resource::new("apiextensions.k8s.io/v1", "customresourcedefinitions")),
        (Self::Service, Services::SERVICES),
        (Self::EndpointSlice, Services::SLICES),
        (Self::Secret, Resource::new("v1", "secrets")),
        (Self::Namespace, Resource::new("v1", "namespaces")),
        (Self::IngressClass, Resource::new("networking.k8s.io/v1", "ingressclasses")),
        (Self::Ingress, Resource::new("networking.k8s.io/v1", "ingresses")),
    ];

    /// The Gateway API kinds and their resources.
    pub const GATEWAY_API: [(Self, Resource); 10] = [
        (
            Self::ReferenceGrant,
            Resource::new("gateway.networking.k8s.io/v1beta1", "referencegrants"),
        ),
        (Self::GatewayClass, Resource::new(GATEWAY_API, "gatewayclasses")),
        (Self::BackendTlsPolicy, Resource::new(GATEWAY_API, "backendtlspolicies")),
        (Self::Gateway, Resource::new(GATEWAY_API, "gateways")),
        (Self::ListenerSet, Resource::new(GATEWAY_API, "listenersets")),
        (Self::HttpRoute, Resource::new(GATEWAY_API, "httproutes")),
        (Self::GrpcRoute, Resource::new(GATEWAY_API, "grpcroutes")),
        (Self::TlsRoute, Resource::new(GATEWAY_API, "tlsroutes")),
        (Self::TcpRoute, Resource::new(GATEWAY_API, "tcproutes")),
        (Self::UdpRoute, Resource::new(GATEWAY_API, "udproutes")),
    ];
}

/// The kind and key of an object.
pub(crate) type Id = (Kind, Key);

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawClass {
    metadata: Metadata,
    spec: ClassSpec,
}

/// An IngressClass or GatewayClass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Class {
    /// Its generation, if it belongs to this controller.
    pub(crate) own_generation: Option<i64>,
    pub(crate) has_parameters: bool,
    /// For a class of ingress-nginx, the namespaces that may have its ConfigMap.
    pub(crate) nginx_namespaces: Vec<String>,
    /// Its `creationTimestamp`, if it is marked as the default.
    default_since: Option<String>,
}

impl Class {
    fn new(RawClass { metadata, spec }: RawClass) -> Self {
        let names = [spec.controller, spec.controller_name];
        let is_ours = names.iter().any(|name| name == GATEWAY_CONTROLLER)
            || names[1].is_empty() && metadata.annotations.contains_key(SERVED_CLASS);

        let mut nginx_namespaces = Vec::new();
        if is_ours && (metadata.name == "nginx" || names[0].contains("ingress-nginx")) {
            nginx_namespaces.extend(CONFIG_MAP_NAMESPACES.map(String::from));
            let of_chart = metadata.annotations.get("meta.helm.sh/release-namespace");
            nginx_namespaces.extend(of_chart.filter(|it| !nginx_namespaces.contains(it)).cloned());
        }

        let is_default = metadata.annotations.get(DEFAULT_CLASS).is_some_and(|it| it == "true");
        Self {
            own_generation: is_ours.then_some(metadata.generation),
            has_parameters: spec.parameters_ref.is_some(),
            nginx_namespaces,
            default_since: is_default.then_some(metadata.creation_timestamp),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClassSpec {
    /// The controller of an IngressClass.
    controller: String,
    /// The controller of a GatewayClass.
    controller_name: String,
    parameters_ref: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawNamespace {
    metadata: Namespace,
}

/// The used fields of a Namespace's metadata.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Namespace {
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) annotations: NamespaceAnnotations,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct NamespaceAnnotations {
    /// [`crate::SHARED_HOSTS`]
    #[serde(rename = "network.knarr.io/shared-hosts")]
    pub(crate) shared_hosts: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigMap {
    metadata: ConfigMapMetadata,
    #[serde(deserialize_with = "or_default")]
    data: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigMapMetadata {
    name: String,
    labels: Value,
}

/// The largest ConfigMap of headers, in bytes.
pub(crate) const MAX_HEADERS: usize = 8 << 10;

/// The parts of a ConfigMap that the gateway can use.
#[derive(Debug, PartialEq)]
pub(crate) struct ConfigData {
    /// `ca.crt`, if it has a certificate.
    authorities: Option<Box<str>>,
    /// All entries, if they are valid headers.
    pub(crate) headers: Option<Headers>,
    /// The settings that restrict access, if it is ingress-nginx's.
    pub(crate) restrictions: Vec<UnhonouredSetting>,
}

impl ConfigData {
    fn new(ConfigMap { metadata, data }: ConfigMap, has_certificate: HasCertificate) -> Self {
        let text = data.get("ca.crt").filter(|text| has_certificate(text));
        // End with a newline, because other certificates may be appended.
        let authorities = text.map(|text| format!("{}\n", text.trim_end()).into());
        let size: usize = data.iter().map(|(name, value)| name.len() + value.len()).sum();
        let headers = data.iter().map(|(name, value)| {
            let is_valid =
                is_token(name) && !is_framing(name) && !value.trim().contains(char::is_control);
            is_valid.then(|| (name.as_str().into(), value.trim().into()))
        });
        let headers = (size <= MAX_HEADERS).then(|| headers.collect()).flatten();

        let ConfigMapMetadata { name, labels } = metadata;
        let map = json!({"metadata": {"name": name, "labels": labels}, "data": data});
        let mut restrictions = unhonoured_settings(&map);
        restrictions.retain(UnhonouredSetting::restricts_access);
        Self { authorities, headers, restrictions }
    }
}

/// The cache of all watched objects.
#[derive(Debug)]
pub(crate) struct Cluster<C> {
    read_key_pair: ReadKeyPair<C>,
    has_certificate: HasCertificate,
    pub(crate) services: Services,
    pub(crate) service_restrictions: Objects<ServiceRestrictions>,
    pub(crate) secrets: Objects<Secret<C>>,
    pub(crate) credentials: Objects<Credentials>,
    pub(crate) config_maps: Objects<ConfigData>,
    pub(crate) namespaces: Objects<Namespace>,
    /// The InternalIPs of each Node.
    pub(crate) nodes: Objects<Vec<IpAddr>>,
    pub(crate) autoscalers: Objects<Autoscaler>,
    pub(crate) grants: Objects<Grant>,
    pub(crate) definitions: Objects<Definition>,
    middlewares: BTreeMap<Kind, Objects<Middleware>>,
    /// The Secret of each TLSStore's default certificate.
    tls_stores: BTreeMap<Kind, Objects<Option<Key>>>,
    pub(crate) classes: BTreeMap<Kind, Objects<Class>>,
    pub(crate) policies: Objects<Policy>,
    pub(crate) ingresses: Objects<Ingress>,
    pub(crate) gateways: Objects<Gateway>,
    pub(crate) listener_sets: Objects<ListenerSet>,
    pub(crate) routes: BTreeMap<Kind, Objects<Route>>,
    /// The resolved listeners of this controller's Gateways and their ListenerSets.
    pub(crate) listeners: BTreeMap<Id, Vec<Listener<C>>>,
    /// The ListenerSets that Gateways accept.
    pub(crate) sets: TakenSets,
    /// What all gateways have last published in their Service.
    pub(crate) published: Published,
}

impl<C> Cluster<C> {
    /// The shared addresses for the status of Ingresses and Gateways.
    pub(crate) fn status_addresses<'a>(&'a self, config: &'a Config) -> &'a [IpAddr] {
        match &*self.published.addresses {
            [] => &config.addresses,
            published => published,
        }
    }

    /// Whether a gateway on another host has bound a port that this one failed to bind.
    pub(crate) fn is_bound_elsewhere(&self, (port, protocol): Port) -> bool {
        let hosts = &self.published.host_addresses;
        let ipv4 = hosts.iter().filter(|ip| ip.is_ipv4()).count();
        let has_other_host = ipv4 > 1 || hosts.len() - ipv4 > 1;

        has_other_host && protocol != Protocol::Udp && self.published.is_bound(port)
    }
}

impl<C: Clone + PartialEq> Cluster<C> {
    pub(crate) fn new(read_key_pair: ReadKeyPair<C>, has_certificate: HasCertificate) -> Self {
        let (services, secrets, config_maps, namespaces, grants) = Default::default();
        let (classes, policies, ingresses, gateways) = Default::default();
        let (listener_sets, routes, listeners, sets) = Default::default();
        Self {
            read_key_pair,
            has_certificate,
            services,
            service_restrictions: Objects::default(),
            secrets,
            credentials: Objects::default(),
            config_maps,
            namespaces,
            nodes: Objects::default(),
            autoscalers: Objects::default(),
            grants,
            definitions: Objects::default(),
            middlewares: BTreeMap::new(),
            tls_stores: BTreeMap::new(),
            classes,
            policies,
            ingresses,
            gateways,
            listener_sets,
            routes,
            listeners,
            sets,
            published: Published::default(),
        }
    }

    /// Applies a watch event. Returns the keys of the changed objects.
    pub(crate) fn apply(
        &mut self,
        kind: Kind,
        change: &Change,
    ) -> Result<Vec<Key>, serde_json::Error> {
        let read_key_pair = self.read_key_pair;
        let has_certificate = self.has_certificate;
        match kind {
            Kind::Service => {
                let mut keys = self.service_restrictions.apply(change, ServiceRestrictions::new)?;
                keys.extend(self.services.apply(Services::SERVICES, change)?);
                keys.sort();
                keys.dedup();
                Ok(keys)
            }
            Kind::EndpointSlice => {
                Ok(self.services.apply(Services::SLICES, change)?.into_iter().collect())
            }
            Kind::Secret => self.secrets.apply(change, |raw| Secret::new(raw, read_key_pair)),
            Kind::Credentials => {
                self.credentials.apply(change, |raw| Credentials::new(&raw, has_certificate))
            }
            Kind::ConfigMap => {
                self.config_maps.apply(change, |map| ConfigData::new(map, has_certificate))
            }
            Kind::Namespace => {
                self.namespaces.apply(change, |namespace: RawNamespace| namespace.metadata)
            }
            Kind::Node => self.nodes.apply(change, Node::internal_ips),
            Kind::Autoscaler => self.autoscalers.apply(change, |autoscaler| autoscaler),
            Kind::ReferenceGrant => self.grants.apply(change, |grant| grant),
            Kind::Definition => self.definitions.apply(change, Definition::new),
            Kind::Middleware | Kind::LegacyMiddleware => {
                self.middlewares.entry(kind).or_default().apply(change, Middleware::new)
            }
            Kind::TlsStore | Kind::LegacyTlsStore => self
                .tls_stores
                .entry(kind)
                .or_default()
                .apply(change, RawTraefik::default_certificate),
            Kind::IngressClass | Kind::GatewayClass => {
                self.classes.entry(kind).or_default().apply(change, Class::new)
            }
            Kind::BackendTlsPolicy => self.policies.apply(change, |policy| policy),
            Kind::Ingress => self.ingresses.apply(change, |ingress| ingress),
            Kind::Gateway => self.gateways.apply(change, |gateway| gateway),
            Kind::ListenerSet => self.listener_sets.apply(change, |set| set),
            _ => self.routes.entry(kind).or_default().apply(change, |route| route),
        }
    }

    /// Whether the initial list of a kind is complete.
    pub(crate) fn is_synced(&self, kind: Kind) -> bool {
        match kind {
            Kind::Service | Kind::EndpointSlice => self.services.is_synced(),
            Kind::Secret => self.secrets.is_synced,
            Kind::Credentials => self.credentials.is_synced,
            Kind::ConfigMap => self.config_maps.is_synced,
            Kind::Namespace => self.namespaces.is_synced,
            Kind::Node => self.nodes.is_synced,
            Kind::Autoscaler => self.autoscalers.is_synced,
            Kind::ReferenceGrant => self.grants.is_synced,
            Kind::Definition => self.definitions.is_synced,
            Kind::Middleware | Kind::LegacyMiddleware => {
                self.middlewares.get(&kind).is_some_and(|objects| objects.is_synced)
            }
            Kind::TlsStore | Kind::LegacyTlsStore => {
                self.tls_stores.get(&kind).is_some_and(|objects| objects.is_synced)
            }
            Kind::IngressClass | Kind::GatewayClass => {
                self.classes.get(&kind).is_some_and(|classes| classes.is_synced)
            }
            Kind::BackendTlsPolicy => self.policies.is_synced,
            Kind::Ingress => self.ingresses.is_synced,
            Kind::Gateway => self.gateways.is_synced,
            Kind::ListenerSet => self.listener_sets.is_synced,
            _ => self.routes.get(&kind).is_some_and(|routes| routes.is_synced),
        }
    }

    /// The Middlewares of a namespace, those of the current API group first.
    pub(crate) fn middlewares<'a, 'b>(
        &'a self,
        namespace: &'b str,
    ) -> impl Iterator<Item = &'a Middleware> + use<'a, 'b, C> {
        self.middlewares.values().flat_map(move |objects| objects.of_namespace(namespace))
    }

    pub(crate) fn middleware(&self, key: &Key) -> Option<&Middleware> {
        self.middlewares.values().find_map(|objects| objects.get(key))
    }

    /// The Secret of Traefik's default certificate. One in `kube-system` wins, so that a tenant
    /// cannot disable it; any other must be unambiguous, as in Traefik.
    pub(crate) fn default_secret(&self) -> Option<&Key> {
        let stores = self.tls_stores.values().flat_map(Objects::iter);
        let secrets: Vec<&Key> = stores.filter_map(|(_, secret)| secret.as_ref()).collect();
        let only = secrets.first().filter(|first| secrets.iter().all(|other| other == *first));
        secrets.iter().find(|key| key.namespace == "kube-system").or(only).copied()
    }

    /// A ConfigMap's CA certificates as PEM, or the reason and message for `ResolvedRefs`.
    pub(crate) fn authority(&self, key: &Key) -> Result<&str, (&'static str, String)> {
        let text = self.config_maps.get(key).and_then(|map| map.authorities.as_deref());
        text.ok_or_else(|| {
            let message = format!("no certificate can be read in ca.crt of ConfigMap {key}");
            ("InvalidCACertificateRef", message)
        })
    }

    /// Why a certificate and its key cannot be used, if they cannot.
    pub(crate) fn key_pair_error(&self, [chain, key]: &[Arc<str>; 2]) -> Option<String> {
        (self.read_key_pair)(chain.as_bytes(), key.as_bytes()).err()
    }

    /// Whether a class is this gateway's.
    pub(crate) fn is_own_class(&self, kind: Kind, name: &str) -> bool {
        self.class(kind, name).is_some_and(|class| class.own_generation.is_some())
    }

    /// The name of an Ingress's class, or else of the default class; empty without either.
    pub(crate) fn effective_class<'a>(&'a self, ingress: &'a Ingress) -> &'a str {
        if let Some(name) = ingress.class() {
            return name;
        }

        let classes = self.classes.get(&Kind::IngressClass).into_iter().flat_map(Objects::iter);
        let defaults =
            classes.filter_map(|(key, class)| Some((&*key.name, class.default_since.as_deref()?)));
        newest_class(defaults).unwrap_or_default()
    }

    /// The served IngressClasses of ingress-nginx.
    pub(crate) fn nginx_classes(&self) -> impl Iterator<Item = (&Key, &Class)> {
        let classes = self.classes.get(&Kind::IngressClass).into_iter().flat_map(Objects::iter);
        classes.filter(|(_, class)| !class.nginx_namespaces.is_empty())
    }

    pub(crate) fn class(&self, kind: Kind, name: &str) -> Option<&Class> {
        self.classes.get(&kind)?.get(&Key::new("", name))
    }

    /// Whether a ReferenceGrant lets objects of a kind and namespace refer to one in another.
    pub(crate) fn grants(
        &self,
        (group, kind, namespace): (&str, &str, &str),
        (to_group, to_kind, object): (&str, &str, &Key),
    ) -> bool {
        let grants = self.grants.of_namespace(&object.namespace);
        grants.into_iter().any(|grant| {
            let is_source = |from: &crate::facts::ObjectReference| {
                from.is((group, kind), ("", "")) && from.namespace.as_deref() == Some(namespace)
            };
            let is_target = |to: &crate::facts::ObjectReference| {
                to.is((to_group, to_kind), ("", ""))
                    && (to.name.is_empty() || *to.name == *object.name)
            };

            grant.spec.from.iter().any(is_source) && grant.spec.to.iter().any(is_target)
        })
    }

    /// Whether a listener of a Gateway or a ListenerSet allows routes from a namespace.
    pub(crate) fn allows(&self, (kind, parent): &Id, listener: &str, namespace: &str) -> bool {
        let specs = match kind {
            Kind::Gateway => self.gateways.get(parent).map(|gateway| &gateway.spec.listeners),
            _ => self.listener_sets.get(parent).map(|set| &set.spec.listeners),
        };
        let mut specs = specs.into_iter().flatten();
        let spec = specs.find(|spec| *spec.name == *listener);
        spec.is_some_and(|spec| {
            self.selects(&spec.allowed_routes.namespaces, "Same", &parent.namespace, namespace)
        })
    }

    /// Whether `allowedRoutes` or `allowedListeners` of an object in `home` includes `namespace`.
    /// `default_from` is the default of `from`.
    pub(crate) fn selects(
        &self,
        selection: &NamespaceSelection,
        default_from: &str,
        home: &str,
        namespace: &str,
    ) -> bool {
        match selection.from.as_deref().unwrap_or(default_from) {
            "All" => true,
            "Selector" => {
                let labels = self.namespaces.get(&Key::new("", namespace)).map(|it| &it.labels);
                let selector = selection.selector.as_ref();
                selector.zip(labels).is_some_and(|(selector, labels)| selector.matches_map(labels))
            }
            "Same" => home == namespace,
            _ => false,
        }
    }

    /// The Gateway of a listener's owner, which is a Gateway or a ListenerSet.
    pub(crate) fn gateway_of(&self, (kind, key): &Id) -> Option<Key> {
        match kind {
            Kind::ListenerSet => self.listener_sets.get(key).map(ListenerSet::gateway),
            _ => Some(key.clone()),
        }
    }

    /// The listeners of the ListenerSets that a Gateway accepts, by set.
    pub(crate) fn of_sets(&self, gateway: &Key) -> impl Iterator<Item = &Vec<Listener<C>>> {
        let sets = self.sets.of(gateway).map(|set| (Kind::ListenerSet, set.object.clone()));
        sets.filter_map(|id| self.listeners.get(&id))
    }

    /// The listeners of a Gateway and of its served ListenerSets. Unserved sets claim no hostname.
    pub(crate) fn merged(&self, gateway: &Key) -> impl Iterator<Item = &Listener<C>> {
        let gateway_listeners = self.listeners.get(&(Kind::Gateway, gateway.clone()));
        let set_listeners = self.of_sets(gateway).flatten().filter(|listener| listener.is_served);
        gateway_listeners.into_iter().flatten().chain(set_listeners)
    }
}
