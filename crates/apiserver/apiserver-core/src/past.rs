//! Point-in-time reads (time travel): selects the eligible requests, and queries the shell for
//! history.
//!
//! A request gives the time in a header or a path prefix (`/at/WHEN/api/v1/…`). Only plain reads of
//! stored objects and of logs are supported. Authorization uses the current rules, and for Secrets
//! [also the past ones](crate::past_secrets). A list at an older revision takes the same path: the
//! shell's result becomes the storage of one response.
//!
//! Invariant: a role in a namespace gives no access to the history of an earlier namespace of that
//! name, whose objects were another tenant's.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{DefinitionVersion, Kind, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::history::{Moment, PastRange, PastRefusal};
use knarr_apiserver_context_core::object::tree_at;
use knarr_apiserver_context_core::rbac::Attributes;
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::{Context, Exchange, User, authz, custom, lookup};
use knarr_json_core::Value;
use knarr_mvcc_core::{KeyRange, Revision};

use crate::call::{serves, unserved};
use crate::response::Response;
use crate::subresource::Subresource;
use crate::{discovery, past_secrets, read, streams};

/// The revision at which the request's namespace was created, if `at` is before it and the user
/// may not make this request in all namespaces.
pub(crate) fn hidden_until(
    ctx: &Context,
    user: &User,
    info: &RequestInfo,
    at: Revision,
) -> Option<Revision> {
    let name = Some(info.authz_namespace()).filter(|name| !name.is_empty())?;
    let created = lookup::stored_namespace(ctx, name)?.create_revision;
    let everywhere = || Attributes { namespace: String::new(), ..Attributes::of(info) };
    (at < created && !authz::allowed(ctx, user, &everywhere())).then_some(created)
}

/// The oldest revision at which a watch can start, if the user may not start it after `after`.
pub(crate) fn watch_hidden_until(
    ctx: &Context,
    user: &User,
    info: &RequestInfo,
    after: Revision,
) -> Option<Revision> {
    hidden_until(ctx, user, info, Revision(after.0.saturating_add(1)))
        .or_else(|| (!is_granted_since(ctx, user, info, after)).then(|| ctx.snapshot.revision()))
}

fn is_granted_since(ctx: &Context, user: &User, info: &RequestInfo, at: Revision) -> bool {
    // Most requests end here, without a copy of their attributes.
    info.resource != "secrets"
        || at >= ctx.snapshot.revision()
        || past_secrets::is_granted_since(ctx, user, &Attributes::of(info), at)
}

/// Serves a time-travel request.
pub(crate) async fn serve(
    exchange: &Exchange,
    request: &Request,
    info: RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    if !["get", "list", "head"].contains(&info.verb) {
        return Err(only_reads(match info.verb {
            "watch" => "a past state cannot be watched",
            _ => "a past state is read-only: only get and list are supported",
        }));
    }
    if !info.is_resource() {
        return discovery::serve(&exchange.context(), request, &info);
    }

    // Parse this late: kubectl does not print the message of a failed discovery request.
    let moment = Moment::parse(&request.at, exchange.context().now).map_err(Status::bad_request)?;
    let kind = info.kind.clone().ok_or_else(Status::no_such_path)?;
    if !serves(&kind, &info) {
        return Err(unserved(&kind, &info));
    }
    // A request for a Pod's facts arrives as one for its log.
    if info.group.is_empty() && info.subresource == "log" && request.path.ends_with("/log") {
        let (pod, _) =
            object_at(exchange, request, &info, user, (&kind, &info.object), moment).await?;
        let pod = pod.ok_or_else(|| Status::not_found(kind.group_resource(), &info.object.name))?;
        return streams::past_log(&exchange.context(), &pod, &info, &request.query);
    }
    if Subresource::of(&kind, &info.subresource).is_none() {
        return Err(only_reads("only stored objects support point-in-time reads"));
    }

    // A later page continues at the first page's revision.
    let moment = read::continued(&info)?.map_or(moment, Moment::Revision);
    Lookup { exchange, request, info: &info, kind: &kind, user, purpose: Purpose::TimeTravel }
        .run(moment)
        .await
}

/// An object of a built-in kind at a past moment, with that revision. `info` is the authorized
/// request, whose namespace limits the history.
pub(crate) async fn object_at(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    user: &User,
    (kind, key): (&Arc<Kind>, &ObjectKey),
    moment: Moment,
) -> Result<(Option<Value>, Revision), Status> {
    let lookup = Lookup { exchange, request, info, kind, user, purpose: Purpose::TimeTravel };
    let past = lookup.read(KeyRange::single(kind.key(key).into_bytes()), moment, 1).await?;
    let object = past.kvs.first().map(|kv| tree_at(kind, kv)).transpose()?;
    Ok((object, past.revision))
}

/// Serves a list, from the archive if its revision has left memory.
pub(crate) async fn list(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    user: &User,
) -> Result<Response, Status> {
    let revision = {
        let ctx = exchange.context();
        let revision = read::list_revision(&ctx, info)?;
        let snapshot = ctx.snapshot.clone();
        if revision < snapshot.revision() && hidden_until(&ctx, user, info, revision).is_some() {
            return Err(read::gone_list(info));
        }

        if revision >= snapshot.oldest_readable() && is_granted_since(&ctx, user, info, revision) {
            let (ctx, kind) = prepare_read(exchange, ctx, info, kind).await?;
            match read::serve(exchange, &ctx, request, info, &kind).await {
                // The revision left memory during the read.
                Err(status) if status.code == 410 && revision < snapshot.oldest_readable() => {}
                done => return done,
            }
        }
        revision
    };

    let lookup = Lookup { exchange, request, info, kind, user, purpose: Purpose::List };
    lookup.run(Moment::Revision(revision)).await
}

/// Why a request reads a past revision.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// It names a point in time, which may be compacted.
    TimeTravel,
    /// It lists at a revision that is no longer in memory.
    List,
}

struct Lookup<'a> {
    exchange: &'a Exchange,
    request: &'a Request,
    info: &'a RequestInfo,
    kind: &'a Arc<Kind>,
    user: &'a User,
    purpose: Purpose,
}

/// The factor by which a scan grows when too few objects match a page's selector. Each read scans
/// the archive again, so the third one takes the whole rest of the range.
const SCAN_GROWTH: usize = 8;

impl Lookup<'_> {
    async fn run(&self, mut moment: Moment) -> Result<Response, Status> {
        let Self { exchange, request, info, kind, .. } = *self;
        if info.verb == "get" {
            let range = KeyRange::single(kind.key(&info.object).into_bytes());
            let past = self.read(range, moment, 1).await?;
            let time = self.time(&past);
            let (ctx, kind) = self.context(past).await?;
            let response = read::serve(exchange, &ctx, request, info, &kind).await?;
            return Ok(Response { time, ..response });
        }

        // Selectors may leave the page short: retry with a wider scan, then an unlimited one.
        let (range, mut limit) = read::scan_bounds(info, kind)?;
        let mut next_limit = limit.saturating_mul(SCAN_GROWTH);
        loop {
            let past = self.read(range.clone(), moment, limit).await?;
            let reached_end = past.kvs.len() < limit;
            moment = Moment::Revision(past.revision);
            let time = self.time(&past);
            let (ctx, kind) = self.context(past).await?;

            let page = read::list(exchange, &ctx, request, info, &kind).await?;
            if reached_end || page.has_more {
                return Ok(Response { time, ..page.response });
            }
            limit = next_limit;
            next_limit = usize::MAX;
        }
    }

    async fn read(
        &self,
        range: KeyRange,
        moment: Moment,
        limit: usize,
    ) -> Result<PastRange, Status> {
        let is_time_travel = self.purpose == Purpose::TimeTravel;
        let past = self.exchange.past(range, moment, limit, is_time_travel).await;
        let past = past.and_then(|past| {
            match hidden_until(&self.exchange.context(), self.user, self.info, past.revision) {
                Some(created) => Err(PastRefusal::Gone(format!(
                    "the history of this namespace begins at revision {}",
                    created.0
                ))),
                None => Ok(past),
            }
        });

        let past = past.map_err(|refusal| match refusal {
            PastRefusal::Gone(_) if !is_time_travel => read::gone_list(self.info),
            refusal => refusal.into(),
        })?;

        let wanted = Attributes::of(self.info);
        match past_secrets::check(self.exchange, self.user, &wanted, past.revision).await {
            // A client lists again after that answer.
            Err(refusal) if refusal.code == 403 && !is_time_travel => {
                Err(read::gone_list(self.info))
            }
            checked => checked.map(|()| past),
        }
    }

    fn time(&self, found: &PastRange) -> Option<Timestamp> {
        found.time.filter(|_| self.purpose == Purpose::TimeTravel)
    }

    /// A context whose snapshot holds only the key-values read from the past.
    async fn context(&self, found: PastRange) -> Result<(Context, Arc<Kind>), Status> {
        let ctx = self.exchange.context();
        let now = self.time(&found).unwrap_or(ctx.now);
        let ctx = Context { now, snapshot: found.into_snapshot(), ..ctx };
        prepare_read(self.exchange, ctx, self.info, self.kind).await
    }
}

fn only_reads(why: &str) -> Status {
    Status::new(Reason::MethodNotAllowed, why.to_owned())
}

/// The state for a read. For a kind with a conversion webhook, its objects are converted first.
pub(crate) async fn prepare_read(
    exchange: &Exchange,
    ctx: Context,
    info: &RequestInfo,
    kind: &Arc<Kind>,
) -> Result<(Context, Arc<Kind>), Status> {
    if !kind.definition.has_webhook || info.verb == "watch" {
        return Ok((ctx, kind.clone()));
    }

    let range = match info.object.name.as_str() {
        "" => KeyRange::prefix(kind.namespace_prefix(&info.object.namespace).into_bytes()),
        _ => KeyRange::single(kind.key(&info.object).into_bytes()),
    };
    let revision = match info.verb {
        "list" => read::list_revision(&ctx, info)?,
        _ => ctx.snapshot.revision(),
    };

    let pieces: Result<Vec<_>, _> = ctx.snapshot.pieces(&range, revision).collect();
    let stored = pieces.map_err(|error| read::gone(&error, info))?.concat();
    let kvs = custom::convert_to_served(exchange, &ctx, kind, stored).await?;
    let ctx = Context { snapshot: PastRange { revision, time: None, kvs }.into_snapshot(), ..ctx };

    // All objects are converted now.
    let definition = DefinitionVersion { since: 0, ..(*kind.definition).clone() };
    Ok((ctx, Arc::new(Kind { definition: Arc::new(definition), ..(**kind).clone() })))
}
