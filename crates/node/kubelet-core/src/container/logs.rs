//! Selects the container instance, current or previous, for a log request, and names its link in
//! `/var/log/containers`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_typed_core::Pod;
use knarr_typed_core::k8s_openapi::api::core::v1::ContainerStateTerminated;

use crate::container::config::{CONTAINER_NAME_LABEL, POD_NAME_LABEL, POD_NAMESPACE_LABEL};
use crate::error::SpecError;

/// The name of a container's link in `/var/log/containers`, cut to the length of a file name.
/// `None` if its labels, which any CRI client may set, do not make one.
pub fn link_name(labels: &BTreeMap<String, String>, id: &str) -> Option<String> {
    const MAX_STEM: usize = 255 - ".log".len();
    let [pod, namespace, container] =
        [POD_NAME_LABEL, POD_NAMESPACE_LABEL, CONTAINER_NAME_LABEL].map(|label| labels.get(label));
    let stem = format!("{}_{}_{}-{id}", pod?, namespace?, container?);
    (!stem.contains('/')).then(|| format!("{}.log", &stem[..stem.floor_char_boundary(MAX_STEM)]))
}

/// The container instance whose log is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Run {
    /// The running instance, or else the last.
    Latest,
    /// The one before.
    Previous,
}

/// The id (`scheme://id`) of the container with the requested log, from the Pod's status.
///
/// # Errors
/// If there is no such instance, with upstream's message.
pub fn log_of(pod: &Pod, container: &str, run: Run) -> Result<String, SpecError> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let subject = format!("{container:?} in pod {name:?}");

    let status = pod.status.as_ref();
    let lists = status.into_iter().flat_map(|status| {
        [
            &status.container_statuses,
            &status.init_container_statuses,
            &status.ephemeral_container_statuses,
        ]
    });
    let container_status = lists.flatten().flatten().find(|status| status.name == container);
    let container_status =
        container_status.ok_or_else(|| format!("container {subject} is not available"))?;

    let state = container_status.state.clone().unwrap_or_default();
    let last_termination =
        container_status.last_state.as_ref().and_then(|last| last.terminated.as_ref());
    if matches!(run, Run::Previous) {
        return last_termination
            .and_then(id_of)
            .ok_or_else(|| format!("previous terminated container {subject} not found").into());
    }

    if state.running.is_some() {
        return Ok(container_status.container_id.clone().unwrap_or_default());
    }
    if state.terminated.is_some() || last_termination.is_some() {
        let id = state.terminated.iter().chain(last_termination).find_map(id_of);
        return id.ok_or_else(|| format!("container {subject} is terminated").into());
    }

    let Some(waiting) = &state.waiting else {
        return Err(format!("container {subject} is waiting to start - no logs yet").into());
    };
    let cause = match waiting.reason.as_deref().unwrap_or_default() {
        "ErrImagePull" => "image can't be pulled",
        "ImagePullBackOff" => "trying and failing to pull image",
        reason => reason,
    };
    Err(format!("container {subject} is waiting to start: {cause}").into())
}

/// Upstream's message for a container `id` that the Pod's status names, and whose log is gone.
pub fn missing_log(pod: &Pod, container: &str, id: &str) -> String {
    let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
    if reason == Some(crate::node::eviction::REASON) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        return format!("container {container:?} in pod {name:?} is terminated");
    }
    format!("unable to retrieve container logs for {id}")
}

fn id_of(ended: &ContainerStateTerminated) -> Option<String> {
    ended.container_id.as_deref().filter(|id| !id.is_empty()).map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;
    use knarr_typed_core::Typed;

    fn asked(status: knarr_json_core::Value, run: Run) -> String {
        let mut status = status;
        status["name"] = "main".into();
        for (field, value) in [("image", "i"), ("imageID", "i")] {
            status[field] = value.into();
        }
        status["ready"] = false.into();
        status["restartCount"] = 0.into();
        let pod = json!({"metadata": {"name": "p"}, "status": {"containerStatuses": [status]}});
        let pod = Pod::decode(&serde_json::to_vec(&pod).expect("JSON")).expect("a Pod");
        log_of(&pod, "main", run).unwrap_or_else(|why| why.message)
    }

    #[test]
    fn current_and_previous_log_containers_come_from_the_status() {
        let ended = |id: &str| json!({"terminated": {"exitCode": 1, "containerID": id}});
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let at = "2026-01-01T00:00:00Z";

        let running = json!({"state": {"running": {"startedAt": at}}, "containerID": "k://2",
            "lastState": ended("k://1")});
        assert_eq!(asked(running.clone(), Run::Latest), "k://2");
        assert_eq!(asked(running, Run::Previous), "k://1");

        let crashing = json!({"state": waiting("CrashLoopBackOff"), "lastState": ended("k://3")});
        assert_eq!(asked(crashing.clone(), Run::Latest), "k://3");
        assert_eq!(asked(crashing, Run::Previous), "k://3");
        assert_eq!(asked(json!({"state": ended("k://4")}), Run::Latest), "k://4");

        let first = json!({"state": waiting("ContainerCreating")});
        let text = "container \"main\" in pod \"p\" is waiting to start: ContainerCreating";
        assert_eq!(asked(first.clone(), Run::Latest), text);
        let text = "previous terminated container \"main\" in pod \"p\" not found";
        assert_eq!(asked(first, Run::Previous), text);

        let pulling = json!({"state": waiting("ImagePullBackOff")});
        assert!(asked(pulling, Run::Latest).ends_with("trying and failing to pull image"));
    }

    #[test]
    fn log_link_name_is_one_file_name() {
        let name = |pod: &str| {
            let labels =
                [(POD_NAME_LABEL, pod), (POD_NAMESPACE_LABEL, "n"), (CONTAINER_NAME_LABEL, "c")];
            link_name(&labels.map(|(key, value)| (key.into(), value.into())).into(), "id")
        };
        assert_eq!(name("p").as_deref(), Some("p_n_c-id.log"));
        assert_eq!(name(&"p".repeat(253)), Some(format!("{}.log", "p".repeat(251))));
        assert_eq!(name("../p"), None);
        assert_eq!(link_name(&BTreeMap::new(), "id"), None);
    }
}
