//! Selects the Events that help to explain an object.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::encoded;
use knarr_json_core::Value;
use knarr_views_core::Event;

use crate::{Code, Finding, Object, Snapshot, text};

/// The age up to which a Warning Event is reported: the default `--event-ttl`.
const RECENT_MINUTES: i64 = 60;
const MAX_WARNINGS: usize = 5;

/// When an Event last occurred. The fields are in UTC, so they sort as text.
pub fn time(event: &Value) -> &str {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime"];
    let time = fields.map(|at| text(event, at)).into_iter().max().filter(|it| !it.is_empty());
    time.unwrap_or(text(event, "/metadata/creationTimestamp"))
}

/// [`time`], parsed.
pub(crate) fn last_seen(event: Event<'_>) -> Option<Timestamp> {
    time(event.json()).parse().ok()
}

/// The Events about an object, newest first.
pub(crate) fn about<'a>(object: &Object<'_>, cluster: &'a Snapshot) -> Vec<Event<'a>> {
    about_uid(object, object.metadata().uid().unwrap_or_default(), cluster)
}

fn about_uid<'a>(object: &Object<'_>, uid: &str, cluster: &'a Snapshot) -> Vec<Event<'a>> {
    let uid = encoded(&format!("involvedObject.uid={uid}"));
    let namespace = match object.namespace() {
        "" => "default",
        namespace => namespace,
    };
    let path = format!("/api/v1/namespaces/{namespace}/events?fieldSelector={uid}");
    let mut events: Vec<Event<'_>> = cluster.items(&path).map(Event).collect();
    events.sort_by_key(|event| time(event.json()));
    events.reverse();
    events
}

/// An Event's message, without the prefix that the correlator gives to aggregated ones.
pub(crate) fn message(event: Event<'_>) -> &str {
    event.message().trim_start_matches("(combined from similar events): ")
}

/// The message of the newest Event with one of these reasons.
pub(crate) fn newest<'a>(
    object: &Object<'_>,
    reasons: &[&str],
    cluster: &'a Snapshot,
) -> Option<&'a str> {
    let mut events = about(object, cluster).into_iter();
    events.find(|it| reasons.contains(&it.reason())).map(message)
}

/// The newest Warning Event of each reason in the last hour.
pub(crate) fn warnings(object: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    warnings_where(about(object, cluster), cluster, |_| true)
}

/// As [`warnings`], for these reasons of a node's own components. They give its name as the UID.
pub(crate) fn node_warnings(
    node: &Object<'_>,
    reasons: &[&str],
    cluster: &Snapshot,
) -> Vec<Finding> {
    let events = about_uid(node, node.name(), cluster);
    warnings_where(events, cluster, |it| reasons.contains(&it.reason()))
}

/// As [`warnings`], without the reasons in `except`, and without those from before the last edit of
/// the object, which may have fixed them.
pub(crate) fn current_warnings(
    object: &Object<'_>,
    except: &[&str],
    cluster: &Snapshot,
) -> Vec<Finding> {
    let edited = object.edited();
    let is_current = |it: Event<'_>| last_seen(it) >= edited && !except.contains(&it.reason());
    warnings_where(about(object, cluster), cluster, is_current)
}

fn warnings_where(
    events: Vec<Event<'_>>,
    cluster: &Snapshot,
    is_wanted: impl Fn(Event<'_>) -> bool,
) -> Vec<Finding> {
    let mut seen_reasons = BTreeSet::new();
    let events = events.into_iter().filter(|&event| {
        event.type_() == "Warning"
            && cluster.is_recent(last_seen(event), RECENT_MINUTES)
            && is_wanted(event)
            && seen_reasons.insert(event.reason())
    });

    let describe = |event: Event<'_>| {
        Finding::new(
            Code::WarningEvent,
            format!("Warning Event {}: {}", event.reason(), event.message()),
        )
    };
    events.take(MAX_WARNINGS).map(describe).collect()
}
