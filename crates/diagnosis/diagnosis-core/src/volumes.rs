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
use knarr_views_core::{
    self as views, ConditionStatus, PersistentVolumeClaimPhase, PersistentVolumePhase, Pod, Volume,
    VolumeBindingMode,
};

use crate::finding::abbreviated_list;
use crate::object::non_empty;
use crate::references::{dangling, missing};
use crate::{
    Answer, CLAIMS, Code, Finding, NODES, Object, PODS, Reference, Snapshot, conditions, copies,
    events, labels, logs, passed_over_volumes, quantities,
};

const CLASSES: Resource = Resource::new("storage.k8s.io/v1", "storageclasses");
const CRON_JOBS: Resource = Resource::new("batch/v1", "cronjobs");
const CSI_NODES: Resource = Resource::new("storage.k8s.io/v1", "csinodes");
pub(crate) const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
/// Events of provisioners and of the binder.
const FAILURES: &[&str] = &["ProvisioningFailed", "FailedBinding", "VolumeMismatch"];
const MAX_VOLUMES: usize = 3;

pub(crate) fn claim(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let spec = claim.as_claim().spec();
    let quantity_typos = quantities::of_sizes("resources.requests", spec.resources().requests());
    let name = spec.volume_name();

    match claim.as_claim().status().phase() {
        PersistentVolumeClaimPhase::Bound => {
            let bound = cluster.find(VOLUMES, "", name);
            let volume_problem =
                bound.and_then(|it| volume(&it, cluster).or_else(|| copies::lag(&it, cluster)));
            let finding = claim
                .finding(Code::ClaimImpaired, "is bound, but has problems")
                .because(quantity_typos);
            let finding = finding.because(expansion(claim, cluster)).because(volume_problem);
            let finding = finding.because(passed_over_volumes::of_claim(claim, cluster));
            finding.because(not_shared(claim, cluster)).if_caused()
        }
        PersistentVolumeClaimPhase::Lost => Some(claim.finding(
            Code::VolumeLost,
            &format!("has lost its volume: persistentvolume/{name} is gone"),
        )),
        _ => {
            let cause = obstacle(claim, cluster).or_else(|| consumer(claim, cluster));
            let finding = claim.finding(Code::ClaimNotBound, "is not bound");
            finding.because(quantity_typos).because(cause).if_caused()
        }
    }
}

/// Reports a multi-node claim whose volume is a directory on one node.
fn not_shared(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mode =
        claim.as_claim().spec().access_modes().find(|mode| mode.as_str().ends_with("Many"))?;
    let volume = cluster.find(VOLUMES, "", claim.as_claim().spec().volume_name())?;
    let has_other_node = || {
        cluster
            .peek("/api/v1/nodes?limit=2")
            .is_some_and(|it| matches!(it, Answer::Found(list) if list["items"][1].is_object()))
    };
    if !volume.as_volume().spec().local().is_set() || !has_other_node() {
        return None;
    }

    let id = volume.id();
    let message = format!("it requests {mode}, but {id} is local: only one node can mount it");
    let remedy = "use a StorageClass with shared storage, such as NFS, or ReadWriteOnce";
    Some(Finding::new(Code::VolumeNotShared, message).suspicion().remedy(remedy))
}

/// A bound claim that requests more than its volume has.
fn expansion(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let wanted = quantities::parse(&claim.as_claim().spec().resources().requests()["storage"])?;
    let has = quantities::parse(&claim.as_claim().status().capacity()["storage"])
        .filter(|it| *it < wanted)?;
    let finding = Finding::new(
        Code::ExpansionPending,
        format!("it requests {wanted}, and has not been expanded from {has}"),
    );
    let conditions = claim.conditions().map(conditions::describe);
    Some(finding.because(conditions).because(events::warnings(claim, cluster)))
}

/// Why a pending claim is not bound; `None` if it only waits for a Pod to be scheduled.
fn obstacle(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let name = claim.as_claim().spec().storage_class_name().unwrap_or_default();
    let volume_name = claim.as_claim().spec().volume_name();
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
        let reason = if claim.as_claim().spec().storage_class_name().is_some() {
            "its storageClassName is \"\", which turns off provisioning and the default class"
        } else {
            "it has no StorageClass"
        };
        return no_volume(claim, reason, cluster).map(|it| it.remedy(remedy));
    }

    if let Some(missing) = missing(CLASSES, "", name, cluster) {
        // Static volumes can have a class that does not exist as an object.
        if cluster.objects(VOLUMES, "").any(|it| it.as_volume().spec().storage_class_name() == name)
        {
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
    let provisioner = class.map_or("", |class| class.as_storage_class().provisioner());
    if provisioner == NO_PROVISIONER {
        let reason = format!("storageclass/{name} provisions no volumes");
        return no_volume(claim, &reason, cluster).map(|it| it.remedy("create such a volume"));
    }

    if let Some(message) = events::newest(claim, FAILURES, cluster) {
        return Some(Finding::new(Code::ProvisioningFailed, message));
    }
    let waits_for_consumer = class.is_none_or(|it| {
        it.as_storage_class().volume_binding_mode() == VolumeBindingMode::WaitForFirstConsumer
    });
    if waits_for_consumer && claim.metadata().annotation(SELECTED_NODE).is_none() {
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

/// The Pod that a claim waits for; `None` if it waits for the first run of a CronJob.
fn consumer(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let mut pods = cluster.objects(PODS, claim.namespace());
    let Some(pod) = pods.find(|pod| uses(pod.as_pod(), claim.name())) else {
        let unused = Finding::detail("it is bound once a Pod uses it (WaitForFirstConsumer)");
        return (!is_for_cron_job(claim, cluster)).then(|| unused.suspicion());
    };

    if pod.as_pod().spec().node_name().is_empty() {
        let summary = format!("it is bound once {} is scheduled (WaitForFirstConsumer)", pod.id());
        let message = pod.condition_is("PodScheduled", ConditionStatus::False).map(Finding::detail);
        let command = format!("knarr why {}{}", pod.id(), pod.namespace_flag());
        return Some(Finding::detail(summary).because(message).remedy(command));
    }

    let finding = pod.finding(
        Code::SchedulerBypassed,
        "has spec.nodeName, which bypasses the scheduler, so no node is selected for the claim",
    );
    Some(finding.remedy("use a nodeSelector in place of nodeName"))
}

fn is_for_cron_job(claim: &Object<'_>, cluster: &Snapshot) -> bool {
    cluster.objects(CRON_JOBS, claim.namespace()).any(|it| {
        let mut volumes = it.as_cron_job().spec().job_template().spec().template().spec().volumes();
        volumes.any(|volume| volume.persistent_volume_claim().claim_name() == claim.name())
    })
}

/// Why no existing volume can be bound to a claim; `None` if one can.
fn no_volume(claim: &Object<'_>, reason: &str, cluster: &Snapshot) -> Option<Finding> {
    let class = claim.as_claim().spec().storage_class_name().unwrap_or_default();
    let Some(mut volumes) = cluster.listed(VOLUMES, "") else {
        return Some(Finding::detail(format!(
            "{reason}, and the PersistentVolumes cannot be read"
        )));
    };

    let has_class = |volume: &Object<'_>| volume.as_volume().spec().storage_class_name() == class;
    if volumes.iter().any(has_class) {
        volumes.retain(has_class);
    } else {
        volumes.retain(|volume| {
            volume.as_volume().status().phase() == PersistentVolumePhase::Available
        });
    }

    // A volume without a mismatch can be bound.
    let mismatches: Vec<Finding> =
        volumes.iter().map(|it| mismatch(claim, it)).collect::<Option<_>>()?;
    let size =
        claim.as_claim().spec().resources().requests()["storage"].as_str().unwrap_or_default();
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
        return Some(match volume.as_volume().status().phase() {
            PersistentVolumePhase::Released => {
                volume.finding(Code::VolumeReleased, &message).remedy(release(volume))
            }
            _ => volume.finding(Code::VolumeClaimed, &message),
        });
    }

    let Some(objection) = wanted.objection(&offered) else {
        return labels::unmatched(
            "the selector",
            claim.as_claim().spec().selector(),
            "volume",
            &[*volume],
        );
    };

    let terms = |size: &Value, modes, class: &str| {
        let size = size.as_str().unwrap_or_default();
        format!("{size}, accessModes {}, storageClassName {class:?}", abbreviated_list(modes))
    };
    let (wanted, offered) = (claim.as_claim().spec(), volume.as_volume().spec());
    let wanted = terms(
        &wanted.resources().requests()["storage"],
        wanted.access_modes(),
        wanted.storage_class_name().unwrap_or_default(),
    );
    let offered =
        terms(&offered.capacity()["storage"], offered.access_modes(), offered.storage_class_name());
    let details = [format!("the claim requests {wanted}"), format!("the volume has {offered}")];
    Some(
        volume
            .finding(Code::VolumeMismatch, &format!("does not match: {objection}"))
            .because(details.map(Finding::detail)),
    )
}

/// Whether a Pod has a claim among its volumes.
pub(crate) fn uses(pod: Pod<'_>, claim: &str) -> bool {
    let mut claims =
        pod.spec().volumes().filter_map(|volume| volume_claim(pod.json(), volume.json()));
    claims.any(|name| name == claim)
}

/// The problems of a Pod's claims, except that they wait for the Pod's node.
pub(crate) fn of_pod(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let names =
        pod.as_pod().spec().volumes().filter_map(|volume| volume_claim(pod.tree, volume.json()));
    let findings = names.filter_map(|name| {
        let Some(object) = cluster.find(CLAIMS, pod.namespace(), &name) else {
            let remedy = "correct claimName, or create the claim";
            return missing(CLAIMS, pod.namespace(), &name, cluster).map(|it| it.remedy(remedy));
        };
        match object.as_claim().status().phase() {
            PersistentVolumeClaimPhase::Bound => {
                volume(&cluster.find(VOLUMES, "", object.as_claim().spec().volume_name())?, cluster)
            }
            PersistentVolumeClaimPhase::Pending if pod.as_pod().spec().node_name().is_empty() => {
                obstacle(&object, cluster).and_then(|_| claim(&object, cluster))
            }
            _ => claim(&object, cluster),
        }
    });
    findings.collect()
}

pub(crate) fn volume(volume: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let spec = volume.as_volume().spec();
    let namespace = spec.claim_ref().namespace();
    let name = spec.claim_ref().name();
    let status = volume.as_volume().status();
    let phase_problem = match status.phase() {
        PersistentVolumePhase::Released => {
            let message =
                format!("it is Released: claimRef names the deleted claim {namespace}/{name}");
            let finding = Finding::new(Code::VolumeReleased, message)
                .because(events::warnings(volume, cluster));
            Some(finding.remedy(release(volume)))
        }
        PersistentVolumePhase::Failed => Some(Finding::new(
            Code::ProvisioningFailed,
            format!("it has failed: {}", status.message()),
        )),
        _ => None,
    };

    let driver = unregistered(spec.csi().driver(), cluster);
    let finding =
        volume.finding(Code::NotReady, "is not usable").because(phase_problem).because(driver);
    let finding = finding.because(passed_over_volumes::of_volume(volume, cluster));
    let unavailable = copies::obstacle(volume, cluster).or_else(|| no_node(volume, cluster));
    finding.because(unavailable).if_caused()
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
    let terms: Vec<views::NodeSelectorTerm<'_>> =
        volume.as_volume().spec().node_affinity().required().node_selector_terms().collect();
    let first = terms.first()?;
    let nodes = cluster.listed(NODES, "")?;
    let fits = |term: NodeSelectorTerm| {
        nodes.iter().any(|node| term.matches(node.name(), |key| node.labels()[key].as_str()))
    };
    if terms.iter().filter_map(|term| NodeSelectorTerm::read(term.json())).any(fits) {
        return None;
    }

    let first = labels::term_selector(*first);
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
    let mut drivers = nodes.iter().flat_map(|node| node.as_csi_node().spec().drivers());
    (!drivers.any(|it| it.name() == driver)).then(|| {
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
    let provisioner = class.as_storage_class().provisioner();
    let is_immediate =
        class.as_storage_class().volume_binding_mode() != VolumeBindingMode::WaitForFirstConsumer;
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
        claim.as_claim().spec().storage_class_name().unwrap_or_default() == class.name()
            && claim.as_claim().status().phase() == PersistentVolumeClaimPhase::Pending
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
    let status = attachment.as_attachment().status();
    let error =
        non_empty(status.attach_error().message()).or(non_empty(status.detach_error().message()));
    if error.is_none() && attachment.as_attachment().status().attached() {
        return None;
    }

    let attacher = attachment.as_attachment().spec().attacher();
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
    let path = pod.as_pod().spec().volumes().find_map(|volume| {
        let (name, path) = host_path(pod, volume, cluster)?;
        let names_volume =
            [name, volume.name()].iter().any(|it| message.contains(&format!("volume {it:?}")));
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
    volume: Volume<'a>,
    cluster: &'a Snapshot,
) -> Option<(&'a str, &'a str)> {
    if let Some(path) = non_empty(volume.host_path().path()) {
        return Some((volume.name(), path));
    }

    let claim_name = volume.persistent_volume_claim().claim_name();
    let claim = cluster.find(CLAIMS, pod.namespace(), claim_name)?;
    let bound = cluster.find(VOLUMES, "", claim.as_claim().spec().volume_name())?;
    Some((bound.name(), non_empty(bound.as_volume().spec().host_path().path())?))
}
