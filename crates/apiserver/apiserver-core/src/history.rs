//! The history API: a timeline of edits, and the versions that an undo needs.
//!
//! Any authenticated user may call it. It reveals only what that user could read under `/at/`: see
//! [`reader`].

mod diff;
mod reader;
mod timeline;

use alloc::format;
use alloc::string::String;

use bytes::Bytes;
use knarr_api_core::{GroupResource, Method, Reason, Status};
use knarr_apiserver_context_core::changes::{KeyFilter, NAMESPACES};
use knarr_apiserver_context_core::history::Moment;
use knarr_apiserver_context_core::request::{Query, Request, RequestInfo};
use knarr_apiserver_context_core::{Context, Exchange, User};
use knarr_history_core::TIMELINE_PATH;

use self::reader::Reader;
use crate::response::Response;

/// The bytes of a query. Each audit event of a request repeats it.
const MAX_QUERY: usize = 4096;
/// The number of objects that are decoded before other requests get a turn.
const YIELD_EVERY: usize = 64;
/// Why a version has no value.
const TRIMMED: &str = "were trimmed to stay within --history-size";

pub(crate) async fn serve(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    if request.method != Method::Get {
        return Err(Status::new(Reason::MethodNotAllowed, "the history is read with GET"));
    }
    if !request.at.is_empty() {
        return Err(Status::bad_request("the history API takes since and until, not /at/"));
    }
    if request.query.len() > MAX_QUERY {
        return Err(Status::bad_request(format!("the query is longer than {MAX_QUERY} bytes")));
    }

    let keys = key_filter(&exchange.context(), &info.query)?;
    let mut reader = Reader::new(exchange, user, keys.named.clone());
    let body = if request.path == TIMELINE_PATH {
        serde_json::to_vec(&timeline::read(&mut reader, keys, &info.query).await?)
    } else {
        serde_json::to_vec(&diff::read(&mut reader, keys, &info.query).await?)
    };

    let body = Bytes::from(body.map_err(Status::internal)?);
    Ok(Response::chunks(200, [body].into()))
}

/// The keys that the parameters `resource`, `namespace` and `name` select.
fn key_filter(ctx: &Context, query: &Query) -> Result<KeyFilter, Status> {
    let resource = query.get("resource");
    let namespace = query.get("namespace");
    let name = query.get("name");
    if [resource, namespace, name].iter().any(|part| part.contains('/')) {
        return Err(Status::bad_request("resource, namespace and name may not contain '/'"));
    }

    if resource.is_empty() && name.is_empty() {
        let named =
            if namespace.is_empty() { String::new() } else { format!("{NAMESPACES}{namespace}") };
        return Ok(KeyFilter { named, namespace: Some(namespace.into()), prefix: String::new() });
    }

    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    let prefix = match ctx.catalog().preferred(GroupResource { group, resource: plural }) {
        Some(kind) => kind.prefix(),
        // Its CRD may have been deleted.
        None if group.contains('.') => format!("/registry/{group}/{plural}/"),
        None => return Err(Status::bad_request(format!("unknown resource {resource:?}"))),
    };

    Ok(match (namespace, name) {
        (_, "") => KeyFilter { named: String::new(), namespace: Some(namespace.into()), prefix },
        ("", _) => KeyFilter { named: format!("{prefix}{name}"), ..KeyFilter::default() },
        _ => KeyFilter { named: format!("{prefix}{namespace}/{name}"), ..KeyFilter::default() },
    })
}

/// Parses the value of `since` or `until`; `None` if it is empty.
fn parse_moment(exchange: &Exchange, text: &str) -> Result<Option<Moment>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    Moment::parse(text, exchange.context().now).map(Some).map_err(Status::bad_request)
}
