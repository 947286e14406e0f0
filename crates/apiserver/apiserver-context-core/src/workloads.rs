//! Workload kinds: where their Pod template is, and the generated selector of a Job.

use alloc::borrow::ToOwned;
use alloc::format;

use knarr_json_core::Value;

use crate::attributes::Attributes;
use crate::object::{set, text};

/// The dotted path of a built-in resource's Pod template.
pub fn template_path(group: &str, resource: &str) -> Option<&'static str> {
    match (group, resource) {
        ("", "podtemplates") => Some("template"),
        ("", "replicationcontrollers")
        | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
        | ("batch", "jobs") => Some("spec.template"),
        ("batch", "cronjobs") => Some("spec.jobTemplate.spec.template"),
        _ => None,
    }
}

/// A workload's Pod template and its path.
pub fn pod_template<'a>(
    attributes: &Attributes<'_>,
    object: &'a Value,
) -> Option<(&'static str, &'a Value)> {
    let (group, resource, subresource) = attributes.target();
    let at = template_path(group, resource).filter(|_| subresource.is_empty())?;
    Some((at, object.pointer(&format!("/{}", at.replace('.', "/")))?))
}

/// The label keys for a Job's uid: the current one, then the legacy one.
pub const JOB_UID: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
/// The same for its name.
pub const JOB_NAME: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

/// Generates a unique selector, unless `manualSelector` is set.
pub fn select_job_pods(tree: &mut Value) {
    if tree["spec"]["manualSelector"] == true {
        return;
    }

    let uid = text(tree, "/metadata/uid").to_owned();
    let name = text(tree, "/metadata/name").to_owned();
    let labels = JOB_UID.map(|key| (key, &uid)).into_iter().chain(JOB_NAME.map(|key| (key, &name)));
    for (key, value) in labels {
        let path = ["spec", "template", "metadata", "labels", key];
        if path.iter().try_fold(&*tree, |parent, step| parent.get(step)).is_none() {
            set(tree, &path, value.as_str().into());
        }
    }

    if tree["spec"]["selector"]["matchLabels"].get(JOB_UID[0]).is_none() {
        set(tree, &["spec", "selector", "matchLabels", JOB_UID[0]], uid.into());
    }
}
