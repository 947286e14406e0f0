//! Container Device Interface (CDI): resolves qualified device names, `VENDOR/CLASS=NAME`, to
//! container edits.
//!
//! Vendors install [`Spec`] files on the node. Edits that this runtime cannot apply are rejected.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::hook::{Hook, Stage};
use crate::spec::{
    CdiAttributes, ContainerSpec, DeviceKind, DeviceNode, MountFlag, MountKind, MountSpec,
};
use knarr_cri_core::{ContainerConfig, MountPropagation};

/// Annotations of a container with this prefix list devices, separated by commas. Only device
/// plugins set them: the annotations of a Pod do not reach its containers.
pub const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";
/// The maximum number of CDI devices per container.
const MAX_DEVICES: usize = 1024;

/// A container's distinct CDI devices: from the CRI field, then from annotations.
///
/// # Errors
/// There are more than 1024.
pub fn requested(config: &ContainerConfig) -> Result<Vec<String>, String> {
    let lists = config.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    let annotated = lists.flat_map(|(_, list)| list.split(','));
    let mut devices: Vec<String> = Vec::new();
    for name in config.cdi_devices.iter().map(String::as_str).chain(annotated) {
        if !devices.iter().any(|known| known == name) {
            devices.push(name.to_owned());
        }
        if devices.len() > MAX_DEVICES {
            return Err(format!("more than {MAX_DEVICES} CDI devices"));
        }
    }
    Ok(devices)
}

/// A vendor's CDI spec file, with devices of one kind.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Spec {
    /// `VENDOR/CLASS`
    pub kind: String,
    devices: Vec<Device>,
    container_edits: ContainerEdits,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Device {
    name: String,
    container_edits: ContainerEdits,
}

/// The edits that CDI devices make to a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<Node>,
    mounts: Vec<MountEdit>,
    #[serde(rename = "additionalGids")]
    additional_gids: Vec<u32>,
    hooks: Vec<HookEdit>,
    net_devices: Vec<IgnoredAny>,
    intel_rdt: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Node {
    path: String,
    host_path: String,
    permissions: String,
    #[serde(flatten)]
    attributes: CdiAttributes,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct HookEdit {
    hook_name: String,
    #[serde(flatten)]
    hook: Hook,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct MountEdit {
    host_path: String,
    container_path: String,
    options: Vec<String>,
    #[serde(rename = "type")]
    kind: String,
}

/// The container edits for these devices, from the specs of each directory. Later directories take
/// precedence.
///
/// # Errors
/// If a device is unknown or needs an unsupported feature.
pub fn edits(devices: &[String], folders: &[Vec<Spec>]) -> Result<ContainerEdits, String> {
    let mut merged = ContainerEdits::default();
    let mut merged_specs = Vec::<*const Spec>::new();

    for name in devices {
        let unknown = || format!("unresolvable CDI devices {name}{}", crate::nvidia::remedy(name));
        let (spec, device) = find(name, folders)?.ok_or_else(unknown)?;

        if !merged_specs.contains(&core::ptr::from_ref(spec)) {
            merged_specs.push(spec);
            merged.add(name, &spec.container_edits)?;
        }
        merged.add(name, &device.container_edits)?;
    }

    Ok(merged)
}

fn find<'s>(
    name: &str,
    folders: &'s [Vec<Spec>],
) -> Result<Option<(&'s Spec, &'s Device)>, String> {
    let Some((kind, device_name)) = name.split_once('=') else { return Ok(None) };

    // A later folder takes precedence.
    for specs in folders.iter().rev() {
        let matching = specs.iter().filter(|spec| spec.kind == kind).flat_map(|spec| {
            spec.devices
                .iter()
                .filter(|device| device.name == device_name)
                .map(move |device| (spec, device))
        });
        match matching.collect::<Vec<_>>()[..] {
            [] => {}
            [found] => return Ok(Some(found)),
            _ => return Err(format!("CDI device {name} is defined more than once")),
        }
    }

    Ok(None)
}

impl HookEdit {
    /// The hook, with the stage that its name stands for.
    fn staged(&self) -> Result<Hook, String> {
        let name = &self.hook_name;
        let stage = Stage::named(name).ok_or_else(|| format!("unknown hook name {name:?}"))?;
        if self.hook.timeout.is_some_and(|seconds| seconds <= 0) {
            return Err(format!("the timeout of a {name} hook must be greater than zero"));
        }
        Ok(Hook { stage, ..self.hook.clone() })
    }
}

impl ContainerEdits {
    fn add(&mut self, device: &str, other: &Self) -> Result<(), String> {
        other.check_supported(device)?;
        other.check_paths(device)?;

        self.env.extend_from_slice(&other.env);
        self.device_nodes.extend_from_slice(&other.device_nodes);
        self.mounts.extend_from_slice(&other.mounts);
        self.additional_gids.extend_from_slice(&other.additional_gids);
        for edit in &other.hooks {
            let hook = edit.staged().map_err(|error| format!("CDI device {device}: {error}"))?;
            self.hooks.push(HookEdit { hook, ..edit.clone() });
        }
        Ok(())
    }

    fn check_supported(&self, device: &str) -> Result<(), String> {
        let unsupported =
            |feature: &str| format!("CDI device {device} needs {feature}, which are not supported");
        if !self.net_devices.is_empty() {
            return Err(unsupported("network devices"));
        }
        if self.intel_rdt.is_some() {
            return Err(unsupported("Intel RDT"));
        }
        Ok(())
    }

    /// Requires absolute paths and valid mounts.
    fn check_paths(&self, device: &str) -> Result<(), String> {
        let nodes = self.device_nodes.iter().map(|node| &node.path);
        let mounts = self.mounts.iter().flat_map(|edit| [&edit.host_path, &edit.container_path]);
        let hooks = self.hooks.iter().map(|edit| &edit.hook.path);
        if let Some(path) = nodes.chain(mounts).chain(hooks).find(|path| !path.starts_with('/')) {
            return Err(format!("CDI device {device}: {path:?} is not an absolute path"));
        }

        for edit in &self.mounts {
            mount_spec(edit).map_err(|error| format!("CDI device {device}: {error}"))?;
        }
        Ok(())
    }

    /// Applies the edits to a container's spec.
    pub fn apply(&self, spec: &mut ContainerSpec) {
        for variable in &self.env {
            let name = variable.split('=').next().unwrap_or_default();
            let is_same = |existing: &String| existing.split('=').next() == Some(name);
            spec.process.env.retain(|existing| !is_same(existing));
            spec.process.env.push(variable.clone());
        }

        for node in &self.device_nodes {
            let non_empty_or =
                |text: &str, other: &str| if text.is_empty() { other } else { text }.to_owned();
            spec.devices.retain(|existing| existing.path != node.path);
            spec.devices.push(DeviceNode {
                path: node.path.clone(),
                host_path: non_empty_or(&node.host_path, &node.path),
                access: non_empty_or(&node.permissions, "rwm"),
                kind: DeviceKind::Char,
                major: 0,
                minor: 0,
                mode: 0o660,
                cdi: Some(node.attributes),
            });
        }

        // `add` has already rejected invalid mounts.
        spec.mounts.extend(self.mounts.iter().filter_map(|edit| mount_spec(edit).ok()));
        spec.process.user.additional_gids.extend_from_slice(&self.additional_gids);
        spec.hooks.extend(self.hooks.iter().map(|edit| edit.hook.clone()));
    }
}

fn mount_spec(edit: &MountEdit) -> Result<MountSpec, String> {
    if !matches!(&*edit.kind, "" | "bind") {
        return Err(format!("mounts of type {:?} are not supported", edit.kind));
    }

    let mut flags = Vec::new();
    let mut propagation = MountPropagation::Private;
    for option in &edit.options {
        match &**option {
            "ro" => flags.push(MountFlag::ReadOnly),
            "nosuid" => flags.push(MountFlag::NoSuid),
            "nodev" => flags.push(MountFlag::NoDev),
            "noexec" => flags.push(MountFlag::NoExec),
            "rslave" | "slave" => propagation = MountPropagation::HostToContainer,
            "rw" | "bind" | "rbind" | "private" | "rprivate" => {}
            other => return Err(format!("mount option {other:?} is not supported")),
        }
    }

    let target = edit.container_path.clone();
    let kind = MountKind::Bind {
        source: edit.host_path.clone(),
        sub_path: String::new(),
        propagation,
        recursive_read_only: false,
    };
    Ok(MountSpec { target, kind, flags })
}
