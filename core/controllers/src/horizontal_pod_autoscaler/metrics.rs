//! HPA MetricSpecs: the metrics API request for each, and how to interpret the values.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::quantity::Quantity;
use knarr_api_core::{LabelSelector, ObjectKey, encoded};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{API_SERVICES, Config, InformerCache};

use super::replicas::{Calculator, Goal, Proposal, Sample, Samples, Usage};
use crate::fields::{items, text, time};

/// One entry of `spec.metrics`.
pub(super) struct Metric<'a> {
    /// Resource, ContainerResource, Pods, Object or External.
    kind: &'a str,
    /// The field that `kind` names.
    source: &'a Value,
}

/// The milli-units of a quantity, which may be a string or a number.
fn milli(quantity: &Value) -> Option<i64> {
    let text = quantity.as_str().map_or_else(|| quantity.to_string(), String::from);
    Some(text.parse::<Quantity>().ok()?.milli_value())
}

/// The sum of the values in a custom or external metrics API's list.
fn sum(list: &Value) -> Result<i64, String> {
    items(list, "/items").try_fold(0_i64, |sum, item| {
        let value = &item["value"];
        let milli = milli(value).ok_or_else(|| format!("the value {value} is not a quantity"))?;
        Ok(sum.saturating_add(milli))
    })
}

/// The value in the response for an Object metric.
fn object_value(answer: &Value) -> Result<i64, String> {
    let list = check_response(answer, "custom")?;
    match items(list, "/items").count() {
        1 => sum(list),
        count => Err(format!(
            "unable to fetch metrics from custom metrics API: the custom metrics API server \
             returned {count} results when we asked for exactly one"
        )),
    }
}

/// The version of the custom metrics API to use. The fields that are read are the same in both.
fn custom_metrics_version(view: &InformerCache) -> &'static str {
    let is_registered = |version: &str| {
        let name = format!("{version}.custom.metrics.k8s.io");
        view.get(API_SERVICES, &ObjectKey::new("", name)).is_some()
    };
    if is_registered("v1beta2") && !is_registered("v1beta1") { "v1beta2" } else { "v1beta1" }
}

fn quantity(milli: i64) -> Value {
    Quantity::from_milli(milli).to_string().into()
}

/// Formats an average as the metrics API does, with memory in whole bytes.
fn amount(resource: &str, milli: i64) -> Value {
    let bytes = milli.unsigned_abs().div_ceil(1000);
    match resource {
        "memory" if bytes >= 1024 && bytes.is_multiple_of(1024) => {
            let written = format!("{}Ki", bytes / 1024);
            written.parse::<Quantity>().map_or(written, |bytes| bytes.to_string()).into()
        }
        "memory" => bytes.to_string().into(),
        _ => quantity(milli),
    }
}

/// A metrics API's response, or its error message.
fn check_response<'a>(answer: &'a Value, api: &str) -> Result<&'a Value, String> {
    match text(answer, "/kind") {
        "Status" => {
            let why = text(answer, "/message");
            Err(format!("unable to fetch metrics from {api} metrics API: {why}"))
        }
        _ => Ok(answer),
    }
}

fn listed<'a>(answer: &'a Value, api: &str) -> Result<&'a Value, String> {
    let answer = check_response(answer, api)?;
    match items(answer, "/items").next() {
        None => Err(format!("no metrics returned from {api} metrics API")),
        Some(_) => Ok(answer),
    }
}

impl<'a> Metric<'a> {
    pub(super) fn of(spec: &'a Value) -> Self {
        let kind = text(spec, "/type");
        let field = match kind {
            "Resource" => "resource",
            "ContainerResource" => "containerResource",
            "Pods" => "pods",
            "Object" => "object",
            _ => "external",
        };
        Self { kind, source: &spec[field] }
    }

    /// The name of the metric or of the resource.
    fn name(&self) -> &'a str {
        match self.source.get("metric") {
            Some(metric) => text(metric, "/name"),
            None => text(self.source, "/name"),
        }
    }

    /// The metric's selector as a query value; empty if it has none.
    fn selector(&self) -> String {
        let selector = LabelSelector::from_object(&self.source["metric"]["selector"]);
        selector.map(|selector| selector.to_string()).unwrap_or_default()
    }

    /// The condition's reason when the metric is unavailable.
    pub(super) fn reason(&self) -> String {
        format!("FailedGet{}Metric", self.kind)
    }

    /// The message when the metric is unavailable.
    pub(super) fn failure(&self, why: &str) -> String {
        let what = match self.kind {
            "Resource" => format!("{} resource", self.name()),
            "ContainerResource" => format!("{} container", text(self.source, "/container")),
            "External" => format!("{} external", self.name()),
            kind => kind.to_lowercase(),
        };
        format!("failed to get {what} metric value: {why}")
    }

    /// The metric's API path. `pods` selects the target's Pods.
    pub(super) fn path(
        &self,
        namespace: &str,
        pods: &LabelSelector,
        view: &InformerCache,
        config: &Config,
    ) -> String {
        let pods = encoded(&pods.to_string());
        let (metric, selector) = (encoded(self.name()), encoded(&self.selector()));
        let version = custom_metrics_version(view);
        let custom = format!("/apis/custom.metrics.k8s.io/{version}/namespaces/{namespace}");

        match self.kind {
            "Resource" | "ContainerResource" => {
                let api = "/apis/metrics.k8s.io/v1beta1";
                format!("{api}/namespaces/{namespace}/pods?labelSelector={pods}")
            }
            "Pods" => format!(
                "{custom}/pods/*/{metric}?labelSelector={pods}&metricLabelSelector={selector}"
            ),
            "Object" => {
                let object = &self.source["describedObject"];
                let (version, kind) = (text(object, "/apiVersion"), text(object, "/kind"));
                let resource = config.resource(version, kind);
                let resource = resource.map_or_else(|| kind.to_lowercase(), |one| one.to_string());
                let about = match &*resource {
                    "namespaces" => "metrics".to_string(),
                    resource => format!("{resource}/{}", encoded(text(object, "/name"))),
                };
                format!("{custom}/{about}/{metric}?metricLabelSelector={selector}")
            }
            _ => {
                let api = "/apis/external.metrics.k8s.io/v1beta1";
                format!("{api}/namespaces/{namespace}/{metric}?labelSelector={selector}")
            }
        }
    }

    /// The proposed replica count, and the MetricStatus.
    pub(super) fn propose(
        &self,
        namespace: &str,
        answer: &Value,
        calculator: &Calculator<'_>,
    ) -> Result<(Proposal, Value), String> {
        // The API server does not validate this selector.
        let selector = &self.source["metric"]["selector"];
        if !selector.is_null() && LabelSelector::from_object(selector).is_none() {
            return Err(format!("invalid metric selector: {selector}"));
        }

        let (replicas, metric, current) = match self.kind {
            "Resource" | "ContainerResource" => self.resource(answer, calculator)?,
            "Pods" => {
                let name = self.name();
                let why = |why| format!("unable to get metric {name}: {why}");
                let samples = custom(listed(answer, "custom").map_err(why)?);
                let goal = milli(&self.source["target"]["averageValue"]).unwrap_or(0);
                let (replicas, usage) =
                    calculator.for_pods(samples, &Goal::AverageValue(goal), false)?;
                let current = json!({"averageValue": quantity(usage.average)});
                (replicas, format!("pods metric {name}"), current)
            }
            _ => self.total(namespace, answer, calculator)?,
        };
        let mut status = self.source.clone();
        if let Some(fields) = status.as_object_mut() {
            fields.remove("target");
            fields.insert("current".to_string(), current);
        }
        let mut field = self.kind.to_string();
        field[..1].make_ascii_lowercase();
        let mut shown = json!({"type": self.kind});
        shown[field] = status;
        Ok((Proposal { replicas, metric }, shown))
    }

    fn resource(
        &self,
        answer: &Value,
        calculator: &Calculator<'_>,
    ) -> Result<(i64, String, Value), String> {
        let (name, container) = (self.name(), text(self.source, "/container"));
        let average = milli(&self.source["target"]["averageValue"]);
        let what = if average.is_some() { "usage" } else { "utilization" };
        let why = |why| format!("failed to get {name} {what}: {why}");
        let listed = listed(answer, "resource")
            .map_err(|why| format!("unable to get metrics for resource {name}: {why}"));
        let samples = usage(listed.map_err(why)?, name, container);
        let goal = match average {
            Some(average) => Goal::AverageValue(average),
            None => {
                let percent = self.source["target"]["averageUtilization"].as_i64().unwrap_or(0);
                let requests = calculator.requests(name, container).map_err(why)?;
                Goal::Utilization(percent, requests)
            }
        };
        let (replicas, Usage { percent, average, .. }) =
            calculator.for_pods(samples, &goal, name == "cpu").map_err(why)?;
        let mut current = json!({"averageValue": amount(name, average)});
        let Some(percent) = percent else {
            return Ok((replicas, format!("{name} resource"), current));
        };
        current["averageUtilization"] = percent.into();
        let of = if self.kind == "Resource" { "resource" } else { "container resource" };
        Ok((replicas, format!("{name} {of} utilization (percentage of request)"), current))
    }

    /// An Object or External metric, which has one value for all Pods.
    fn total(
        &self,
        namespace: &str,
        answer: &Value,
        calculator: &Calculator<'_>,
    ) -> Result<(i64, String, Value), String> {
        let (name, target) = (self.name(), &self.source["target"]);
        let selector = match self.selector() {
            selector if selector.is_empty() => "nil".to_string(),
            selector => selector,
        };

        // An Object metric's target may have both values.
        let value = milli(&target["value"]);
        let average = milli(&target["averageValue"])
            .filter(|_| value.is_none() || target["type"] == "AverageValue");

        let mut metric = format!("external metric {name}({selector})");
        let used = if self.kind == "Object" {
            let object = &self.source["describedObject"];
            let (kind, object) = (text(object, "/kind"), text(object, "/name"));
            if average.is_none() {
                metric = format!("{kind} metric {name}");
            }
            // The odd word order is upstream's.
            let why =
                |why| format!("unable to get metric {name}: {kind} on {namespace} {object}/{why}");
            object_value(answer).map_err(why)?
        } else {
            let why =
                |why| format!("unable to get external metric {namespace}/{name}/{selector}: {why}");
            listed(answer, "external").and_then(sum).map_err(why)?
        };

        let (replicas, field, shown) = match (average, value) {
            (Some(average), _) => {
                let (replicas, usage) = calculator.for_each(used, average);
                (replicas, "averageValue", usage)
            }
            (None, Some(value)) => (calculator.for_all(used, value)?, "value", used),
            (None, None) => return Err("the target has neither value nor averageValue".into()),
        };
        let mut current = json!({});
        current[field] = quantity(shown);
        Ok((replicas, metric, current))
    }
}

/// Each Pod's usage of a resource in a PodMetricsList; only that of `container`, if given.
fn usage(list: &Value, resource: &str, container: &str) -> Samples {
    let mut samples = BTreeMap::new();
    for pod in items(list, "/items") {
        let containers = items(pod, "/containers")
            .filter(|one| container.is_empty() || one["name"] == container);
        let mut used = containers.map(|one| milli(&one["usage"][resource])).peekable();
        if used.peek().is_none() {
            continue;
        }
        if let Some(used) = used.sum::<Option<i64>>() {
            let window = text(pod, "/window").parse().unwrap_or(SignedDuration::ZERO);
            let time = time(text(pod, "/timestamp")).unwrap_or(Timestamp::UNIX_EPOCH);
            samples.insert(text(pod, "/metadata/name").to_string(), Sample { used, time, window });
        }
    }
    samples
}

/// The Pods' values of a custom metric, from a MetricValueList.
fn custom(list: &Value) -> Samples {
    let samples = items(list, "/items").filter_map(|item| {
        let name = text(item, "/describedObject/name").to_string();
        let used = milli(&item["value"])?;
        Some((name, Sample { used, time: Timestamp::UNIX_EPOCH, window: SignedDuration::ZERO }))
    });
    samples.collect()
}
