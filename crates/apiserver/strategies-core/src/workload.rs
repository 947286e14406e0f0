//! Validation of Deployments, ReplicaSets, StatefulSets, DaemonSets and their Pod templates.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Cause, LabelSelector, names};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::metadata::validate_labels_and_annotations;
use knarr_apiserver_context_core::object::set;
use knarr_json_core::{Value, json};

use crate::formats::{percent, validate_count_or_percent};
use crate::part::Part;
use crate::persistent_volume::validate_claim_spec;
use crate::{pod, pod_spec};

/// The annotation with a DaemonSet's template generation.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub(crate) fn validate_deployment(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    spec.get("replicas").nonnegative(out);
    validate_selector_and_template(&spec, "ReplicaSet", out);
    validate_strategy(&spec.get("strategy"), out);

    let ready = spec.get("minReadySeconds");
    ready.nonnegative(out);
    spec.get("revisionHistoryLimit").nonnegative(out);

    let deadline = spec.get("progressDeadlineSeconds");
    deadline.nonnegative(out);
    if deadline.int().is_some_and(|deadline| deadline <= ready.int().unwrap_or_default()) {
        deadline.invalid("must be greater than minReadySeconds", out);
    }

    validate_selector_update(&spec, live, out);
}

pub(crate) fn validate_replica_set(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    spec.get("replicas").nonnegative(out);
    spec.get("minReadySeconds").nonnegative(out);
    validate_selector_and_template(&spec, "ReplicaSet", out);
    validate_selector_update(&spec, live, out);
}

fn validate_selector_update(spec: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    if let Some(live) = live {
        spec.get("selector").immutable(&live["spec"]["selector"], out);
    }
}

/// Validates a workload's selector and Pod template.
fn validate_selector_and_template(spec: &Part<'_>, workload_kind: &str, out: &mut Vec<Cause>) {
    let selector = spec.get("selector");
    let template = spec.get("template");
    let is_daemon_set = workload_kind == "DaemonSet";

    let causes_before = out.len();
    selector.label_selector(out);
    let is_selector_valid = out.len() == causes_before;

    let is_empty =
        selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty();
    let labels = template.get("metadata").get("labels");
    let matcher = if selector.is_set() { LabelSelector::from_object(selector.value) } else { None };
    let matches = matcher.is_some_and(|matcher| matcher.matches(labels.value));

    // A DaemonSet reports the mismatch before an empty selector; the other kinds, after it.
    let mut mismatch = Vec::new();
    if is_selector_valid && !matches {
        labels.invalid("`selector` does not match template `labels`", &mut mismatch);
    }
    if is_daemon_set {
        out.append(&mut mismatch);
    }
    if !selector.is_set() && !is_daemon_set {
        selector.required("", out);
    } else if selector.is_set() && is_empty {
        let kind = if workload_kind == "ReplicaSet" { "Deployment" } else { workload_kind };
        selector.invalid(&format!("empty selector is invalid for {}", kind.to_lowercase()), out);
    }
    out.append(&mut mismatch);

    if !is_selector_valid && !is_daemon_set {
        let detail = if workload_kind == "ReplicaSet" { "invalid label selector" } else { "" };
        selector.invalid_struct(&selector.go_selector(), detail, out);
    } else {
        validate_pod_template(&template, out);
    }

    if is_selector_valid || workload_kind != "ReplicaSet" {
        validate_long_running_pod(&template.get("spec"), workload_kind, out);
    }
}

/// Requires `restartPolicy: Always` and forbids `activeDeadlineSeconds` in a workload's Pods.
fn validate_long_running_pod(pod: &Part<'_>, maker: &str, out: &mut Vec<Cause>) {
    if pod.get("restartPolicy").text() != "Always" {
        pod.get("restartPolicy").not_supported(&["Always"], out);
    }
    if pod.get("activeDeadlineSeconds").is_set() {
        let why = format!("activeDeadlineSeconds in {maker} is not Supported");
        pod.get("activeDeadlineSeconds").forbidden(&why, out);
    }
}

pub(crate) fn validate_replication_controller(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let selector = spec.get("selector");
    let template = spec.get("template");

    spec.get("minReadySeconds").nonnegative(out);
    selector.require(out);
    spec.get("replicas").nonnegative(out);
    if !template.is_set() {
        return template.required("", out);
    }

    let labels = template.get("metadata").get("labels");
    if selector.entries().any(|(key, value)| labels.value[key] != *value.value) {
        labels.invalid("`selector` does not match template `labels`", out);
    }

    validate_pod_template(&template, out);
    validate_long_running_pod(&template.get("spec"), "ReplicationController", out);
}

pub(crate) fn validate_controller_revision(
    tree: &Value,
    live: Option<&Value>,
    out: &mut Vec<Cause>,
) {
    let root = Part::root(tree);
    let data = root.get("data");
    match data.value {
        Value::Null => data.required("data is mandatory", out),
        Value::Object(_) => {}
        _ => data.required("data must be a valid JSON object", out),
    }
    root.get("revision").nonnegative(out);
    if let Some(live) = live {
        data.immutable(&live["data"], out);
    }
}

pub(crate) fn validate_pod_template(template: &Part<'_>, out: &mut Vec<Cause>) {
    validate_labels_and_annotations(template.get("metadata").value, &template.path(), out);
    let spec = template.get("spec");
    let annotations = template.get("metadata").get("annotations");
    pod::validate_annotations(
        &annotations.shown_at(template.get("annotations").path()),
        &spec,
        out,
    );
    pod_spec::validate(&spec, out);
    if !spec.get("ephemeralContainers").is_empty() {
        let why = "ephemeral containers not allowed in pod template";
        spec.get("ephemeralContainers").forbidden(why, out);
    }
}

fn validate_strategy(strategy: &Part<'_>, out: &mut Vec<Cause>) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "Recreate" if rolling.is_set() => {
            rolling.forbidden("may not be specified when strategy `type` is 'Recreate'", out);
        }
        "Recreate" => {}
        "RollingUpdate" if !rolling.is_set() => {
            rolling.required("this should be defaulted and never be nil", out);
        }
        "RollingUpdate" => validate_rolling_update(&rolling, out),
        _ => report_unknown_strategy(strategy, &["Recreate", "RollingUpdate"], out),
    }
}

fn report_unknown_strategy(strategy: &Part<'_>, known: &[&str], out: &mut Vec<Cause>) {
    strategy.unsupported_struct(&go_strategy(strategy), known, out);
}

/// Formats a strategy that has only a type, as Go does.
fn go_strategy(strategy: &Part<'_>) -> String {
    format!("{{\"Type\":{:?},\"RollingUpdate\":null}}", strategy.get("type").text())
}

fn validate_rolling_update(rolling: &Part<'_>, out: &mut Vec<Cause>) {
    let unavailable = rolling.get("maxUnavailable");
    let surge = rolling.get("maxSurge");
    validate_count_or_percent(&unavailable, out);
    validate_count_or_percent(&surge, out);
    if amount(&unavailable) == 0 && amount(&surge) == 0 {
        unavailable.invalid("may not be 0 when `maxSurge` is 0", out);
    }
    if percent(unavailable.text()).is_some_and(|share| share > 100) {
        unavailable.invalid("must not be greater than 100%", out);
    }
}

/// An integer or a percentage.
fn amount(part: &Part<'_>) -> i64 {
    part.int().or_else(|| percent(part.text())).unwrap_or(0)
}

/// Updates a DaemonSet's template generation.
pub(crate) fn count_templates(tree: &mut Value, live: Option<&Value>) {
    let number = |tree: &Value| {
        tree["metadata"]["annotations"][TEMPLATE_GENERATION].as_str().and_then(|n| n.parse().ok())
    };
    let number: i64 = match live {
        None => number(tree).unwrap_or(0).max(1),
        Some(live) => {
            let changed = live["spec"]["template"] != tree["spec"]["template"];
            number(live).unwrap_or(1) + i64::from(changed)
        }
    };
    set(tree, &["metadata", "annotations", TEMPLATE_GENERATION], number.to_string().into());
}

pub(crate) fn validate_daemon_set(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    validate_selector_and_template(&spec, "DaemonSet", out);
    spec.get("minReadySeconds").nonnegative(out);
    spec.get("revisionHistoryLimit").nonnegative(out);
    let strategy = spec.get("updateStrategy");
    match strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" => validate_surge_or_unavailable(&strategy.get("rollingUpdate"), out),
        _ => report_unknown_strategy(&strategy, &["RollingUpdate", "OnDelete"], out),
    }
    validate_selector_update(&spec, live, out);
}

/// Exactly one of `maxUnavailable` and `maxSurge` must be non-zero.
fn validate_surge_or_unavailable(rolling: &Part<'_>, out: &mut Vec<Cause>) {
    let unavailable = rolling.get("maxUnavailable");
    let surge = rolling.get("maxSurge");
    for part in [&unavailable, &surge] {
        validate_count_or_percent(part, out);
        if percent(part.text()).is_some_and(|share| share > 100) {
            part.invalid("must not be greater than 100%", out);
        }
    }

    match (amount(&unavailable), amount(&surge)) {
        (0, 0) => unavailable.required("cannot be 0 when maxSurge is 0", out),
        (0, _) | (_, 0) => {}
        _ => surge.invalid("may not be set when maxUnavailable is non-zero", out),
    }
}

pub(crate) fn validate_stateful_set(
    attributes: &Attributes<'_>,
    tree: &Value,
    out: &mut Vec<Cause>,
) {
    let spec = Part::root(tree).get("spec");
    let live = attributes.old;
    if spec.get("revisionHistoryLimit").int().is_some_and(|limit| limit < 0) {
        let detail = "spec.revisionHistoryLimit: a negative value retains all historical \
                      revisions; a value >= 0 is recommended";
        attributes.warn(detail.into());
    }

    let policy = spec.get("podManagementPolicy");
    if !["OrderedReady", "Parallel"].contains(&policy.text()) {
        policy.invalid("must be 'OrderedReady' or 'Parallel'", out);
    }

    validate_stateful_set_strategy(&spec.get("updateStrategy"), out);

    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        if retention.is_set() {
            retention.get(field).one_of(&["Retain", "Delete"], out);
        }
    }
    for claim in spec.get("volumeClaimTemplates").items() {
        validate_claim_spec(&claim.get("spec"), out);
    }

    for number in ["replicas", "minReadySeconds"] {
        spec.get(number).nonnegative(out);
    }
    spec.get("ordinals").get("start").nonnegative(out);
    if live.is_none() {
        spec.get("serviceName").validate_unless_empty(names::dns1123_label, out);
    }

    let per_pod = with_per_pod_fields(tree);
    validate_selector_and_template(&Part::root(&per_pod).get("spec"), "StatefulSet", out);
    if let Some(live) = live {
        validate_stateful_set_update(&spec, &live["spec"], out);
    }
}

fn validate_stateful_set_strategy(strategy: &Part<'_>, out: &mut Vec<Cause>) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "OnDelete" if rolling.is_set() => {
            let [partition, unavailable] =
                ["partition", "maxUnavailable"].map(|name| rolling.get(name).value);
            let shown = format!("{{\"Partition\":{partition},\"MaxUnavailable\":{unavailable}}}");
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            rolling.invalid_struct(&shown, detail, out);
        }
        "OnDelete" => {}
        "RollingUpdate" => validate_stateful_set_rolling_update(&rolling, out),
        _ => {
            let detail = "must be 'RollingUpdate' or 'OnDelete'";
            strategy.invalid_struct(&go_strategy(strategy), detail, out);
        }
    }
}

fn validate_stateful_set_rolling_update(rolling: &Part<'_>, out: &mut Vec<Cause>) {
    rolling.get("partition").nonnegative(out);
    let unavailable = rolling.get("maxUnavailable");
    if unavailable.value.is_null() {
        return;
    }
    validate_count_or_percent(&unavailable, out);
    if amount(&unavailable) == 0 {
        unavailable.invalid("cannot be 0", out);
    }
    if percent(unavailable.text()).is_some_and(|share| share > 100) {
        unavailable.invalid("must not be greater than 100%", out);
    }
}

/// A copy of a StatefulSet whose template is as the controller makes it for each Pod: with a volume
/// per claim template, and without `hostname` and `subdomain`.
fn with_per_pod_fields(tree: &Value) -> Value {
    let mut tree = tree.clone();
    let mut seen = BTreeSet::new();
    let claims: Vec<Value> = Part::root(&tree)
        .get("spec")
        .get("volumeClaimTemplates")
        .items()
        .map(|claim| claim.get("metadata").get("name").text())
        .filter(|name| seen.insert(*name))
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
        .collect();

    let pod = &mut tree["spec"]["template"]["spec"];
    for field in ["hostname", "subdomain"] {
        knarr_apiserver_context_core::object::remove(pod, &[field]);
    }

    let declared = pod["volumes"].as_array().cloned().unwrap_or_default();
    let declared = declared
        .into_iter()
        .filter(|volume| !claims.iter().any(|claim| claim["name"] == volume["name"]));
    let volumes: Vec<Value> = declared.chain(claims.iter().cloned()).collect();
    if !volumes.is_empty() {
        pod["volumes"] = volumes.into();
    }
    tree
}

fn validate_stateful_set_update(spec: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    const CHANGEABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];

    let immutable_fields = |tree: &Value| {
        let mut tree = tree.clone();
        for field in CHANGEABLE {
            knarr_apiserver_context_core::object::remove(&mut tree, &[field]);
        }
        tree
    };

    if immutable_fields(spec.value) != immutable_fields(live) {
        let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', \
                      'template', 'updateStrategy', 'revisionHistoryLimit', \
                      'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
        spec.forbidden(detail, out);
    }
}
