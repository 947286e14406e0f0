//! PersistentVolumes, claims, their classes, and CSINodes.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{elements, items, text};
use knarr_json_core::Value;

use crate::Outcome;
use crate::fields::{is_set, name, namespace, or, string, strings};
use crate::page::{ANNOTATIONS, CREATED, NAME, NAMESPACE, Page, Table};
use crate::request::Collection;
use crate::volumes::{self, Scope};

const FINALIZERS: &str = "Finalizers:\t{metadata.finalizers:list}";
const VOLUME: &str = "Volume:\t{spec.volumeName@PersistentVolume}";
const VOLUME_MODE: &str = "?VolumeMode:\t{spec.volumeMode}";
const PARAMETERS: &str = "Parameters:\t{parameters:labels}";

const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const DEFAULT_CLASS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

const CLAIM_CONDITIONS: Table = Table {
    head: &[
        "Conditions:",
        "  Type\tStatus\tLastProbeTime\tLastTransitionTime\tReason\tMessage",
        "  ----\t------\t-----------------\t------------------\t------\t-------",
    ],
    row: "  {type} \t{status} \t{lastProbeTime:date} \t{lastTransitionTime:date} \t{reason} \
          \t{message}",
};

pub(crate) fn class_line(page: &Page<'_>, object: &Value) -> String {
    let annotated = object["metadata"]["annotations"][BETA_CLASS].as_str();
    let class = annotated.unwrap_or(text(object, "/spec/storageClassName"));
    page.mention("storage.k8s.io/StorageClass", class);
    format!("StorageClass:\t{class}")
}

fn status_template(object: &Value) -> &'static str {
    if is_set(&object["metadata"]["deletionTimestamp"]) {
        "Status:\tTerminating (lasts {metadata.deletionTimestamp:age})"
    } else {
        "Status:\t{status.phase}"
    }
}

pub(crate) fn volume(page: &mut Page<'_>, volume: &Value) -> Outcome {
    let spec = &volume["spec"];
    page.header(volume, &[NAME]);
    page.lines(volume, &[FINALIZERS]);
    page.line(class_line(page, volume));

    let claim = match spec["claimRef"] {
        Value::Null => "Claim:\t",
        _ => "Claim:\t{spec.claimRef.namespace}/{spec.claimRef.name@PersistentVolumeClaim}",
    };
    page.lines(
        volume,
        &[
            status_template(volume),
            claim,
            "Reclaim Policy:\t{spec.persistentVolumeReclaimPolicy}",
            "Access Modes:\t{spec.accessModes:modes}",
            VOLUME_MODE,
            "Capacity:\t{spec.capacity.storage|0}",
        ],
    );

    let required = &spec["nodeAffinity"]["required"];
    if required.is_null() {
        page.line("Node Affinity:\t<none>");
    } else {
        let selector_terms = &required["nodeSelectorTerms"];
        page.line("Node Affinity:\t");
        page.line(if is_set(selector_terms) {
            "  Required Terms:\t"
        } else {
            "  Required Terms:\t<none>"
        });
        terms(page, "    ", selector_terms, "matchExpressions");
    }

    page.lines(volume, &["Message:\t{status.message}", "Source:"]);
    volumes::write_source(page, spec, Scope::PersistentVolume);
    Ok(())
}

/// Node selector terms, or topology terms, whose expressions have no operator.
fn terms(page: &mut Page<'_>, indent: &str, terms: &Value, field: &str) {
    for (at, term) in elements(terms).enumerate() {
        let expressions = elements(&term[field]).map(|expression| {
            let operator = or(text(expression, "/operator"), "in").to_lowercase();
            let start = format!("{} {operator}", text(expression, "/key"));
            let values = strings(&expression["values"]);
            if values.is_empty() { start } else { format!("{start} [{}]", values.join(", ")) }
        });
        page.entries(&format!("{indent}Term {at}"), expressions);
    }
}

pub(crate) fn claim(page: &mut Page<'_>, claim: &Value) -> Outcome {
    let pods = page.list(Collection::new("v1", "pods", namespace(claim)).all())?;

    page.lines(claim, &[NAME, NAMESPACE]);
    page.line(class_line(page, claim));
    page.header(claim, &[status_template(claim), VOLUME]);
    page.lines(claim, &[FINALIZERS]);
    claim_details(page, claim);

    let mut users: Vec<&str> = Vec::new();
    for pod in elements(pods) {
        users.extend(core::iter::repeat_n(name(pod), uses(pod, claim)));
    }
    users.sort_unstable();
    users.iter().enumerate().for_each(|(index, name)| page.mention_below(index, "Pod", name));
    page.entries("Used By", users);

    page.table(&claim["status"]["conditions"], &CLAIM_CONDITIONS);
    Ok(())
}

/// How often a Pod is listed: once per volume that uses the claim, or once if it owns the claim.
fn uses(pod: &Value, claim: &Value) -> usize {
    let claims = items(pod, "/spec/volumes").map(|volume| &volume["persistentVolumeClaim"]);
    let mounted = claims.filter(|source| source["claimName"] == name(claim)).count();
    let mut owners = items(claim, "/metadata/ownerReferences");
    let owns = owners.any(|owner| owner["kind"] == "Pod" && owner["uid"] == pod["metadata"]["uid"]);
    mounted.max(usize::from(owns))
}

/// The claim of an ephemeral volume.
pub(crate) fn claim_template(page: &mut Page<'_>, claim: &Value) {
    page.line(class_line(page, claim));
    page.header(claim, &[VOLUME]);
    claim_details(page, claim);
}

fn claim_details(page: &mut Page<'_>, claim: &Value) {
    if is_set(&claim["spec"]["volumeName"]) {
        let bound = ["Capacity:\t{capacity.storage|0}", "Access Modes:\t{accessModes:modes}"];
        page.lines(&claim["status"], &bound);
    } else {
        page.lines(claim, &["Capacity:\t", "Access Modes:\t"]);
    }
    page.lines(claim, &[VOLUME_MODE]);
    page.reference("DataSource:", &claim["spec"]["dataSource"]);
}

pub(crate) fn storage_class(page: &mut Page<'_>, class: &Value) -> Outcome {
    let annotations = &class["metadata"]["annotations"];
    let is_default = DEFAULT_CLASS.into_iter().any(|key| string(&annotations[key]) == "true");

    page.lines(
        class,
        &[
            NAME,
            if is_default { "IsDefaultClass:\tYes" } else { "IsDefaultClass:\tNo" },
            ANNOTATIONS,
            "Provisioner:\t{provisioner}",
            PARAMETERS,
            "AllowVolumeExpansion:\t{allowVolumeExpansion:title|<unset>}",
            if is_set(&class["mountOptions"]) { "MountOptions:" } else { "MountOptions:\t<none>" },
        ],
    );
    page.each(&class["mountOptions"], &["  {}"]);
    page.lines(
        class,
        &["?ReclaimPolicy:\t{reclaimPolicy}", "?VolumeBindingMode:\t{volumeBindingMode}"],
    );

    if is_set(&class["allowedTopologies"]) {
        page.line("AllowedTopologies:\t");
        terms(page, "  ", &class["allowedTopologies"], "matchLabelExpressions");
    }
    Ok(())
}

pub(crate) fn attributes_class(page: &mut Page<'_>, class: &Value) -> Outcome {
    page.lines(class, &[NAME, ANNOTATIONS, "DriverName:\t{driverName}", PARAMETERS]);
    Ok(())
}

pub(crate) fn csi_node(page: &mut Page<'_>, node: &Value) -> Outcome {
    let drivers = &node["spec"]["drivers"];
    page.header(node, &[NAME]);
    page.lines(node, &[CREATED, "Spec:"]);

    if is_set(drivers) {
        page.line("  Drivers:");
    }
    page.each(
        drivers,
        &[
            "    {name}:",
            "      Node ID:\t{nodeID}",
            "?      Allocatables:\n        Count:\t{allocatable.count}",
            "?      Topology Keys:\t{topologyKeys:list}",
        ],
    );
    Ok(())
}
