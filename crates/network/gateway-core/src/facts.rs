//! The fields of Gateway API objects that the gateway reads. All route kinds share one type.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use knarr_json_core::Value;
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::or_default;
use serde::{Deserialize, Deserializer};

use crate::objects::Metadata;

/// The API group of the Gateway API.
pub(crate) const GROUP: &str = "gateway.networking.k8s.io";

/// A reference to an object. The defaults depend on the referrer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObjectReference {
    pub(crate) group: Option<Box<str>>,
    pub(crate) kind: Option<Box<str>>,
    pub(crate) namespace: Option<Box<str>>,
    pub(crate) name: Box<str>,
    pub(crate) section_name: Option<Box<str>>,
    pub(crate) port: Option<u16>,
}

impl ObjectReference {
    /// Whether it refers to this group and kind. Missing fields are taken from `default`.
    pub(crate) fn is(&self, (group, kind): (&str, &str), default: (&str, &str)) -> bool {
        self.group.as_deref().unwrap_or(default.0) == group
            && self.kind.as_deref().unwrap_or(default.1) == kind
    }

    /// The target's key. `referrer` is the referrer's namespace.
    pub(crate) fn key(&self, referrer: &str) -> Key {
        Key::new(self.namespace.as_deref().unwrap_or(referrer), &self.name)
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Gateway {
    pub(crate) metadata: Metadata,
    pub(crate) spec: GatewaySpec,
    pub(crate) status: GatewayStatus,
}

/// The addresses in a Gateway's status.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<Address>,
}

/// A new status does not count as a change of the Gateway. Gateways that disagree, as with one of
/// an earlier release, would otherwise answer each other's writes for ever.
impl PartialEq for GatewayStatus {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewaySpec {
    pub(crate) gateway_class_name: String,
    pub(crate) listeners: Vec<ListenerSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<Address>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) infrastructure: Infrastructure,
    #[serde(deserialize_with = "or_default")]
    pub(crate) allowed_listeners: AllowedListeners,
    #[serde(deserialize_with = "or_default")]
    pub(crate) tls: GatewayTls,
}

/// The namespaces whose ListenerSets a Gateway accepts.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedListeners {
    #[serde(deserialize_with = "or_default")]
    pub(crate) namespaces: NamespaceSelection,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayTls {
    #[serde(deserialize_with = "or_default")]
    pub(crate) frontend: Frontend,
}

/// Client certificate validation for HTTPS listeners.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frontend {
    #[serde(deserialize_with = "or_default")]
    pub(crate) default: FrontendTls,
    #[serde(deserialize_with = "or_default")]
    pub(crate) per_port: Vec<PortTls>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PortTls {
    pub(crate) port: u16,
    #[serde(deserialize_with = "or_default")]
    pub(crate) tls: FrontendTls,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct FrontendTls {
    pub(crate) validation: Option<ClientValidation>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ClientValidation {
    #[serde(rename = "caCertificateRefs", deserialize_with = "or_default")]
    pub(crate) ca_certificate_refs: Vec<ObjectReference>,
    pub(crate) mode: Option<Box<str>>,
}

/// A ListenerSet: more listeners for a Gateway.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ListenerSet {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ListenerSetSpec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSetSpec {
    pub(crate) parent_ref: ObjectReference,
    pub(crate) listeners: Vec<ListenerSpec>,
}

impl ListenerSet {
    /// Its parent Gateway.
    pub(crate) fn gateway(&self) -> Key {
        self.spec.parent_ref.key(&self.metadata.namespace)
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Infrastructure {
    pub(crate) parameters_ref: Option<ObjectReference>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Address {
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    pub(crate) value: String,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSpec {
    pub(crate) name: Box<str>,
    pub(crate) hostname: Option<String>,
    pub(crate) port: u16,
    pub(crate) protocol: String,
    pub(crate) tls: Option<ListenerTls>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) allowed_routes: AllowedRoutes,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerTls {
    pub(crate) mode: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) certificate_refs: Vec<ObjectReference>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: BTreeMap<String, String>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedRoutes {
    #[serde(deserialize_with = "or_default")]
    pub(crate) namespaces: NamespaceSelection,
    #[serde(deserialize_with = "or_default")]
    pub(crate) kinds: Vec<ObjectReference>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct NamespaceSelection {
    pub(crate) from: Option<String>,
    #[serde(deserialize_with = "selector")]
    pub(crate) selector: Option<LabelSelector>,
}

/// A LabelSelector; one that cannot be read selects nothing.
fn selector<'de, D: Deserializer<'de>>(from: D) -> Result<Option<LabelSelector>, D::Error> {
    Ok(LabelSelector::from_object(&Value::deserialize(from)?))
}

/// A route of any kind.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Route {
    pub(crate) metadata: Metadata,
    pub(crate) spec: RouteSpec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) parent_refs: Vec<ObjectReference>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) hostnames: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) rules: Vec<RouteRule>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteRule {
    #[serde(deserialize_with = "or_default")]
    pub(crate) matches: Vec<RouteMatch>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) filters: Vec<RouteFilter>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) backend_refs: Vec<BackendRef>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) timeouts: RouteTimeouts,
    pub(crate) retry: Option<RouteRetry>,
    pub(crate) session_persistence: Option<RoutePersistence>,
}

/// A text match: `Exact` or `RegularExpression`, and for paths also `PathPrefix`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct TextMatchSpec {
    #[serde(rename = "type")]
    pub(crate) kind: Option<Box<str>>,
    pub(crate) name: Box<str>,
    pub(crate) value: Option<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteMatch {
    pub(crate) path: Option<TextMatchSpec>,
    pub(crate) method: Option<MethodMatch>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) headers: Vec<TextMatchSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) query_params: Vec<TextMatchSpec>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(untagged)]
pub(crate) enum MethodMatch {
    Http(Box<str>),
    Grpc(GrpcMethod),
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct GrpcMethod {
    #[serde(rename = "type")]
    pub(crate) kind: Option<Box<str>>,
    pub(crate) service: Option<Box<str>>,
    pub(crate) method: Option<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteFilter {
    #[serde(rename = "type")]
    pub(crate) kind: Box<str>,
    pub(crate) request_header_modifier: Option<HeaderFilter>,
    pub(crate) response_header_modifier: Option<HeaderFilter>,
    pub(crate) request_mirror: Option<MirrorFilter>,
    pub(crate) request_redirect: Option<RedirectFilter>,
    pub(crate) url_rewrite: Option<RewriteFilter>,
    pub(crate) cors: Option<CorsFilter>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct HeaderFilter {
    #[serde(deserialize_with = "or_default")]
    pub(crate) set: Vec<TextMatchSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) add: Vec<TextMatchSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) remove: Vec<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MirrorFilter {
    pub(crate) backend_ref: ObjectReference,
    pub(crate) percent: Option<u32>,
    pub(crate) fraction: Option<Fraction>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Fraction {
    pub(crate) numerator: u32,
    pub(crate) denominator: Option<u32>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RedirectFilter {
    pub(crate) scheme: Option<Box<str>>,
    pub(crate) hostname: Option<Box<str>>,
    pub(crate) path: Option<PathModifier>,
    pub(crate) port: Option<u16>,
    pub(crate) status_code: Option<u16>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct RewriteFilter {
    pub(crate) hostname: Option<Box<str>>,
    pub(crate) path: Option<PathModifier>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PathModifier {
    pub(crate) replace_full_path: Option<Box<str>>,
    pub(crate) replace_prefix_match: Option<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CorsFilter {
    #[serde(deserialize_with = "or_default")]
    pub(crate) allow_origins: Vec<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) allow_credentials: bool,
    #[serde(deserialize_with = "or_default")]
    pub(crate) allow_methods: Vec<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) allow_headers: Vec<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) expose_headers: Vec<Box<str>>,
    pub(crate) max_age: Option<i64>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct BackendRef {
    #[serde(flatten)]
    pub(crate) object: ObjectReference,
    pub(crate) weight: Option<u32>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) filters: Vec<RouteFilter>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteTimeouts {
    pub(crate) request: Option<Box<str>>,
    pub(crate) backend_request: Option<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct RouteRetry {
    #[serde(deserialize_with = "or_default")]
    pub(crate) codes: Vec<u16>,
    pub(crate) attempts: Option<u32>,
    pub(crate) backoff: Option<Box<str>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RoutePersistence {
    pub(crate) session_name: Option<Box<str>>,
    pub(crate) absolute_timeout: Option<Box<str>>,
    #[serde(rename = "type")]
    pub(crate) kind: Option<Box<str>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) cookie_config: CookieConfig,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CookieConfig {
    pub(crate) lifetime_type: Option<Box<str>>,
}

/// A ReferenceGrant: the allowed referrers, and the targets in its namespace.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Grant {
    pub(crate) spec: GrantSpec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct GrantSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) from: Vec<ObjectReference>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) to: Vec<ObjectReference>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Policy {
    pub(crate) metadata: Metadata,
    pub(crate) spec: PolicySpec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicySpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) target_refs: Vec<ObjectReference>,
    pub(crate) validation: Validation,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Validation {
    #[serde(rename = "caCertificateRefs", deserialize_with = "or_default")]
    pub(crate) ca_certificate_refs: Vec<ObjectReference>,
    #[serde(rename = "wellKnownCACertificates")]
    pub(crate) well_known: Option<Box<str>>,
    pub(crate) hostname: Box<str>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) subject_alt_names: Vec<AltName>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct AltName {
    pub(crate) hostname: Option<Box<str>>,
    pub(crate) uri: Option<Box<str>>,
}
