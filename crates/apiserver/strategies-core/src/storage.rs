//! Validation of storage.k8s.io: classes, CSIDrivers, CSINodes, VolumeAttachments and capacities.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_apiserver_context_core::{Attributes, authz};
use knarr_json_core::Value;
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;

use crate::part::Part;
use crate::volume_source::validate_driver_name;
use crate::{formats, persistent_volume};

const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_SIZE: usize = 256 * 1024;
const MAX_NODE_ID: usize = 256;
const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_TOKEN_SECONDS: i64 = 1 << 32;

pub(crate) fn validate_class(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    if let Some(live) = live {
        for field in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
            if field != "provisioner" || !replaces_built_in_class(tree, live) {
                root.get(field).immutable(&live[field], out);
            }
        }
        return;
    }

    validate_provisioner(&root.get("provisioner"), out);
    validate_parameters(&root.get("parameters"), out);
    let reclaim_policy = root.get("reclaimPolicy");
    if !reclaim_policy.is_empty() {
        reclaim_policy.if_given_one_of(&["Delete", "Retain"], out);
    }
    root.get("volumeBindingMode").if_given_one_of(&["Immediate", "WaitForFirstConsumer"], out);

    let mut seen = BTreeSet::new();
    for term in root.get("allowedTopologies").items() {
        validate_topology(&term, out);
        let expressions = term.get("matchLabelExpressions");
        let selected = expressions.items().map(|expression| {
            (expression.get("key").text(), BTreeSet::from_iter(expression.get("values").texts()))
        });
        if !seen.insert(selected.collect::<BTreeSet<_>>()) && !expressions.is_empty() {
            expressions.duplicate(&"".into(), out);
        }
    }
}

/// Whether Rancher's local-path-provisioner takes its class name back. Existing volumes are not
/// affected, because each names its provisioner.
fn replaces_built_in_class(tree: &Value, live: &Value) -> bool {
    live["metadata"]["name"] == "local-path"
        && live["provisioner"] == LOCAL_PATH_PROVISIONER
        && tree["provisioner"] == "rancher.io/local-path"
}

/// Validates a provisioner name; upper case is allowed.
fn validate_provisioner(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.require(out)
        && let Err(why) = names::qualified_name(&part.text().to_ascii_lowercase())
    {
        part.invalid(&why, out);
    }
}

fn validate_parameters(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.entries().count() > MAX_PARAMETERS {
        return part.too_long(MAX_PARAMETERS, out);
    }
    if part.entries().any(|(key, _)| key.is_empty()) {
        part.invalid_as(&"".into(), "field can not be empty.", out);
    }
    let size = part.entries().map(|(key, value)| key.len() + value.text().len()).sum::<usize>();
    if size > MAX_PARAMETERS_SIZE {
        part.too_long(MAX_PARAMETERS_SIZE, out);
    }
}

fn validate_topology(term: &Part<'_>, out: &mut Vec<Cause>) {
    let expressions = term.get("matchLabelExpressions");
    if expressions.is_empty() {
        expressions.duplicate(&"".into(), out);
    }

    let mut keys = BTreeSet::new();
    for expression in expressions.items() {
        let key = expression.get("key");
        let values = expression.get("values");

        values.require(out);
        let mut seen = BTreeSet::new();
        for value in values.items().filter(|value| !seen.insert(value.text())) {
            value.duplicate(value.value, out);
        }

        key.validate_with(names::qualified_name, out);
        if !keys.insert(key.text()) {
            key.duplicate(key.value, out);
        }
    }
}

pub(crate) fn validate_attributes_class(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    for field in ["driverName", "parameters"] {
        if live.is_some_and(|live| live[field] != tree[field]) {
            root.get(field).forbidden(&format!("updates to {field} are forbidden."), out);
        }
    }
    validate_provisioner(&root.get("driverName"), out);
    validate_parameters(&root.get("parameters"), out);
    if root.get("parameters").is_empty() {
        root.get("parameters").required("must contain at least one key/value pair", out);
    }
}

pub(crate) fn validate_driver(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let policy = spec.get("fsGroupPolicy");
    let policies = ["File", "None", "ReadWriteOnceWithFSType"];
    if policy.is_set() && !policies.contains(&policy.text()) {
        policy.not_supported(&policies, out);
    }

    validate_token_requests(&spec, out);

    let modes = spec.get("volumeLifecycleModes");
    let allowed = ["Persistent", "Ephemeral"];
    for mode in modes.items().filter(|mode| !allowed.contains(&mode.text())) {
        mode.shown_at(modes.path()).not_supported(&allowed, out);
    }

    let in_secrets = spec.get("serviceAccountTokenInSecrets");
    if in_secrets.is_set() && spec.get("tokenRequests").is_empty() {
        let detail = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
        in_secrets.invalid(detail, out);
    }

    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < 10) {
        period.invalid("must be greater than or equal to 10 seconds", out);
    }

    if let Some(live) = live {
        let attach = spec.get("attachRequired").shown_at("spec.attachedRequired".into());
        attach.immutable(&live["spec"]["attachRequired"], out);
        modes.immutable(&live["spec"]["volumeLifecycleModes"], out);
    }
}

fn validate_token_requests(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let mut audiences = BTreeSet::new();
    for request in spec.get("tokenRequests").items() {
        let audience = request.get("audience");
        let seconds = request.get("expirationSeconds");
        if !audiences.insert(audience.text()) {
            audience.duplicate(&audience.text().into(), out);
            continue;
        }
        match seconds.int() {
            Some(..MIN_TOKEN_SECONDS) => {
                seconds.invalid("may not specify a duration less than 10 minutes", out);
            }
            Some(count) if count > MAX_TOKEN_SECONDS => {
                seconds.invalid("may not specify a duration larger than 2^32 seconds", out);
            }
            _ => {}
        }
    }
}

pub(crate) fn validate_node(attributes: &Attributes<'_>, tree: &Value, out: &mut Vec<Cause>) {
    let drivers = Part::root(tree).get("spec").get("drivers");
    // Nodes are exempt: when a driver registers again, knarr's kubelet replaces its entry in one
    // write.
    if let Some(live) = attributes.old
        && authz::node_of(attributes.user).is_none()
    {
        validate_driver_updates(&drivers, &live["spec"]["drivers"], out);
    }

    let mut names = BTreeSet::new();
    for driver in drivers.items() {
        let name = driver.get("name");
        validate_driver_name(&name, out);

        let id = driver.get("nodeID");
        if id.require(out) && id.text().len() > MAX_NODE_ID {
            id.invalid(&format!("must be {MAX_NODE_ID} characters or less"), out);
        }
        driver.get("allocatable").get("count").nonnegative(out);
        if !names.insert(name.text()) {
            name.duplicate(name.value, out);
        }

        let mut keys = BTreeSet::new();
        for key in driver.get("topologyKeys").items().map(|key| key.shown_at(driver.path())) {
            if !keys.insert(key.text()) {
                key.duplicate(key.value, out);
            }
            key.validate_with(names::qualified_name, out);
        }
    }
}

/// Allows only `allocatable` to change in a driver that stays registered.
fn validate_driver_updates(drivers: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    for old in Part::root(live).items() {
        let new = drivers.items().find(|new| new.value["name"] == old.value["name"]);
        let identity = |driver: &Part<'_>| {
            (driver.value["nodeID"].clone(), driver.get("topologyKeys").texts())
        };

        if let Some(new) = new.filter(|new| identity(new) != identity(&old)) {
            let shown = new.go_struct(&[
                ("Name", "name"),
                ("NodeID", "nodeID"),
                ("TopologyKeys", "topologyKeys"),
                ("Allocatable", ""),
            ]);
            drivers.invalid_struct(&shown, "field is immutable", out);
        }
    }
}

pub(crate) fn validate_attachment(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    validate_driver_name(&spec.get("attacher"), out);

    let source = spec.get("source");
    let inline = source.get("inlineVolumeSpec");
    let volume = source.get("persistentVolumeName");
    let detail = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (inline.is_set(), volume.is_set()) {
        (false, false) => source.required(detail, out),
        (true, true) => source.forbidden(detail, out),
        (false, true) if volume.is_empty() => {
            volume.required("must specify non empty persistentVolumeName", out);
        }
        (false, true) => volume.validate_with(names::dns1123_subdomain, out),
        (true, false) => persistent_volume::validate_inline_spec(&inline, out),
    }

    spec.get("nodeName").validate_with(names::dns1123_subdomain, out);
    if live.is_some_and(|live| live["spec"] != *spec.value) {
        let source = source.go_struct(&[
            ("PersistentVolumeName", "persistentVolumeName"),
            ("InlineVolumeSpec", "inlineVolumeSpec"),
        ]);
        let [attacher, node] = ["attacher", "nodeName"].map(|name| spec.get(name).value);
        let shown = format!("{{\"Attacher\":{attacher},\"Source\":{source},\"NodeName\":{node}}}");
        spec.invalid_struct(&shown, "field is immutable", out);
    }
}

pub(crate) fn validate_capacity(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    if let Some(live) = live {
        for field in ["nodeTopology", "storageClassName"] {
            root.get(field).immutable(&live[field], out);
        }
        return;
    }

    root.get("nodeTopology").label_selector(out);
    root.get("storageClassName").validate_with(names::dns1123_subdomain, out);
    let capacity = root.get("capacity");
    if formats::quantity(capacity.value).is_some_and(|amount| amount.signum() < 0) {
        capacity.invalid("must be greater than or equal to 0", out);
    }
}
