//! Point-in-time reads (time travel): selects the eligible requests, and queries the shell for
//! history.
//!
//! A request gives the time in a header or a path prefix (`/at/WHEN/api/v1/…`). Only plain reads of
//! stored objects are supported. Authorization uses the current rules, so a past role neither
//! grants nor withholds access. A list at an older revision takes the same path: the shell's result
//! becomes the storage of one response.
//!
//! Invariant: a role in a namespace gives no access to the history of an earlier namespace of that
//! name, whose objects were another tenant's.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{Kind, Reason, Status};
use knarr_mvcc_core::{Compacted, Event, KeyRange, KeyValue, ReadError, Revision};

use crate::call::{World, serves, unserved};
use crate::exchange::Exchange;
use crate::object::{Snapshot, Storage};
use crate::rbac::Attributes;
use crate::request::{Request, RequestInfo, User};
use crate::response::Response;
use crate::subresource::Subresource;
use crate::{admission, auth, custom, discovery, read};

/// The point in time of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// As of a revision.
    Revision(Revision),
    /// As of the newest revision before this time.
    Time(Timestamp),
}

const UNITS: [(&str, i64); 5] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

impl Moment {
    /// Parses a revision (`1234`), a time (`2026-11-28T12:00:00Z`), or a relative time (`-10m`,
    /// `10m`, `1h30m ago`).
    ///
    /// # Errors
    /// If the input is invalid; the error describes the problem.
    pub fn parse(text: &str, now: Timestamp) -> Result<Self, String> {
        let text = text.trim();
        if let Ok(revision) = text.parse() {
            return Ok(Self::Revision(Revision(revision)));
        }
        let ago = text.strip_prefix('-').or_else(|| text.strip_suffix("ago")).unwrap_or(text);
        let time = match duration(ago.trim()) {
            Some(ago) => now.checked_sub(ago).ok(),
            None => text.parse().ok(),
        };
        time.map(Self::Time).ok_or_else(|| {
            format!(
                "{text:?} is not a valid point in time: give a revision, a time such as \
                 2026-11-28T12:00:00Z, or a relative time such as -10m or \"10m ago\""
            )
        })
    }
}

/// Numbers with units, `1h30m`.
fn duration(mut text: &str) -> Option<SignedDuration> {
    let mut sum = None;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let found = |(unit, ms): &(&str, i64)| Some((*ms, rest.strip_prefix(unit)?));
        let (ms, rest) = UNITS.iter().find_map(found)?;
        let part = number.parse::<i64>().ok()?.checked_mul(ms)?;
        sum = Some(sum.unwrap_or(0i64).checked_add(part)?);
        text = rest;
    }
    sum.map(SignedDuration::from_millis)
}

/// A range as it was.
#[derive(Clone, Debug)]
pub struct PastRange {
    /// The revision that was read.
    pub revision: Revision,
    /// The time of that revision, if known.
    pub time: Option<Timestamp>,
    /// In key order.
    pub kvs: Vec<KeyValue>,
}

/// Why a past range cannot be read.
#[derive(Clone, Debug)]
pub enum PastRefusal {
    /// The history does not reach back that far. Describes where it begins.
    Gone(String),
    /// The point is in the future. Holds the newest revision.
    Future(Revision),
    /// Files cannot be read.
    Failed(String),
}

/// The revision at which the request's namespace was created, if `at` is before it and the user
/// may not make this request in all namespaces.
pub(crate) fn hidden_until(
    world: &World,
    user: &User,
    info: &RequestInfo,
    at: Revision,
) -> Option<Revision> {
    let name = Some(info.authz_namespace()).filter(|name| !name.is_empty())?;
    let created = admission::stored_namespace(world, name)?.create_revision;
    let everywhere = || Attributes { namespace: String::new(), ..Attributes::of(info) };
    (at < created && !auth::allowed(world, user, &everywhere())).then_some(created)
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
        return discovery::serve(&exchange.world(), request, &info);
    }
    // Parse this late: kubectl does not print the message of a failed discovery request.
    let moment = Moment::parse(&request.at, exchange.world().now).map_err(Status::bad_request)?;
    let kind = info.kind.clone().ok_or_else(Status::no_such_path)?;
    if !serves(&kind, &info) {
        return Err(unserved(&kind, &info));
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

/// Serves a list, from the archive if its revision has left memory.
pub(crate) async fn list(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    kind: &Arc<Kind>,
    user: &User,
) -> Result<Response, Status> {
    let at = {
        let world = exchange.world();
        let at = read::list_revision(&world, info)?;
        let snapshot = world.snapshot.clone();
        if at < snapshot.revision() && hidden_until(&world, user, info, at).is_some() {
            return Err(read::gone_list(info));
        }
        if at >= snapshot.oldest_readable() {
            let (world, kind) = custom::prepared(exchange, world, info, kind).await?;
            match read::serve(exchange, &world, request, info, &kind).await {
                // The revision left memory during the read.
                Err(status) if status.code == 410 && at < snapshot.oldest_readable() => {}
                done => return done,
            }
        }
        at
    };
    let lookup = Lookup { exchange, request, info, kind, user, purpose: Purpose::List };
    lookup.run(Moment::Revision(at)).await
}

/// Why a request reads the past.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// It names a point in time, which may be compacted.
    TimeTravel,
    /// It lists at a revision that is no longer in memory.
    List,
}

/// A read from the past.
struct Lookup<'a> {
    exchange: &'a Exchange,
    request: &'a Request,
    info: &'a RequestInfo,
    kind: &'a Arc<Kind>,
    user: &'a User,
    purpose: Purpose,
}

/// How much more is read when too few objects match a page's selector. Each read scans the
/// archive again, so the third one takes the whole rest of the range.
const SCAN_GROWTH: usize = 8;

impl Lookup<'_> {
    async fn run(&self, mut at: Moment) -> Result<Response, Status> {
        let Self { exchange, request, info, kind, .. } = *self;
        if info.verb == "get" {
            let range = KeyRange::single(kind.key(&info.object).into_bytes());
            let found = self.read(range, at, 1).await?;
            let time = self.time(&found);
            let (world, kind) = self.world(found).await?;
            let response = read::serve(exchange, &world, request, info, &kind).await?;
            return Ok(Response { time, ..response });
        }
        let (range, mut limit) = read::scan_bounds(info, kind)?;
        let mut next_limit = limit.saturating_mul(SCAN_GROWTH);
        loop {
            let found = self.read(range.clone(), at, limit).await?;
            let reached_end = found.kvs.len() < limit;
            at = Moment::Revision(found.revision);
            let time = self.time(&found);
            let (world, kind) = self.world(found).await?;
            let page = read::list(exchange, &world, request, info, &kind).await?;
            if reached_end || page.has_more {
                return Ok(Response { time, ..page.response });
            }
            (limit, next_limit) = (next_limit, usize::MAX);
        }
    }

    async fn read(&self, range: KeyRange, at: Moment, limit: usize) -> Result<PastRange, Status> {
        let is_time_travel = self.purpose == Purpose::TimeTravel;
        let found = self.exchange.past(range, at, limit, is_time_travel).await;
        let found = found.and_then(|found| {
            match hidden_until(&self.exchange.world(), self.user, self.info, found.revision) {
                Some(created) => Err(PastRefusal::Gone(format!(
                    "the history of this namespace begins at revision {}",
                    created.0
                ))),
                None => Ok(found),
            }
        });
        found.map_err(|refusal| match refusal {
            PastRefusal::Gone(why) if is_time_travel => Status::expired(why),
            PastRefusal::Gone(_) => read::gone_list(self.info),
            PastRefusal::Future(newest) => Status::bad_request(format!(
                "that point is in the future: the newest revision is {}",
                newest.0
            )),
            PastRefusal::Failed(why) => Status::internal(why),
        })
    }

    fn time(&self, found: &PastRange) -> Option<Timestamp> {
        found.time.filter(|_| self.purpose == Purpose::TimeTravel)
    }

    /// A request state that holds only the key-values found.
    async fn world(&self, found: PastRange) -> Result<(World, Arc<Kind>), Status> {
        let world = self.exchange.world();
        let now = self.time(&found).unwrap_or(world.now);
        let world = World { now, snapshot: found.into_snapshot(), ..world };
        custom::prepared(self.exchange, world, self.info, self.kind).await
    }
}

impl PastRange {
    /// A snapshot with only these key-values.
    pub(crate) fn into_snapshot(self) -> Snapshot {
        let revision = self.revision;
        Snapshot::new(Arc::new(self), revision)
    }

    fn slice(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<&[KeyValue], ReadError> {
        if at > self.revision {
            return Err(ReadError::FutureRevision(self.revision));
        }
        if at < self.revision && at != Revision(0) {
            return Err(ReadError::Compacted(self.revision));
        }
        let rest = &self.kvs[self.kvs.partition_point(|kv| kv.key < range.start)..];
        let count = rest.partition_point(|kv| range.contains(&kv.key));
        Ok(&rest[..if limit == 0 { count } else { count.min(limit) }])
    }
}

impl Storage for PastRange {
    fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<Vec<KeyValue>, ReadError> {
        self.slice(range, at, limit).map(<[KeyValue]>::to_vec)
    }

    fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError> {
        self.slice(range, at, limit).map(<[KeyValue]>::len)
    }

    fn events(&self, _: &KeyRange, after: Revision, _: Revision) -> Result<Vec<Event>, Compacted> {
        if after < self.revision {
            Err(Compacted { oldest: self.revision })
        } else {
            Ok(Vec::new())
        }
    }

    fn oldest_readable(&self) -> Revision {
        self.revision
    }
}

fn only_reads(why: &str) -> Status {
    Status::new(Reason::MethodNotAllowed, why.to_owned())
}
