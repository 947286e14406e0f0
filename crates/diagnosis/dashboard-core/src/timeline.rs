//! The timeline of a namespace or an object. It shows the commands that undo, and runs none.

use alloc::format;
use alloc::string::ToString;

use jiff::SignedDuration;
use knarr_diagnosis_core::Snapshot;
use knarr_diagnosis_core::timeline::{author, undo_command};
use knarr_history_core::{Entry, NOT_SERVED, Show, Timeline, TimelineQuery, Verb};
use knarr_json_core::from_value;
use maud::{Markup, html};

use crate::problem::{Problem, read};
use crate::widgets::{copyable, timestamp};
use crate::{Location, View};

/// The number of edits in the overview.
const RECENT: usize = 5;

pub(crate) fn render(at: &Location, cluster: &Snapshot) -> Result<Markup, Problem> {
    let shows_all = !at.get("all").is_empty();
    let until = if at.get("page").is_empty() { at.get("at") } else { at.get("page") };
    let query = TimelineQuery {
        scope: at.history_scope(),
        show: if shows_all { Show::All } else { Show::Edits },
        until: until.into(),
        ..TimelineQuery::default()
    };

    let timeline = load(&query, cluster)?;

    Ok(html! {
        @for warning in &timeline.warnings { p.muted { "Note: " (warning) } }
        @if timeline.entries.is_empty() {
            p.muted { "No edits that you may read." }
        } @else {
            ul.rows { @for entry in &timeline.entries { (row(at, entry)) } }
        }
        div.line.footnote {
            @if shows_all {
                a href=(at.with("all", "")) { "Hide status updates and controllers" }
            } @else {
                a href=(at.with("all", "1")) { "Show status updates and controllers" }
            }
            @if let Some(older) = timeline.older { a.end href=(at.with("page", older)) { "Older" } }
        }
    })
}

/// The latest edits of the last hour, for the overview. Reading further back is too slow for a
/// live part.
pub(crate) fn recent(at: &Location, cluster: &Snapshot) -> Result<Markup, Problem> {
    let hour_before = cluster.now().checked_sub(SignedDuration::from_hours(1));
    let query = TimelineQuery {
        scope: at.history_scope(),
        since: hour_before.unwrap_or(cluster.now()).to_string(),
        until: at.get("at").into(),
        limit: RECENT,
        ..TimelineQuery::default()
    };
    let timeline = load(&query, cluster)?;

    Ok(html! {
        @for warning in &timeline.warnings { p.muted { "Note: " (warning) } }
        @if timeline.entries.is_empty() { p.muted { "No edits that you may read in this hour." } }
        ul.rows { @for entry in timeline.entries.iter().take(RECENT) { (row(at, entry)) } }
        p.footnote { a href=(at.to(View::History)) { "All changes" } }
    })
}

fn load(query: &TimelineQuery, cluster: &Snapshot) -> Result<Timeline, Problem> {
    let tree = match read(cluster, &query.path()) {
        Err(Problem::Missing(_)) => return Err(Problem::Failed(NOT_SERVED.into())),
        tree => tree?.clone(),
    };
    from_value(tree).map_err(|error| Problem::Failed(format!("invalid timeline: {error}")))
}

fn row(at: &Location, entry: &Entry) -> Markup {
    let object = &entry.object;
    let mut link = at.to_object(&object.resource(), &object.namespace, &object.name);
    if matches!(entry.verb, Verb::Deleted | Verb::Finalized) {
        link = link.with("at", entry.revision.saturating_sub(1));
    }

    html! {
        li {
            div.line {
                span {
                    strong { (author(entry)) } " " (entry.verb.phrase()) " "
                    a href=(link) { (object) }
                    @if !object.namespace.is_empty() { " in " (object.namespace) }
                }
                span.muted.end {
                    "Revision " (entry.revision)
                    @if let Some(time) = entry.timestamp() { " · " (timestamp(time)) }
                }
            }
            @if !entry.changes.is_empty() { pre.quote { (entry.changes.join("\n")) } }
            @if let Some(command) = undo_command(entry) { (copyable(&command, at)) }
        }
    }
}
