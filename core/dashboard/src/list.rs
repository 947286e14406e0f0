//! The server's table of one kind, paged and filtered.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use knarr_api_core::encoded;
use knarr_api_core::json::{items, text};
use knarr_diagnosis_core::{Snapshot, TABLE};
use maud::{Markup, html};
use serde_json::{Value, json};

use crate::discovery::Kind;
use crate::problem::{Problem, read};
use crate::widgets::{State, counted, notice};
use crate::{Location, View};

const PAGE: usize = 100;
/// The API has no text search, so a text filter reads up to this many pages of `SEARCH_PAGE` rows.
const SEARCH_PAGES: usize = 4;
const SEARCH_PAGE: usize = 500;

const GOOD: [&str; 9] = [
    "Active",
    "Available",
    "Bound",
    "Complete",
    "Completed",
    "Ready",
    "Running",
    "Succeeded",
    "True",
];
const BAD: [&str; 8] = ["BackOff", "Err", "Evicted", "Fail", "Invalid", "Lost", "NotReady", "OOM"];

/// One page of rows.
struct Page<'a> {
    columns: Vec<&'a Value>,
    /// The metadata of each object, and its cells.
    rows: Vec<(&'a Value, Vec<String>)>,
    scanned: usize,
    /// The continue token.
    next: &'a str,
}

/// A continue token that starts at the same key, but at the latest revision and without expiry.
/// `None` unless the token has upstream's format; an aggregated API may use another one.
fn unpinned(token: &str) -> Option<String> {
    let token: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()?;
    let latest = json!({"v": token["v"], "rv": -1, "start": token["start"].as_str()?});
    (token["v"] == "meta.k8s.io/v1").then(|| URL_SAFE_NO_PAD.encode(latest.to_string()))
}

/// Whether reloading the page shows changes.
pub(crate) fn is_live(at: &Location) -> bool {
    let token = at.get("page");
    !at.is_past() && (token.is_empty() || unpinned(token).is_some())
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn page<'a>(kind: &Kind, at: &'a Location, cluster: &'a Snapshot) -> Result<Page<'a>, Problem> {
    let wanted = at.get("q").to_lowercase();
    let (pages, limit) = if wanted.is_empty() { (1, PAGE) } else { (SEARCH_PAGES, SEARCH_PAGE) };
    let path = kind.collection(at.namespace());
    let [labels, fields] = ["labels", "fields"].map(|name| encoded(at.get(name)));
    let mut page = Page { columns: Vec::new(), rows: Vec::new(), scanned: 0, next: at.get("page") };
    for _ in 0..pages {
        let next = encoded(unpinned(page.next).as_deref().unwrap_or(page.next));
        let query =
            format!("limit={limit}&labelSelector={labels}&fieldSelector={fields}&continue={next}");
        let table = read(cluster, &format!("{TABLE}{path}?{query}"))?;
        page.columns = items(table, "/columnDefinitions").collect();
        let rows = items(table, "/rows")
            .map(|row| (&row["object"]["metadata"], items(row, "/cells").map(cell).collect()));
        // An aggregated API may answer with a plain list.
        let plain = items(table, "/items")
            .map(|it| (&it["metadata"], Vec::from([cell(&it["metadata"]["name"])])));
        let rows: Vec<(&Value, Vec<String>)> = rows.chain(plain).collect();
        page.scanned += rows.len();
        let matches = |cells: &[String]| cells.iter().any(|it| it.to_lowercase().contains(&wanted));
        page.rows.extend(rows.into_iter().filter(|(_, cells)| matches(cells)));
        page.next = text(table, "/metadata/continue");
        if page.next.is_empty() || page.rows.len() >= PAGE {
            break;
        }
    }
    Ok(page)
}

pub(crate) fn render(at: &Location, cluster: &Snapshot) -> Result<Markup, Problem> {
    let View::List(resource) = &at.view else { return Err(Problem::NotRead) };
    let kind = Kind::of_resource(resource, cluster)?;
    let page = page(&kind, at, cluster)?;
    let is_first = at.get("page").is_empty();
    Ok(html! {
        @if page.rows.is_empty() { (empty(&kind, at)) } @else { (table(&kind, &page, at)) }
        footer.pager {
            span.muted {
                (counted(page.rows.len(), "row"))
                @if page.scanned > page.rows.len() { " of " (page.scanned) " searched" }
                @if is_live(at) { " · live" } @else if !at.is_past() { " · as of the first page" }
            }
            @if !is_first { a href=(at.with("page", "")) { "First page" } }
            @if !page.next.is_empty() { a href=(at.with("page", page.next)) { "Next page" } }
        }
    })
}

fn empty(kind: &Kind, at: &Location) -> Markup {
    let is_filtered = ["q", "labels", "fields"].iter().any(|name| !at.get(name).is_empty());
    let body = html! {
        @if is_filtered {
            p { a href=(at.to(at.view.clone())) { "Clear the filters" } }
        }
        @if kind.is_namespaced && !at.namespace().is_empty() {
            p {
                "This is the namespace " (at.namespace()) ". "
                a href=(at.with("namespace", "")) { "Look in all namespaces" }
            }
        }
    };
    let matching = if is_filtered { "matching " } else { "" };
    notice(State::Unknown, &format!("No {matching}{} objects", kind.name), &body)
}

fn table(kind: &Kind, page: &Page<'_>, at: &Location) -> Markup {
    let columns = page.columns.iter().enumerate();
    let is_shown = |column: &Value| {
        let is_name = text(column, "/name").eq_ignore_ascii_case("name");
        column["priority"].as_u64().unwrap_or(0) == 0 && !is_name
    };
    let columns: Vec<(usize, &str)> =
        columns.filter(|(_, it)| is_shown(it)).map(|(at, it)| (at, text(it, "/name"))).collect();
    let has_namespaces = kind.is_namespaced && at.namespace().is_empty();
    html! {
        div.scroll {
            table {
                thead { tr {
                    th { "Name" }
                    @if has_namespaces { th { "Namespace" } }
                    @for (_, name) in &columns { th { (name) } }
                } }
                tbody {
                    @for (metadata, cells) in &page.rows {
                        @let namespace = text(metadata, "/namespace");
                        @let name = text(metadata, "/name");
                        tr {
                            th scope="row" { a href=(kind.link(at, namespace, name)) { (name) } }
                            @if has_namespaces { td { (namespace) } }
                            @for (index, column) in &columns {
                                @let value = cells.get(*index).map_or("", String::as_str);
                                td { @if *column == "Status" { (status(value)) } @else { (value) } }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn status(word: &str) -> Markup {
    match word {
        "" => html! {},
        _ if GOOD.contains(&word) => State::Good.badge(word),
        _ if BAD.iter().any(|part| word.contains(part)) => State::Bad.badge(word),
        _ => State::Warning.badge(word),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn continue_token_is_reset_to_the_latest_revision_only_in_upstream_format() {
        let unpin = |token: Value| {
            let token = unpinned(&URL_SAFE_NO_PAD.encode(token.to_string()))?;
            serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()
        };
        let token = |version, revision| json!({"v": version, "rv": revision, "start": "a/b\0"});
        assert_eq!(unpin(token("meta.k8s.io/v1", 7)), Some(token("meta.k8s.io/v1", -1)));
        assert_eq!(unpin(token("meta.k8s.io/v2", 7)), None);
        assert_eq!(unpin(json!({"v": "meta.k8s.io/v1", "rv": 7})), None);
        assert_eq!(unpin(json!([])), None);
        assert_eq!(unpinned("offset=100"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn unpinning_keeps_the_start_key(start: String, revision: u32) {
            let token = json!({"v": "meta.k8s.io/v1", "rv": revision, "start": start});
            let token = unpinned(&URL_SAFE_NO_PAD.encode(token.to_string())).unwrap();
            let token = URL_SAFE_NO_PAD.decode(token).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&token).unwrap()["start"], start);
        }
    }
}
