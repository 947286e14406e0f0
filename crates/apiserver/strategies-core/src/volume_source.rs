//! Validation of the volume sources that Pods and PersistentVolumes share, mostly the old in-tree
//! plugins. knarr mounts few of them, but stores them as upstream does.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};

use crate::formats;
use crate::part::Part;

/// The object that has the volume source.
#[derive(Clone, Copy)]
pub(crate) enum Owner<'a> {
    /// A volume of a Pod.
    Pod,
    /// The PersistentVolume of this name.
    PersistentVolume(&'a str),
}

/// Fields that may not be empty.
const REQUIRED: [(&str, &[&str]); 16] = [
    ("awsElasticBlockStore", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("azureFile", &["secretName", "shareName"]),
    ("cephfs", &["monitors"]),
    ("cinder", &["volumeID"]),
    ("flexVolume", &["driver"]),
    ("gcePersistentDisk", &["pdName"]),
    ("gitRepo", &["repository"]),
    ("glusterfs", &["endpoints", "path"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("nfs", &["server", "path"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("rbd", &["monitors", "image"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("vsphereVolume", &["volumePath"]),
];
const HOST_PATH_TYPES: [&str; 8] = [
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
const MAX_DRIVER_NAME: usize = 63;
/// The maximum length of an iSCSI interface name, `NAME:PORTAL`.
const MAX_INTERFACE: usize = 64;
const LONG_INTERFACE: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 \
characters if iscsi.initiatorName is specified.";
const MAX_TENANT: usize = 64;

/// Validates the source `kind` of a Pod's volume or of a PersistentVolumeSpec.
pub(crate) fn validate(volume: &Part<'_>, kind: &str, owner: Owner<'_>, out: &mut Vec<Cause>) {
    let shown = if kind == "gcePersistentDisk" { "persistentDisk" } else { kind };
    let source = volume.get(kind).shown_at(volume.get(shown).path());
    let required = REQUIRED.iter().filter(|(it, _)| *it == kind).flat_map(|(_, fields)| *fields);
    for field in required {
        source.get(field).require(out);
    }

    match kind {
        "awsElasticBlockStore" | "gcePersistentDisk" => {
            validate_partition(&source.get("partition"), out)
        }
        "azureDisk" => validate_azure_disk(&source, out),
        "azureFile" if source.get("secretNamespace").is_set() => {
            source.get("secretNamespace").require(out);
        }
        "cinder" => validate_secret(&source.get("secretRef"), owner, out),
        "csi" => validate_csi(&source, owner, out),
        "fc" => validate_fibre_channel(&source, out),
        "flexVolume" => validate_flex_options(&source.get("options"), out),
        "flocker" => validate_flocker(&source, out),
        "gitRepo" => formats::validate_local_path(&source.get("directory"), out),
        "glusterfs" => validate_endpoints_namespace(&source.get("endpointsNamespace"), out),
        "hostPath" | "local" if source.get("path").require(out) => {
            formats::validate_no_backsteps(&source.get("path"), out);
            source.get("type").if_given_one_of(&HOST_PATH_TYPES, out);
        }
        "iscsi" => validate_iscsi(volume, owner, out),
        "nfs" if !source.get("path").text().starts_with('/') => {
            source.get("path").invalid("must be an absolute path", out);
        }
        "quobyte" => validate_quobyte(&source, out),
        "storageos" => {
            source.get("volumeName").require_valid(names::dns1123_label, out);
            source.get("volumeNamespace").validate_unless_empty(names::dns1123_label, out);
            validate_secret(&source.get("secretRef"), owner, out);
        }
        _ => {}
    }
}

fn validate_partition(number: &Part<'_>, out: &mut Vec<Cause>) {
    if number.int().is_some_and(|number| number != 0) {
        number.within(1, 255, out);
    }
}

fn validate_secret(reference: &Part<'_>, owner: Owner<'_>, out: &mut Vec<Cause>) {
    if reference.is_set() {
        reference.get("name").require(out);
        if let Owner::PersistentVolume(_) = owner {
            reference.get("namespace").require(out);
        }
    }
}

fn validate_azure_disk(source: &Part<'_>, out: &mut Vec<Cause>) {
    source.get("cachingMode").if_given_one_of(&["None", "ReadOnly", "ReadWrite"], out);
    let kind = source.get("kind");
    let uri = source.get("diskURI");
    kind.if_given_one_of(&["Dedicated", "Managed", "Shared"], out);

    let (prefix, form) = match kind.text() {
        "Managed" => (
            "/subscriptions/",
            "{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        _ => ("https://", "{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    if kind.is_set() && !uri.text().starts_with(prefix) {
        uri.not_supported(&[&format!("{prefix}{form}")], out);
    }
}

/// Validates a CSI driver name; upper case is allowed.
pub(crate) fn validate_driver_name(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.require(out) {
        part.at_most(MAX_DRIVER_NAME, out);
        if let Err(why) = names::dns1123_subdomain(&part.text().to_ascii_lowercase()) {
            part.invalid(&why, out);
        }
    }
}

fn validate_csi(source: &Part<'_>, owner: Owner<'_>, out: &mut Vec<Cause>) {
    validate_driver_name(&source.get("driver"), out);
    if let Owner::Pod = owner {
        let reference = source.get("nodePublishSecretRef");
        validate_secret(&reference, owner, out);
        let name = reference.get("name").shown_at(source.get("name").path());
        return name.validate_unless_empty(names::dns1123_subdomain, out);
    }

    source.get("volumeHandle").require(out);
    for call in ["controllerPublish", "controllerExpand", "nodePublish", "nodeExpand"] {
        let reference = source.get(&format!("{call}SecretRef"));
        if reference.is_set() {
            reference.get("name").require_valid(names::dns1123_subdomain, out);
            reference.get("namespace").require_valid(names::dns1123_label, out);
        }
    }
}

fn validate_fibre_channel(source: &Part<'_>, out: &mut Vec<Cause>) {
    let [targets, ids, lun] = ["targetWWNs", "wwids", "lun"].map(|name| source.get(name));
    if targets.is_empty() {
        if ids.is_empty() {
            targets.required("must specify either targetWWNs or wwids, but not both", out);
        }
        return;
    }

    if !ids.is_empty() {
        targets.invalid("targetWWNs and wwids can not be specified simultaneously", out);
    }
    match lun.is_set() {
        true => lun.within(0, 255, out),
        false => lun.required("lun is required if targetWWNs is specified", out),
    }
}

fn validate_flex_options(options: &Part<'_>, out: &mut Vec<Cause>) {
    for (key, option) in options.entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            let why = "kubernetes.io and k8s.io namespaces are reserved";
            option.invalid_as(&key.into(), why, out);
        }
    }
}

fn validate_flocker(source: &Part<'_>, out: &mut Vec<Cause>) {
    let name = source.get("datasetName");
    match (name.is_empty(), source.get("datasetUUID").is_empty()) {
        (true, true) => source.required("one of datasetName and datasetUUID is required", out),
        (false, false) => {
            let why = "datasetName and datasetUUID can not be specified simultaneously";
            source.invalid_as(&"resource".into(), why, out);
        }
        _ => {}
    }
    if name.text().contains('/') {
        name.invalid("must not contain '/'", out);
    }
}

fn validate_endpoints_namespace(namespace: &Part<'_>, out: &mut Vec<Cause>) {
    if namespace.is_set() && namespace.is_empty() {
        let why = "if the endpointnamespace is set, it must be a valid namespace name";
        namespace.invalid(why, out);
    }
    namespace.validate_unless_empty(names::dns1123_label, out);
}

fn validate_iscsi(volume: &Part<'_>, owner: Owner<'_>, out: &mut Vec<Cause>) {
    let source = volume.get("iscsi");
    let [portal, target, reference] =
        ["targetPortal", "iqn", "secretRef"].map(|name| source.get(name));
    let initiator = source.get("initiatorName").shown_at(source.get("initiatorname").path());

    let (name, reported_field) = match owner {
        Owner::Pod => (volume.get("name").text(), volume.get("name")),
        Owner::PersistentVolume(name) => (name, portal.shown_at(source.get("targetportal").path())),
    };
    let interface_length = name.len() + ":".len() + portal.text().len();
    if initiator.is_set() && interface_length > MAX_INTERFACE {
        reported_field.invalid(LONG_INTERFACE, out);
    }

    if !target.is_empty() {
        validate_iscsi_name(&target, owner, out);
    }
    source.get("lun").within(0, 255, out);

    let uses_chap = ["chapAuthDiscovery", "chapAuthSession"].map(|name| source.value[name] == true);
    if uses_chap.contains(&true) && !reference.is_set() {
        reference.required("", out);
    }
    if reference.is_set() && matches!(owner, Owner::PersistentVolume(_)) {
        reference.get("name").require(out);
    }

    if initiator.is_set() {
        validate_iscsi_name(&initiator, owner, out);
    }
}

/// Validates an iSCSI name, in one of the three formats of RFC 3720 and RFC 3980.
fn validate_iscsi_name(name: &Part<'_>, owner: Owner<'_>, out: &mut Vec<Cause>) {
    let text = name.text();
    let has_digits = |count: usize| {
        let digits = text.get("eui.".len()..).unwrap_or_default();
        digits.len() == count && digits.bytes().all(|b| b.is_ascii_alphanumeric())
    };

    let is_valid = match text.get(..3) {
        Some("iqn") => is_iqn(text),
        Some("eui") => has_digits(16),
        Some("naa") => has_digits(32),
        _ if matches!(owner, Owner::Pod) => {
            return name.invalid("must be valid format starting with iqn, eui, or naa", out);
        }
        _ => false,
    };
    if !is_valid {
        name.invalid("must be valid format", out);
    }
}

/// `iqn.YYYY-MM.AUTHORITY:NAME`
fn is_iqn(text: &str) -> bool {
    let parts = || {
        let (date, rest) = text.strip_prefix("iqn.")?.split_once('.')?;
        Some((date.split_once('-')?, rest.split_once(':')?))
    };
    let Some(((year, month), (authority, name))) = parts() else { return false };

    let consists_of =
        |text: &str, fits: fn(char) -> bool| !text.is_empty() && text.chars().all(fits);
    (year.len(), month.len()) == (4, 2)
        && [year, month].iter().all(|number| consists_of(number, |c| c.is_ascii_digit()))
        && consists_of(authority, |c| c.is_ascii_alphanumeric() || "-.".contains(c))
        && consists_of(name, |c| !c.is_ascii_whitespace() && !",;*&$|".contains(c))
}

fn validate_quobyte(source: &Part<'_>, out: &mut Vec<Cause>) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = source.get("registry");
    let tenant = source.get("tenant");

    let is_pair = |pair: &&str| {
        let host = pair.rsplit_once(':').map(|(host, _)| host);
        host.is_some_and(|host| !host.contains(':') || host.starts_with('[') && host.ends_with(']'))
    };

    if registry.is_empty() {
        registry.required(PAIRS, out);
    } else if tenant.text().len() > MAX_TENANT {
        tenant.required("must be a UUID and may not exceed a length of 64 characters", out);
    } else {
        let invalid_pairs = registry.text().split(',').filter(|pair| !is_pair(pair));
        invalid_pairs.for_each(|_| registry.invalid(PAIRS, out));
    }
    source.get("volume").require(out);
}
