//! The Events about each requester's certificates, which `knarr why` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use knarr_acme_core::{NOT_ISSUED, READY, Requester};
use knarr_client::Client;
use knarr_informer::{Recorder, RecorderTask};
use knarr_json_core::json;
use knarr_reconcile_core::{Event, EventKind, EventSource};

/// A warning is repeated within the default lifetime of an Event.
const REPEAT: Duration = Duration::from_secs(1500);
const MAX_PROBLEMS: usize = 5;

/// The state of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Problem(String),
    Pending,
    Ready,
}

pub(crate) struct Reports {
    client: Client,
    recorder: (Recorder, RecorderTask),
    /// The last message for each requester, and its time.
    recorded: BTreeMap<Requester, (String, Instant)>,
}

impl Reports {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, recorder: Recorder::start(), recorded: BTreeMap::new() }
    }

    /// Records the states of all requesters, which may have several each.
    pub(crate) fn record<'a>(&mut self, states: impl IntoIterator<Item = (&'a Requester, State)>) {
        let mut by_requester = BTreeMap::<&Requester, BTreeSet<State>>::new();
        for (requester, state) in states {
            by_requester.entry(requester).or_default().insert(state);
        }
        self.recorded.retain(|requester, _| by_requester.contains_key(requester));

        for (requester, states) in by_requester {
            let problems = states.iter().filter_map(|state| match state {
                State::Problem(problem) => Some(problem.as_str()),
                State::Pending | State::Ready => None,
            });
            let problems = Vec::from_iter(problems.take(MAX_PROBLEMS)).join("; ");

            if !problems.is_empty() {
                self.event(requester, EventKind::Warning, NOT_ISSUED, problems);
            } else if !states.contains(&State::Pending) {
                let message = "Its automatic certificates are valid".to_owned();
                self.event(requester, EventKind::Normal, READY, message);
            }
        }
    }

    fn event(&mut self, about: &Requester, kind: EventKind, reason: &'static str, message: String) {
        let is_known = |(last, at): &(String, Instant)| {
            *last == message && (kind == EventKind::Normal || at.elapsed() < REPEAT)
        };
        if self.recorded.get(about).is_some_and(is_known) {
            return;
        }
        self.recorded.insert(about.clone(), (message.clone(), Instant::now()));
        let regarding = json!({"apiVersion": about.api_version, "kind": about.kind,
            "namespace": about.key.namespace, "name": about.key.name, "uid": about.uid});
        let source = EventSource { component: "acme", host: String::new() };
        let event = Event { kind, reason: reason.into(), message, regarding };
        self.recorder.0.record(&self.client, source, event);
    }
}
