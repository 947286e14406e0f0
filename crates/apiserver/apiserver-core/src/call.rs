//! The request pipeline (handler chain), top to bottom, in upstream's order.
//!
//! Invariant: a request's body is read only after the request is authorized. Each read takes the
//! keyspace lock by itself, so no request blocks the writes of others.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use core::sync::atomic::Ordering;

use knarr_api_core::{GroupResource, Kind, Method, Reason, Status};
use knarr_apiserver_context_core::default_roles::is_controller;
use knarr_apiserver_context_core::proxy::{TUNNEL_PATH, WATCH_STREAM_PATH};
use knarr_apiserver_context_core::rbac::Attributes;
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::{Exchange, User, usage};
use knarr_flowcontrol_core::Flow;
use knarr_gostd_core::duration::parse_nanos;
use knarr_history_core::Author;
use knarr_network_api_core::traffic;
use knarr_pod_api_core::volume_transfers::requests::RELAY_PATH;

use crate::read::{self, Rendering};
use crate::request_labels::RequestLabels;
use crate::response::{Body, Response};
use crate::watch::WatchStart;
use crate::{
    aggregation, audit, auth, bindings, custom_metrics, discovery, flow, history, impersonation,
    kept_volume, multiplex, past, pod_facts, projection, resource_metrics, tunnel, write,
};

/// The limit on restarts of a request to fetch more authorization webhook results.
const MAX_ROUNDS: usize = 32;

/// Serves a request. The body is not read until the request is authorized.
pub(crate) async fn serve(exchange: Exchange, mut request: Request) -> Response {
    request.strip_time_prefix();
    let mut facts = RequestFacts::default();
    let answer = handle_request(&exchange, &request, &mut facts).await;

    let mut response = answer.unwrap_or_else(Response::from);
    let RequestFacts { is_authenticated, labels, flow } = facts;
    response.is_unauthenticated = !is_authenticated;
    response.flow = flow;
    // A forbidden request must not create metric series for its resource.
    response.labels = if response.code == 403 { labels.without_resource() } else { labels };

    audit::record_response(&exchange.context(), &response);
    response
}

/// What is known of a request so far. The response carries it even if a later step fails.
#[derive(Default)]
struct RequestFacts {
    is_authenticated: bool,
    labels: RequestLabels,
    flow: Option<Flow>,
}

async fn handle_request(
    exchange: &Exchange,
    request: &Request,
    facts: &mut RequestFacts,
) -> Result<Response, Status> {
    let (info, user) = authenticate_request(exchange, request).await?;
    facts.is_authenticated = !auth::is_anonymous(&user);
    let user = resolve_impersonation(exchange, request, &info, user).await?;
    facts.labels = RequestLabels::of(request, &info);

    let (flow, seated) = flow::acquire_seats(exchange, &info, &user).await;
    facts.flow = flow;
    if let Err(refusal) = seated {
        return Ok(refusal);
    }

    // An attempt may need webhook verdicts that it lacks; it is repeated once they are in.
    for _ in 0..MAX_ROUNDS {
        let answer = authorize_and_dispatch(exchange, request, info.clone(), &user).await;
        if !exchange.resolve_verdicts().await {
            return unless_falsely_absent(exchange, &info, answer);
        }
    }
    Err(Status::internal("authorization checks changed on every attempt"))
}

/// Parses and authenticates a request.
async fn authenticate_request(
    exchange: &Exchange,
    request: &Request,
) -> Result<(RequestInfo, User), Status> {
    let ctx = &exchange.context();
    let info = RequestInfo::parse(request, ctx.catalog());
    let user = auth::identify(exchange, request).await;
    ctx.audit.identify(&info.attributes(user.as_ref().unwrap_or(&User::default())));

    let user = user?;
    crate::replaced_node::check(ctx, request, &info)?;
    Ok((info, user))
}

/// The impersonated user, or the authenticated one if the request does not impersonate. Both
/// become the author of its writes.
async fn resolve_impersonation(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    user: User,
) -> Result<User, Status> {
    let as_log = pod_facts::as_log(info);
    let wanted = Attributes::of(as_log.as_ref().unwrap_or(info));

    let impersonated = loop {
        let headers = &request.impersonate;
        let impersonated = impersonation::impersonate(&exchange.context(), &user, headers, &wanted);
        if !exchange.resolve_verdicts().await {
            break impersonated?;
        }
    };

    if request.method != Method::Get {
        // Nobody undoes the other writes, and equal authors share their memory.
        let is_status = info.subresource == "status";
        let session = (!is_status && !is_controller(&user.name)).then_some(&request.session);

        let author = Author {
            user: &user.name,
            impersonated: impersonated.as_ref().map(|it| it.name.as_str()),
            is_status,
            session: session.map(|session| session.id.as_str()),
            command: session.map(|session| session.command.as_str()),
        };
        exchange.set_author(author.encode());
    }
    Ok(impersonated.unwrap_or(user))
}

/// Turns a 404 into an internal error if the request depends on an object that cannot be decrypted.
/// Clients take a 404 for a deletion, and delete what the object owns.
fn unless_falsely_absent(
    exchange: &Exchange,
    info: &RequestInfo,
    answer: Result<Response, Status>,
) -> Result<Response, Status> {
    if answer.as_ref().map_or_else(|status| status.code, |response| response.code) != 404 {
        return answer;
    }

    let ctx = exchange.context();
    let resource = GroupResource { group: &info.group, resource: &info.resource };
    if ctx.snapshot.unreadable.load(Ordering::Relaxed) || ctx.views.lacks_definition(resource) {
        return Err(Status::internal(
            "a stored object that this request needs cannot be decrypted",
        ));
    }
    answer
}

/// Authorizes a request and dispatches it.
async fn authorize_and_dispatch(
    exchange: &Exchange,
    request: &Request,
    info: RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    // The history API authorizes each object instead of its own path.
    if request.is_for_history() && !auth::is_anonymous(user) {
        return Box::pin(history::serve(exchange, request, &info, user)).await;
    }
    if kept_volume::is_requested(request, &info) {
        return kept_volume::serve(exchange, request, &info, user).await;
    }

    let as_log = pod_facts::as_log(&info);
    let is_facts = as_log.is_some() && info.verb == "get" && request.at.is_empty();
    // Any other request for facts is refused as it is for a log.
    let info = as_log.unwrap_or(info);
    auth::authorize(&exchange.context(), user, &info)?;

    if is_facts {
        return pod_facts::serve(&exchange.context(), &info);
    }
    dispatch(exchange, request, info, user).await
}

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
    if let Some(response) = aggregation::proxy(&exchange.context(), request, user) {
        return Ok(response);
    }
    if info.group == usage::GROUP && resource_metrics::is_served(&exchange.context(), &info) {
        return resource_metrics::serve(exchange, request, &info).await;
    }
    if info.group == traffic::GROUP && resource_metrics::is_served(&exchange.context(), &info) {
        return custom_metrics::serve(&exchange.context(), &info);
    }
    if info.path == TUNNEL_PATH {
        return tunnel::offer(&exchange.context(), request, user);
    }
    if info.path == RELAY_PATH {
        return crate::volume_transfer::relay(&exchange.context(), &info, user);
    }
    if request.path == WATCH_STREAM_PATH {
        return multiplex::open(request);
    }
    if !info.is_resource() {
        return discovery::serve(&exchange.context(), request, &info);
    }

    let kind = info.kind.clone().ok_or_else(Status::no_such_path)?;
    if !serves(&kind, &info) {
        return Err(unserved(&kind, &info));
    }
    check_accept(request, &info, &kind)?;

    if let Some(response) = bindings::serve(exchange, request, &info, &kind, user).await? {
        return Ok(response);
    }

    let answer = match info.verb {
        "get" | "watch" => {
            match past::prepare_read(exchange, exchange.context(), &info, &kind).await {
                Ok((ctx, kind)) => read::serve(exchange, &ctx, request, &info, &kind).await,
                Err(status) => Err(status),
            }
        }
        "list" => past::list(exchange, request, &info, &kind, user).await,
        _ => write::serve(exchange, request, &info, user).await,
    };
    let mut response = answer.unwrap_or_else(Response::from);

    // A watch that starts in the past shows only the history that the user may read.
    hide_unreadable_history(&mut response, exchange, user, &info);
    response.warnings.extend(kind.definition.deprecation_warning.clone());
    Ok(response)
}

fn hide_unreadable_history(
    response: &mut Response,
    exchange: &Exchange,
    user: &User,
    info: &RequestInfo,
) {
    if let Body::Watch(spec) = &mut response.body
        && let WatchStart::After(after) = spec.start
    {
        spec.hidden_until = past::watch_hidden_until(&exchange.context(), user, info, after);
    }
}

/// Refuses an `Accept` header that the resource cannot satisfy.
fn check_accept(request: &Request, info: &RequestInfo, kind: &Kind) -> Result<(), Status> {
    let lacks_rendering =
        !kind.serves("get") && Rendering::of(&request.accept) != Rendering::Object;
    let is_unknown_type = !flow::is_session(info) && !Rendering::is_known(&request.accept);
    if lacks_rendering || is_unknown_type {
        let message = "only the following media types are accepted: application/json, \
                       application/yaml, application/vnd.kubernetes.protobuf";
        return Err(Status::new(Reason::NotAcceptable, message));
    }
    Ok(())
}

/// Rejects a `timeout` parameter that is not a duration. Long-running requests are exempt.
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
    status.details = Some(knarr_json_core::json!({}));
    status
}

pub(crate) fn serves(kind: &Kind, info: &RequestInfo) -> bool {
    if info.verb == "options" {
        return info.subresource == "proxy";
    }

    // Without a subresource, POST needs a collection, and PUT and PATCH need a name.
    let has_name = !info.object.name.is_empty();
    let is_valid_target = match info.verb {
        "create" => !has_name,
        "update" | "patch" => has_name,
        _ => true,
    };
    let has_verb = |verbs: &[String]| verbs.iter().any(|verb| verb == info.verb);

    match info.subresource.as_str() {
        "" => is_valid_target && kind.serves(info.verb),
        name => kind.subresource(name).is_some_and(|sub| has_verb(&sub.verbs)),
    }
}
