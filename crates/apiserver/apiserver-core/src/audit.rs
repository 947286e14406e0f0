//! Audit logging hooks: record each detail of a request at the stage where it becomes known.

use alloc::borrow::ToOwned;
use alloc::string::String;

use bytes::Bytes;
use knarr_apiserver_context_core::request::RequestInfo;
use knarr_apiserver_context_core::{Context, User, rbac};
use knarr_audit_core::{Level, MAX_OBJECT};
use knarr_json_core::Value;

use crate::response::{Body, Response};

/// Records the impersonated user, and the verb that allowed it.
pub(crate) fn impersonated(ctx: &Context, user: &User, verb: &str) {
    let constraint = if verb == "impersonate" { "" } else { verb };
    ctx.audit.note(Level::Metadata, |record| record.impersonated(user.clone(), constraint));
}

/// Records the authorization decision and its reason.
pub(crate) fn authorized(
    ctx: &Context,
    user: &User,
    wanted: &rbac::Attributes,
    refusal: Option<&String>,
) {
    let word = if refusal.is_none() { "allow" } else { "forbid" };
    ctx.audit.annotate("authorization.k8s.io/decision", || word.to_owned());
    ctx.audit.annotate("authorization.k8s.io/reason", || match refusal {
        None if user.in_group("system:masters") => String::new(),
        None => ctx.views.rbac.grant(user, wanted).unwrap_or_default(),
        Some(why) => why.clone(),
    });
}

/// Records the request body: objects decoded, patches as sent.
pub(crate) fn record_request(ctx: &Context, info: &RequestInfo, body: &[u8]) {
    if info.verb == "patch" {
        ctx.audit
            .note(Level::Request, |record| record.request_patch(serde_json::from_slice(body).ok()));
    } else if !body.is_empty() {
        request_object(ctx, || {
            decode_written_object(ctx, info, body).or_else(|| decode_delete_options(body))
        });
    }
}

fn decode_written_object(ctx: &Context, info: &RequestInfo, body: &[u8]) -> Option<Value> {
    let kind = info.kind.as_ref().filter(|_| ["create", "update"].contains(&info.verb))?;
    let schema = ctx.schema();
    let id = schema.kind_type(&kind.group, &kind.version, &kind.kind)?;

    let mut tree = schema.decode(id, body).ok()?.tree;
    schema.default(id, &mut tree);
    tree["kind"] = kind.kind.as_str().into();
    tree["apiVersion"] = kind.api_version().into();
    Some(tree)
}

fn decode_delete_options(body: &[u8]) -> Option<Value> {
    let mut options = serde_json::from_slice::<Value>(body).ok().filter(Value::is_object)?;
    options["kind"] = "DeleteOptions".into();
    options["apiVersion"] = "meta.k8s.io/__internal".into();
    Some(options)
}

/// Records the request object.
pub(crate) fn request_object(ctx: &Context, object: impl FnOnce() -> Option<Value>) {
    ctx.audit.note(Level::Metadata, |record| {
        if let Some(object) = object() {
            record.request_object(object);
        }
    });
}

/// Records the response.
pub(crate) fn record_response(ctx: &Context, response: &Response) {
    let Body::Chunks(chunks) = &response.body else { return };
    let size: usize = chunks.iter().map(Bytes::len).sum();
    let body = || serde_json::from_slice::<Value>(&response.bytes()?).ok();
    let mentions_status =
        |chunk: &Bytes| str::from_utf8(chunk).is_ok_and(|text| text.contains(r#""kind":"Status""#));

    ctx.audit.note(Level::Metadata, |record| {
        // Only a single-chunk body can be a Status: stored objects come in several chunks.
        if let [chunk] = &chunks[..]
            && mentions_status(chunk)
            && let Some(status) = body()
            && status["kind"] == "Status"
        {
            let status = knarr_json_core::from_value(status);
            record.response_status(status.unwrap_or_default());
        }
    });

    ctx.audit.note(Level::RequestResponse, |record| {
        if size > MAX_OBJECT {
            record.response_object(None);
        } else if let Some(object) = body().filter(|body| body["kind"].is_string()) {
            record.response_object(Some(object));
        }
    });
}
