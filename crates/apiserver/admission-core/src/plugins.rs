//! The enabled admission plugins: upstream's defaults, adjusted by `--enable-admission-plugins` and
//! `--disable-admission-plugins`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Status;
use knarr_apiserver_context_core::config::Plugins;
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_json_core::Value;

use crate::{
    always_pull_images, certificates, claim_resize, default_class, default_toleration_seconds,
    deny_service_external_ips, extended_resource_toleration, external_ip_ranger,
    limit_pod_hard_anti_affinity_topology, limit_ranger, namespace_lifecycle,
    namespace_restriction, node_restriction, node_taint, pod_resize, pod_security,
    pod_topology_labels, priority, runtime_class, service_account,
    storage_object_in_use_protection,
};

pub(crate) type Admit = fn(&Context, &Attributes<'_>, &mut Value) -> Result<(), Status>;
pub(crate) type Validate = fn(&Context, &Attributes<'_>, &Value) -> Result<(), Status>;

/// Whether a plugin is enabled by default.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ByDefault {
    On,
    Off,
}

use ByDefault::{Off, On};

/// Name, default state, mutating function and validating function.
type Plugin = (&'static str, ByDefault, Option<Admit>, Option<Validate>);

/// The plugins that can be enabled or disabled, in upstream's order.
const PLUGINS: &[Plugin] = &[
    ("NamespaceLifecycle", On, Some(namespace_lifecycle::admit), None),
    (
        "LimitPodHardAntiAffinityTopology",
        Off,
        None,
        Some(limit_pod_hard_anti_affinity_topology::validate),
    ),
    ("LimitRanger", On, Some(limit_ranger::admit), Some(limit_ranger::validate)),
    ("ServiceAccount", On, Some(service_account::admit), Some(service_account::validate)),
    ("NodeRestriction", On, Some(node_restriction::admit), None),
    ("TaintNodesByCondition", On, Some(node_taint::admit), None),
    ("AlwaysPullImages", Off, Some(always_pull_images::admit), Some(always_pull_images::validate)),
    ("PodSecurity", On, None, Some(pod_security::validate)),
    ("Priority", On, Some(priority::admit), Some(priority::validate)),
    ("DefaultTolerationSeconds", On, Some(default_toleration_seconds::admit), None),
    ("ExtendedResourceToleration", Off, Some(extended_resource_toleration::admit), None),
    ("DefaultStorageClass", On, Some(default_class::storage), None),
    ("StorageObjectInUseProtection", On, Some(storage_object_in_use_protection::admit), None),
    ("PersistentVolumeClaimResize", On, None, Some(claim_resize::validate)),
    ("RuntimeClass", On, Some(runtime_class::admit), Some(runtime_class::validate)),
    ("CertificateApproval", On, None, Some(certificates::approval)),
    ("CertificateSigning", On, None, Some(certificates::authorize_signing)),
    ("ClusterTrustBundleAttest", On, None, Some(certificates::attest)),
    ("CertificateSubjectRestriction", On, None, Some(certificates::restrict_subject)),
    ("DefaultIngressClass", On, Some(default_class::ingress), None),
    ("DenyServiceExternalIPs", Off, None, Some(deny_service_external_ips::validate)),
    ("ExternalIPRanger", On, None, Some(external_ip_ranger::validate)),
    ("PodTopologyLabels", On, Some(pod_topology_labels::admit), None),
    ("PodResizeValidator", On, None, Some(pod_resize::validate)),
    (
        namespace_restriction::NAME,
        On,
        Some(namespace_restriction::admit),
        Some(namespace_restriction::validate),
    ),
];

/// The plugins that run after [`PLUGINS`] and cannot be disabled.
const ALWAYS: [&str; 5] = [
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
    "ResourceQuota",
];

/// The default plugins, plus `enabled` and minus `disabled`.
///
/// # Errors
/// A name that is unknown or in both lists, or a plugin that is always on.
pub fn choose_plugins(enabled: &[String], disabled: &[String]) -> Result<Plugins, String> {
    let default_plugins = PLUGINS.iter().enumerate().filter(|(_, plugin)| plugin.1 == On);
    let defaults: u32 = default_plugins.map(|(index, _)| 1 << index).sum();

    let mut enabled_bits = defaults;
    for name in enabled {
        if disabled.contains(name) {
            return Err(format!("{name} is both enabled and disabled"));
        }
        enabled_bits |= bit(name)?;
    }

    for name in disabled {
        match bit(name)? {
            0 => return Err(format!("admission plugin {name:?} is always on")),
            bit => enabled_bits &= !bit,
        }
    }

    Ok(Plugins { toggled: enabled_bits ^ defaults })
}

/// The arguments for which [`choose_plugins`] returns these plugins.
pub fn toggled_plugins(Plugins { toggled }: Plugins) -> (Vec<String>, Vec<String>) {
    let names = |default| {
        let changed = PLUGINS.iter().enumerate().filter(|(index, _)| toggled & 1 << index != 0);
        changed.filter(|(_, plugin)| plugin.1 == default).map(|(_, it)| it.0.into()).collect()
    };
    (names(Off), names(On))
}

pub(crate) fn mutating(plugins: Plugins) -> impl Iterator<Item = Admit> {
    enabled(plugins).filter_map(|(_, _, admit, _)| *admit)
}

pub(crate) fn validating(plugins: Plugins) -> impl Iterator<Item = Validate> {
    enabled(plugins).filter_map(|(.., validate)| *validate)
}

fn enabled(Plugins { toggled }: Plugins) -> impl Iterator<Item = &'static Plugin> {
    let is_on =
        move |index: usize, plugin: &Plugin| (plugin.1 == On) != (toggled & 1 << index != 0);
    PLUGINS
        .iter()
        .enumerate()
        .filter(move |(index, plugin)| is_on(*index, plugin))
        .map(|(_, plugin)| plugin)
}

/// A plugin's bit in the set; 0 for one that is always on.
fn bit(name: &str) -> Result<u32, String> {
    match PLUGINS.iter().position(|plugin| plugin.0 == name) {
        Some(at) => Ok(1 << at),
        None if ALWAYS.contains(&name) => Ok(0),
        None => Err(format!("admission plugin {name:?} is unknown")),
    }
}
