//! Troubleshooting: `knarr why` explains why an object is unhealthy and suggests a fix;
//! `knarr trace` follows the path of a connection.
//!
//! [`why`], [`denied`], [`connection`] and [`trace`] are pure functions of a [`Snapshot`]. They
//! discover what they need as they run, so the snapshot records every missing API path. The caller
//! must fetch those and call again until nothing is missing.
//!
//! Each kind has an entry in [`EXPLAINERS`]; deletion and conditions are handled generically.
#![no_std]

extern crate alloc;

mod connection;
mod deletion;
mod denied;
mod finding;
mod ingress;
mod pod;
mod policies;
mod scheduling;
mod snapshot;
mod target;
mod trace;
mod traffic;
mod volumes;
mod workloads;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Resource;
pub(crate) use knarr_api_core::json::{items, text};
use serde_json::Value;

pub use connection::connection;
pub use denied::denied;
pub use finding::Finding;
pub use snapshot::{Answer, LOOKUP, Snapshot};
pub use target::{Target, TargetError};
pub use trace::{Step, Trace, trace};

pub(crate) const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
pub(crate) const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
pub(crate) const NODES: Resource = Resource::new("v1", "nodes");
pub(crate) const PODS: Resource = Resource::new("v1", "pods");
pub(crate) const SECRETS: Resource = Resource::new("v1", "secrets");

/// What is wrong with an object of some kind; `None`: nothing that is known of.
type Explainer = fn(&Object<'_>, &Snapshot) -> Option<Finding>;

/// By plural and group.
const EXPLAINERS: &[(&str, Explainer)] = &[
    ("pods", pod::explain),
    ("nodes", node),
    ("services", traffic::service),
    ("ingresses.networking.k8s.io", ingress::explain),
    ("persistentvolumeclaims", volumes::claim),
    ("deployments.apps", workloads::deployment),
    ("replicasets.apps", workloads::replicas),
    ("replicationcontrollers", workloads::replicas),
    ("statefulsets.apps", workloads::replicas),
    ("daemonsets.apps", workloads::daemon_set),
    ("jobs.batch", workloads::job),
    ("cronjobs.batch", workloads::cron_job),
];

/// An object with the word that people use for its kind.
pub(crate) struct Object<'a> {
    /// As in `pod/web`.
    pub(crate) kind: &'a str,
    pub(crate) tree: &'a Value,
}

impl<'a> Object<'a> {
    pub(crate) fn new(kind: &'a str, tree: &'a Value) -> Self {
        Self { kind, tree }
    }

    pub(crate) fn text(&self, pointer: &str) -> &'a str {
        text(self.tree, pointer)
    }

    pub(crate) fn name(&self) -> &'a str {
        self.text("/metadata/name")
    }

    pub(crate) fn namespace(&self) -> &'a str {
        self.text("/metadata/namespace")
    }

    pub(crate) fn list(&self, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        items(self.tree, pointer)
    }

    pub(crate) fn count(&self, pointer: &str) -> i64 {
        self.tree.pointer(pointer).and_then(Value::as_i64).unwrap_or_default()
    }

    /// A condition's status, reason and message.
    pub(crate) fn condition(&self, kind: &str) -> Option<&'a Value> {
        self.list("/status/conditions").find(|condition| condition["type"] == kind)
    }

    /// The message of a condition that has this status.
    pub(crate) fn condition_is(&self, kind: &str, status: &str) -> Option<&'a str> {
        let condition = self.condition(kind).filter(|condition| condition["status"] == status)?;
        Some(text(condition, "/message"))
    }

    /// A finding about it: `pod/web is …`.
    pub(crate) fn finding(&self, text: &str) -> Finding {
        Finding::new(format!("{}/{} {text}", self.kind, self.name()))
    }

    /// For commands: ` -n NAMESPACE`.
    pub(crate) fn flag(&self) -> String {
        match self.namespace() {
            "" | "default" => String::new(),
            namespace => format!(" -n {namespace}"),
        }
    }
}

/// Explains why an object is not healthy.
///
/// # Errors
/// When it cannot be read, or does not exist.
pub fn why(target: &Target, cluster: &Snapshot) -> Result<Finding, String> {
    let healthy = || Finding::new(format!("{}/{} has no known problems", target.kind, target.name));
    Ok(problem(target, cluster)?.unwrap_or_else(healthy))
}

/// As [`why`]; `None` if the object has no known problem.
///
/// # Errors
/// As [`why`].
pub fn problem(target: &Target, cluster: &Snapshot) -> Result<Option<Finding>, String> {
    let tree = match cluster.read(&target.path) {
        None => return Ok(None),
        Some(Answer::Found(tree)) => tree,
        Some(Answer::Absent) => {
            return Err(format!("{}/{} does not exist", target.kind, target.name));
        }
        Some(Answer::Refused(why)) => return Err(why.clone()),
    };
    let object = Object::new(&target.kind, tree);
    if !object.text("/metadata/deletionTimestamp").is_empty() {
        return Ok(Some(deletion::explain(&object, cluster)));
    }
    let explainer = EXPLAINERS.iter().find(|(resource, _)| *resource == target.resource);
    let finding = explainer.and_then(|(_, explain)| explain(&object, cluster));
    Ok(finding.or_else(|| unmet_conditions(&object)))
}

/// What an object says about itself, where conditions are as the API conventions have them.
fn unmet_conditions(object: &Object<'_>) -> Option<Finding> {
    const WANTED: [&str; 5] = ["Ready", "Available", "Established", "Accepted", "Programmed"];
    let unmet = object.list("/status/conditions").filter(|condition| {
        WANTED.contains(&text(condition, "/type")) && condition["status"] != "True"
    });
    let causes: Vec<Finding> = unmet
        .map(|condition| {
            let [kind, reason, message] =
                ["/type", "/reason", "/message"].map(|p| text(condition, p));
            Finding::new(format!("not {kind}: {reason}: {message}"))
        })
        .collect();
    (!causes.is_empty()).then(|| object.finding("is not ready").because(causes))
}

/// Why a node takes no Pods, or is not heard of.
fn node(node: &Object<'_>, _: &Snapshot) -> Option<Finding> {
    let name = node.name();
    let silent = node.condition_is("Ready", "Unknown").map(|_| {
        let since = node.condition("Ready").map_or("", |ready| text(ready, "/lastTransitionTime"));
        Finding::new(format!("its kubelet stopped posting status; unreachable since {since}"))
            .remedy("check that the machine is up, reaches the API server, and runs `knarr agent`")
    });
    let unready = node.condition_is("Ready", "False").map(Finding::new);
    let pressure = ["MemoryPressure", "DiskPressure", "PIDPressure"].into_iter();
    let pressure = pressure.filter_map(|kind| Some((kind, node.condition_is(kind, "True")?)));
    let pressure = pressure.map(|(kind, message)| Finding::new(format!("{kind}: {message}")));
    let cordoned =
        (node.tree.pointer("/spec/unschedulable") == Some(&Value::Bool(true))).then(|| {
            Finding::new("it is cordoned: new Pods are not scheduled to it")
                .remedy(format!("kubectl uncordon {name}"))
        });
    let causes: Vec<Finding> =
        silent.into_iter().chain(unready).chain(pressure).chain(cordoned).collect();
    (!causes.is_empty()).then(|| node.finding("is not fully available for Pods").because(causes))
}
