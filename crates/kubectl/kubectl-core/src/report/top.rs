//! `kubectl top`: the choice of metrics, and their tables.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;

use knarr_api_core::FieldSelector;
use knarr_api_core::json::{items, text};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;

use super::align;
use crate::cli::Invocation;
use crate::resource::{ApiResource, Mapper};
use crate::tree::name;
use crate::{Error, Result};

const MEBIBYTE: i64 = 1 << 20;
const UNKNOWN: &str = "<unknown>\t<unknown>\t";

/// The resource of NodeMetrics or PodMetrics, in the supported version that the server prefers.
pub fn metrics_resource<'m>(mapper: &'m Mapper, kind: &str) -> Result<&'m ApiResource> {
    let resource = mapper.resources().iter().find(|it| {
        let is_supported = matches!(it.version.as_str(), "v1" | "v1beta1");
        it.group == "metrics.k8s.io" && it.kind == kind && is_supported
    });
    resource.ok_or_else(|| Error::NoMatch("Metrics API not available".to_string()))
}

/// Whether the Metrics API can evaluate a field selector. Any other needs a list of Pods.
pub fn is_metrics_selector(selector: &str) -> bool {
    let Ok(selector) = FieldSelector::parse(selector) else { return false };
    selector.paths().all(|path| matches!(path, "metadata.name" | "metadata.namespace"))
}

/// Drops the PodMetrics that belong to none of the Pods.
pub fn retain_pods(metrics: &mut Vec<Value>, pods: &[Value]) {
    fn key(object: &Value) -> (&str, &str) {
        (text(object, "/metadata/namespace"), name(object))
    }

    let selected: BTreeSet<_> = pods.iter().map(key).collect();
    metrics.retain(|entry| selected.contains(&key(entry)));
}

/// Millicores, and bytes of memory and swap.
#[derive(Clone, Copy, Default)]
struct Usage([i64; 3]);

impl Usage {
    fn sum<'a>(lists: impl IntoIterator<Item = &'a Value>) -> Self {
        let mut total = [(); 3].map(|()| Quantity::from_units(0));
        for list in lists {
            for (total, field) in total.iter_mut().zip(["/cpu", "/memory", "/swap"]) {
                if let Ok(amount) = text(list, field).parse::<Quantity>() {
                    *total = &*total + &amount;
                }
            }
        }
        Self([total[0].milli_value(), total[1].value(), total[2].value()])
    }

    fn of_pods<'a>(pods: impl IntoIterator<Item = &'a Value>) -> Self {
        Self::sum(pods.into_iter().flat_map(|pod| items(pod, "/containers")).map(|it| &it["usage"]))
    }

    fn cell(self, column: usize) -> String {
        if column == 0 {
            format!("{}m\t", self.0[0])
        } else {
            format!("{}Mi\t", self.0[column] / MEBIBYTE)
        }
    }

    fn cells(self, flags: &Invocation<'_>) -> String {
        (0..columns(flags)).map(|column| self.cell(column)).collect()
    }

    fn rank(self, flags: &Invocation<'_>) -> Reverse<i64> {
        Reverse(match flags.text("sort-by") {
            "cpu" => self.0[0],
            "memory" => self.0[1],
            _ => 0,
        })
    }
}

fn columns(flags: &Invocation<'_>) -> usize {
    2 + usize::from(flags.is_on("show-swap"))
}

fn header(flags: &Invocation<'_>, first: &str, amounts: [&str; 3]) -> String {
    let line = format!("{first}NAME\t{}\t\n", amounts[..columns(flags)].join("\t"));
    if flags.is_on("no-headers") { String::new() } else { line }
}

/// The table of `top node`, from NodeMetrics and Nodes.
pub fn nodes(flags: &Invocation<'_>, metrics: &mut [Value], nodes: &[Value]) -> String {
    metrics.sort_by_cached_key(|it| (Usage::sum([&it["usage"]]).rank(flags), name(it).to_string()));
    let amounts = ["CPU(cores)\tCPU(%)", "MEMORY(bytes)\tMEMORY(%)", "SWAP(bytes)\tSWAP(%)"];
    let mut table = header(flags, "", amounts);
    for entry in metrics.iter() {
        let node = nodes.iter().find(|node| name(node) == name(entry));
        let status = node.map_or(&Value::Null, |node| &node["status"]);
        table += &format!("{}\t{}\n", name(entry), node_cells(flags, &entry["usage"], status));
    }

    for node in nodes.iter().filter(|node| metrics.iter().all(|it| name(it) != name(node))) {
        table += &format!("{}\t{}\n", name(node), UNKNOWN.repeat(columns(flags)));
    }
    align(&table)
}

/// The amount and the percentage of each resource that a node uses.
fn node_cells(flags: &Invocation<'_>, usage: &Value, status: &Value) -> String {
    let used = Usage::sum([usage]);
    let field = if flags.is_on("show-capacity") { "capacity" } else { "allocatable" };
    let Usage([cpu, memory, _]) = Usage::sum([&status[field]]);
    let totals = [Some(cpu), Some(memory), status["nodeInfo"]["swap"]["capacity"].as_i64()];

    let mut cells = String::new();
    // The columns are CPU, memory and, if requested, swap.
    for (column, total) in totals.into_iter().enumerate().take(columns(flags)) {
        let Some(total) = total else {
            cells += UNKNOWN;
            continue;
        };
        let percent = (i128::from(used.0[column]) * 100).checked_div(total.into()).unwrap_or(0);
        cells += &format!("{}{percent}%\t", used.cell(column));
    }
    cells
}

/// The table of `top pod`, from PodMetrics.
pub fn pods(flags: &Invocation<'_>, metrics: &mut [Value]) -> String {
    let namespace_cell = |pod: &Value| match flags.is_on("all-namespaces") {
        true => format!("{}\t", text(pod, "/metadata/namespace")),
        false => String::new(),
    };
    metrics.sort_by_cached_key(|it| {
        (Usage::of_pods([it]).rank(flags), namespace_cell(it), name(it).to_string())
    });

    let mut leading_headers = String::new();
    if flags.is_on("all-namespaces") {
        leading_headers += "NAMESPACE\t";
    }
    if flags.is_on("containers") {
        leading_headers += "POD\t";
    }
    let mut table = header(flags, &leading_headers, ["CPU(cores)", "MEMORY(bytes)", "SWAP(bytes)"]);

    for pod in metrics.iter() {
        let leading_cells = format!("{}{}\t", namespace_cell(pod), name(pod));
        if !flags.is_on("containers") {
            table += &format!("{leading_cells}{}\n", Usage::of_pods([pod]).cells(flags));
            continue;
        }

        let mut containers: Vec<_> = items(pod, "/containers")
            .map(|it| (text(it, "/name"), Usage::sum([&it["usage"]])))
            .collect();
        containers.sort_by_key(|(name, usage)| (usage.rank(flags), *name));
        for (name, usage) in &containers {
            table += &format!("{leading_cells}{name}\t{}\n", usage.cells(flags));
        }
    }

    if flags.is_on("sum") {
        let indent = "\t".repeat(1 + leading_headers.matches('\t').count());
        let rule = "________\t".repeat(columns(flags));
        let total = Usage::of_pods(metrics.iter());
        table += &format!("{indent}{rule}\n{indent}{}\n", total.cells(flags));
    }
    align(&table)
}
