//! HorizontalPodAutoscalers, in `autoscaling/v2` if the server has it.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use knarr_api_core::json::{elements, text};
use knarr_json_core::Value;

use crate::Outcome;
use crate::fields::{is_set, name, namespace};
use crate::page::{CREATED, NAME, NAMESPACE, Page, Table};
use crate::request::Collection;

const REFERENCE: &str = "Reference:\t{spec.scaleTargetRef.kind}/{spec.scaleTargetRef.name@}";
const BOUNDS: [&str; 2] =
    ["Min replicas:\t{spec.minReplicas|<unset>}", "Max replicas:\t{spec.maxReplicas|0}"];
const PODS: &str = "{spec.scaleTargetRef.kind} pods:\t{status.currentReplicas|0} current / \
    {status.desiredReplicas|0} desired";

const CONDITIONS: Table = Table {
    head: &["Conditions:", "  Type\tStatus\tReason\tMessage", "  ----\t------\t------\t-------"],
    row: "  {type}\t{status}\t{reason}\t{message}",
};

/// Each metric type, the field that holds its source, and the template for its name.
const SOURCES: [(&str, &str, &str); 5] = [
    ("External", "external", "{metric.name:quoted}"),
    ("Pods", "pods", "{metric.name:quoted} on pods"),
    ("Object", "object", "\"{metric.name}\" on {describedObject.kind}/{describedObject.name}"),
    ("Resource", "resource", "resource {name} on pods"),
    (
        "ContainerResource",
        "containerResource",
        "resource {name} of container \"{container}\" on pods",
    ),
];

pub(crate) fn autoscaler(page: &mut Page<'_>, object: &Value) -> Outcome {
    if object["apiVersion"] != "autoscaling/v1" {
        write_v2(page, object);
        return Ok(());
    }

    let collection =
        Collection::new("autoscaling/v2", "horizontalpodautoscalers", namespace(object));
    match page.get(collection.named(name(object))) {
        Ok(converted) if converted.is_object() => write_v2(page, converted),
        _ => write_v1(page, object),
    }
    Ok(())
}

fn write_v1(page: &mut Page<'_>, autoscaler: &Value) {
    page.header(autoscaler, &[NAME, NAMESPACE]);
    page.lines(
        autoscaler,
        &[
            CREATED,
            REFERENCE,
            "?Target CPU utilization:\t{spec.targetCPUUtilizationPercentage}%\n\
             Current CPU utilization:\t{status.currentCPUUtilizationPercentage|<unknown>}%",
        ],
    );
    page.lines(autoscaler, &BOUNDS);
    page.lines(autoscaler, &[PODS]);
}

fn write_v2(page: &mut Page<'_>, autoscaler: &Value) {
    let spec = &autoscaler["spec"];
    let status = &autoscaler["status"];
    page.header(autoscaler, &[NAME, NAMESPACE]);
    page.lines(autoscaler, &[CREATED, REFERENCE, "Metrics:\t( current / target )"]);

    for (index, metric) in elements(&spec["metrics"]).enumerate() {
        let line = metric_line(page, metric, &status["currentMetrics"][index]);
        page.line(format!("  {line}"));
    }
    page.lines(autoscaler, &BOUNDS);

    page.section(&spec["behavior"], &["Behavior:"]);
    for (title, field) in [("  Scale Up:", "scaleUp"), ("  Scale Down:", "scaleDown")] {
        let rules = &spec["behavior"][field];
        let window = "?    Stabilization Window: {stabilizationWindowSeconds} seconds";
        page.section(rules, &[title, window]);
        if is_set(&rules["policies"]) {
            page.lines(rules, &["    Select Policy: {selectPolicy|Max}", "    Policies:"]);
        }
        let policy = "      - Type: {type}\tValue: {value|0}\tPeriod: {periodSeconds|0} seconds";
        page.each(&rules["policies"], &[policy]);
    }

    page.lines(autoscaler, &[PODS]);
    page.table(&status["conditions"], &CONDITIONS);
}

fn metric_line(page: &Page<'_>, metric: &Value, status: &Value) -> String {
    let metric_type = text(metric, "/type");
    let Some((_, field, title)) = SOURCES.into_iter().find(|source| source.0 == metric_type) else {
        return page.fill(metric, "<unknown metric type {type:quoted}>");
    };

    let target = &metric[field]["target"];
    let current = &status[field]["current"];
    let is_average = match metric_type {
        "Pods" => true,
        "Object" => target["type"] == "AverageValue",
        _ => is_set(&target["averageValue"]),
    };

    let average = "{averageValue|<nil>}";
    let total = "{value|<nil>}";
    let (note, current_template, target_template) = match (metric_type, is_average) {
        ("External", true) => (" (target average value)", "{averageValue|<unknown>}", average),
        ("Object", true) => (" (target average value)", average, average),
        ("External" | "Object", false) => (" (target value)", total, total),
        (_, true) => ("", average, average),
        (_, false) => {
            let is_known = is_set(&current["averageUtilization"]);
            let utilization = "{averageUtilization}% ({averageValue|<nil>})";
            let current_template = if is_known { utilization } else { "<unknown>" };
            (
                "  (as a percentage of request)",
                current_template,
                "{averageUtilization:percent|<auto>}",
            )
        }
    };

    let title = page.fill(&metric[field], title);
    let current = if status[field].is_null() {
        "<unknown>".to_owned()
    } else {
        page.fill(current, current_template)
    };
    let target = page.fill(target, target_template);
    format!("{title}{note}:\t{current} / {target}")
}
