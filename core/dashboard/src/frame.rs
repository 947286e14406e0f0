//! The page layout: navigation, the namespace and time controls, and headings.

use alloc::format;
use alloc::string::{String, ToString};

use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};

use crate::problem::Problem;
use crate::widgets::{State, notice, timestamp};
use crate::{BREAKAGE, Location, ObjectName, REVISIONS, View};

/// The kinds in the navigation, with their titles.
const COMMON: [(&str, &str); 10] = [
    ("pods", "Pods"),
    ("deployments.apps", "Deployments"),
    ("statefulsets.apps", "StatefulSets"),
    ("daemonsets.apps", "DaemonSets"),
    ("jobs.batch", "Jobs"),
    ("services", "Services"),
    ("ingresses.networking.k8s.io", "Ingresses"),
    ("persistentvolumeclaims", "Volume claims"),
    ("configmaps", "ConfigMaps"),
    ("nodes", "Nodes"),
];
/// The steps of the time control, in seconds.
const STEPS: [(&str, i64); 6] = [
    ("−1 h", -3600),
    ("−10 min", -600),
    ("−1 min", -60),
    ("+1 min", 60),
    ("+10 min", 600),
    ("+1 h", 3600),
];

/// The moment that a page shows.
#[derive(Clone, Debug)]
pub enum Time {
    /// The present, on a server without a history.
    OnlyNow,
    /// The present.
    Now,
    /// The revision in the location, which was written at this time.
    Past(Option<Timestamp>),
    /// The cluster cannot be read at the moment in the location, for this reason.
    Failed(String),
}

/// Renders the body of a page. `server` is the API server's URL, and `now` the present time.
pub fn frame(at: &Location, server: &str, time: &Time, now: Timestamp) -> String {
    let page = html! {
        a.skip href="#main" { "Skip to content" }
        (navigation(at, server))
        div.page data-url=[(at.view != View::Unknown).then_some(at)] data-title=(title(at)) {
            header.controls { (namespace_control(at)) (time_control(at, time, now)) }
            @if let Time::Past(time) = time {
                div.past role="status" {
                    span {
                        strong { "The past: " }
                        @if let Some(time) = time { (timestamp(*time)) ", revision " }
                        (at.get("at"))
                    }
                    a href=(at.with("at", "")) { "Back to now" }
                }
            }
            main #main tabindex="-1" {
                @match time {
                    Time::Failed(why) => {
                        h1 { (title(at)) }
                        div.card { (Problem::refused(why).render(at)) }
                    },
                    _ => (content(at, time)),
                }
            }
        }
    };
    page.into_string()
}

fn resource_title(resource: &str) -> &str {
    COMMON.iter().find(|(known, _)| *known == resource).map_or(resource, |(_, title)| title)
}

fn title(at: &Location) -> &str {
    match &at.view {
        View::Overview => "Overview",
        View::Kinds => "All kinds",
        View::List(resource) => resource_title(resource),
        View::Object(object) => &object.name,
        View::Trace => "Trace a connection",
        View::Sites => "Sites",
        View::Unknown => "No such page",
    }
}

fn navigation(at: &Location, server: &str) -> Markup {
    let current = at.object().map_or(at.view.clone(), |it| View::List(it.resource.clone()));
    let link = |view: View, title: &str| {
        let is_current = (view == current).then_some("page");
        html! { a href=(at.to(view)) aria-current=[is_current] { (title) } }
    };
    html! {
        nav.sidebar aria-label="Views" {
            div.brand {
                img src="/icon.svg" alt="";
                div { strong { "knarr" } small { (server.trim_start_matches("https://")) } }
            }
            div.links {
                (link(View::Overview, "Overview"))
                (link(View::Trace, "Trace"))
                (link(View::Sites, "Sites"))
                span.group { "Objects" }
                @for (resource, title) in COMMON { (link(View::List(resource.into()), title)) }
                (link(View::Kinds, "All kinds"))
            }
        }
    }
}

fn namespace_control(at: &Location) -> Markup {
    // On an object's page, switching the namespace leads to the list of its kind.
    let target = at.object().map(|it| at.to(View::List(it.resource.clone())));
    html! {
        form action=(target.as_ref().unwrap_or(at).with("page", "")) {
            label for="namespace" { "Namespace" }
            input #namespace name="namespace" value=(at.namespace()) placeholder="All"
                list="namespaces" autocomplete="off" spellcheck="false";
            datalist #namespaces data-part="namespaces" {}
        }
    }
}

fn time_control(at: &Location, time: &Time, now: Timestamp) -> Markup {
    let shown = if let Time::Past(Some(time)) = time { *time } else { now };
    let steps = STEPS.iter().filter_map(|(title, seconds)| {
        let time = shown.checked_add(SignedDuration::from_secs(*seconds)).ok()?;
        // Steps from the present are relative, because time passes while the page is open.
        let moment = if shown == now { format!("{seconds}s") } else { format!("{time:.0}") };
        (time < now).then(|| (title, at.with("at", moment)))
    });
    html! {
        form.time action=(at.with("page", "")) {
            label for="at" { "Time" }
            @if let Time::OnlyNow = time {
                input #at disabled placeholder="This server keeps no history";
            } @else {
                input #at name="at" value=(at.get("at")) autocomplete="off"
                    placeholder="Now, or -5m, a time, a revision";
                span.steps { @for (title, target) in steps { a href=(target) { (title) } } }
            }
        }
    }
}

/// A placeholder that the script fills. A live one is reloaded while it shows the present.
fn part(name: &str, is_live: bool) -> Markup {
    html! { div data-part=(name) data-live[is_live] aria-busy="true" { p.loading { "Loading…" } } }
}

fn card(heading: &str, body: &Markup) -> Markup {
    html! { section.card { h2 { (heading) } (body) } }
}

fn content(at: &Location, time: &Time) -> Markup {
    let live = |name| part(name, !at.is_past());
    html! {
        @if let Some(object) = at.object() {
            p.crumbs {
                a href=(at.to(View::List(object.resource.clone()))) {
                    (resource_title(&object.resource))
                }
                @if !object.namespace.is_empty() { " / " (object.namespace) }
            }
        }
        h1 { (title(at)) }
        @match &at.view {
            View::Overview => div.columns {
                div { (card("Causes", &live("causes"))) }
                div {
                    (card("Nodes and capacity", &live("capacity")))
                    (card("Recent warnings", &live("warnings")))
                }
            },
            View::Kinds => (part("kinds", false)),
            View::List(_) => (list(at)),
            View::Object(object) => (object_tabs(at, object)),
            View::Trace => (trace(at, time)),
            View::Sites => (part("sites", !at.is_past())),
            View::Unknown => div.card {
                (Problem::Missing("This address is not a view.".into()).render(at))
            },
        }
    }
}

fn field(at: &Location, name: &str, label: &str, example: &str) -> Markup {
    html! {
        label.field {
            (label)
            input #(name) name=(name) value=(at.get(name)) placeholder=(example)
                autocomplete="off" spellcheck="false";
        }
    }
}

fn list(at: &Location) -> Markup {
    html! {
        form.filters action=(at.with("page", "")) role="search" {
            (field(at, "q", "Text", "Name, status or node"))
            (field(at, "labels", "Labels", "app=web"))
            (field(at, "fields", "Fields", "status.phase=Pending"))
            button { "Filter" }
        }
        div.card.flush { (part("table", crate::list::is_live(at))) }
    }
}

fn object_tabs(at: &Location, object: &ObjectName) -> Markup {
    let live = |name| part(name, !at.is_past());
    let logs = (object.resource == "pods").then_some(("logs", "Logs"));
    let tabs = [("", "Summary"), ("yaml", "YAML"), ("revisions", "Revisions")];
    html! {
        nav.tabs aria-label="Object" {
            @for (tab, title) in tabs.into_iter().chain(logs) {
                a href=(at.to(at.view.clone()).with("tab", tab))
                    aria-current=[(tab == at.get("tab")).then_some("page")] { (title) }
            }
        }
        @match at.get("tab") {
            "yaml" => div.card { (live("yaml")) },
            "revisions" => (part(REVISIONS, false)),
            "logs" => div.card { (part("logs", false)) },
            _ => div.columns {
                div { (card("Why", &live("why"))) (card("Owner tree", &live("owners"))) }
                div { (card("Details", &live("details"))) (card("Events", &live("events"))) }
            },
        }
    }
}

fn trace(at: &Location, time: &Time) -> Markup {
    let has_history = !matches!(time, Time::OnlyNow);
    let hint = html! {
        p {
            "Name a source and a destination in the namespace " (at.nearest_namespace())
            ". The trace follows DNS, the Service, network policies and routes, and sends no "
            "packets. If the connection fails, the history is searched for the change "
            "that broke it."
        }
    };
    html! {
        form.filters action=(at.to_string()) {
            (field(at, "from", "From", "deploy/web or pod/web-0"))
            (field(at, "to", "To", "service/db:5432 or example.com:443"))
            @if has_history { (field(at, "since", "Search since", "All history, or -1h")) }
            button { "Trace" }
        }
        @if at.get("from").is_empty() || at.get("to").is_empty() {
            div.card { (notice(State::Unknown, "Which change broke this connection?", &hint)) }
        } @else {
            div.columns.even {
                (card("Path", &part("path", false)))
                @if has_history { (card("Which change broke it?", &part(BREAKAGE, false))) }
            }
        }
    }
}
