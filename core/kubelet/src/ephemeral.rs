//! Ephemeral containers (`kubectl debug`). They start immediately, regardless of the Pod's other
//! containers, and are never restarted.

use alloc::borrow::{Cow, ToOwned};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_typed_core::k8s_openapi::api::core::v1::EphemeralContainer;
use knarr_typed_core::{Container, Pod, PodSpec};

use crate::Observed;

/// The ephemeral containers of a Pod, in the form of others, with the fields that they may have.
pub(crate) fn ephemeral_containers(spec: &PodSpec) -> Vec<Container> {
    let container = |own: &EphemeralContainer| Container {
        name: own.name.clone(),
        image: own.image.clone(),
        image_pull_policy: own.image_pull_policy.clone(),
        command: own.command.clone(),
        args: own.args.clone(),
        working_dir: own.working_dir.clone(),
        env_from: own.env_from.clone(),
        env: own.env.clone(),
        volume_mounts: own.volume_mounts.clone(),
        volume_devices: own.volume_devices.clone(),
        termination_message_path: own.termination_message_path.clone(),
        termination_message_policy: own.termination_message_policy.clone(),
        security_context: own.security_context.clone(),
        stdin: own.stdin,
        stdin_once: own.stdin_once,
        tty: own.tty,
        restart_policy: Some("Never".to_owned()),
        ..Container::default()
    };
    spec.ephemeral_containers.iter().flatten().map(container).collect()
}

/// A container's `fieldPath` in an Event, such as `spec.initContainers{NAME}`.
pub fn field_path(pod: &Pod, name: &str) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let list = if spec.containers.iter().any(|own| own.name == name) {
        "containers"
    } else if spec.init_containers.iter().flatten().any(|own| own.name == name) {
        "initContainers"
    } else {
        spec.ephemeral_containers.iter().flatten().find(|own| own.name == name)?;
        "ephemeralContainers"
    };
    Some(alloc::format!("spec.{list}{{{name}}}"))
}

/// All containers of a Pod: init, regular and ephemeral.
pub fn containers(pod: &Pod) -> impl Iterator<Item = Cow<'_, Container>> {
    pod.spec.iter().flat_map(|spec| {
        let lasting = spec.init_containers.iter().flatten().chain(&spec.containers);
        lasting.map(Cow::Borrowed).chain(ephemeral_containers(spec).into_iter().map(Cow::Owned))
    })
}

/// The id of the container whose PID namespace an ephemeral container joins; empty if it has no
/// target.
///
/// # Errors
/// If the target has never run, with upstream's message.
pub fn target_id(pod: &Pod, name: &str, observed: &Observed) -> Result<String, String> {
    let mut ephemeral = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let own = ephemeral.find(|own| own.name == name);
    let target = own.and_then(|own| own.target_container_name.as_deref()).unwrap_or_default();
    if target.is_empty() {
        return Ok(String::new());
    }
    let runs = observed.containers.iter().filter(|run| run.metadata.name == target);
    let newest = runs.max_by_key(|run| run.metadata.attempt);
    newest
        .map(|run| run.id.clone())
        .ok_or_else(|| format!("unable to find target container {target}"))
}
