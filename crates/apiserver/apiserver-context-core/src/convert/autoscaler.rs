//! Conversion of autoscaling/v1 HorizontalPodAutoscalers, whose only metric is CPU utilization.
//! Everything else round-trips through annotations, so a v1 write does not lose it.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Map, Str, Value, json};

use crate::object::{remove, set};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

/// The default CPU utilization target.
const DEFAULT_PERCENTAGE: i64 = 80;

/// Each metric source's v2 fields, and their names in the v1 annotations. `*` stands for `target`
/// in the spec and `current` in the status. A suffix such as `:current` marks a field that is
/// always present on that side.
const SOURCES: [(&str, &str, &str); 5] = [
    (
        "Resource",
        "resource",
        "name=name *.averageUtilization=*AverageUtilization *.averageValue=*AverageValue:current",
    ),
    (
        "ContainerResource",
        "containerResource",
        "name=name container=container *.averageUtilization=*AverageUtilization \
         *.averageValue=*AverageValue:current",
    ),
    (
        "Pods",
        "pods",
        "metric.name=metricName metric.selector=selector \
         *.averageValue=*AverageValue:target:current",
    ),
    (
        "Object",
        "object",
        "describedObject=target metric.name=metricName metric.selector=selector \
         *.value=*Value:target:current *.averageValue=averageValue",
    ),
    (
        "External",
        "external",
        "metric.name=metricName metric.selector=metricSelector *.value=*Value:current \
         *.averageValue=*AverageValue",
    ),
];

#[derive(Clone, Copy)]
enum Side {
    Spec,
    Status,
}

impl Side {
    fn word(self) -> &'static str {
        match self {
            Self::Spec => "target",
            Self::Status => "current",
        }
    }

    /// Each field's path in v2, its name in v1, and whether it is always present.
    fn fields(self, source: &str) -> impl Iterator<Item = (Vec<String>, String, bool)> {
        let fields = SOURCES.iter().filter(move |(_, field, _)| *field == source);
        fields.flat_map(|(.., fields)| fields.split_whitespace()).filter_map(move |field| {
            let mut marks = field.split(':');
            let (path, name) = marks.next()?.split_once('=')?;
            let named = |text: &str| text.replace('*', self.word());
            let always = marks.any(|mark| mark == self.word());
            Some((named(path).split('.').map(str::to_owned).collect(), named(name), always))
        })
    }

    fn metric_to_v1(self, metric: &Value) -> Value {
        let mut out = json!({"type": metric["type"]});
        for (_, source, _) in SOURCES.iter().filter(|(_, source, _)| !metric[source].is_null()) {
            for (path, name, always) in self.fields(source) {
                let value = path.iter().fold(&metric[source], |at, step| &at[step]);
                if always || !value.is_null() {
                    out[source][&name] = if value.is_null() { "0".into() } else { value.clone() };
                }
            }
        }
        out
    }

    fn metric_to_v2(self, metric: &Value) -> Value {
        let mut out = json!({"type": metric["type"]});
        for (_, source, _) in SOURCES.iter().filter(|(_, source, _)| !metric[source].is_null()) {
            let averages = ["averageValue", "currentAverageValue", "targetAverageValue"];
            let has_average = averages.iter().any(|name| metric[source].get(name).is_some());
            for (path, name, _) in self.fields(source) {
                let value = &metric[source][&name];
                // v1 requires the plain value, which is zero if the average is meant.
                let is_placeholder = has_average && *value == "0";
                if !value.is_null() && !is_placeholder {
                    let path: Vec<&str> = path.iter().map(String::as_str).collect();
                    set(&mut out[source], &path, value.clone());
                }
            }

            if let Self::Spec = self {
                let target_type = target_type(source, &out[source]["target"]);
                out[source]["target"]["type"] = target_type.into();
            }
        }
        out
    }
}

/// Infers the `type` of a v2 metric target from the fields that are set.
fn target_type(source: &str, target: &Value) -> &'static str {
    let has = |field: &str| !target[field].is_null();
    let is_object_average = source == "object" && has("averageValue");

    if has("averageUtilization") {
        "Utilization"
    } else if has("value") && !is_object_average {
        "Value"
    } else {
        "AverageValue"
    }
}

/// The CPU utilization in an entry of `metrics` or `currentMetrics`.
fn percentage(metric: &Value, side: Side) -> Option<&Value> {
    let resource = Some(&metric["resource"]).filter(|resource| resource["name"] == "cpu")?;
    resource.get(side.word())?.get("averageUtilization").filter(|percent| !percent.is_null())
}

fn cpu(percent: &Value, side: Side) -> Value {
    let mut cpu = json!({"type": "Resource",
        "resource": {"name": "cpu", side.word(): {"averageUtilization": percent}}});
    if let Side::Spec = side {
        cpu["resource"]["target"]["type"] = "Utilization".into();
    }
    cpu
}

fn items(value: Option<Value>) -> Vec<Value> {
    match value {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// Converts keys between Go's and JSON's case by changing their first letter.
fn renamed(value: &Value, letter: fn(&char) -> char) -> Value {
    let name = |name: &str| {
        let mut letters = name.chars();
        letters.next().as_ref().map(letter).into_iter().chain(letters).collect::<Str>()
    };
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !value.is_null());
            Value::Object(fields.map(|(key, v)| (name(key), renamed(v, letter))).collect())
        }
        Value::Array(items) => items.iter().map(|item| renamed(item, letter)).collect(),
        other => other.clone(),
    }
}

/// Turns autoscaling/v1 into autoscaling/v2.
pub(super) fn to_stored(tree: &mut Value) {
    let annotated_metrics = take_json_annotation(tree, METRICS);
    let behavior = take_json_annotation(tree, BEHAVIOR);
    let annotated_current = take_json_annotation(tree, CURRENT_METRICS);
    let conditions = take_json_annotation(tree, CONDITIONS);
    forget_empty_annotations(tree);

    let mut metrics: Vec<Value> =
        items(annotated_metrics).iter().map(|m| Side::Spec.metric_to_v2(m)).collect();
    match remove(tree, &["spec", "targetCPUUtilizationPercentage"]) {
        Some(percent) if !percent.is_null() => metrics.push(cpu(&percent, Side::Spec)),
        _ if metrics.is_empty() => metrics.push(cpu(&DEFAULT_PERCENTAGE.into(), Side::Spec)),
        _ => {}
    }
    set(tree, &["spec", "metrics"], metrics.into());

    let behavior = behavior.map(|behavior| renamed(&behavior, char::to_ascii_lowercase));
    if let Some(behavior) = behavior.filter(|b| b.as_object().is_some_and(|b| !b.is_empty())) {
        set(tree, &["spec", "behavior"], behavior);
    }

    let current_cpu = remove(tree, &["status", "currentCPUUtilizationPercentage"]);
    let current: Vec<Value> = match annotated_current {
        Some(current) => {
            items(Some(current)).iter().map(|m| Side::Status.metric_to_v2(m)).collect()
        }
        None => current_cpu.iter().map(|percent| cpu(percent, Side::Status)).collect(),
    };
    if !current.is_empty() {
        set(tree, &["status", "currentMetrics"], current.into());
    }
    if let Some(conditions) = conditions {
        set(tree, &["status", "conditions"], conditions);
    }
}

fn take_json_annotation(tree: &mut Value, name: &str) -> Option<Value> {
    let text = remove(tree, &["metadata", "annotations", name])?;
    serde_json::from_str(text.as_str()?).ok()
}

/// Turns autoscaling/v2 into autoscaling/v1.
pub(super) fn to_served(tree: &mut Value) {
    let metrics = items(remove(tree, &["spec", "metrics"]));
    let current = items(remove(tree, &["status", "currentMetrics"]));
    let behavior = remove(tree, &["spec", "behavior"]);
    let conditions = remove(tree, &["status", "conditions"]);

    if let Some(percent) = metrics.iter().find_map(|metric| percentage(metric, Side::Spec)) {
        set(tree, &["spec", "targetCPUUtilizationPercentage"], percent.clone());
    }
    if let Some(percent) = current.iter().rev().find_map(|m| percentage(m, Side::Status)) {
        set(tree, &["status", "currentCPUUtilizationPercentage"], percent.clone());
    }

    // What v1 has no field for goes into annotations.
    let others = metrics.iter().filter(|metric| percentage(metric, Side::Spec).is_none());
    let others = others.map(|metric| Side::Spec.metric_to_v1(metric)).collect();
    let current = current.iter().map(|metric| Side::Status.metric_to_v1(metric)).collect();
    let behavior = behavior.map(|behavior| renamed(&behavior, char::to_ascii_uppercase));
    for (name, value) in [
        (METRICS, others),
        (BEHAVIOR, behavior.unwrap_or_default()),
        (CURRENT_METRICS, current),
        (CONDITIONS, conditions.unwrap_or_default()),
    ] {
        match value.is_null() || value.as_array().is_some_and(Vec::is_empty) {
            true => drop(remove(tree, &["metadata", "annotations", name])),
            false => set(tree, &["metadata", "annotations", name], format!("{value}").into()),
        }
    }
    forget_empty_annotations(tree);
}

fn forget_empty_annotations(tree: &mut Value) {
    if tree["metadata"]["annotations"].as_object().is_some_and(Map::is_empty) {
        remove(tree, &["metadata", "annotations"]);
    }
}
