//! Reads: get, list, watch. Stored bytes are sent as they are, and parsed only for a selector, a
//! table or a version conversion.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{Cause, Feature, Kind, Status};
use knarr_apiserver_context_core::convert::served;
use knarr_apiserver_context_core::object::{pieces, served_tree, set_revision, tree};
use knarr_apiserver_context_core::request::{Query, Request, RequestInfo};
use knarr_apiserver_context_core::stored::readable;
use knarr_apiserver_context_core::{Context, Exchange};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{KeyRange, KeyValue, ReadError, Revision};
use knarr_tables_core as tables;
use knarr_tables_core::{RowObject, TableOptions};

use crate::filter::Filter;
use crate::response::{Body, JSON, Response};
use crate::subresource::Subresource;
use crate::watch::{WatchSpec, WatchStart};

/// The form of a response: object, Table or metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rendering {
    Object,
    Table(TableOptions),
    Metadata,
}

/// The media types that mean JSON. The shell substitutes JSON for other types that it can encode.
const MEDIA: [&str; 3] = ["*/*", "application/*", JSON];

impl Rendering {
    /// Whether `Accept` names a media type that can be served.
    pub(crate) fn is_known(accept: &str) -> bool {
        let mut types = accept.split(',').map(|media| media.split(';').next().unwrap_or_default());
        accept.trim().is_empty() || types.any(|media| MEDIA.contains(&media.trim()))
    }

    /// The rendering that a request asks for with `Accept` and `includeObject`.
    pub(crate) fn requested(
        ctx: &Context,
        request: &Request,
        info: &RequestInfo,
    ) -> Result<Self, Status> {
        match Self::of(&request.accept) {
            Self::Table(options) => {
                let row = RowObject::parse(info.query.get("includeObject"))?;
                Ok(Self::Table(TableOptions { row, features: ctx.config.features, ..options }))
            }
            other => Ok(other),
        }
    }

    /// The first supported media type of `Accept`.
    pub(crate) fn of(accept: &str) -> Self {
        for media in accept.split(',') {
            let has = |word: &str| media.split(';').any(|part| part.trim() == word);
            if has("g=meta.k8s.io") {
                let is_partial =
                    has("as=PartialObjectMetadata") || has("as=PartialObjectMetadataList");
                if has("as=Table") && has("v=v1") {
                    return Self::Table(TableOptions::new("meta.k8s.io/v1"));
                }
                if has("as=Table") && has("v=v1beta1") {
                    return Self::Table(TableOptions::new("meta.k8s.io/v1beta1"));
                }
                if is_partial && has("v=v1") {
                    return Self::Metadata;
                }
            }

            if media.split(';').next().is_some_and(|kind| kind.trim() == "application/json")
                && !media.contains("as=")
            {
                return Self::Object;
            }
        }
        Self::Object
    }
}

pub(crate) async fn serve(
    exchange: &Exchange,
    ctx: &Context,
    request: &Request,
    info: &RequestInfo,
    kind: &Arc<Kind>,
) -> Result<Response, Status> {
    let rendering = Rendering::requested(ctx, request, info)?;
    match info.verb {
        "get" => get(ctx, info, kind, rendering),
        "watch" => watch(ctx, info, kind, rendering),
        _ => Ok(list(exchange, ctx, request, info, kind).await?.response),
    }
}

fn get(
    ctx: &Context,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    rendering: Rendering,
) -> Result<Response, Status> {
    let stored = ctx.snapshot.get(kind, &info.object);
    let kv = stored.ok_or_else(|| Status::not_found(kind.group_resource(), &info.object.name))?;
    readable(kind, &kv)?;

    if let Some(subresource) =
        Subresource::of(kind, &info.subresource).filter(|subresource| subresource.projects())
    {
        let object = served_tree(ctx.schema(), kind, &kv)?;
        subresource.check_read(kind, &object)?;
        let mut shown = subresource.read(kind, &object);
        if let (Rendering::Table(options), false) = (rendering, kind.custom) {
            let metadata = json!({"resourceVersion": kv.mod_revision.0.to_string()});
            shown = tables::table(kind, [shown].into(), options, metadata, ctx.now);
        }
        return Ok(Response::json(200, &shown));
    }

    let value = served(ctx.schema(), kind, &kv);
    Ok(object_response(200, kind, rendering, &value, kv.mod_revision, ctx.now))
}

/// The response for one served object.
pub(crate) fn object_response(
    code: u16,
    kind: &Kind,
    rendering: Rendering,
    value: &Bytes,
    revision: Revision,
    now: Timestamp,
) -> Response {
    if rendering == Rendering::Object {
        let mut chunks = Vec::with_capacity(4);
        pieces(value, revision, &mut chunks);
        chunks.push(Bytes::from_static(b"\n"));
        return Response::chunks(code, chunks);
    }

    Response::chunks(code, [render(kind, rendering, value, revision, now).into()].into())
}

/// Renders one object as a Table or as metadata.
pub(crate) fn render(
    kind: &Kind,
    rendering: Rendering,
    value: &[u8],
    revision: Revision,
    now: Timestamp,
) -> Vec<u8> {
    let mut object = tree(value).unwrap_or_default();
    set_revision(&mut object, revision);

    let shown = match rendering {
        Rendering::Table(options) => {
            let metadata = json!({"resourceVersion": revision.0.to_string()});
            tables::table(kind, [object].into(), options, metadata, now)
        }
        Rendering::Metadata => partial(object),
        Rendering::Object => object,
    };
    serde_json::to_vec(&shown).expect("a tree always has a JSON form")
}

fn partial(object: Value) -> Value {
    RowObject::Metadata.of(object, "meta.k8s.io/v1")
}

/// The parameters of a list page.
struct Page {
    at: Revision,
    range: KeyRange,
    limit: usize,
    /// When the first page was requested.
    since: i64,
    /// The number of keys in the range, if the previous page counted them.
    count: Option<usize>,
}

pub(crate) struct ListPage {
    pub(crate) response: Response,
    /// Whether the snapshot has more matching objects.
    pub(crate) has_more: bool,
}

/// How long a continue token is valid. Upstream compacts after this time by default, and clients
/// rely on the 410.
const LIST_LIFETIME: SignedDuration = SignedDuration::from_mins(5);

/// The longest timeout of a watch: a year.
const MAX_WATCH_SECONDS: i64 = 365 * 24 * 3600;

/// The parameter with which a streaming list of one object names the version that the client has.
const KNOWN_VERSION: &str = "knarr.io/known-version";

struct ContinueToken {
    /// The first page's revision; `None` continues at the newest one, inconsistently.
    at: Option<Revision>,
    /// The last key before this page.
    after: String,
    /// When the first page was requested, in Unix seconds.
    since: i64,
    /// The number of keys left to list. Absent for a list with a selector, and in tokens of older
    /// releases.
    remaining: Option<usize>,
}

impl ContinueToken {
    fn encode(&self) -> String {
        let at = self.at.map_or(json!(-1), |at| at.0.into());
        let mut token =
            json!({"v": "meta.k8s.io/v1", "rv": at, "start": self.after, "since": self.since});
        if let Some(remaining) = self.remaining {
            token["remaining"] = remaining.into();
        }
        URL_SAFE_NO_PAD.encode(token.to_string())
    }

    /// Parses a request's `continue` parameter, if it has one.
    fn of(query: &Query) -> Result<Option<Self>, Status> {
        let encoded = query.get("continue");
        if encoded.is_empty() {
            return Ok(None);
        }

        let json = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| bad_token())?;
        let token: Value = serde_json::from_slice(&json).map_err(|_| bad_token())?;

        // -1 continues at the current revision, for which an earlier count does not hold.
        let revision = match token["rv"].as_i64() {
            Some(-1) => None,
            _ => Some(Revision(token["rv"].as_u64().filter(|rv| *rv > 0).ok_or_else(bad_token)?)),
        };
        let after = token["start"].as_str().ok_or_else(bad_token)?.to_owned();
        let since = token["since"].as_i64().unwrap_or(i64::MAX);
        let remaining = match (revision, token["remaining"].as_u64()) {
            (Some(_), Some(count)) => count.try_into().ok(),
            _ => None,
        };
        Ok(Some(Self { at: revision, after, since, remaining }))
    }

    /// The part of a list's range that follows the previous page.
    fn rest_of(&self, range: KeyRange) -> Result<KeyRange, Status> {
        if !range.contains(self.after.as_bytes()) {
            return Err(bad_token());
        }
        Ok(KeyRange { start: [self.after.as_bytes(), b"\0"].concat().into(), ..range })
    }

    /// The 410 for an expired token, with a token for an inconsistent continuation.
    fn expired(self) -> Status {
        let token = Self { at: None, remaining: None, ..self }.encode();
        let message = format!(
            "{TOO_OLD}, or use the continue token in this response to retrieve the remainder of \
             the results. Continuing with the provided token results in an inconsistent list - \
             objects that were created, modified, or deleted between the time the first chunk was \
             returned and now may show up in the list."
        );
        Status { continue_token: Some(token), ..Status::expired(message) }
    }
}

const TOO_OLD: &str = "The provided continue parameter is too old to display a consistent list \
                       result. You can start a new list without the continue parameter";

/// Validates the options of a list or watch.
fn check_options(query: &Query, is_watch: bool) -> Result<(), Status> {
    const MATCH: &str = "resourceVersionMatch";
    let version_match = query.get(MATCH);
    let has_initial_events = query.has("sendInitialEvents");

    let has_match = !version_match.is_empty();
    let is_exact = !is_watch && version_match == "Exact";

    let mut causes = Vec::new();
    let mut forbid = |detail: &str| causes.push(Cause::forbidden(MATCH, detail));
    if is_watch && has_initial_events && version_match != "NotOlderThan" {
        forbid("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    if is_watch && has_match && !has_initial_events {
        forbid("resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided");
    }

    if !is_watch && has_match && query.get("resourceVersion").is_empty() {
        forbid("resourceVersionMatch is forbidden unless resourceVersion is provided");
    }
    if has_match && !query.get("continue").is_empty() {
        forbid("resourceVersionMatch is forbidden when continue is provided");
    }
    if is_exact && query.get("resourceVersion") == "0" {
        forbid("resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"");
    }

    if has_match && version_match != "NotOlderThan" && !is_exact {
        let allowed: &[&str] =
            if is_watch { &["NotOlderThan"] } else { &["Exact", "NotOlderThan", ""] };
        causes.push(Cause::not_supported(MATCH, &version_match.into(), allowed));
    }
    if has_initial_events && !is_watch {
        let detail = "sendInitialEvents is forbidden for list";
        causes.push(Cause::forbidden("sendInitialEvents", detail));
    }

    match causes.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid_options("ListOptions.meta.k8s.io", &causes)),
    }
}

fn page(ctx: &Context, info: &RequestInfo, range: KeyRange) -> Result<Page, Status> {
    let limit = limit_of(&info.query)?;
    let at = list_revision(ctx, info)?;
    let Some(token) = ContinueToken::of(&info.query)? else {
        return Ok(Page { at, range, limit, since: ctx.now.as_second(), count: None });
    };
    // An inconsistent continuation starts a new lifetime.
    let since = token.at.map_or(ctx.now.as_second(), |_| token.since);
    Ok(Page { at, range: token.rest_of(range)?, limit, since, count: token.remaining })
}

/// The page size; 0 is no limit.
fn limit_of(query: &Query) -> Result<usize, Status> {
    Ok(query.int("limit")?.and_then(|limit| limit.try_into().ok()).unwrap_or(0))
}

/// The key range that a list reads, and the minimum number of keys to read from it: `usize::MAX` if
/// all must be counted.
pub(crate) fn scan_bounds(info: &RequestInfo, kind: &Kind) -> Result<(KeyRange, usize), Status> {
    let filter = Filter::parse(info, kind)?;
    let limit = limit_of(&info.query)?;
    let range = filter.range(kind, &info.object.namespace);
    let (range, count) = match ContinueToken::of(&info.query)? {
        Some(token) => (token.rest_of(range)?, token.remaining),
        None => (range, None),
    };
    let needs_all = limit == 0 || filter.is_empty() && count.is_none();
    Ok((range, if needs_all { usize::MAX } else { limit.saturating_add(1) }))
}

fn bad_token() -> Status {
    Status::bad_request("continue key is not valid")
}

/// The revision in the continue token, if the request has one.
pub(crate) fn continued(info: &RequestInfo) -> Result<Option<Revision>, Status> {
    Ok(ContinueToken::of(&info.query)?.and_then(|token| token.at))
}

/// The revision at which to list.
pub(crate) fn list_revision(ctx: &Context, info: &RequestInfo) -> Result<Revision, Status> {
    let is_watch = false;
    check_options(&info.query, is_watch)?;
    info.query.int("timeoutSeconds")?;

    let current = ctx.snapshot.revision();
    if let Some(token) = ContinueToken::of(&info.query)? {
        if !matches!(info.query.get("resourceVersion"), "" | "0") {
            let message = "specifying resource version is not allowed when using continue";
            return Err(Status::bad_request(message));
        }

        let age = ctx.now.as_second().saturating_sub(token.since);
        let is_expired = token.at.is_some() && age > LIST_LIFETIME.as_secs();
        return if is_expired { Err(token.expired()) } else { Ok(token.at.unwrap_or(current)) };
    }

    let wanted = revision_of(info.query.get("resourceVersion"))?;
    if wanted > current {
        return Err(too_large(wanted, current));
    }
    let is_exact = info.query.get("resourceVersionMatch") == "Exact";
    Ok(if is_exact { wanted } else { current })
}

fn too_large(wanted: Revision, current: Revision) -> Status {
    let text = format!("Too large resource version: {}, current: {}", wanted.0, current.0);
    let mut status = Status::new(knarr_api_core::Reason::ServerTimeout, format!("Timeout: {text}"));
    status.code = 504;
    let cause =
        json!({"reason": "ResourceVersionTooLarge", "message": "Too large resource version"});
    status.details = Some(json!({"causes": [cause], "retryAfterSeconds": 1}));
    status
}

/// Reads a resourceVersion; absent is 0.
pub(crate) fn revision_of(text: &str) -> Result<Revision, Status> {
    match text {
        "" => Ok(Revision(0)),
        text => text.parse().map(Revision).map_err(|_| {
            Status::bad_request(format!("Invalid value: {text:?}: invalid resource version"))
        }),
    }
}

/// The error for a compacted or future revision.
pub(crate) fn gone(error: &ReadError, info: &RequestInfo) -> Status {
    match error {
        ReadError::FutureRevision(current) => too_large(Revision(u64::MAX), *current),
        ReadError::Compacted(_) => gone_list(info),
    }
}

/// The error for a list at a compacted revision.
pub(crate) fn gone_list(info: &RequestInfo) -> Status {
    match ContinueToken::of(&info.query) {
        Ok(Some(token)) => token.expired(),
        _ => Status::expired("The resourceVersion for the provided list is too old."),
    }
}

pub(crate) async fn list(
    exchange: &Exchange,
    ctx: &Context,
    request: &Request,
    info: &RequestInfo,
    kind: &Arc<Kind>,
) -> Result<ListPage, Status> {
    let filter = Filter::parse(info, kind)?;
    let page = page(ctx, info, filter.range(kind, &info.object.namespace))?;
    let limit = if page.limit == 0 { usize::MAX } else { page.limit };

    let mut objects = Vec::<KeyValue>::new();
    let mut has_next_page = false;
    let indexed = filter.indexed_keys(&ctx.views, kind, &page.range, page.at);
    let matches = filter.scanner();
    let mut pieces = ctx.snapshot.pieces(&page.range, page.at).only(indexed);

    while !has_next_page && let Some(piece) = pieces.next() {
        for kv in piece.map_err(|error| gone(&error, info))? {
            readable(kind, &kv)?;
            let value = served(ctx.schema(), kind, &kv);
            if !matches(&value) {
                continue;
            }

            has_next_page = objects.len() == limit;
            if has_next_page {
                break;
            }
            objects.push(KeyValue { value, ..kv });
        }

        // Lets other requests run between the pieces of a long scan.
        if pieces.has_more() && !has_next_page {
            exchange.yield_now().await;
        }
    }

    let mut metadata = json!({"resourceVersion": page.at.0.to_string()});
    if has_next_page && let Some(last) = objects.last() {
        let mut remaining = None;
        if filter.is_empty() {
            remaining = Some(remaining_items(ctx, info, &page, objects.len())?);
            metadata["remainingItemCount"] = remaining.into();
        }

        let after = String::from_utf8_lossy(&last.key).into_owned();
        let token = ContinueToken { at: Some(page.at), after, since: page.since, remaining };
        metadata["continue"] = token.encode().into();
    }

    let rendering = Rendering::requested(ctx, request, info)?;
    Ok(ListPage {
        response: list_response(kind, rendering, &objects, metadata, ctx.now),
        has_more: has_next_page,
    })
}

/// The number of objects that follow a page of `returned` ones, which is not the last.
fn remaining_items(
    ctx: &Context,
    info: &RequestInfo,
    page: &Page,
    returned: usize,
) -> Result<usize, Status> {
    let total = match page.count {
        Some(count) => count,
        None => ctx.snapshot.count(&page.range, page.at, 0).map_err(|error| gone(&error, info))?,
    };
    // The count may come from the client's continue token, so it cannot be trusted.
    Ok(total.saturating_sub(returned).max(1))
}

fn list_response(
    kind: &Kind,
    rendering: Rendering,
    objects: &[KeyValue],
    metadata: Value,
    now: Timestamp,
) -> Response {
    let trees = objects.iter().map(|kv| {
        let mut object = tree(&kv.value).unwrap_or_default();
        set_revision(&mut object, kv.mod_revision);
        object
    });

    match rendering {
        Rendering::Object => Response::chunks(200, list_chunks(kind, objects, &metadata)),
        Rendering::Table(options) => {
            Response::json(200, &tables::table(kind, trees.collect(), options, metadata, now))
        }
        _ => {
            let mut list = json!({"kind": "PartialObjectMetadataList",
                    "apiVersion": "meta.k8s.io/v1", "metadata": metadata});
            list["items"] = trees.map(partial).collect();
            Response::json(200, &list)
        }
    }
}

/// The JSON of a list, assembled from the stored bytes without parsing or copying them.
fn list_chunks(kind: &Kind, objects: &[KeyValue], metadata: &Value) -> Vec<Bytes> {
    let head = format!(
        "{{\"kind\":\"{}\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":[",
        kind.list_kind,
        kind.api_version()
    );
    let prefix_length = item_skip(kind);
    let mut chunks = Vec::with_capacity(objects.len() * 5 + 2);
    chunks.push(Bytes::from(head));

    for (index, kv) in objects.iter().enumerate() {
        chunks.push(Bytes::from_static(if index == 0 { b"{" } else { b",{" }));
        let first_chunk = chunks.len();
        pieces(&kv.value, kv.mod_revision, &mut chunks);

        // Drops the item's own opening brace, and the type fields that lists omit.
        let skip = prefix_length.min(chunks[first_chunk].len());
        chunks[first_chunk] = chunks[first_chunk].slice(skip..);
    }

    chunks.push(Bytes::from_static(b"]}\n"));
    chunks
}

/// The number of leading bytes to skip in each list item: `{`, and for built-in kinds also `kind`
/// and `apiVersion`, which their items omit.
fn item_skip(kind: &Kind) -> usize {
    if kind.custom {
        return 1;
    }
    format!("{{\"kind\":\"{}\",\"apiVersion\":\"{}\",", kind.kind, kind.api_version()).len()
}

fn watch(
    ctx: &Context,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    rendering: Rendering,
) -> Result<Response, Status> {
    let query = &info.query;
    let filter = Filter::parse(info, kind)?;
    let requested_revision = revision_of(query.get("resourceVersion"))?;
    let send_initial = query.flag("sendInitialEvents");
    let is_watch = true;
    check_options(query, is_watch)?;
    let timeout = query.int("timeoutSeconds")?.filter(|seconds| *seconds != 0);

    // Without a resourceVersion, initial events are sent unless the client declines them.
    let is_unset = requested_revision == Revision(0);
    let start = if send_initial || is_unset && !query.has("sendInitialEvents") {
        WatchStart::Initial
    } else if is_unset {
        WatchStart::After(ctx.snapshot.revision())
    } else {
        WatchStart::After(requested_revision)
    };

    let bookmarks = query.flag("allowWatchBookmarks");
    let is_watch_list = send_initial && bookmarks;

    let mut spec = WatchSpec {
        range: filter.range(kind, &info.object.namespace),
        start,
        hidden_until: None,
        bookmarks,
        mark_initial: send_initial,
        is_unchanged: false,
        timeout: timeout.map(|seconds| seconds.clamp(0, MAX_WATCH_SECONDS).unsigned_abs()),
        audit: ctx.audit.clone(),
        is_projected: crate::projection::is_requested(info),
        allows_coalescing: query.flag(crate::coalescing::PARAMETER) && filter.is_empty(),
        // A permission may be limited to one name.
        allows_placeholders: query.flag(crate::watch::UNREADABLE) && filter.name().is_empty(),
        allows_compression: is_watch_list && ctx.config.features.has(Feature::WatchListCompression),
        kind: kind.clone(),
        filter,
        rendering,
    };
    if query.has(KNOWN_VERSION) {
        spec.skip_known(&ctx.snapshot, revision_of(query.get(KNOWN_VERSION))?);
    }

    let mut response = Response::chunks(200, Vec::new());
    response.body = Body::Watch(spec);
    Ok(response)
}

/// The objects that a collection request selects.
pub(crate) fn selected(
    ctx: &Context,
    info: &RequestInfo,
    kind: &Kind,
) -> Result<Vec<KeyValue>, Status> {
    let filter = Filter::parse(info, kind)?;
    let stored = ctx.snapshot.all(&filter.range(kind, &info.object.namespace));
    stored.iter().try_for_each(|kv| readable(kind, kv))?;
    let is_selected = |kv: &KeyValue| filter.matches(&served(ctx.schema(), kind, kv));
    Ok(stored.into_iter().filter(is_selected).collect())
}

/// A list's `metadata.resourceVersion`, for callers that made the list themselves.
pub(crate) fn list_metadata(revision: Revision) -> Value {
    json!({"resourceVersion": revision.0.to_string().to_owned()})
}
