//! Accessors of a Pod, and the Events and rejections that every other layer reports.

pub mod allocation;
pub(crate) mod expansion;
pub mod huge_pages;
pub(crate) mod resources;
pub mod static_pods;

use alloc::borrow::{Cow, ToOwned};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_typed_core::k8s_openapi::api::core::v1::{EphemeralContainer, Volume};
use knarr_typed_core::{Container, Pod, PodSpec};

/// A Pod's ephemeral containers as `Container`s, with the fields that they may set.
pub(crate) fn ephemeral_containers(spec: &PodSpec) -> Vec<Container> {
    let container = |ephemeral: &EphemeralContainer| Container {
        name: ephemeral.name.clone(),
        image: ephemeral.image.clone(),
        image_pull_policy: ephemeral.image_pull_policy.clone(),
        command: ephemeral.command.clone(),
        args: ephemeral.args.clone(),
        working_dir: ephemeral.working_dir.clone(),
        env_from: ephemeral.env_from.clone(),
        env: ephemeral.env.clone(),
        volume_mounts: ephemeral.volume_mounts.clone(),
        volume_devices: ephemeral.volume_devices.clone(),
        termination_message_path: ephemeral.termination_message_path.clone(),
        termination_message_policy: ephemeral.termination_message_policy.clone(),
        security_context: ephemeral.security_context.clone(),
        stdin: ephemeral.stdin,
        stdin_once: ephemeral.stdin_once,
        tty: ephemeral.tty,
        restart_policy: Some("Never".to_owned()),
        ..Container::default()
    };

    spec.ephemeral_containers.iter().flatten().map(container).collect()
}

/// A container's `fieldPath` in an Event, such as `spec.initContainers{NAME}`.
pub fn field_path(pod: &Pod, name: &str) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let list = if spec.containers.iter().any(|it| it.name == name) {
        "containers"
    } else if spec.init_containers.iter().flatten().any(|it| it.name == name) {
        "initContainers"
    } else {
        spec.ephemeral_containers.iter().flatten().find(|it| it.name == name)?;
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

/// Whether an init container is a sidecar (KEP-753).
pub(crate) fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The Pod's QoS class.
pub(crate) fn qos_class(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.qos_class.as_deref()).unwrap_or("BestEffort")
}

pub(crate) fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten())
}

/// Why the kubelet refuses to admit a Pod, which then fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Upstream's reason, of the Pod's status and the event.
    pub reason: Cow<'static, str>,
    /// The human-readable message.
    pub message: String,
}

/// An event to record about the Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEvent {
    /// Whether the Event's type is Warning.
    pub warning: bool,
    /// Upstream's reason.
    pub reason: Cow<'static, str>,
    /// The human-readable message.
    pub message: String,
    /// The name of the container that it is about, if any.
    pub container: Option<String>,
}

impl PodEvent {
    /// A Normal Event about the Pod as a whole.
    pub fn normal(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { warning: false, reason: reason.into(), message: message.into(), container: None }
    }

    /// A Warning Event about the Pod as a whole.
    pub fn warning(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { warning: true, ..Self::normal(reason, message) }
    }

    /// The same Event about one container.
    #[must_use]
    pub fn about(self, container: &str) -> Self {
        Self { container: Some(container.into()), ..self }
    }
}

/// The volumes that a container mounts or uses as a device. As upstream, no other is set up; a
/// `fileKeyRef` is not a use. An ephemeral container can add one later.
pub fn used_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let mut names = BTreeSet::new();
    for container in containers(pod) {
        names.extend(container.volume_mounts.iter().flatten().map(|it| it.name.clone()));
        names.extend(container.volume_devices.iter().flatten().map(|it| it.name.clone()));
    }
    volumes(pod).filter(move |volume| names.contains(&volume.name))
}
