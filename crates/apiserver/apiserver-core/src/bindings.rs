//! Handlers for Pod bindings, evictions and TokenReviews.
//!
//! Other reviews are in `reviews`, TokenRequests in `token_request`, and requests proxied to a node
//! or Pod in `streams`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_admission_core as admission;
use knarr_api_core::{GroupResource, Kind, ObjectKey, Status};
use knarr_apiserver_context_core::metadata::seconds;
use knarr_apiserver_context_core::object::{remove, set, strings, text};
use knarr_apiserver_context_core::request::{Request, RequestInfo, user_info};
use knarr_apiserver_context_core::{Attributes, Context, Exchange, User, attributes};
use knarr_json_core::{Value, json};

use crate::delete::DeleteOptions;
use crate::options::{dry_run, options};
use crate::response::Response;
use crate::subresource::Subresource;
use crate::write::{Operation, Write};
use crate::{audit, auth, component_status, decode_errors, reviews, streams, token_request};

/// Serves requests that are not plain reads or writes, such as bindings and evictions.
pub(crate) async fn serve(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    user: &User,
) -> Result<Option<Response>, Status> {
    let admit_connect = || review(exchange, info, kind, user, streams::connect_options(info));
    let body = || read_admitted_body(exchange, request, info, kind, user);

    let response = match (info.group.as_str(), info.resource.as_str(), info.subresource.as_str()) {
        ("authorization.k8s.io", "selfsubjectrulesreviews", _) => {
            reviews::review_rules(&exchange.context(), body().await?, user)?
        }
        ("authorization.k8s.io", ..) => {
            reviews::review_access(&exchange.context(), info, body().await?, user)?
        }
        ("authentication.k8s.io", "selfsubjectreviews", _) => {
            let mut review = body().await?;
            review["metadata"] = json!({"creationTimestamp": seconds(exchange.context().now)});
            set(&mut review, &["status", "userInfo"], user_info(user));
            Response::json(201, &review)
        }
        ("authentication.k8s.io", "tokenreviews", _) => {
            token_review(exchange, body().await?).await?
        }
        ("", "serviceaccounts", "token") => {
            token_request::serve(exchange, info, body().await?).await?
        }
        ("", "pods", "binding") => {
            let binding = body().await?;
            bind(exchange, kind.clone(), info.object.clone(), &binding, info, user).await?
        }
        ("", "bindings", _) => {
            let binding = body().await?;
            let name = text(&binding, "/metadata/name");
            let pod = ObjectKey::new(&info.object.namespace, name);
            let pods = GroupResource { group: "", resource: "pods" };
            let kind = exchange.context().catalog().preferred(pods).cloned();
            let kind = kind.ok_or_else(Status::no_such_path)?;
            bind(exchange, kind, pod, &binding, info, user).await?
        }
        ("", "pods", "eviction") => evict(exchange, kind, info, &body().await?, user).await?,
        ("", "pods", "log") => streams::log(&exchange.context(), kind, info, &request.query)?,
        ("", "pods", "exec" | "attach" | "portforward") => {
            admit_connect().await?;
            streams::session(&exchange.context(), kind, info, user)?
        }
        ("", "componentstatuses", _) => {
            component_status::serve(&exchange.context(), request, info, kind)?
        }
        ("", _, "proxy") => {
            admit_connect().await?;
            streams::proxy(&exchange.context(), kind, info, request)?
        }
        _ => return Ok(None),
    };
    Ok(Some(response))
}

/// Runs admission on a body that is not stored.
async fn review(
    exchange: &Exchange,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    user: &User,
    mut object: Value,
) -> Result<Value, Status> {
    let (operation, options) = match info.subresource.as_str() {
        "exec" | "attach" | "portforward" | "proxy" => {
            (attributes::Operation::Connect, Value::Null)
        }
        _ => (attributes::Operation::Create, options(info, None)),
    };

    let target = (kind, info.subresource.as_str());
    let writer = (user, &options);
    let features = exchange.context().config.features;
    let mut attributes = Attributes::new(operation, target, &info.object, None, writer, features);
    admission::review(exchange, &mut attributes, &mut object).await?;
    Ok(object)
}

/// The object in the request's body, admitted.
async fn read_admitted_body(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    user: &User,
) -> Result<Value, Status> {
    let body = exchange.body(request).await?;
    let object = serde_json::from_slice(&body.json)
        .map_err(|error| Status::bad_request(format!("{error}")))?;
    let object = set_type_meta(object, kind, &info.subresource)?;
    check_types(&exchange.context(), &object, &body.json)?;

    audit::request_object(&exchange.context(), || Some(object.clone()));
    review(exchange, info, kind, user, object).await
}

/// Refuses a body in which a value does not have its field's type.
fn check_types(ctx: &Context, object: &Value, body: &[u8]) -> Result<(), Status> {
    let api_version = text(object, "/apiVersion");
    let kind = text(object, "/kind");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    match ctx.schema().kind_type(group, version, kind).map(|id| ctx.schema().decode(id, body)) {
        Some(Err(why)) => Err(decode_errors::of_body(api_version, kind, body, &why)),
        _ => Ok(()),
    }
}

/// Sets `kind` and `apiVersion`, which the response repeats.
fn set_type_meta(mut tree: Value, kind: &Kind, subresource: &str) -> Result<Value, Status> {
    if !tree.is_object() {
        return Err(Status::bad_request("the body is not an object"));
    }

    let sub = kind.subresource(subresource);
    let of_kind = (kind.api_version(), kind.kind.clone());
    let (api_version, name) = sub.map_or(of_kind, |s| (s.api_version.clone(), s.kind.clone()));
    tree["apiVersion"] = api_version.into();
    tree["kind"] = name.into();
    Ok(tree)
}

async fn token_review(exchange: &Exchange, mut review: Value) -> Result<Response, Status> {
    let token = text(&review, "/spec/token").to_owned();
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }

    let audiences = strings(&review, "/spec/audiences");
    let verified = exchange.verify_token(token, audiences).await;
    let authenticate = |(credential, audiences)| {
        Some((auth::authenticate(&exchange.context(), &credential).ok()?, audiences))
    };

    match verified.and_then(authenticate) {
        Some((user, audiences)) => {
            set(&mut review, &["status", "authenticated"], true.into());
            set(&mut review, &["status", "user"], user_info(&user));
            set(&mut review, &["status", "audiences"], audiences.into());
        }
        None => {
            let status = json!({"error": "invalid bearer token", "user": {}});
            set(&mut review, &["status"], status);
        }
    }
    Ok(Response::json(201, &review))
}

/// Binds an unscheduled Pod to a node.
async fn bind(
    exchange: &Exchange,
    kind: Arc<Kind>,
    pod: ObjectKey,
    binding: &Value,
    info: &RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    if text(binding, "/target/name").is_empty() {
        return Err(Status::bad_request("Binding is invalid: target.name: Required value"));
    }

    let operation = Operation::Bind(binding.clone());
    let write = Write::bare(kind, Subresource::Whole, user.clone(), operation, pod);
    write.answering_status(dry_run(info)?).run(exchange).await
}

/// The Pod after the binding is applied.
pub(crate) fn apply_binding(
    kind: &Kind,
    pod: &Value,
    binding: &Value,
    ctx: &Context,
) -> Result<Value, Status> {
    let name = text(pod, "/metadata/name");
    check_bindable(pod, binding)
        .map_err(|message| Status::conflict(kind.group_resource(), name, &message))?;

    let mut pod = pod.clone();
    set(&mut pod, &["spec", "nodeName"], binding["target"]["name"].clone());
    remove(&mut pod, &["status", "nominatedNodeName"]);
    for field in ["labels", "annotations"] {
        for (key, value) in binding["metadata"][field].as_object().into_iter().flatten() {
            set(&mut pod, &["metadata", field, key], value.as_str().unwrap_or_default().into());
        }
    }

    let mut conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
    conditions.retain(|condition| condition["type"] != "PodScheduled");
    conditions.push(json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null,
        "lastTransitionTime": seconds(ctx.now)}));
    set(&mut pod, &["status", "conditions"], conditions.into());
    Ok(pod)
}

fn check_bindable(pod: &Value, binding: &Value) -> Result<(), String> {
    let uid = text(binding, "/metadata/uid");
    let pod_uid = text(pod, "/metadata/uid");
    if !uid.is_empty() && uid != pod_uid {
        return Err(format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {pod_uid}"
        ));
    }

    let name = text(pod, "/metadata/name");
    let node = text(pod, "/spec/nodeName");
    if !text(pod, "/metadata/deletionTimestamp").is_empty() {
        return Err(format!("pod {name} is being deleted, cannot be assigned to a host"));
    }
    if !node.is_empty() {
        return Err(format!("pod {name} is already assigned to node {node:?}"));
    }
    if pod["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        return Err(format!("pod {name} has non-empty .spec.schedulingGates"));
    }
    Ok(())
}

/// Serves an Eviction: a delete that a PodDisruptionBudget may refuse.
async fn evict(
    exchange: &Exchange,
    kind: &Arc<Kind>,
    info: &RequestInfo,
    eviction: &Value,
    user: &User,
) -> Result<Response, Status> {
    let options = serde_json::to_vec(&eviction["deleteOptions"]).unwrap_or_default();
    let options = if eviction["deleteOptions"].is_object() { options } else { Vec::new() };
    let options = DeleteOptions::parse(&options, info)?;
    let is_dry_run = dry_run(info)? || options.dry_run;

    let operation = Operation::Evict(options);
    let write = Write::bare(
        kind.clone(),
        Subresource::Object,
        user.clone(),
        operation,
        info.object.clone(),
    );
    write.answering_status(is_dry_run).run(exchange).await
}
