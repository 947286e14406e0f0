//! The migration that records the settings which existing objects need, so that their authors can
//! go on writing them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, Resource};
use knarr_apiserver_context_core::config::Config;
use knarr_apiserver_context_core::object::set;
use knarr_json_core::{Value, json};
use knarr_network_api_core::ip_pool::IP_POOLS;
use knarr_views_core::{Namespace, Object};

use super::SYSTEM;
use super::gateway_ports::{self, is_assigned_by};
use super::grants::{self, GATEWAY_PORTS, GRANTS, Grant, PRIORITY_CLASSES};
use super::namespaces::{ENFORCE, explicit_level};
use super::pods::{needs_host_access, pod_of, system_priority_class};

/// The name of the migration.
pub const MIGRATION: &str = "record-host-access";
/// The annotation of `kube-system` that lists the completed migrations.
pub const MIGRATIONS_ANNOTATION: &str = "knarr.io/migrations";
/// The longest list that is recorded. All annotations of an object share 256 KiB, and a refused
/// patch would keep the rule off for every namespace.
const MAX_LIST: usize = 32 << 10;

const NAMESPACES: Resource = Resource::new("v1", "namespaces");
/// The resources that [`record_host_access`] reads. Those with CRDs may not be served.
pub const RESOURCES: &[Resource] = &[
    NAMESPACES,
    IP_POOLS,
    Resource::new("v1", "pods"),
    Resource::new("v1", "podtemplates"),
    Resource::new("v1", "replicationcontrollers"),
    Resource::new("v1", "services"),
    Resource::new("apps/v1", "daemonsets"),
    Resource::new("apps/v1", "deployments"),
    Resource::new("apps/v1", "replicasets"),
    Resource::new("apps/v1", "statefulsets"),
    Resource::new("batch/v1", "cronjobs"),
    Resource::new("batch/v1", "jobs"),
    Resource::new("networking.k8s.io/v1", "ingresses"),
    Resource::new("gateway.networking.k8s.io/v1", "gateways"),
    Resource::new("gateway.networking.k8s.io/v1", "grpcroutes"),
    Resource::new("gateway.networking.k8s.io/v1", "httproutes"),
    Resource::new("gateway.networking.k8s.io/v1", "listenersets"),
    Resource::new("gateway.networking.k8s.io/v1", "tlsroutes"),
];

/// What the objects of a namespace use.
#[derive(Default)]
struct Usage {
    has_host_access: bool,
    /// By the annotation that grants them.
    values: BTreeMap<&'static str, BTreeSet<String>>,
}

/// Whether the Namespace `kube-system` lists this migration as completed.
pub fn is_migrated(kube_system: &Value) -> bool {
    let names =
        Namespace(kube_system).metadata().annotation(MIGRATIONS_ANNOTATION).unwrap_or_default();
    names.split(',').any(|name| name.trim() == MIGRATION)
}

/// The name and the merge patch of each Namespace that lacks a setting. `lists` has the objects of
/// each of the [`RESOURCES`]. A Pod Security level that an administrator has set stays.
///
/// A migrated cluster gets none: what an administrator has put into a team's namespace since then
/// must not open that namespace.
pub fn record_host_access(
    config: &Config,
    lists: &[(Resource, Vec<Value>)],
) -> Vec<(String, Value)> {
    let of = |wanted| lists.iter().filter(move |(it, _)| *it == wanted).flat_map(|(_, list)| list);
    let namespaces: BTreeMap<&str, &Value> =
        of(NAMESPACES).map(|it| (Namespace(it).metadata().name(), it)).collect();
    if namespaces.get(SYSTEM).copied().is_some_and(is_migrated) {
        return Vec::new();
    }

    let mut usages: BTreeMap<&str, Usage> = BTreeMap::new();
    for (resource, list) in lists {
        let group = resource.api_version.split_once('/').map_or("", |(group, _)| group);
        let resource = GroupResource { group, resource: resource.plural };
        for object in list {
            let name = Object(object).metadata().namespace();
            let Some(namespace) = namespaces.get(name) else { continue };
            let has_pool =
                |service: &Value| of(IP_POOLS).any(|pool| is_assigned_by(pool, service, namespace));

            let usage = usages.entry(name).or_default();
            let pod = pod_of(resource, object);
            usage.add_values(pod.map(|pod| (GATEWAY_PORTS, gateway_ports::of_pod(config, pod))));
            // No author is restricted there.
            if name == SYSTEM {
                continue;
            }

            usage.add_values(grants::requested(config, resource, object, &has_pool));
            if let Some(pod) = pod {
                usage.has_host_access |= needs_host_access(config, name, pod);
                let class = system_priority_class(pod);
                usage.add_values(class.map(|class| (PRIORITY_CLASSES, [class.into()].into())));
            }
        }
    }

    let patches = usages
        .into_iter()
        .filter_map(|(name, usage)| Some((name.into(), usage.patch(config, namespaces[name])?)));
    patches.collect()
}

impl Usage {
    fn add_values(&mut self, requested: impl IntoIterator<Item = (Grant, BTreeSet<String>)>) {
        for (grant, values) in requested {
            self.values.entry(grant.annotation).or_default().extend(values);
        }
    }

    fn patch(mut self, config: &Config, namespace: &Value) -> Option<Value> {
        let mut metadata = json!({});
        if self.has_host_access && explicit_level(config, namespace).is_none() {
            set(&mut metadata, &["labels", ENFORCE], "privileged".into());
        }

        for grant in GRANTS {
            let used = self.values.remove(grant.annotation).unwrap_or_default();
            let missing = grant.missing(namespace, used);
            let list = grant.extended(namespace, &missing);
            if !missing.is_empty() && list.len() <= MAX_LIST {
                set(&mut metadata, &["annotations", grant.annotation], list.into());
            }
        }
        (metadata != json!({})).then(|| json!({"metadata": metadata}))
    }
}
