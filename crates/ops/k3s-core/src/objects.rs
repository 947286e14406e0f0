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
use knarr_json_core::Value;
use knarr_pod_api_core::storage::{LOCAL_PATH_PROVISIONER, PROVISIONED_BY};

use crate::{ingress_controllers, storage_classes};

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
const KEPT: [&str; 6] = [
    "CustomResourceDefinition",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "RuntimeClass",
    "StorageClass",
];
/// Kinds that the values of Traefik's chart add for the user's own sites.
const KEPT_OF_TRAEFIK: [&str; 6] =
    ["Gateway", "Ingress", "IngressRoute", "Middleware", "Secret", "TLSOption"];
/// Kinds that are dropped with their owners.
const DEPENDENTS: [&str; 4] = ["ControllerRevision", "EndpointSlice", "Pod", "ReplicaSet"];
const OWN_GROUP: &str = "k3s.cattle.io";
/// The charts and releases of k3s's Traefik, in `kube-system`.
const OWN_CHARTS: [&str; 2] = ["traefik", "traefik-crd"];
pub(crate) const K3S_PROVISIONER: &str = "rancher.io/local-path";
const SECRETS: &str = "/registry/secrets/";
const CHARTS: &str = "/registry/helm.cattle.io/helmcharts/";

/// The circumstances of an import.
#[derive(Debug, Default)]
pub struct Options<'a> {
    /// k3s's data directory.
    pub data_dir: &'a str,
    /// The IngressClasses that the gateway takes over besides that of k3s's Traefik.
    pub ingress_classes: &'a [String],
}

/// The objects that an import changes or omits.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of dropped objects, by reason.
    pub dropped: BTreeMap<&'static str, usize>,
    /// Objects of the user that have no effect in knarr, each with the remedy.
    pub unsupported: BTreeSet<String>,
    /// Ingresses, each with a protection that it loses.
    pub unprotected: BTreeSet<String>,
    /// Objects that need attention after the import.
    pub notes: BTreeSet<String>,
    /// Flags of `knarr up` that replace settings of the ingress controllers.
    pub settings: BTreeMap<&'static str, Vec<String>>,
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
pub fn adapt(objects: &mut Objects, options: &Options<'_>) -> Report {
    let add_ons = AddOns {
        traefik: objects.get(&format!("{CHARTS}kube-system/traefik")).is_some_and(is_packaged),
        local_storage: objects.values().any(|it| addon(it) == Some("local-storage")),
        service_lb: objects.values().any(is_service_lb),
    };
    let mut report = Report { had_traefik: add_ons.traefik, ..Report::default() };

    translate_ingress_controllers(objects, options, add_ons, &mut report);

    if add_ons.local_storage {
        report.unsupported.extend(storage_classes::adopt(objects, options.data_dir));
    }
    report.unsupported.extend(objects.values().filter_map(|it| unsupported(it, add_ons)));
    report.notes.extend(objects.values().filter_map(note));

    let gone = drop_k3s_objects(objects, add_ons, &mut report);

    let is_opaque = |(key, it): &(&String, &Value)| it.is_null() && !key.starts_with(SECRETS);
    if let count @ 1.. = objects.iter().filter(is_opaque).count() {
        report.unsupported.insert(format!(
            "{count} encrypted objects other than Secrets are imported unchanged: delete k3s's \
             add-ons among them, and set their PersistentVolumes to Retain"
        ));
    }

    edit_remaining(objects, &gone.uids, add_ons, &mut report);
    report
}

fn translate_ingress_controllers(
    objects: &Objects,
    options: &Options<'_>,
    add_ons: AddOns,
    report: &mut Report,
) {
    let mut classes: BTreeSet<_> = options.ingress_classes.iter().cloned().collect();
    if add_ons.traefik {
        classes.insert("traefik".to_owned());
    }
    let classes = Vec::from_iter(classes);

    ingress_controllers::translate(objects, &classes, report);
    report.settings.insert("ingress-classes", classes);
    report.settings.retain(|_, values| !values.is_empty());
}

/// Edits each imported object, and removes the owners and finalizers that no longer exist.
fn edit_remaining(
    objects: &mut Objects,
    dropped_uids: &BTreeSet<String>,
    add_ons: AddOns,
    report: &mut Report,
) {
    let uids: BTreeSet<String> =
        objects.values().map(|it| text(it, "/metadata/uid").to_owned()).collect();

    for object in objects.values_mut().filter(|object| object.is_object()) {
        // An owner may also be missing because it cannot be read.
        let is_kept = KEPT.contains(&text(object, "/kind"));
        let is_gone = |owner: &Value| {
            let uid = text(owner, "/uid");
            dropped_uids.contains(uid) || (is_kept && !uids.contains(uid))
        };
        remove_from(object, "ownerReferences", is_gone);
        remove_from(object, "finalizers", |it| is_orphaned(it.as_str().unwrap_or(""), add_ons));
        report.volumes.extend(edit(object, add_ons));
    }
}

/// Drops the objects that only k3s needs, and then their dependents.
fn drop_k3s_objects(objects: &mut Objects, add_ons: AddOns, report: &mut Report) -> DroppedObjects {
    let chart_secrets: BTreeSet<String> = objects
        .keys()
        .filter_map(|key| key.strip_prefix(CHARTS)?.split_once('/'))
        .map(|(namespace, name)| format!("{SECRETS}{namespace}/chart-values-{name}"))
        .collect();

    let mut gone = DroppedObjects::default();
    drop_matching(objects, &mut gone, report, |key, _, _| {
        chart_secrets.contains(key).then_some(INSTALLERS)
    });
    drop_matching(objects, &mut gone, report, |key, object, _| drop_reason(key, object, add_ons));

    // Dependents may have dependents in turn.
    while drop_matching(objects, &mut gone, report, |_, object, gone| gone.dependent(object)) {}
    gone
}

/// Drops each object for which `reason_for` gives a reason. Returns whether there was one.
fn drop_matching(
    objects: &mut Objects,
    gone: &mut DroppedObjects,
    report: &mut Report,
    reason_for: impl Fn(&str, &Value, &DroppedObjects) -> Reason,
) -> bool {
    let count_before = objects.len();
    objects.retain(|key, object| {
        let Some(reason) = reason_for(key, object, gone) else { return true };
        *report.dropped.entry(reason).or_default() += 1;
        gone.add(object);
        false
    });
    objects.len() < count_before
}

/// Whether a storage key is that of a Namespace, a PersistentVolume or a claim.
pub fn holds_data(key: &str) -> bool {
    let plural = key.strip_prefix("/registry/").and_then(|rest| rest.split('/').next());
    matches!(plural, Some("namespaces" | "persistentvolumes" | "persistentvolumeclaims"))
}

/// Adds knarr's default StorageClass or IngressClass under `key`, but not as a default, if the
/// cluster has a default that it would displace. A server only creates classes that are missing.
pub fn keep_default_class(objects: &mut Objects, key: String, mut class: Value, taken: &[String]) {
    let is_default = |it: &Value| {
        let mut annotations = it["metadata"]["annotations"].as_object().into_iter().flatten();
        it["kind"] == class["kind"]
            && !taken
                .iter()
                .any(|name| it["kind"] == "IngressClass" && it["metadata"]["name"] == **name)
            && annotations.any(|(key, value)| key.ends_with("/is-default-class") && value == "true")
    };
    if objects.values().any(is_default) {
        class["metadata"].as_object_mut().map(|metadata| metadata.remove("annotations"));
        objects.entry(key).or_insert(class);
    }
}

/// Whether an object is the HelmChart or the HelmChartConfig of one of k3s's own charts, provided
/// that k3s's Traefik is installed.
pub fn is_own_chart(object: &Value) -> bool {
    let (namespace, name) = place(&object["metadata"]);
    group(object) == "helm.cattle.io" && namespace == "kube-system" && OWN_CHARTS.contains(&&*name)
}

/// An object as `KIND NAMESPACE/NAME`.
pub fn describe(object: &Value) -> String {
    let (namespace, name) = place(&object["metadata"]);
    let slash = if namespace.is_empty() { "" } else { "/" };
    format!("{} {namespace}{slash}{name}", text(object, "/kind"))
}

type Reason = Option<&'static str>;

const INSTALLERS: &str = "installer Jobs of HelmCharts, with their accounts and values";

/// The dropped objects.
#[derive(Default)]
struct DroppedObjects {
    uids: BTreeSet<String>,
    /// Namespace and name.
    services: BTreeSet<(String, String)>,
}

impl DroppedObjects {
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

pub(crate) fn annotation<'a>(object: &'a Value, name: &str) -> &'a str {
    object["metadata"]["annotations"][name].as_str().unwrap_or_default()
}

pub(crate) fn group(object: &Value) -> &str {
    text(object, "/apiVersion").split_once('/').map_or("", |(group, _)| group)
}

/// The Addon whose manifest has the object.
fn addon(object: &Value) -> Option<&str> {
    (annotation(object, "objectset.rio.cattle.io/owner-gvk") == "k3s.cattle.io/v1, Kind=Addon")
        .then(|| annotation(object, "objectset.rio.cattle.io/owner-name"))
}

pub(crate) fn is_packaged(object: &Value) -> bool {
    addon(object).is_some_and(|name| PACKAGED.contains(&name))
}

fn is_service_lb(object: &Value) -> bool {
    let label = &object["metadata"]["labels"]["svccontroller.k3s.cattle.io/svcname"];
    object["kind"] == "DaemonSet" && label.is_string()
}

/// Why an object is dropped. Secrets are judged by their key, as they may be encrypted.
fn drop_reason(key: &str, object: &Value, add_ons: AddOns) -> Reason {
    // It may be bound, and knarr's role for the metrics API has another name.
    if key == "/registry/clusterroles/system:aggregated-metrics-reader" {
        return None;
    }

    let kind = text(object, "/kind");
    let crd_group =
        if kind == "CustomResourceDefinition" { text(object, "/spec/group") } else { "" };
    if [crd_group, group(object)].contains(&OWN_GROUP) {
        return Some("k3s's own kinds (Addon, ETCDSnapshotFile) and their CRDs");
    }
    if KEPT.contains(&kind) {
        return None;
    }

    let system_name = |plural: &str| key.strip_prefix(&format!("/registry/{plural}/kube-system/"));
    let secret = system_name("secrets").unwrap_or("");
    let release = secret.strip_prefix("sh.helm.release.v1.").and_then(|it| it.rsplit_once(".v"));
    let is_traefik = release.is_some_and(|(name, _)| OWN_CHARTS.contains(&name))
        || is_own_chart(object)
        || is_part_of_traefik(object);
    if is_packaged(object) || is_service_lb(object) || add_ons.traefik && is_traefik {
        return Some("k3s's add-ons (CoreDNS, Traefik, ServiceLB, local-path, metrics-server)");
    }

    let owner = annotation(object, "objectset.rio.cattle.io/owner-gvk");
    if owner == "helm.cattle.io/v1, Kind=HelmChart" {
        return Some(INSTALLERS);
    }
    if is_deleted_chart(object) {
        return Some("HelmCharts that were being deleted");
    }
    if secret == "k3s-serving" || secret.ends_with(".node-password.k3s") {
        return Some("k3s's serving certificate and node passwords");
    }

    let lease = system_name("leases").unwrap_or("");
    let is_control_plane_lease = ["kube-controller-manager", "kube-scheduler"].contains(&lease)
        || ["k3s", "apiserver-"].iter().any(|prefix| lease.starts_with(prefix));
    let is_event = key.starts_with("/registry/events/");
    (is_event || is_control_plane_lease).then_some("Events, and Leases of the control plane")
}

fn is_part_of_traefik(object: &Value) -> bool {
    let is_built_in =
        ["traefik-dashboard", "traefik-healthcheck"].contains(&text(object, "/metadata/name"));
    annotation(object, "meta.helm.sh/release-name") == "traefik"
        && annotation(object, "meta.helm.sh/release-namespace") == "kube-system"
        && (is_built_in || !KEPT_OF_TRAEFIK.contains(&text(object, "/kind")))
}

/// Without its finalizer, nothing would finish the deletion.
fn is_deleted_chart(object: &Value) -> bool {
    object["kind"] == "HelmChart" && object["metadata"]["deletionTimestamp"].is_string()
}

fn unsupported(object: &Value, add_ons: AddOns) -> Option<String> {
    let remedy = match (text(object, "/kind"), group(object)) {
        ("HelmChartConfig", _) if add_ons.traefik && is_own_chart(object) => {
            "dropped; only its default certificate and its trusted proxies carry over"
        }
        _ if is_deleted_chart(object) => "it was being deleted; run `helm uninstall` if it is left",
        ("Plan", "upgrade.cattle.io") => "kept; delete it if it upgrades k3s, as it cordons nodes",
        _ => return None,
    };
    Some(format!("{}: {remedy}", describe(object)))
}

fn note(object: &Value) -> Option<String> {
    let fails_closed =
        |it: &Value| it["failurePolicy"] != "Ignore" && it["clientConfig"]["service"].is_object();
    let is_webhook = group(object) == "admissionregistration.k8s.io";
    (is_webhook && items(object, "/webhooks").any(fails_closed)).then(|| {
        format!(
            "{}: it refuses matching requests until its Pod runs again, and the dry run does not \
             call it",
            describe(object)
        )
    })
}

/// Whether a finalizer is one that only k3s would remove. Rancher's have the same prefix.
fn is_orphaned(finalizer: &str, add_ons: AddOns) -> bool {
    let k3s_controllers = [
        "helm-controller",
        "managed-etcd-controller",
        "managed-etcd-snapshots-controller",
        "node",
        "on-helm-chart-remove",
    ];
    finalizer
        .strip_prefix("wrangler.cattle.io/")
        .is_some_and(|name| k3s_controllers.contains(&name))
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
    let kind = text(object, "/kind").to_owned();
    match (&*kind, group(object)) {
        // The machine has no knarr key yet.
        ("Node", "") => object["metadata"]["annotations"][node_key::ANNOTATION] = "".into(),
        ("PersistentVolumeClaim", "") if text(object, "/spec/volumeName").is_empty() => {
            for prefix in ["volume", "volume.beta"] {
                let path =
                    format!("/metadata/annotations/{prefix}.kubernetes.io~1storage-provisioner");
                if add_ons.local_storage
                    && let Some(provisioner) = object.pointer_mut(&path)
                    && *provisioner == K3S_PROVISIONER
                {
                    *provisioner = LOCAL_PATH_PROVISIONER.into();
                }
            }
        }
        ("PersistentVolume", "") if annotation(object, PROVISIONED_BY) == K3S_PROVISIONER => {
            object["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
            let finalizer = "external-provisioner.volume.kubernetes.io/finalizer";
            remove_from(object, "finalizers", |it| add_ons.local_storage && it == finalizer);

            // Only one of the two is set.
            let path = [text(object, "/spec/local/path"), text(object, "/spec/hostPath/path")];
            return Some(format!("{}: {}", text(object, "/metadata/name"), path.concat()));
        }
        _ => {}
    }
    None
}
