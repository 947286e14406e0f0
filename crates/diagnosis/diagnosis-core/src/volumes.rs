//! Explains storage: claims that are not bound, and the volumes, classes and drivers behind them.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::is_kept;
use knarr_pod_api_core::placement::NodeSelectorTerm;
use knarr_pod_api_core::storage::{
    LOCAL_PATH_PROVISIONER, NO_PROVISIONER, PersistentVolume, PersistentVolumeClaim, SELECTED_NODE,
    volume_claim,
};

use crate::finding::abbreviated_list;
use crate::object::strings;
use crate::references::{dangling, missing};
use crate::{
    Answer, CLAIMS, Code, Finding, NODES, Object, PODS, Reference, Snapshot, conditions, events,
    items, labels, logs, quantities, text,
};

const CLASSES: Resource = Resource::new("storage.k8s.io/v1", "storageclasses");
const CSI_NODES: Resource = Resource::new("storage.k8s.io/v1", "csinodes");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
/// Events of provisioners and of the binder.
const FAILURES: &[&str] = &["ProvisioningFailed", "FailedBinding", "VolumeMismatch"];
const MAX_VOLUMES: usize = 3;

pub(crate) fn claim(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let quantity_typos =
        quantities::of_sizes("resources.requests", claim.at("/spec/resources/requests"));
    let name = claim.text("/spec/volumeName");

    match claim.text("/status/phase") {
        "Bound" => {
            let volume_problem =
                cluster.find(VOLUMES, "", name).and_then(|it| volume(&it, cluster));
            let finding = claim
                .finding(Code::ClaimImpaired, "is bound, but has problems")
                .because(quantity_typos);
            let finding = finding.because(expansion(claim, cluster)).because(volume_problem);
            finding.because(not_shared(claim, cluster)).if_caused()
        }
        "Lost" => Some(claim.finding(
            Code::VolumeLost,
            &format!("has lost its volume: persistentvolume/{name} is gone"),
        )),
        _ => {
            let cause = obstacle(claim, cluster).unwrap_or_else(|| consumer(claim, cluster));
            let finding = claim.finding(Code::ClaimNotBound, "is not bound");
            finding.because(quantity_typos).because([cause]).if_caused()
        }
    }
}

/// Reports a multi-node claim whose volume is a directory on one node.
fn not_shared(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mode = strings(claim.tree, "/spec/accessModes").find(|mode| mode.ends_with("Many"))?;
    let volume = cluster.find(VOLUMES, "", claim.text("/spec/volumeName"))?;
    let has_other_node = || {
        cluster
            .peek("/api/v1/nodes?limit=2")
            .is_some_and(|it| matches!(it, Answer::Found(list) if list["items"][1].is_object()))
    };
    if !volume.at("/spec/local").is_object() || !has_other_node() {
        return None;
    }

    let id = volume.id();
    let message = format!("it requests {mode}, but {id} is local: only one node can mount it");
    let remedy = "use a StorageClass with shared storage, such as NFS, or ReadWriteOnce";
    Some(Finding::new(Code::VolumeNotShared, message).suspicion().remedy(remedy))
}

/// A bound claim that requests more than its volume has.
fn expansion(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let wanted = quantities::parse(claim.at("/spec/resources/requests/storage"))?;
    let has = quantities::parse(claim.at("/status/capacity/storage")).filter(|it| *it < wanted)?;
    let finding = Finding::new(
        Code::ExpansionPending,
        format!("it requests {wanted}, and has not been expanded from {has}"),
    );
    let conditions = claim.list("/status/conditions").map(conditions::describe);
    Some(finding.because(conditions).because(events::warnings(claim, cluster)))
}

/// Why a pending claim is not bound; `None` if it only waits for a Pod to be scheduled.
fn obstacle(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let name = claim.text("/spec/storageClassName");
    let volume_name = claim.text("/spec/volumeName");
    if !volume_name.is_empty() {
        let Some(volume) = cluster.find(VOLUMES, "", volume_name) else {
            if let Some(finding) = dangling("volumeName", VOLUMES, "", volume_name, cluster) {
                return Some(finding);
            }
            let message = events::newest(claim, FAILURES, cluster)?;
            return Some(Finding::new(Code::ProvisioningFailed, message));
        };
        return mismatch(claim, &volume);
    }

    if name.is_empty() {
        let remedy =
            "create such a volume, or recreate the claim with a class: kubectl get storageclass";
        let reason = if claim.at("/spec/storageClassName").is_string() {
            "its storageClassName is \"\", which turns off provisioning and the default class"
        } else {
            "it has no StorageClass"
        };
        return no_volume(claim, reason, cluster).map(|it| it.remedy(remedy));
    }

    if let Some(missing) = missing(CLASSES, "", name, cluster) {
        // Static volumes can have a class that does not exist as an object.
        if cluster.objects(VOLUMES, "").any(|it| it.text("/spec/storageClassName") == name) {
            return no_volume(
                claim,
                &format!("no StorageClass {name} provisions volumes"),
                cluster,
            );
        }
        return Some(missing.remedy(
            "create that class, or recreate the claim with another: its class cannot be changed",
        ));
    }

    provisioning_obstacle(claim, name, cluster)
}

/// Why the StorageClass `name` has not provisioned a volume for a claim.
fn provisioning_obstacle(claim: &Object<'_>, name: &str, cluster: &Snapshot) -> Option<Finding> {
    let class = cluster.find(CLASSES, "", name);
    let provisioner = class.map_or("", |class| class.text("/provisioner"));
    if provisioner == NO_PROVISIONER {
        let reason = format!("storageclass/{name} provisions no volumes");
        return no_volume(claim, &reason, cluster).map(|it| it.remedy("create such a volume"));
    }

    if let Some(message) = events::newest(claim, FAILURES, cluster) {
        return Some(Finding::new(Code::ProvisioningFailed, message));
    }
    let waits_for_consumer =
        class.is_none_or(|it| it.text("/volumeBindingMode") == "WaitForFirstConsumer");
    if waits_for_consumer && claim.at("/metadata/annotations")[SELECTED_NODE].is_null() {
        return None;
    }

    let reason =
        format!("the provisioner {provisioner:?} of storageclass/{name} has created no volume");
    Some(Finding::new(Code::ControllerMissing, reason).remedy(match provisioner {
        LOCAL_PATH_PROVISIONER => "wait, or check that local storage is not disabled".into(),
        _ => format!(
            "check that it is installed and running; knarr's own is {LOCAL_PATH_PROVISIONER}"
        ),
    }))
}

/// The Pod that a claim waits for.
fn consumer(claim: &Object<'_>, cluster: &Snapshot) -> Finding {
    let mut pods = cluster.objects(PODS, claim.namespace());
    let Some(pod) = pods.find(|pod| uses(pod.tree, claim.name())) else {
        return Finding::detail("it is bound once a Pod uses it (WaitForFirstConsumer)")
            .suspicion();
    };

    if pod.text("/spec/nodeName").is_empty() {
        let summary = format!("it is bound once {} is scheduled (WaitForFirstConsumer)", pod.id());
        let message = pod.condition_is("PodScheduled", "False").map(Finding::detail);
        return Finding::detail(summary).because(message).remedy(format!(
            "knarr why {}{}",
            pod.id(),
            pod.namespace_flag()
        ));
    }

    pod.finding(
        Code::SchedulerBypassed,
        "has spec.nodeName, which bypasses the scheduler, so no node is selected for the claim",
    )
    .remedy("use a nodeSelector in place of nodeName")
}

/// Why no existing volume can be bound to a claim; `None` if one can.
fn no_volume(claim: &Object<'_>, reason: &str, cluster: &Snapshot) -> Option<Finding> {
    let class = claim.text("/spec/storageClassName");
    let Some(mut volumes) = cluster.listed(VOLUMES, "") else {
        return Some(Finding::detail(format!(
            "{reason}, and the PersistentVolumes cannot be read"
        )));
    };

    let has_class = |volume: &Object<'_>| volume.text("/spec/storageClassName") == class;
    if volumes.iter().any(has_class) {
        volumes.retain(has_class);
    } else {
        volumes.retain(|volume| volume.text("/status/phase") == "Available");
    }

    // A volume without a mismatch can be bound.
    let mismatches: Vec<Finding> =
        volumes.iter().map(|it| mismatch(claim, it)).collect::<Option<_>>()?;
    let size = claim.text("/spec/resources/requests/storage");
    let finding = Finding::new(
        Code::NoMatchingVolume,
        format!("{reason}, and no available PersistentVolume of {size} matches"),
    );
    Some(finding.because(mismatches.into_iter().take(MAX_VOLUMES)))
}

/// Why a volume cannot be bound to a claim.
fn mismatch(claim: &Object<'_>, volume: &Object<'_>) -> Option<Finding> {
    let wanted: PersistentVolumeClaim = knarr_json_core::from_value(claim.tree.clone()).ok()?;
    let offered: PersistentVolume = knarr_json_core::from_value(volume.tree.clone()).ok()?;

    let holder = offered.claim.as_ref().filter(|it| {
        !it.means(&knarr_api_core::ObjectKey::new(claim.namespace(), claim.name()), &wanted.uid)
    });
    if let Some(holder) = holder {
        let phase = &offered.phase;
        let namespace = &holder.namespace;
        let name = &holder.name;
        let message = format!("is {phase}, and its claimRef is {namespace}/{name}");
        return Some(match volume.text("/status/phase") {
            "Released" => volume.finding(Code::VolumeReleased, &message).remedy(release(volume)),
            _ => volume.finding(Code::VolumeClaimed, &message),
        });
    }

    let Some(objection) = wanted.objection(&offered) else {
        return labels::unmatched("the selector", claim.at("/spec/selector"), "volume", &[*volume]);
    };

    let terms = |object: &Object<'_>, size: &str| {
        let modes = abbreviated_list(strings(object.tree, "/spec/accessModes"));
        let size = object.text(size);
        let class = object.text("/spec/storageClassName");
        format!("{size}, accessModes {modes}, storageClassName {class:?}")
    };
    let details = [
        format!("the claim requests {}", terms(claim, "/spec/resources/requests/storage")),
        format!("the volume has {}", terms(volume, "/spec/capacity/storage")),
    ];
    Some(
        volume
            .finding(Code::VolumeMismatch, &format!("does not match: {objection}"))
            .because(details.map(Finding::detail)),
    )
}

/// Whether a Pod has a claim among its volumes.
pub(crate) fn uses(pod: &Value, claim: &str) -> bool {
    let mut claims = items(pod, "/spec/volumes").filter_map(|volume| volume_claim(pod, volume));
    claims.any(|name| name == claim)
}

/// The problems of a Pod's claims, except that they wait for the Pod's node.
pub(crate) fn of_pod(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let names = pod.list("/spec/volumes").filter_map(|volume| volume_claim(pod.tree, volume));
    let findings = names.filter_map(|name| {
        let Some(object) = cluster.find(CLAIMS, pod.namespace(), &name) else {
            let remedy = "correct claimName, or create the claim";
            return missing(CLAIMS, pod.namespace(), &name, cluster).map(|it| it.remedy(remedy));
        };
        match object.text("/status/phase") {
            "Bound" => {
                volume(&cluster.find(VOLUMES, "", object.text("/spec/volumeName"))?, cluster)
            }
            "Pending" if pod.text("/spec/nodeName").is_empty() => {
                obstacle(&object, cluster).and_then(|_| claim(&object, cluster))
            }
            _ => claim(&object, cluster),
        }
    });
    findings.collect()
}

pub(crate) fn volume(volume: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let namespace = volume.text("/spec/claimRef/namespace");
    let name = volume.text("/spec/claimRef/name");
    let phase_problem = match volume.text("/status/phase") {
        "Released" => {
            let message =
                format!("it is Released: claimRef names the deleted claim {namespace}/{name}");
            let finding = Finding::new(Code::VolumeReleased, message)
                .because(events::warnings(volume, cluster));
            Some(finding.remedy(release(volume)))
        }
        "Failed" => Some(Finding::new(
            Code::ProvisioningFailed,
            format!("it has failed: {}", volume.text("/status/message")),
        )),
        _ => None,
    };

    let driver = unregistered(volume.text("/spec/csi/driver"), cluster);
    let finding =
        volume.finding(Code::NotReady, "is not usable").because(phase_problem).because(driver);
    finding.because(no_node(volume, cluster)).if_caused()
}

fn release(volume: &Object<'_>) -> String {
    // Without its claimRef, any tenant's next claim could get the data.
    if is_kept(volume.tree) {
        return "its data is kept for a while: `knarr undo` brings the claim back with it".into();
    }

    let patch = volume.kubectl("patch") + r#" -p '{"spec":{"claimRef":null}}'"#;
    format!("to offer it, with its data, to any new claim: {patch}")
}

/// A volume whose node affinity matches no node.
fn no_node(volume: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let terms: Vec<&Value> = volume.list("/spec/nodeAffinity/required/nodeSelectorTerms").collect();
    let first = terms.first()?;
    let nodes = cluster.listed(NODES, "")?;
    let fits = |term: NodeSelectorTerm| {
        nodes.iter().any(|node| term.matches(node.name(), |key| node.labels()[key].as_str()))
    };
    if terms.iter().filter_map(|term| NodeSelectorTerm::read(term)).any(fits) {
        return None;
    }

    let message = format!("its nodeAffinity {} matches no node", labels::of_selector(first));
    let hint = labels::closest(&labels::required(first), &nodes);
    let mut finding = Finding::new(Code::SelectorMatchesNothing, message).about(volume.reference());

    // Naming the node lets the history be searched for its deletion.
    let hosts = labels::required(first).into_iter().filter(|it| it.0 == "kubernetes.io/hostname");
    finding.objects.extend(hosts.map(|(_, name)| Reference::new("node", "", name)));
    Some(finding.because(hint))
}

/// A CSI driver that no node has registered.
fn unregistered(driver: &str, cluster: &Snapshot) -> Option<Finding> {
    let nodes = (!driver.is_empty()).then(|| cluster.listed(CSI_NODES, ""))??;
    let mut drivers = nodes.iter().flat_map(|node| node.list("/spec/drivers"));
    (!drivers.any(|it| it["name"] == driver)).then(|| {
        Finding::new(Code::DriverMissing, format!("no node has registered the CSI driver {driver}"))
            .remedy("install the driver, and check its node plugin")
    })
}

pub(crate) fn driver(driver: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    driver
        .finding(Code::NotReady, "is not running")
        .because(unregistered(driver.name(), cluster))
        .if_caused()
}

pub(crate) fn class(class: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let provisioner = class.text("/provisioner");
    let is_immediate = class.text("/volumeBindingMode") != "WaitForFirstConsumer";
    let unusable = match provisioner {
        LOCAL_PATH_PROVISIONER if is_immediate => {
            Some("local volumes need volumeBindingMode: WaitForFirstConsumer".to_string())
        }
        NO_PROVISIONER => None,
        _ if provisioner.starts_with("kubernetes.io/") => {
            Some(format!("the in-tree provisioner {provisioner} is not supported"))
        }
        _ => None,
    };

    let claims = cluster.objects(CLAIMS, "").filter(|claim| {
        claim.text("/spec/storageClassName") == class.name()
            && claim.text("/status/phase") == "Pending"
    });
    let stuck = claims.filter_map(|claim| {
        let summary = format!("in namespace {} is not bound", claim.namespace());
        Some(claim.finding(Code::ClaimNotBound, &summary).because([obstacle(&claim, cluster)?]))
    });

    let finding = class
        .finding(Code::Misconfigured, "does not provide volumes")
        .because(unusable.map(|it| Finding::new(Code::UnusableStorageClass, it)));
    finding.because(stuck.take(MAX_VOLUMES)).if_caused()
}

pub(crate) fn attachment(attachment: &Object<'_>, _: &Snapshot) -> Option<Finding> {
    let errors = ["/status/attachError/message", "/status/detachError/message"];
    let error =
        errors.map(|pointer| attachment.text(pointer)).into_iter().find(|it| !it.is_empty());
    if error.is_none() && attachment.is("/status/attached") {
        return None;
    }

    let attacher = attachment.text("/spec/attacher");
    let message =
        error.map_or(format!("the CSI driver {attacher} has not attached it yet"), Into::into);
    Some(
        attachment
            .finding(Code::NotReady, "is not attached as requested")
            .because([Finding::new(Code::AttachFailed, message)]),
    )
}

/// The remedy for a failure to set up a Pod, if the node may not create one of its host paths.
pub(crate) fn host_path_remedy(
    pod: &Object<'_>,
    failure: &Finding,
    cluster: &Snapshot,
) -> Option<String> {
    if !matches!(failure.code, Code::PodSetupFailed | Code::ContainerNotCreated) {
        return None;
    }

    let mut messages = failure.flattened().into_iter().map(|it| it.text.as_str());
    let message =
        messages.find(|it| logs::mentions(it, &["permission denied"]) && !it.contains("exec:"))?;
    let path = pod.list("/spec/volumes").find_map(|volume| {
        let (name, path) = host_path(pod, volume, cluster)?;
        let names_volume = [name, text(volume, "/name")]
            .iter()
            .any(|it| message.contains(&format!("volume {it:?}")));
        let names_path = message.split([' ', '"', ':']).any(|word| word == path);
        (names_volume || names_path).then_some(path)
    })?;

    Some(format!(
        "if the node is rootless, it may not create {path}: create the cluster with \
         --private-host-paths, or with --mount YOUR-DIRECTORY:{path}"
    ))
}

/// The name and path of a hostPath volume, or of the hostPath PersistentVolume behind a claim.
fn host_path<'a>(
    pod: &Object<'_>,
    volume: &'a Value,
    cluster: &'a Snapshot,
) -> Option<(&'a str, &'a str)> {
    if let Some(path) = volume["hostPath"]["path"].as_str() {
        return Some((text(volume, "/name"), path));
    }

    let claim_name = text(volume, "/persistentVolumeClaim/claimName");
    let claim = cluster.find(CLAIMS, pod.namespace(), claim_name)?;
    let bound = cluster.find(VOLUMES, "", claim.text("/spec/volumeName"))?;
    Some((bound.name(), bound.at("/spec/hostPath/path").as_str()?))
}
