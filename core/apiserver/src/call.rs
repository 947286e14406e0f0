//! The request pipeline (handler chain), top to bottom, in upstream's order.
//!
//! Invariant: a request's body is read only after the request is authorized. Each read takes the
//! keyspace lock by itself, so no request blocks the writes of others.

use alloc::format;
use alloc::string::String;
use core::ops::RangeInclusive;

use alloc::sync::Arc;
use alloc::vec::Vec;
use jiff::Timestamp;
use knarr_api_core::ip::Cidr;
use knarr_api_core::{Catalog, Features, Kind, Reason, Status, kubernetes_version};
use knarr_audit_core::Trail;
use knarr_auth_core::{Anonymous, Authorizer};
use knarr_gostd_core::duration::parse_nanos;
use knarr_schema_core::Schema;
use knarr_x509_core::x509::VerifySignature;

use crate::admission::Plugins;
use crate::admission::external_ip_ranger::ExternalIps;
use crate::admission::pod_security::PodSecurity;
use crate::authz_webhook::Verdicts;
use crate::exchange::Exchange;
use crate::object::Snapshot;
use crate::rbac::Attributes;
use crate::read::Rendering;
use crate::request::{Request, RequestInfo, User};
use crate::request_labels::RequestLabels;
use crate::response::{Body, Response};
use crate::token_request::TokenPolicy;
use crate::views::Views;
use crate::watch::WatchStart;
use crate::{
    aggregation, audit, auth, bindings, custom, discovery, flow, impersonation, past, projection,
    read, resource_metrics, write,
};

/// The API server's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// `gitVersion` of `/version`.
    pub version: String,
    /// The claims of service account tokens.
    pub tokens: TokenPolicy,
    /// The objects that the server creates.
    pub bootstrap: crate::bootstrap::Scope,
    /// The built-in add-ons that are switched off.
    pub disabled: Vec<crate::bootstrap::AddOn>,
    /// The types of node addresses at which to reach kubelets, the preferred one first; a kubelet's
    /// certificate must have that address. If empty, it is the `InternalIP`, and the certificate
    /// must have the node's name.
    pub kubelet_address_types: Vec<String>,
    /// The address that `/api` names for clients.
    pub advertise: String,
    /// The Service CIDRs, one per family, the primary first.
    pub service_cidrs: Vec<Cidr>,
    /// The node port range.
    pub node_ports: RangeInclusive<u16>,
    /// Restrictions on the `externalIPs` of Services.
    pub external_ips: ExternalIps,
    /// The optional features. [`Views`] must have the same.
    pub features: Features,
    /// Verifies the proof of possession in a PodCertificateRequest.
    pub verify_signature: VerifySignature,
    /// The enabled admission plugins.
    pub plugins: Plugins,
    /// The defaults and exemptions of Pod Security admission.
    pub pod_security: PodSecurity,
    /// Authentication and authorization settings.
    pub access: Access,
}

impl Config {
    pub(crate) fn serves_metrics(&self) -> bool {
        !self.disabled.contains(&crate::bootstrap::AddOn::Metrics)
    }

    /// The defaults, for a server at `advertise`.
    pub fn new(advertise: &str, service_cidrs: Vec<Cidr>) -> Self {
        Self {
            version: concat!("v", kubernetes_version!(short), ".0-knarr").into(),
            tokens: TokenPolicy::new(["https://kubernetes.default.svc".into()].into()),
            bootstrap: crate::bootstrap::Scope::All,
            disabled: Vec::new(),
            kubelet_address_types: Vec::new(),
            advertise: advertise.into(),
            service_cidrs,
            node_ports: 30_000..=32_767,
            features: Features::default(),
            verify_signature: |_| false,
            external_ips: ExternalIps::default(),
            plugins: Plugins::default(),
            pod_security: PodSecurity::default(),
            access: Access::default(),
        }
    }
}

/// Authentication and authorization settings.
#[derive(Clone, Debug)]
pub struct Access {
    /// Whether bootstrap tokens authenticate.
    pub has_bootstrap_tokens: bool,
    /// Where anonymous requests are allowed.
    pub anonymous: Anonymous,
    /// Whether an external token authenticator is configured.
    pub has_other_tokens: bool,
    /// The authorizers, in order.
    pub authorizers: Vec<Authorizer>,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            anonymous: Anonymous::everywhere(true),
            has_bootstrap_tokens: true,
            has_other_tokens: false,
            authorizers: [Authorizer::Node, Authorizer::Rbac].into(),
        }
    }
}

/// Everything a request may look at, as of one moment.
#[derive(Clone)]
pub struct World {
    /// The objects.
    pub snapshot: Snapshot,
    /// The derived caches, at the same revision.
    pub views: Arc<Views>,
    /// The API server's configuration.
    pub config: Arc<Config>,
    /// The time.
    pub now: Timestamp,
    /// Fresh randomness for this step.
    pub seed: u128,
    /// Randomness for the object being created. It is stable until a transaction is decided, so a
    /// restarted attempt repeats the same webhook calls. Set by each call.
    pub object_seed: u128,
    /// The request's audit context. Set by each call.
    pub audit: Trail,
    /// The results of authorization webhooks. Set by each call.
    pub verdicts: Verdicts,
}

impl World {
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.views.catalog
    }

    pub(crate) fn schema(&self) -> &Schema {
        &self.views.schema
    }
}

/// How often a request is restarted at most, each time with more authorization webhook results.
const MAX_ROUNDS: usize = 32;

/// Serves a request. The body is not read until the request is authorized.
pub(crate) async fn serve(exchange: Exchange, mut request: Request) -> Response {
    request.take_moment();
    let (mut flow, mut labels) = (None, RequestLabels::default());
    let mut is_unauthenticated = true;
    let answer = async {
        let (info, user) = authenticated(&exchange, &request).await?;
        is_unauthenticated = auth::is_anonymous(&user);
        let user = impersonated(&exchange, &request, &info, user).await?;
        labels = RequestLabels::of(&request, &info);
        let seated;
        (flow, seated) = flow::seat(&exchange, &info, &user).await;
        if let Err(refusal) = seated {
            return Ok(refusal);
        }
        for _ in 0..MAX_ROUNDS {
            let answer = authorized(&exchange, &request, info.clone(), &user).await;
            if !exchange.settle().await {
                return answer;
            }
        }
        Err(Status::internal("authorization checks changed on every attempt"))
    };
    let mut response = answer.await.unwrap_or_else(Response::from);
    // A forbidden request must not create metric series for its resource.
    let labels = if response.code == 403 { labels.without_resource() } else { labels };
    (response.flow, response.labels) = (flow, labels);
    response.is_unauthenticated = is_unauthenticated;
    audit::answered(&exchange.world(), &response);
    response
}

/// Parses and authenticates a request.
async fn authenticated(
    exchange: &Exchange,
    request: &Request,
) -> Result<(RequestInfo, User), Status> {
    let world = &exchange.world();
    let info = RequestInfo::parse(request, world.catalog());
    let user = auth::identify(exchange, request).await;
    world.audit.identify(&info.attributes(user.as_ref().unwrap_or(&User::default())));
    Ok((info, user?))
}

/// The user that a request impersonates, or else its own.
async fn impersonated(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    user: User,
) -> Result<User, Status> {
    let wanted = Attributes::of(info);
    loop {
        let headers = &request.impersonate;
        let other = impersonation::impersonate(&exchange.world(), &user, headers, &wanted);
        if !exchange.settle().await {
            return Ok(other?.unwrap_or(user));
        }
    }
}

/// Authorizes a request and dispatches it.
async fn authorized(
    exchange: &Exchange,
    request: &Request,
    info: RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    auth::authorize(&exchange.world(), user, &info)?;
    dispatch(exchange, request, info, user).await
}

/// Routes a request to its handler.
async fn dispatch(
    exchange: &Exchange,
    request: &Request,
    info: RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    check_timeout(&info)?;
    projection::check(request, &info)?;
    if !request.at.is_empty() {
        return past::serve(exchange, request, info, user).await;
    }
    if let Some(response) = aggregation::proxy(&exchange.world(), request, user) {
        return Ok(response);
    }
    if info.group == resource_metrics::GROUP && exchange.world().config.serves_metrics() {
        return resource_metrics::serve(exchange, &info).await;
    }
    if !info.is_resource() {
        return discovery::serve(&exchange.world(), request, &info);
    }
    let kind = info.kind.clone().ok_or_else(Status::no_such_path)?;
    if !serves(&kind, &info) {
        return Err(unserved(&kind, &info));
    }
    let is_table = !kind.serves("get") && Rendering::of(&request.accept) != Rendering::Object;
    if is_table || !flow::is_session(&info) && !Rendering::is_known(&request.accept) {
        let why = "only the following media types are accepted: application/json, \
                   application/yaml, application/vnd.kubernetes.protobuf";
        return Err(Status::new(Reason::NotAcceptable, why));
    }
    if let Some(response) = bindings::serve(exchange, request, &info, &kind, user).await? {
        return Ok(response);
    }
    let answer = match info.verb {
        "get" | "watch" => match custom::prepared(exchange, exchange.world(), &info, &kind).await {
            Ok((world, kind)) => read::serve(exchange, &world, request, &info, &kind).await,
            Err(status) => Err(status),
        },
        "list" => past::list(exchange, request, &info, &kind, user).await,
        _ => write::serve(exchange, request, &info, user).await,
    };
    let mut response = answer.unwrap_or_else(Response::from);
    if let Body::Watch(spec) = &mut response.body
        && let WatchStart::After(after) = spec.start
    {
        let first = knarr_mvcc_core::Revision(after.0.saturating_add(1));
        spec.hidden_until = past::hidden_until(&exchange.world(), user, &info, first);
    }
    response.warnings.extend(kind.definition.deprecation_warning.clone());
    Ok(response)
}

/// Refuses a `timeout` parameter that is no duration. Long-running requests do not have one.
fn check_timeout(info: &RequestInfo) -> Result<(), Status> {
    let text = info.query.get("timeout");
    let is_long_running = info.verb == "watch" || flow::is_session(info);
    if text.is_empty() || is_long_running || parse_nanos(text).is_some() {
        return Ok(());
    }
    let why =
        format!("invalid timeout specified in the request URL - time: invalid duration {text:?}");
    Err(Status::bad_request(why))
}

/// The error for a request that [`serves`] rejects: an unknown path, or an unsupported method.
pub(crate) fn unserved(kind: &Kind, info: &RequestInfo) -> Status {
    let sub = info.subresource.as_str();
    if !sub.is_empty() && kind.subresource(sub).is_none() {
        return Status::no_such_path();
    }
    let text = "the server does not allow this method on the requested resource";
    let mut status = Status::new(Reason::MethodNotAllowed, text);
    status.details = Some(serde_json::json!({}));
    status
}

pub(crate) fn serves(kind: &Kind, info: &RequestInfo) -> bool {
    if info.verb == "options" {
        return info.subresource == "proxy";
    }
    // Without a subresource, POST needs a collection, and PUT and PATCH need a name.
    let named = !info.object.name.is_empty();
    let fits = match info.verb {
        "create" => !named,
        "update" | "patch" => named,
        _ => true,
    };
    let among = |verbs: &[String]| verbs.iter().any(|verb| verb == info.verb);
    match info.subresource.as_str() {
        "" => fits && kind.serves(info.verb),
        name => kind.subresource(name).is_some_and(|sub| among(&sub.verbs)),
    }
}
