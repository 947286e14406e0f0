//! Builds a timeline by reading the history backwards until a page is full.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::Status;
use knarr_api_core::json::{items, text};
use knarr_apiserver_context_core::Exchange;
use knarr_apiserver_context_core::changes::{ChangeQuery, KeyFilter};
use knarr_apiserver_context_core::default_roles::is_controller;
use knarr_apiserver_context_core::history::PastRefusal;
use knarr_apiserver_context_core::request::Query;
use knarr_history_core::{
    Author, Entry, Show, Timeline, Verb, fields, is_generated, is_terminating,
};
use knarr_json_core::Value;
use knarr_mvcc_core::{AuthoredEvent, Revision};
use knarr_views_core as api;

use super::reader::Reader;
use super::{TRIMMED, YIELD_EVERY, parse_moment};

const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 10_000;
/// The field managers of the built-in controllers.
const CONTROLLER_MANAGERS: [&str; 6] = [
    "knarr-acme",
    "knarr-gateway",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
];

pub(super) async fn read(
    reader: &mut Reader<'_>,
    keys: KeyFilter,
    query: &Query,
) -> Result<Timeline, Status> {
    let invalid_show = || Status::bad_request("show must be edits, undoable or all");
    let show = Show::parse(query.get("show")).ok_or_else(invalid_show)?;
    let limit = match usize::try_from(query.int("limit")?.unwrap_or(0)) {
        Ok(0) => DEFAULT_LIMIT,
        Ok(limit) => limit.min(MAX_LIMIT),
        Err(_) => return Err(Status::bad_request("limit must not be negative")),
    };

    // A request for one forbidden object is refused. Wider ones leave such objects out.
    if keys.namespace.is_none() {
        reader.readable_from(keys.named.as_bytes()).await?;
    }

    let (after, upto) = bounds(reader.exchange, query).await?;
    let mut scan = ChangeQuery { keys, only_edits: show == Show::Edits, after, upto };
    let mut timeline = Timeline::default();
    let user = query.get("user");

    while scan.upto > after {
        let batch = reader.exchange.changes(scan.clone()).await?;
        timeline.warnings.extend(batch.warning.map(String::from));

        for (index, change) in batch.changes.iter().enumerate() {
            if (index + 1).is_multiple_of(YIELD_EVERY) {
                reader.exchange.yield_now().await;
            }

            let revision = change.event.revision;
            if (user.is_empty() || is_by(change, user))
                && reader
                    .readable_from(&change.event.key)
                    .await
                    .is_ok_and(|first| revision >= first)
            {
                add_entry(&mut timeline, reader, change, show);
            }

            let following = batch.changes.get(index + 1);
            let ends_revision = following.is_none_or(|it| it.event.revision < revision);
            if ends_revision && timeline.entries.len() >= limit {
                timeline.older = Some(revision.previous().0);
                return Ok(timeline);
            }
        }
        scan.upto = batch.next.unwrap_or(after);
    }
    Ok(timeline)
}

fn is_by(change: &AuthoredEvent, user: &str) -> bool {
    change.author.as_deref().is_some_and(|author| Author::parse(author).effective_user() == user)
}

/// The revisions of `since` and `until`.
async fn bounds(exchange: &Exchange, query: &Query) -> Result<(Revision, Revision), Status> {
    let upto = match parse_moment(exchange, query.get("until"))? {
        Some(until) => exchange.revision(until).await?,
        None => exchange.context().snapshot.revision(),
    };

    let Some(since) = parse_moment(exchange, query.get("since"))? else {
        return Ok((Revision(0), upto));
    };
    match exchange.revision(since).await {
        Ok(after) if after > upto => Err(Status::bad_request("since is after until")),
        Ok(after) => Ok((after, upto)),
        // All of the history is newer.
        Err(PastRefusal::Gone(_)) => Ok((Revision(0), upto)),
        Err(refusal) => Err(refusal.into()),
    }
}

/// Adds a change that the user may read, if `show` selects it.
fn add_entry(timeline: &mut Timeline, reader: &Reader<'_>, change: &AuthoredEvent, show: Show) {
    let event = &change.event;
    let author = change.author.as_deref().map(Author::parse);
    if show != Show::All && author.is_some_and(|author| author.is_status) {
        return;
    }

    let versions = reader.decode(event.old.as_ref()).zip(reader.decode(event.new.as_ref()));
    let Some((old, new)) = versions else {
        if let Some(resource) = reader.resource(&event.key) {
            let warning = match event.is_trimmed() {
                true => format!("changes of {resource} that {TRIMMED} are left out"),
                false => format!("changes of {resource} that cannot be decrypted are left out"),
            };
            timeline.warnings.insert(warning);
        }
        return;
    };
    let Some(object) = reader.object_ref(&event.key, &old, &new) else { return };

    let verb = Verb::of(&old, &new);
    let by_controller = match author {
        Some(author) => is_controller(author.user),
        None => is_likely_by_controller(&old, &new),
    };
    let is_shown = match show {
        Show::Edits => !by_controller && verb != Verb::Status,
        Show::Undoable => verb == Verb::Deleted || (!by_controller && verb.is_undoable()),
        Show::All => true,
    };
    if !is_shown {
        return;
    }

    let has_difference = !matches!(verb, Verb::Created | Verb::Deleted) && !new.is_null();
    let time = change.wall_ms.and_then(|ms| Timestamp::from_second((ms / 1000).cast_signed()).ok());
    timeline.entries.push(Entry {
        revision: event.revision.0,
        time: time.map(|time| time.to_string()),
        user: author.map(|author| author.user.into()),
        impersonated_user: author.and_then(|author| author.impersonated).map(String::from),
        session: author.and_then(|author| author.session).map(String::from),
        command: author.and_then(|author| author.command).map(String::from),
        by_controller,
        verb,
        object,
        changes: if has_difference { fields::summary(&old, &new) } else { Vec::new() },
    });
}

/// Judges a write without a recorded user by its field manager, or else by its object.
fn is_likely_by_controller(old: &Value, new: &Value) -> bool {
    let known = items(old, "/metadata/managedFields").as_slice();
    let written = items(new, "/metadata/managedFields").filter(|entry| !known.contains(entry));
    if let Some(newest) = written.max_by_key(|entry| text(entry, "/time")) {
        return CONTROLLER_MANAGERS.contains(&text(newest, "/manager"));
    }

    // A second write of the same fields within a second leaves no trace in `managedFields`.
    let rollout = "/metadata/annotations/deployment.kubernetes.io~1revision";
    let is_rollout = !old.is_null() && !new.is_null() && text(old, rollout) != text(new, rollout);

    let has_controller = api::Object(old).metadata().controller().is_some();
    is_rollout || is_terminating(old) || is_generated(old) || has_controller
}
