//! Adapts the objects of a k3s cluster: drops k3s's own add-ons and records, and edits what refers
//! to them.
//!
//! Invariant: no Namespace, PersistentVolume or PersistentVolumeClaim is dropped, and no remaining
//! object names a dropped owner, for which the garbage collector would delete it.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_api_core::node_key;
use knarr_pod_api_core::storage::{LOCAL_PATH_PROVISIONER, PROVISIONED_BY};
use serde_json::Value;

/// Objects by their storage key. An encrypted one is null.
pub type Objects = BTreeMap<String, Value>;

/// The manifests that k3s packages, by the name of their Addon: the file name up to the first dot.
pub const PACKAGED: [&str; 14] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "ccm",
    "coredns",
    "gateway-api-crd",
    "local-storage",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
    "rolebindings",
    "runtimes",
    "traefik",
];
/// Kinds that hold data or that other objects depend on. Only k3s's own CRDs are dropped.
const KEPT: [&str; 5] = [
    "CustomResourceDefinition",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "RuntimeClass",
];
/// Kinds that are dropped with their owners.
const DEPENDENTS: [&str; 4] = ["ControllerRevision", "EndpointSlice", "Pod", "ReplicaSet"];
const OWN_GROUPS: [&str; 2] = ["k3s.cattle.io", "helm.cattle.io"];
const TRAEFIK_GROUPS: [&str; 2] = ["traefik.io", "traefik.containo.us"];
const K3S_PROVISIONER: &str = "rancher.io/local-path";
const SECRETS: &str = "/registry/secrets/";
const TRAEFIK_CHART: &str = "/registry/helm.cattle.io/helmcharts/kube-system/traefik";

/// The objects that an import changes or omits.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of dropped objects, by reason.
    pub dropped: BTreeMap<&'static str, usize>,
    /// Objects of the user that have no effect in knarr, each with the remedy.
    pub unsupported: Vec<String>,
    /// The local-path volumes, which stay in place, as `NAME: PATH`.
    pub volumes: Vec<String>,
    /// Whether the packaged Traefik was dropped.
    pub had_traefik: bool,
}

/// The k3s add-ons that are installed. A user's own copy of an add-on is kept.
#[derive(Clone, Copy)]
struct AddOns {
    traefik: bool,
    local_storage: bool,
    service_lb: bool,
}

/// Drops and edits objects.
pub fn adapt(objects: &mut Objects) -> Report {
    let add_ons = AddOns {
        traefik: objects.get(TRAEFIK_CHART).is_some_and(|it| addon(it) == Some("traefik")),
        local_storage: objects.values().any(|it| addon(it) == Some("local-storage")),
        service_lb: objects.values().any(is_service_lb),
    };
    let mut report = Report { had_traefik: add_ons.traefik, ..Report::default() };
    report.unsupported.extend(objects.values().filter_map(|it| unsupported(it, add_ons)));
    let mut gone = Gone::default();
    let mut drop_all = |objects: &mut Objects, why: &dyn Fn(&str, &Value, &Gone) -> Reason| {
        let count = objects.len();
        objects.retain(|key, object| {
            let Some(why) = why(key, object, &gone) else { return true };
            *report.dropped.entry(why).or_default() += 1;
            gone.add(object);
            false
        });
        objects.len() < count
    };
    drop_all(objects, &|key, object, _| reason(key, object, add_ons));
    while drop_all(objects, &|_, object, gone| gone.dependent(object)) {}
    let is_opaque = |(key, it): &(&String, &Value)| it.is_null() && !key.starts_with(SECRETS);
    if let count @ 1.. = objects.iter().filter(is_opaque).count() {
        report.unsupported.push(format!(
            "{count} encrypted objects other than Secrets are imported unchanged: delete k3s's \
             add-ons among them, and set their PersistentVolumes to Retain"
        ));
    }
    let uids: BTreeSet<String> =
        objects.values().map(|it| text(it, "/metadata/uid").to_owned()).collect();
    for object in objects.values_mut().filter(|object| object.is_object()) {
        // An owner may also be missing because it cannot be read.
        let is_kept = KEPT.contains(&text(object, "/kind"));
        let is_gone = |owner: &Value| {
            let uid = text(owner, "/uid");
            gone.uids.contains(uid) || is_kept && !uids.contains(uid)
        };
        remove_from(object, "ownerReferences", is_gone);
        remove_from(object, "finalizers", |it| is_orphaned(it.as_str().unwrap_or(""), add_ons));
        report.volumes.extend(edit(object, add_ons));
    }
    report
}

/// Whether a storage key is that of a Namespace, a PersistentVolume or a claim.
pub fn holds_data(key: &str) -> bool {
    let plural = key.strip_prefix("/registry/").and_then(|rest| rest.split('/').next());
    matches!(plural, Some("namespaces" | "persistentvolumes" | "persistentvolumeclaims"))
}

type Reason = Option<&'static str>;

/// The dropped objects.
#[derive(Default)]
struct Gone {
    uids: BTreeSet<String>,
    /// Namespace and name.
    services: BTreeSet<(String, String)>,
}

impl Gone {
    fn add(&mut self, object: &Value) {
        self.uids.extend(object["metadata"]["uid"].as_str().map(str::to_owned));
        if object["kind"] == "Service" {
            self.services.insert(place(&object["metadata"]));
        }
    }

    fn dependent(&self, object: &Value) -> Reason {
        let mut owners = items(object, "/metadata/ownerReferences");
        let is_dependent = match text(object, "/kind") {
            "Endpoints" => self.services.contains(&place(&object["metadata"])),
            "IPAddress" => self.services.contains(&place(&object["spec"]["parentRef"])),
            kind if DEPENDENTS.contains(&kind) && owners.len() > 0 => {
                owners.all(|owner| self.uids.contains(text(owner, "/uid")))
            }
            _ => false,
        };
        is_dependent.then_some("Pods and endpoints of k3s's add-ons")
    }
}

fn place(reference: &Value) -> (String, String) {
    (text(reference, "/namespace").to_owned(), text(reference, "/name").to_owned())
}

fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object["metadata"]["annotations"][name].as_str().unwrap_or_default()
}

fn group(object: &Value) -> &str {
    text(object, "/apiVersion").split_once('/').map_or("", |(group, _)| group)
}

/// The Addon whose manifest has the object.
fn addon(object: &Value) -> Option<&str> {
    (annotation(object, "objectset.rio.cattle.io/owner-gvk") == "k3s.cattle.io/v1, Kind=Addon")
        .then(|| annotation(object, "objectset.rio.cattle.io/owner-name"))
}

fn is_packaged(object: &Value) -> bool {
    addon(object).is_some_and(|name| PACKAGED.contains(&name))
}

fn is_service_lb(object: &Value) -> bool {
    let label = &object["metadata"]["labels"]["svccontroller.k3s.cattle.io/svcname"];
    object["kind"] == "DaemonSet" && label.is_string()
}

/// Why an object is dropped. Secrets are judged by their key, as they may be encrypted.
fn reason(key: &str, object: &Value, add_ons: AddOns) -> Reason {
    let kind = text(object, "/kind");
    let system = |plural: &str| key.strip_prefix(&format!("/registry/{plural}/kube-system/"));
    let (secret, lease) = (system("secrets").unwrap_or(""), system("leases").unwrap_or(""));
    let is_traefik = secret.starts_with("sh.helm.release.v1.traefik.v")
        || annotation(object, "meta.helm.sh/release-name") == "traefik"
            && annotation(object, "meta.helm.sh/release-namespace") == "kube-system";
    let owner = annotation(object, "objectset.rio.cattle.io/owner-gvk");
    let defined = if kind == "CustomResourceDefinition" { text(object, "/spec/group") } else { "" };
    let leaders = ["kube-controller-manager", "kube-scheduler"];
    Some(match () {
        () if OWN_GROUPS.contains(&defined) || OWN_GROUPS.contains(&group(object)) => {
            "k3s's own kinds (Addon, HelmChart, ETCDSnapshotFile) and their CRDs"
        }
        () if KEPT.contains(&kind) => return None,
        () if is_packaged(object) || is_service_lb(object) || add_ons.traefik && is_traefik => {
            "k3s's add-ons (CoreDNS, Traefik, ServiceLB, local-path, metrics-server)"
        }
        () if owner == "helm.cattle.io/v1, Kind=HelmChart" => "installer Jobs of HelmCharts",
        () if secret == "k3s-serving" || secret.ends_with(".node-password.k3s") => {
            "k3s's serving certificate and node passwords"
        }
        () if key.starts_with("/registry/events/")
            || leaders.contains(&lease)
            || ["k3s", "apiserver-"].iter().any(|prefix| lease.starts_with(prefix)) =>
        {
            "Events, and Leases of the control plane"
        }
        () => return None,
    })
}

fn unsupported(object: &Value, add_ons: AddOns) -> Option<String> {
    let (kind, (namespace, name)) = (text(object, "/kind"), place(&object["metadata"]));
    let is_traefik = |group| add_ons.traefik && TRAEFIK_GROUPS.contains(&group);
    let remedy = match (kind, group(object)) {
        ("HelmChart", "helm.cattle.io") if !is_packaged(object) => {
            "dropped; its release keeps running, and `helm` manages it from now on"
        }
        ("HelmChartConfig", "helm.cattle.io") => "dropped; its values are no longer applied",
        ("Plan", "upgrade.cattle.io") => "kept; delete it if it upgrades k3s, as it cordons nodes",
        (_, group) if is_traefik(group) => {
            "kept, but nothing serves Traefik's kinds; rewrite it as an Ingress or HTTPRoute"
        }
        ("ConfigMap", "") if name == "coredns-custom" && namespace == "kube-system" => {
            "kept, but the built-in DNS does not read it; use --stub-domain"
        }
        _ => return None,
    };
    Some(format!("{kind} {namespace}/{name}: {remedy}"))
}

/// Whether a finalizer is one that only k3s would remove. Rancher's have the same prefix.
fn is_orphaned(finalizer: &str, add_ons: AddOns) -> bool {
    let own = ["node", "managed-etcd-controller", "managed-etcd-snapshots-controller"];
    finalizer.strip_prefix("wrangler.cattle.io/").is_some_and(|name| own.contains(&name))
        || finalizer == "svccontroller.k3s.cattle.io/daemonset"
        || add_ons.service_lb && finalizer == "service.kubernetes.io/load-balancer-cleanup"
}

fn remove_from(object: &mut Value, list: &str, is_unwanted: impl Fn(&Value) -> bool) {
    let list = object.get_mut("metadata").and_then(|metadata| metadata.get_mut(list));
    if let Some(Value::Array(list)) = list {
        list.retain(|item| !is_unwanted(item));
    }
}

/// Edits an object that stays. Returns the description of a local-path volume.
fn edit(object: &mut Value, add_ons: AddOns) -> Option<String> {
    let adopt = |provisioner: Option<&mut Value>| {
        if let Some(name) = provisioner.filter(|it| add_ons.local_storage && *it == K3S_PROVISIONER)
        {
            *name = LOCAL_PATH_PROVISIONER.into();
        }
    };
    let kind = text(object, "/kind").to_owned();
    match (&*kind, group(object)) {
        // The machine has no knarr key yet.
        ("Node", "") => object["metadata"]["annotations"][node_key::ANNOTATION] = "".into(),
        ("StorageClass", "storage.k8s.io") => adopt(object.get_mut("provisioner")),
        ("PersistentVolumeClaim", "") if text(object, "/spec/volumeName").is_empty() => {
            for prefix in ["volume", "volume.beta"] {
                let path =
                    format!("/metadata/annotations/{prefix}.kubernetes.io~1storage-provisioner");
                adopt(object.pointer_mut(&path));
            }
        }
        ("PersistentVolume", "") if annotation(object, PROVISIONED_BY) == K3S_PROVISIONER => {
            object["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
            let finalizer = "external-provisioner.volume.kubernetes.io/finalizer";
            remove_from(object, "finalizers", |it| add_ons.local_storage && it == finalizer);
            let path = [text(object, "/spec/local/path"), text(object, "/spec/hostPath/path")];
            return Some(format!("{}: {}", text(object, "/metadata/name"), path.concat()));
        }
        _ => {}
    }
    None
}

/// The flags with which k3s last ran on a Node, those of its configuration files included, as
/// (name, value). `None` unless it ran as a server. k3s has masked the secret ones.
pub fn server_flags(node: &Value) -> Option<Vec<(String, String)>> {
    let words: Vec<String> = serde_json::from_str(annotation(node, "k3s.io/node-args")).ok()?;
    let mut words = words.iter().skip_while(|word| word.starts_with('-')).peekable();
    words.next().filter(|command| *command == "server")?;
    let mut flags = Vec::new();
    while let Some(word) = words.next() {
        let name = word.trim_start_matches('-');
        // The values of `--kubelet-arg` and its like may begin with dashes.
        let value = words.next_if(|next| name.ends_with("-arg") || !next.starts_with('-'));
        let mut value = value.map_or("true", String::as_str).to_owned();
        // k3s records `--flag=value` arguments as two words, so join them again.
        if let Some(rest) = words.next_if(|it| value.starts_with("--") && !it.starts_with('-')) {
            value = format!("{value}={rest}");
        }
        let (name, value) = name.split_once('=').unwrap_or((name, &value));
        flags.push((name.to_owned(), value.to_owned()));
    }
    Some(flags)
}
