//! The Events at the end of a description.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{elements, text};
use knarr_json_core::Value;
use knarr_printers_core::cells;

use crate::fields::{name, namespace, or};
use crate::page::Page;
use crate::request::Collection;
use crate::{Outcome, Request};

/// How the Events of a kind are looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Search {
    /// The description has none.
    Never,
    /// By kind, name and UID. A failure shows as no Events.
    Object,
    /// Like `Object`, but a failure is an error.
    Required,
    /// Without the kind. A mirror Pod has the Events of its static Pod.
    Pod,
    /// Also searches with the node's name as the UID, which is how the kubelet records Events.
    Node,
}

pub(crate) fn write(page: &mut Page<'_>, object: &Value, search: Search) -> Outcome {
    let kind = text(object, "/kind");
    let uid = text(object, "/metadata/uid");
    let lists = match search {
        Search::Never => return Ok(()),
        Search::Object => Vec::from([page.list_or_empty(request(object, kind, uid))]),
        Search::Required => Vec::from([page.list(request(object, kind, uid))?]),
        Search::Pod => {
            // A mirror Pod's events have the UID of its static Pod.
            let mirror = object["metadata"]["annotations"]["kubernetes.io/config.mirror"].as_str();
            Vec::from([page.list_or_empty(request(object, "", mirror.unwrap_or(uid)))])
        }
        Search::Node => {
            let by_uid = page.list_or_empty(request(object, kind, uid));
            // The kubelet's events have the node's name in place of its UID.
            let by_name = page.list_or_empty(request(object, kind, name(object)));
            Vec::from([by_uid, by_name])
        }
    };

    let events = lists.into_iter().flat_map(elements);
    let mut events: Vec<_> =
        events.map(|event| (cells::timestamp(&event["lastTimestamp"]), event)).collect();
    if events.is_empty() {
        page.line("Events:\t<none>");
        return Ok(());
    }

    events.sort_by_key(|(time, _)| *time);
    page.line("Events:\n  Type\tReason\tAge\tFrom\tMessage\n  ----\t------\t----\t----\t-------");
    for (_, event) in events {
        row(page, event);
    }
    Ok(())
}

fn request(object: &Value, kind: &str, uid: &str) -> Request {
    let mut terms = Vec::from([("involvedObject.kind=", kind), ("involvedObject.uid=", uid)]);
    terms.retain(|term| !term.1.is_empty());
    terms.push(("involvedObject.name=", name(object)));
    terms.push(("involvedObject.namespace=", namespace(object)));
    Collection::new("v1", "events", namespace(object)).with_fields(&terms)
}

fn row(page: &mut Page<'_>, event: &Value) {
    let start = page.fill(event, "  {type}\t{reason}");
    let age = age(page, event);
    let source = or(text(event, "/source/component"), text(event, "/reportingComponent"));
    let message = text(event, "/message").trim();
    match text(event, "/involvedObject/fieldPath") {
        "" => page.line(format!("{start}\t{age}\t{source}\t{message}")),
        field => page.line(format!("{start}\t{age}\t{source}\t{field}: {message}")),
    }
}

/// `5m`, or `2m (x3 over 5m)` for a repeated Event.
fn age(page: &Page<'_>, event: &Value) -> String {
    let first = if event["eventTime"].is_null() { "firstTimestamp" } else { "eventTime" };
    let first = cells::age(&event[first], page.now());
    let repeats = if event["series"].is_object() {
        "{series.lastObservedTime:age} (x{series.count|0}"
    } else if event["count"].as_i64().is_some_and(|count| count > 1) {
        "{lastTimestamp:age} (x{count}"
    } else {
        return first;
    };
    format!("{} over {first})", page.fill(event, repeats))
}
