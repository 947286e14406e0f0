//! The TokenRequest API: service account tokens that are invalid once their bound object is gone.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, GroupResource, ObjectKey, Status};
use knarr_apiserver_context_core::credential::Claims;
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{set, strings, text};
use knarr_apiserver_context_core::request::RequestInfo;
use knarr_apiserver_context_core::{Context, Exchange};
use knarr_json_core::{Value, json};

use crate::response::Response;

const KIND: &str = "TokenRequest.authentication.k8s.io";
const LONGEST: i64 = 1 << 32;
const SHORTEST: i64 = 600;
const USUAL: i64 = 3600;
/// The default lifetime of a mounted token. For the API audience it is extended to a year, for
/// clients that read it only once; the response still shows the short lifetime.
const MOUNTED: i64 = 3607;
const EXTENDED: i64 = 365 * 24 * 3600;

fn find(ctx: &Context, resource: &str, namespace: &str, name: &str) -> Result<Value, Status> {
    let resource = GroupResource { group: "", resource };
    let kind = ctx.catalog().preferred(resource).ok_or_else(Status::no_such_path)?;
    let object = ctx.snapshot.tree(kind, &ObjectKey::new(namespace, name));
    object.ok_or_else(|| Status::not_found(resource, name))
}

fn uid(object: &Value) -> String {
    text(object, "/metadata/uid").to_owned()
}

fn named(object: &Value) -> Option<(String, String)> {
    Some((text(object, "/metadata/name").to_owned(), uid(object)))
}

pub(crate) async fn serve(
    exchange: &Exchange,
    info: &RequestInfo,
    mut request: Value,
) -> Result<Response, Status> {
    let (claims, audiences, seconds) = prepare_token(&exchange.context(), info, &mut request)?;
    let token = exchange.sign_token(claims, audiences, seconds).await;
    set(&mut request, &["status", "token"], token.into());
    Ok(Response::json(201, &request))
}

/// The claims, audiences and lifetime to sign. Also fills in the rest of the response.
fn prepare_token(
    ctx: &Context,
    info: &RequestInfo,
    request: &mut Value,
) -> Result<(Claims, Vec<String>, i64), Status> {
    let ObjectKey { namespace, name } = &info.object;
    let account_uid = verified_account_uid(ctx, &info.object, request)?;

    let requested_seconds = request["spec"]["expirationSeconds"].as_i64().unwrap_or(USUAL);
    check_life(requested_seconds)?;

    let mut claims = Claims {
        namespace: namespace.clone(),
        name: name.clone(),
        uid: account_uid.clone(),
        id: knarr_apiserver_context_core::metadata::uid(ctx.seed),
        ..Claims::default()
    };
    bind(ctx, &request["spec"]["boundObjectRef"], &mut claims)?;

    let mut audiences = strings(request, "/spec/audiences");
    let policy = &ctx.config.tokens;
    if audiences.is_empty() {
        audiences.clone_from(&policy.audiences);
    }

    // The token that a Pod mounts by default stays valid for longer than the response says.
    let has_own_audiences = audiences.iter().all(|audience| policy.audiences.contains(audience));
    let is_extended = policy.extends_expiration
        && has_own_audiences
        && claims.pod.is_some()
        && requested_seconds == MOUNTED;
    let expires_at =
        jiff::Timestamp::from_second(ctx.now.as_second() + requested_seconds).unwrap_or(ctx.now);

    let metadata = json!({"name": name, "namespace": namespace, "uid": account_uid,
        "creationTimestamp": seconds(ctx.now)});
    set(request, &["metadata"], metadata);
    set(request, &["spec", "audiences"], json!(audiences));
    set(request, &["spec", "expirationSeconds"], requested_seconds.into());
    set(request, &["status"], json!({"expirationTimestamp": seconds(expires_at)}));

    let lifetime = if is_extended { EXTENDED } else { requested_seconds };
    Ok((claims, audiences, lifetime))
}

/// The ServiceAccount's UID. Fails if the request's metadata names another account.
fn verified_account_uid(ctx: &Context, key: &ObjectKey, request: &Value) -> Result<String, Status> {
    let ObjectKey { namespace, name } = key;
    for (field, expected) in [("name", name), ("namespace", namespace)] {
        let given = text(&request["metadata"], &format!("/{field}"));
        if !given.is_empty() && given != expected {
            let detail = format!("must match the service account {field} if specified");
            let cause = Cause::invalid(format!("metadata.{field}"), &given.into(), &detail);
            return Err(Status::invalid_options(KIND, &[cause]));
        }
    }

    let account = find(ctx, "serviceaccounts", namespace, name)?;
    let given = text(request, "/metadata/uid");
    let account_uid = uid(&account);
    if !given.is_empty() && given != account_uid {
        let detail = format!(
            "the UID in the token request ({given}) does not match the UID of the service account \
             ({account_uid})"
        );
        let resource = GroupResource { group: "authentication.k8s.io", resource: "TokenRequest" };
        return Err(Status::conflict(resource, name, &detail));
    }
    Ok(account_uid)
}

fn check_life(wanted: i64) -> Result<(), Status> {
    let why = match wanted {
        ..SHORTEST => "may not specify a duration less than 10 minutes",
        SHORTEST..=LONGEST => return Ok(()),
        _ => "may not specify a duration larger than 2^32 seconds",
    };
    let cause = Cause::invalid("spec.expirationSeconds", &wanted.into(), why);
    Err(Status::invalid_options(KIND, &[cause]))
}

/// Binds a token to a Pod, Secret or Node.
fn bind(ctx: &Context, bound: &Value, claims: &mut Claims) -> Result<(), Status> {
    if !bound.is_object() {
        return Ok(());
    }

    let field_text = |field: &str| text(bound, &format!("/{field}"));
    let kind = field_text("kind");
    let name = field_text("name");
    let namespace = claims.namespace.as_str();

    let object = match (field_text("apiVersion"), kind) {
        ("v1", "Pod") => {
            let pod = find(ctx, "pods", namespace, name)?;
            bind_to_pod(ctx, &pod, claims)?;
            pod
        }
        ("v1", "Secret") => {
            let secret = find(ctx, "secrets", namespace, name)?;
            claims.secret = named(&secret);
            secret
        }
        ("v1", "Node") => {
            let node = find(ctx, "nodes", "", name)?;
            claims.node = named(&node);
            node
        }
        (version, kind) => {
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            let kind = format!("{group}/{version}, Kind={kind}");
            return Err(Status::bad_request(format!("cannot bind token to object of type {kind}")));
        }
    };

    let given = field_text("uid");
    let actual = uid(&object);
    if !given.is_empty() && given != actual {
        let message = format!(
            "the UID in the bound object reference ({given}) does not match the UID in record. The \
             object might have been deleted and then recreated"
        );
        return Err(Status::conflict(GroupResource { group: "", resource: kind }, name, &message));
    }
    Ok(())
}

/// Names a Pod and its node in the claims.
fn bind_to_pod(ctx: &Context, pod: &Value, claims: &mut Claims) -> Result<(), Status> {
    if text(pod, "/spec/serviceAccountName") != claims.name {
        return Err(Status::bad_request(format!(
            "cannot bind token for serviceaccount {:?} to pod running with different \
             serviceaccount name.",
            claims.name
        )));
    }
    claims.pod = named(pod);

    let node = text(pod, "/spec/nodeName");
    if !node.is_empty() {
        // A deleted node is still named in the claims.
        let node_object = find(ctx, "nodes", "", node).unwrap_or_default();
        claims.node = Some((node.to_owned(), uid(&node_object)));
    }
    Ok(())
}
