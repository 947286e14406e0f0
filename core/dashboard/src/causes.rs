//! The overview's list of causes: unhealthy objects, grouped by what is wrong with them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_api_core::json::{items, text};
use knarr_diagnosis_core::{Finding, RESTART_MINUTES, Snapshot, diagnose};
use maud::{Markup, html};
use serde_json::Value;

use crate::Location;
use crate::problem::Problem;
use crate::sample::{self, MAX_READ};
use crate::widgets::{State, counted, notice, reasons};

/// The limit on distinct symptoms that are diagnosed per kind. Each costs API requests.
const MAX_EXPLAINED: usize = 25;
const MAX_LINKS: usize = 4;
const PODS: Resource = Resource::new("v1", "pods");

/// Whether an object is worth a diagnosis.
type Suspect = fn(&Value) -> bool;

/// The kinds that are checked besides Pods, each with a quick health test. Without a test, every
/// object needs a full diagnosis, which also reads the Pods of its namespace.
const KINDS: [(Resource, &str, Option<Suspect>); 8] = [
    (Resource::new("v1", "nodes"), "Node", Some(has_bad_condition)),
    (Resource::new("apps/v1", "deployments"), "Deployment", Some(lacks_replicas)),
    (Resource::new("apps/v1", "statefulsets"), "StatefulSet", Some(lacks_replicas)),
    (Resource::new("apps/v1", "daemonsets"), "DaemonSet", Some(lacks_daemons)),
    (Resource::new("batch/v1", "jobs"), "Job", Some(is_stuck)),
    (Resource::new("v1", "persistentvolumeclaims"), "PersistentVolumeClaim", Some(is_unbound)),
    (Resource::new("v1", "services"), "Service", None),
    (Resource::new("networking.k8s.io/v1", "ingresses"), "Ingress", None),
];

fn count(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or_default()
}

fn conditions(object: &Value) -> impl Iterator<Item = (&str, bool)> {
    items(object, "/status/conditions").map(|it| (text(it, "/type"), it["status"] == "True"))
}

pub(crate) fn is_ready(object: &Value) -> bool {
    conditions(object).any(|condition| condition == ("Ready", true))
}

fn has_bad_condition(node: &Value) -> bool {
    let has_other = conditions(node).any(|(kind, is_true)| is_true && kind != "Ready");
    !is_ready(node) || has_other || node["spec"]["unschedulable"] == true
}

fn lacks_replicas(workload: &Value) -> bool {
    let counts = ["/status/readyReplicas", "/status/updatedReplicas", "/status/replicas"];
    counts.iter().any(|it| count(workload, it) != count(workload, "/spec/replicas"))
}

fn lacks_daemons(set: &Value) -> bool {
    count(set, "/status/numberReady") < count(set, "/status/desiredNumberScheduled")
}

fn is_stuck(job: &Value) -> bool {
    count(job, "/status/ready") == 0 && !conditions(job).any(|it| it == ("Complete", true))
}

fn is_unbound(claim: &Value) -> bool {
    claim["status"]["phase"] != "Bound"
}

fn has_restarted(pod: &Value, cluster: &Snapshot) -> bool {
    let containers = items(pod, "/status/containerStatuses");
    let mut exits = containers.filter_map(|it| it["lastState"].get("terminated"));
    exits.any(|exit| cluster.is_recent(text(exit, "/finishedAt"), RESTART_MINUTES))
}

fn controller(pod: &Value) -> Option<&Value> {
    items(pod, "/metadata/ownerReferences").find(|owner| owner["controller"] == true)
}

fn is_suspect_pod(pod: &Value, cluster: &Snapshot) -> bool {
    let is_built_in = |owner: &Value| matches!(text(owner, "/apiVersion"), "apps/v1" | "batch/v1");
    match text(pod, "/status/phase") {
        // A built-in controller replaces its failed Pods, or gets its own diagnosis.
        "Failed" => !controller(pod).is_some_and(is_built_in),
        _ => !is_ready(pod) || has_restarted(pod, cluster),
    }
}

/// A key that the Pods of one template share.
fn template(pod: &Value) -> String {
    if let Some(owner) = controller(pod) {
        let revision = text(pod, "/metadata/labels/controller-revision-hash");
        return format!("{} {revision}", text(owner, "/uid"));
    }
    // The volume of the service account's token has a random name.
    let spec = pod["spec"].to_string();
    spec.split("kube-api-access-").map(|it| it.get(5..).unwrap_or(it)).collect()
}

/// A key for a Pod's symptom. Pods with equal keys share a diagnosis, so only one is explained.
fn symptom(pod: &Value) -> String {
    let lists = ["/status/initContainerStatuses", "/status/containerStatuses"];
    let states = lists.into_iter().flat_map(|list| items(pod, list)).map(|it| {
        let last = it.pointer("/state/terminated").or(it.pointer("/lastState/terminated"));
        let code = last.map(|it| it["exitCode"].as_i64());
        // On an unreachable node, the containers of a Pod that is not Ready stay ready.
        (text(it, "/state/waiting/reason"), code, it["ready"] == true)
    });
    let scheduled = items(pod, "/status/conditions").find(|it| it["type"] == "PodScheduled");
    let scheduled = scheduled.map(|it| text(it, "/message"));
    let [namespace, phase] = ["/metadata/namespace", "/status/phase"].map(|it| text(pod, it));
    let (states, is_alive) =
        (Vec::from_iter(states), pod["metadata"]["deletionTimestamp"].is_null());
    format!("{:?}", (namespace, phase, is_alive, is_ready(pod), scheduled, states, template(pod)))
}

/// An object that a cause affects.
struct Affected<'a> {
    resource: Resource,
    kind: &'static str,
    name: &'a str,
}

/// A row of the overview.
struct Cause<'a> {
    namespace: &'a str,
    /// The finding for the first affected object.
    finding: Finding,
    affected: Vec<Affected<'a>>,
}

/// The result of the scan.
#[derive(Default)]
struct Scan<'a> {
    /// Keyed by namespace and by the text of the cause.
    causes: BTreeMap<(&'a str, String), Cause<'a>>,
    unchecked: BTreeSet<String>,
    /// The namespaces that were read because of their warnings.
    warned: BTreeSet<&'a str>,
    pods: usize,
}

/// The finding about a Pod that explains this one, if there is one.
fn of_pod(finding: &Finding) -> Option<&Finding> {
    Some(finding).filter(|it| it.text.starts_with("pod/") && !it.causes.is_empty()).or_else(|| {
        let mut next = finding.causes.iter().filter(|it| subject(&it.text).is_some());
        next.find_map(of_pod)
    })
}

/// Splits `pod/web is not Ready` into the name and the rest.
fn subject(text: &str) -> Option<(&str, &str)> {
    let (id, rest) = text.split_once(' ')?;
    Some((id.split_once('/')?.1, rest))
}

impl<'a> Scan<'a> {
    /// Adds objects that share a diagnosis.
    fn add(
        &mut self,
        (resource, kind): (Resource, &'static str),
        same: &[&'a Value],
        cluster: &Snapshot,
    ) {
        let names = (resource.to_string(), kind.to_lowercase());
        let Some(finding) = diagnose((&names.0, &names.1), same[0], cluster) else { return };
        let root = of_pod(&finding).unwrap_or(&finding);
        let words = root.causes.iter().filter_map(|it| it.text.split(" (restarted ").next());
        let mut words: Vec<&str> = words.collect();
        words.extend(words.is_empty().then(|| subject(&root.text).map_or("", |(_, rest)| rest)));
        // Programs that exit with the same code have different causes, unless they are replicas.
        if words.iter().any(|it| it.contains("container ")) {
            let pod = subject(&root.text).map_or("", |(name, _)| name);
            words.push(pod.rsplit_once('-').map_or(pod, |(workload, _)| workload));
        }
        let namespace = text(same[0], "/metadata/namespace");
        let cause = self.causes.entry((namespace, words.join("\n"))).or_insert_with(|| Cause {
            namespace,
            finding: root.clone(),
            affected: Vec::new(),
        });
        let names = same.iter().map(|object| text(object, "/metadata/name"));
        cause.affected.extend(names.map(|name| Affected { resource, kind, name }));
    }

    fn add_all(
        &mut self,
        kind: (Resource, &'static str),
        groups: &[Vec<&'a Value>],
        max: usize,
        cluster: &Snapshot,
    ) {
        groups.iter().take(max).for_each(|same| self.add(kind, same, cluster));
        let rest: usize = groups.iter().skip(max).map(Vec::len).sum();
        self.unchecked.extend((rest > 0).then(|| format!("{} more", counted(rest, kind.1))));
    }

    /// Returns whether all Pods were read.
    fn add_pods(&mut self, namespace: &str, cluster: &'a Snapshot) -> Result<bool, Problem> {
        let lists = ["Pending", "Running", "Failed"].map(|phase| {
            let query = format!("&fieldSelector=status.phase%3D{phase}");
            (phase, sample::of(PODS, namespace, &query, cluster))
        });
        let (mut groups, mut is_complete) = (BTreeMap::<_, Vec<_>>::new(), true);
        for (phase, list) in lists {
            let list = list?;
            self.warned.extend(list.warned);
            if list.is_partial {
                self.unchecked.insert(format!("{phase} Pods beyond the first {MAX_READ}"));
                is_complete = false;
            }
            self.pods += list.objects.len();
            for pod in list.objects.into_iter().filter(|pod| is_suspect_pod(pod, cluster)) {
                groups.entry(symptom(pod)).or_default().push(pod);
            }
        }
        let mut groups: Vec<Vec<&Value>> = groups.into_values().collect();
        groups.sort_by_key(|same| (is_ready(same[0]), core::cmp::Reverse(same.len())));
        self.add_all((PODS, "Pod"), &groups, MAX_EXPLAINED, cluster);
        Ok(is_complete)
    }

    fn add_others(&mut self, namespace: &str, has_all_pods: bool, cluster: &'a Snapshot) {
        for (resource, kind, suspect) in KINDS {
            let plural = resource.plural;
            if suspect.is_none() && !has_all_pods {
                self.unchecked.insert(plural.into());
                continue;
            }
            let namespace = if kind == "Node" { "" } else { namespace };
            let list = match sample::of(resource, namespace, "", cluster) {
                Ok(list) => list,
                Err(problem) => {
                    let is_forbidden = matches!(problem, Problem::Forbidden(_));
                    let why = if is_forbidden { "forbidden" } else { problem.message() };
                    self.unchecked.insert(format!("{plural} ({why})"));
                    continue;
                }
            };
            self.warned.extend(list.warned);
            let beyond = list.is_partial.then(|| format!("{plural} beyond the first {MAX_READ}"));
            self.unchecked.extend(beyond);
            let suspects =
                list.objects.into_iter().filter(|it| suspect.is_none_or(|test| test(it)));
            let groups: Vec<Vec<&Value>> = suspects.map(|it| [it].into()).collect();
            let max = if suspect.is_some() { MAX_EXPLAINED } else { 4 * MAX_EXPLAINED };
            self.add_all((resource, kind), &groups, max, cluster);
        }
    }
}

pub(crate) fn render(at: &Location, cluster: &Snapshot) -> Result<Markup, Problem> {
    let mut scan = Scan::default();
    let has_all_pods = scan.add_pods(at.namespace(), cluster)?;
    scan.add_others(at.namespace(), has_all_pods, cluster);
    let mut causes: Vec<&Cause<'_>> = scan.causes.values().collect();
    causes.sort_by_key(|it| (!it.namespace.is_empty(), core::cmp::Reverse(it.affected.len())));
    let checked =
        html! { p { "Checked " (counted(scan.pods, "Pod")) " and the objects around them." } };
    let (state, title) = match scan.unchecked.is_empty() {
        true => (State::Good, "No known problems"),
        false => (State::Unknown, "No problems in what was checked"),
    };
    Ok(html! {
        @if causes.is_empty() {
            (notice(state, title, &checked))
        } @else {
            ul.rows { @for cause in causes { (cause.render(at)) } }
        }
        @if !scan.unchecked.is_empty() {
            p.muted.footnote {
                "Not checked: " (Vec::from_iter(scan.unchecked.iter().cloned()).join(", ")) "."
                @if !scan.warned.is_empty() {
                    " Also checked namespaces with recent warnings: "
                    (Vec::from_iter(scan.warned.iter().copied()).join(", ")) "."
                }
                @if at.namespace().is_empty() { " Select a namespace to check all of it." }
            }
        }
    })
}

impl Cause<'_> {
    /// `40 Pods are not scheduled`, or the finding's own words for one object.
    fn title(&self) -> String {
        let first = &self.affected[0];
        let count = self.affected.iter().filter(|it| it.kind == first.kind).count();
        let is_about_first = |(name, _): &(&str, &str)| *name == first.name && count > 1;
        match subject(&self.finding.text).filter(is_about_first).and_then(|it| it.1.split_once(' '))
        {
            Some(("is", rest)) => {
                let rest = rest.replace("but has", "but have");
                format!("{} are {rest}", counted(count, first.kind))
            }
            Some(("has", rest)) => format!("{} have {rest}", counted(count, first.kind)),
            _ => self.finding.text.clone(),
        }
    }

    fn render(&self, at: &Location) -> Markup {
        // Link to workloads and Services first: they are more informative than further Pods.
        let (pods, others): (Vec<_>, Vec<_>) =
            self.affected.iter().partition(|it| it.kind == "Pod");
        let room = MAX_LINKS - usize::from(!pods.is_empty());
        let shown = Vec::from_iter(others.into_iter().take(room).chain(pods).take(MAX_LINKS));
        html! {
            li.cause {
                div.line {
                    (State::Bad.icon())
                    h3 { (self.title()) }
                    @if !self.namespace.is_empty() { span.tag.end { (self.namespace) } }
                }
                div.body {
                    (reasons(&self.finding, at))
                    p.affected {
                        @for it in &shown {
                            @let resource = it.resource.to_string();
                            a href=(at.to_object(&resource, self.namespace, it.name)) {
                                (it.kind.to_lowercase()) "/" (it.name)
                            }
                        }
                        @if self.affected.len() > shown.len() {
                            span.muted { "and " (self.affected.len() - shown.len()) " more" }
                        }
                    }
                }
            }
        }
    }
}
