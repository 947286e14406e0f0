//! The benchmark's own watches of Pods and Nodes. They resume after a restart of the server.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::control_plane::Admin;
use super::histogram::Histogram;
use crate::bench::Outcome;

const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// State that is kept current by a watch.
pub(super) trait Observer: Send + 'static {
    /// The path of the collection.
    const PATH: &str;
    /// Whether an expired watch starts again with all objects, rather than with new events.
    const RELISTS: bool;

    fn handle(&mut self, event_type: &str, object: &Value);
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Passes all events from now on to the observer. The watch ends at the first event after the
/// observer is dropped.
pub(super) fn watch<O: Observer>(admin: &Admin, observer: O) -> Outcome<Arc<Mutex<O>>> {
    let mut version = Some(current_version(admin, O::PATH)?);
    let observer = Arc::new(Mutex::new(observer));
    let admin = admin.clone();
    let weak = Arc::downgrade(&observer);
    thread::spawn(move || {
        while follow(&admin, &weak, &mut version).is_err() && weak.strong_count() > 0 {
            thread::sleep(RECONNECT_DELAY);
        }
    });
    Ok(observer)
}

fn current_version(admin: &Admin, path: &str) -> Outcome<String> {
    let list = admin.connect()?.send("GET", &format!("{path}?limit=1"), "")?;
    Ok(text(&list["metadata"]["resourceVersion"]))
}

/// Runs one watch. `version` is where it resumes, and `None` if that has expired.
fn follow<O: Observer>(
    admin: &Admin,
    observer: &Weak<Mutex<O>>,
    version: &mut Option<String>,
) -> Outcome<()> {
    let from = match version.clone() {
        Some(version) => version,
        None if O::RELISTS => String::new(),
        None => current_version(admin, O::PATH)?,
    };
    let path = format!("{}?watch=1&allowWatchBookmarks=true&resourceVersion={from}", O::PATH);
    let opened = admin.connect()?.watch(&path);
    let mut events = opened.inspect_err(|error| {
        version.take_if(|_| error.to_string().ends_with(": 410"));
    })?;

    loop {
        let event = events.next()?;
        let Some(observer) = observer.upgrade() else { return Ok(()) };
        match event["type"].as_str().unwrap_or_default() {
            "ERROR" => {
                eprintln!("the watch of {} failed: {}", O::PATH, event["object"]["message"]);
                version.take_if(|_| event["object"]["code"] == 410);
                return Err("the watch failed".into());
            }
            "BOOKMARK" => {}
            event_type => lock(&observer).handle(event_type, &event["object"]),
        }
        *version = Some(text(&event["object"]["metadata"]["resourceVersion"]));
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// A Pod that churn may delete.
pub(super) struct Victim {
    pub(super) path: String,
    /// The name of its Deployment.
    pub(super) app: String,
}

impl Victim {
    pub(super) fn of(pod: &Value) -> Self {
        let metadata = &pod["metadata"];
        let namespace = text(&metadata["namespace"]);
        let name = text(&metadata["name"]);
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        Self { path, app: text(&metadata["labels"]["app"]) }
    }
}

/// Follows the Pods that replace deleted ones.
#[derive(Default)]
pub(super) struct Pods {
    pub(super) victims: VecDeque<Victim>,
    /// By Deployment, when the deletions were sent that have no replacement yet.
    pub(super) deletions: BTreeMap<String, VecDeque<Instant>>,
    /// By UID, when a Pod appeared, and when its predecessor's deletion was sent.
    starting: BTreeMap<String, (Instant, Option<Instant>)>,
    /// From a Pod's appearance to Running.
    pub(super) start: Histogram,
    /// From a deletion to the replacement's Running.
    pub(super) replacement: Histogram,
}

impl Pods {
    /// The number of deleted Pods whose replacements are not Running.
    pub(super) fn outstanding(&self) -> usize {
        self.starting.len() + self.deletions.values().map(VecDeque::len).sum::<usize>()
    }
}

impl Observer for Pods {
    const PATH: &str = "/api/v1/pods";
    const RELISTS: bool = false;

    fn handle(&mut self, event_type: &str, pod: &Value) {
        let uid = text(&pod["metadata"]["uid"]);
        if event_type == "ADDED" {
            let deletions = self.deletions.get_mut(&Victim::of(pod).app);
            self.starting.insert(uid, (Instant::now(), deletions.and_then(VecDeque::pop_front)));
        } else if event_type == "DELETED" {
            self.starting.remove(&uid);
        } else if pod["status"]["phase"] == "Running"
            && let Some((added, deleted)) = self.starting.remove(&uid)
        {
            self.start.record(added.elapsed());
            deleted
                .into_iter()
                .for_each(|deleted_at| self.replacement.record(deleted_at.elapsed()));
            self.victims.push_back(Victim::of(pod));
        }
    }
}

/// Follows the health of Nodes.
#[derive(Default)]
pub(super) struct Nodes {
    /// When each Node was first seen NotReady.
    pub(super) became_not_ready: BTreeMap<String, Instant>,
    /// The Nodes that are NotReady now.
    pub(super) not_ready: BTreeSet<String>,
    /// When each Node was first seen with a NoExecute taint.
    pub(super) tainted: BTreeMap<String, Instant>,
}

impl Observer for Nodes {
    const PATH: &str = "/api/v1/nodes";
    const RELISTS: bool = true;

    fn handle(&mut self, _: &str, node: &Value) {
        let name = text(&node["metadata"]["name"]);
        let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
        if taints.any(|taint| taint["effect"] == "NoExecute") {
            self.tainted.entry(name.clone()).or_insert_with(Instant::now);
        }
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        if conditions.any(|it| it["type"] == "Ready" && it["status"] == "True") {
            self.not_ready.remove(&name);
        } else {
            self.became_not_ready.entry(name.clone()).or_insert_with(Instant::now);
            self.not_ready.insert(name);
        }
    }
}
