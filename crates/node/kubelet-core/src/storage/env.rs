//! A container's environment: literal values, references, and `$(NAME)` expansion.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::is_pod_level;
use knarr_typed_core::k8s_openapi::api::core::v1::{EnvVarSource, ResourceFieldSelector};
use knarr_typed_core::k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use knarr_typed_core::{Container, Pod};

use crate::error::SpecError;
use crate::pod::expansion::Budget;
use crate::pod::used_volumes;
use crate::storage::env_file::{self, EnvFiles};
use crate::storage::sources::Need;
pub use crate::storage::sources::Sources;

/// What `execve` counts for a variable besides its name and value: a pointer, `=` and NUL.
const VARIABLE_OVERHEAD: usize = 10;

/// The node's inputs to the downward API.
#[derive(Clone, Debug, Default)]
pub struct DownwardContext {
    /// Its addresses.
    pub addresses: Vec<String>,
    /// The node's addresses.
    pub node_addresses: Vec<String>,
    /// Node allocatable, the default for unset limits: (CPU in millicores, memory in bytes).
    pub allocatable: (i64, i64),
    /// The same for ephemeral storage, in bytes.
    pub allocatable_storage: i64,
    /// The Service environment variables. The container's own take precedence.
    pub services: BTreeMap<String, String>,
    /// The env files that variables refer to.
    pub env_files: EnvFiles,
}

/// The environment of a container, in order; later values win.
///
/// # Errors
/// When something it refers to is not there (upstream's text), or its references are too large.
/// An optional object may be missing, but not unreadable.
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    downward: &DownwardContext,
) -> Result<Vec<(String, String)>, SpecError> {
    let mut budget = Budget::of(pod);
    let mut envs = resolve_env_from(container, sources, &mut budget)?;
    let mut positions: BTreeMap<String, usize> =
        envs.iter().enumerate().map(|(index, (name, _))| (name.clone(), index)).collect();

    for env in container.env.iter().flatten() {
        let failed = |error| format!("failed to expand environment variable {}: {error}", env.name);
        let value = match (&env.value, &env.value_from) {
            // `valueFrom` applies only if `value` is empty.
            (Some(text), source) if !text.is_empty() || source.is_none() => {
                let lookup = |name: &str| {
                    let found = positions.get(name).map(|index| &envs[*index].1);
                    found.or_else(|| downward.services.get(name)).map(String::as_str)
                };
                Some(budget.expand(text, lookup).map_err(failed)?)
            }
            (_, Some(source)) => {
                let value = resolve_value_from(pod, container, source, sources, downward)?;
                budget.charge(value.as_ref().map_or(0, String::len)).map_err(failed)?;
                value
            }
            (_, None) => Some(String::new()),
        };

        if let Some(value) = value {
            positions.insert(env.name.clone(), envs.len());
            envs.push((env.name.clone(), value));
        }
    }

    // The variables of Services come first, and have a budget of their own.
    let services = downward.services.iter().filter(|(name, _)| !positions.contains_key(*name));
    let size = services.clone().map(|(name, value)| name.len() + value.len() + VARIABLE_OVERHEAD);
    Budget::of(pod).charge(size.sum()).map_err(|error| {
        format!("failed to add the variables of Services: {error}; set enableServiceLinks to false")
    })?;
    Ok(services.map(|(name, value)| (name.clone(), value.clone())).chain(envs).collect())
}

/// The variables of `envFrom`.
fn resolve_env_from(
    container: &Container,
    sources: &Sources,
    budget: &mut Budget,
) -> Result<Vec<(String, String)>, String> {
    let mut envs: Vec<(String, String)> = Vec::new();
    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.clone().unwrap_or_default();
        let (need, name, optional, kind) = match (&from.config_map_ref, &from.secret_ref) {
            (Some(map), _) => {
                (Need::ConfigMap(map.name.clone()), &map.name, map.optional, "configmap")
            }
            (_, Some(secret)) => {
                (Need::Secret(secret.name.clone()), &secret.name, secret.optional, "secret")
            }
            _ => continue,
        };
        let Some(object) = sources.object(&need)? else {
            if optional.unwrap_or(false) {
                continue;
            }
            return Err(format!("{kind} {name:?} not found"));
        };

        for key in object["data"].as_object().into_iter().flatten().map(|(key, _)| key) {
            let value = match kind {
                "secret" => sources.secret(name, key),
                _ => sources.config_map(name, key),
            };
            let value = value.unwrap_or_default();
            let charged = budget.charge(prefix.len() + key.len() + value.len() + VARIABLE_OVERHEAD);
            charged.map_err(|error| {
                format!("failed to import {kind} {name:?} with envFrom: {error}")
            })?;
            envs.push((format!("{prefix}{key}"), String::from_utf8_lossy(&value).into_owned()));
        }
    }
    Ok(envs)
}

fn resolve_value_from(
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    sources: &Sources,
    downward: &DownwardContext,
) -> Result<Option<String>, SpecError> {
    if let Some(field) = &source.field_ref {
        return pod_field(pod, &field.field_path, downward).map(Some);
    }
    if let Some(key) = &source.file_key_ref {
        let name = &key.volume_name;
        if !used_volumes(pod).any(|volume| volume.name == *name) {
            return Err(format!("cannot find the volume {name:?} referenced by FileKeyRef").into());
        }
        return env_file::value(key, &downward.env_files);
    }
    if let Some(field) = &source.resource_field_ref {
        return resource_field(pod, container, field, downward).map(Some);
    }

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(selector) = &source.config_map_key_ref {
        let name = &selector.name;
        let key = &selector.key;
        let map = sources.object(&Need::ConfigMap(name.clone()))?;

        // `binaryData` is not used for variables.
        return match map.and_then(|map| map["data"][key].as_str()) {
            Some(text) => Ok(Some(String::from(text))),
            None if selector.optional == Some(true) => Ok(None),
            None if map.is_none() => Err(format!("configmap {name:?} not found").into()),
            None => Err(format!("couldn't find key {key} in ConfigMap {namespace}/{name}").into()),
        };
    }

    let Some(selector) = &source.secret_key_ref else { return Ok(None) };
    let name = &selector.name;
    let key = &selector.key;
    let secret = sources.object(&Need::Secret(name.clone()))?;
    match sources.secret(name, key) {
        Some(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        None if selector.optional == Some(true) => Ok(None),
        None if secret.is_none() => Err(format!("secret {name:?} not found").into()),
        None => Err(format!("couldn't find key {key} in Secret {namespace}/{name}").into()),
    }
}

/// A field of the Pod by the downward API's path.
///
/// # Errors
/// When the path is not one of those.
pub fn pod_field(pod: &Pod, path: &str, downward: &DownwardContext) -> Result<String, SpecError> {
    let metadata = &pod.metadata;
    let spec = pod.spec.as_ref();

    let format_map = |map: &Option<BTreeMap<String, String>>| {
        let pairs = map.iter().flatten().map(|(key, value)| format!("{key}={value:?}"));
        pairs.collect::<Vec<_>>().join("\n")
    };

    let value = match path {
        "metadata.name" => metadata.name.clone(),
        "metadata.namespace" => metadata.namespace.clone(),
        "metadata.uid" => metadata.uid.clone(),
        "metadata.labels" => Some(format_map(&metadata.labels)),
        "metadata.annotations" => Some(format_map(&metadata.annotations)),
        "spec.nodeName" => spec.and_then(|spec| spec.node_name.clone()),
        "spec.serviceAccountName" => spec.and_then(|spec| spec.service_account_name.clone()),
        "status.podIP" => downward.addresses.first().cloned(),
        "status.podIPs" => Some(downward.addresses.join(",")),
        "status.hostIP" => downward.node_addresses.first().cloned(),
        "status.hostIPs" => Some(downward.node_addresses.join(",")),
        path => {
            let (map, key) = match path.strip_suffix("']").and_then(|it| it.split_once("['")) {
                Some(("metadata.labels", key)) => (&metadata.labels, key),
                Some(("metadata.annotations", key)) => (&metadata.annotations, key),
                _ => return Err(format!("unsupported fieldPath: {path}").into()),
            };
            map.as_ref().and_then(|map| map.get(key)).cloned()
        }
    };
    Ok(value.unwrap_or_default())
}

/// A `resourceFieldRef` in units of the divisor, rounded up. A missing limit defaults to the
/// Pod-level limit, or else the node's allocatable.
pub(crate) fn resource_field(
    pod: &Pod,
    container: &Container,
    field: &ResourceFieldSelector,
    downward: &DownwardContext,
) -> Result<String, SpecError> {
    let resource = field.resource.as_str();
    let (list_name, name) = resource.split_once('.').unwrap_or(("", resource));
    let resources = container.resources.as_ref();
    let list = match list_name {
        "limits" => resources.and_then(|r| r.limits.as_ref()),
        "requests" => resources.and_then(|r| r.requests.as_ref()),
        _ => return Err(format!("unsupported container resource : {resource}").into()),
    };

    // CPU is counted in millicores.
    let is_cpu = name == "cpu";
    let parse_amount = |text: &str| {
        let quantity = text.parse::<Quantity>().ok()?;
        Some(if is_cpu { quantity.milli_value() } else { quantity.value() })
    };
    let amount = |list: &BTreeMap<String, ApiQuantity>| parse_amount(&list.get(name)?.0);

    let pod_limit = || {
        let limits = pod.spec.as_ref()?.resources.as_ref()?.limits.as_ref()?;
        amount(limits).filter(|limit| *limit > 0 && is_pod_level(name))
    };
    let node_allocatable = match name {
        "cpu" => downward.allocatable.0,
        "memory" => downward.allocatable.1,
        "ephemeral-storage" => downward.allocatable_storage,
        // Huge pages are never overcommitted.
        _ => 0,
    };

    let mut value = list.and_then(amount).unwrap_or(0);
    if value == 0 && resource.starts_with("limits") {
        value = pod_limit().unwrap_or(node_allocatable);
    }

    let divisor = field
        .divisor
        .as_ref()
        .and_then(|divisor| parse_amount(&divisor.0))
        .filter(|divisor| *divisor > 0);
    let divisor = divisor.unwrap_or(if is_cpu { 1000 } else { 1 });
    Ok(((value + divisor - 1) / divisor).to_string())
}
