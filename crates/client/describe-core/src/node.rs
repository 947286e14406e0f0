//! Nodes, with their Lease, their devices and the resources of their Pods.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Reason;
use knarr_api_core::json::{elements, items, text};
use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::{self, Requirement, ResourceList};
use knarr_json_core::Value;

use crate::fields::{is_set, members, name, or, sorted, string};
use crate::page::{CREATED, NAME, Page, Table};
use crate::request::Collection;
use crate::{Outcome, pod};

const MAX_POOLS: usize = 10;
const REQUIREMENTS: [Requirement; 2] = [Requirement::Requests, Requirement::Limits];
/// The resources that always have a row.
const STANDARD: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

const CONDITIONS: Table = Table {
    head: &[
        "Conditions:",
        "  Type\tStatus\tLastHeartbeatTime\tLastTransitionTime\tReason\tMessage",
        "  ----\t------\t-----------------\t------------------\t------\t-------",
    ],
    row: "  {type} \t{status} \t{lastHeartbeatTime:date} \t{lastTransitionTime:date} \t{reason} \
          \t{message}",
};

const SYSTEM_INFO: [&str; 10] = [
    "System Info:",
    "  Machine ID:\t{machineID}",
    "  System UUID:\t{systemUUID}",
    "  Boot ID:\t{bootID}",
    "  Kernel Version:\t{kernelVersion}",
    "  OS Image:\t{osImage}",
    "  Operating System:\t{operatingSystem}",
    "  Architecture:\t{architecture}",
    "  Container Runtime Version:\t{containerRuntimeVersion}",
    "  Kubelet Version:\t{kubeletVersion}",
];

pub(crate) fn node(page: &mut Page<'_>, node: &Value) -> Outcome {
    let spec = &node["spec"];
    let status = &node["status"];

    page.lines(node, &[NAME]);
    page.line(format!("Roles:\t{}", or(&roles(node), "<none>")));
    page.header(node, &[]);
    page.lines(node, &[CREATED]);

    let taints = sorted(&spec["taints"], |taint| (text(taint, "/effect"), text(taint, "/key")));
    page.entries("Taints", taints.into_iter().map(pod::taint));
    page.lines(spec, &["Unschedulable:\t{unschedulable|false}"]);
    write_lease(page, node);
    page.table(&status["conditions"], &CONDITIONS);

    page.line("Addresses:");
    page.each(&status["addresses"], &["  {type}:\t{address}"]);
    page.amounts("", "Capacity", &status["capacity"]);
    page.amounts("", "Allocatable", &status["allocatable"]);
    write_resource_slices(page, node);
    page.lines(&status["nodeInfo"], &SYSTEM_INFO);
    page.lines(
        spec,
        &["?PodCIDR:\t{podCIDR}", "?PodCIDRs:\t{podCIDRs:comma}", "?ProviderID:\t{providerID}"],
    );

    write_running_pods(page, node)
}

fn write_running_pods(page: &mut Page<'_>, node: &Value) -> Outcome {
    let status = &node["status"];
    let running = Collection::new("v1", "pods", "").with_fields(&[
        ("spec.nodeName=", name(node)),
        ("status.phase!=", "Succeeded"),
        ("status.phase!=", "Failed"),
    ]);

    match page.list(running) {
        Ok(pods) => {
            let field = if is_set(&status["allocatable"]) { "allocatable" } else { "capacity" };
            let allocatable = resources::resource_list(&status[field]);
            pod_rows(page, pods, &allocatable);
            write_totals(page, pods, &allocatable);
        }
        Err(error) if error.is(Reason::Forbidden) => page.line("Pods:\tnot authorized"),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn roles(node: &Value) -> String {
    let roles =
        members(&node["metadata"]["labels"]).filter_map(|(key, value)| match key.as_str() {
            "kubernetes.io/role" => Some(string(value)),
            key => key.strip_prefix("node-role.kubernetes.io/"),
        });
    let roles: BTreeSet<&str> = roles.filter(|role| !role.is_empty()).collect();
    Vec::from_iter(roles).join(",")
}

fn write_lease(page: &mut Page<'_>, node: &Value) {
    let leases = Collection::new("coordination.k8s.io/v1", "leases", "kube-node-lease");
    match page.get(leases.named(name(node))) {
        Ok(lease) => page.lines(
            &lease["spec"],
            &[
                "Lease:",
                "  HolderIdentity:\t{holderIdentity|<unset>}",
                "  AcquireTime:\t{acquireTime:date|<unset>}",
                "  RenewTime:\t{renewTime:date|<unset>}",
            ],
        ),
        Err(error) => page.line(format!("Lease:\tFailed to get lease: {error}")),
    }
}

#[derive(Default)]
struct Pool<'a> {
    driver: &'a str,
    name: &'a str,
    slices: usize,
    devices: usize,
}

fn write_resource_slices(page: &mut Page<'_>, node: &Value) {
    let collection = Collection::new("resource.k8s.io/v1", "resourceslices", "");
    let slices = page.list_or_empty(collection.with_fields(&[("spec.nodeName=", name(node))]));

    let mut pools: BTreeMap<String, Pool<'_>> = BTreeMap::new();
    for slice in elements(slices) {
        let driver = text(slice, "/spec/driver");
        let name = text(slice, "/spec/pool/name");
        let pool = pools.entry(format!("{driver}/{name}")).or_default();
        pool.driver = driver;
        pool.name = name;
        pool.slices += 1;
        pool.devices += items(slice, "/spec/devices").len();
    }

    if !pools.is_empty() {
        page.line("Node-Local ResourceSlices:");
        page.line("  Driver\tPool\tSlices\tDevices\n  ------\t----\t------\t-------");
    }
    for Pool { driver, name, slices, devices } in pools.values().take(MAX_POOLS) {
        page.line(format!("  {driver}\t{name}\t{slices}\t{devices}"));
    }
    if pools.len() > MAX_POOLS {
        page.line(format!("  ...and {} more pools", pools.len() - MAX_POOLS));
    }
}

/// Adds the Pod's overhead to every request, and to the limits that are set.
fn with_overhead(mut total: ResourceList, pod: &Value, requirement: Requirement) -> ResourceList {
    let mut overhead = resources::resource_list(&pod["spec"]["overhead"]);
    if requirement == Requirement::Limits {
        overhead.retain(|name, _| total.get(name).is_some_and(|limit| !limit.is_zero()));
    }
    resources::add(&mut total, &overhead);
    total
}

fn amount(list: &ResourceList, resource: &str) -> Quantity {
    list.get(resource).cloned().unwrap_or_default()
}

/// The cells of the request and the limit: `250m (7%)`.
fn shares(used: &[ResourceList; 2], allocatable: &ResourceList, resource: &str) -> String {
    let number = |amount: &Quantity| match resource {
        "cpu" => amount.milli_value() as f64,
        _ => amount.value() as f64,
    };
    let available = amount(allocatable, resource);

    let cells = used.each_ref().map(|list| {
        let used_amount = amount(list, resource);
        let share =
            if available.is_zero() { 0.0 } else { number(&used_amount) / number(&available) };
        format!("{used_amount} ({}%)", (share * 100.0) as i64)
    });
    cells.join("\t")
}

fn pod_rows(page: &mut Page<'_>, pods: &Value, allocatable: &ResourceList) {
    page.line(format!("Non-terminated Pods:\t({} in total)", elements(pods).len()));
    page.line("  Namespace\tName\t\tCPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge");
    page.line("  ---------\t----\t\t------------\t----------\t---------------\t-------------\t---");
    for pod in elements(pods) {
        let used = REQUIREMENTS.map(|requirement| {
            with_overhead(resources::resized_pod_total(pod, requirement), pod, requirement)
        });
        let [cpu, memory] = ["cpu", "memory"].map(|resource| shares(&used, allocatable, resource));
        let name = page.fill(pod, "{metadata.namespace}\t{metadata.name@Pod}");
        let age = page.fill(pod, "{metadata.creationTimestamp:age}");
        page.line(format!("  {name}\t\t{cpu}\t{memory}\t{age}"));
    }
}

/// Unlike the rows of the Pods, the totals ignore a resize in progress.
fn write_totals(page: &mut Page<'_>, pods: &Value, allocatable: &ResourceList) {
    let used = REQUIREMENTS.map(|requirement| {
        let mut total = ResourceList::new();
        for pod in elements(pods) {
            let pod_total = resources::pod_total(&pod["spec"], requirement);
            resources::add(&mut total, &with_overhead(pod_total, pod, requirement));
        }
        total
    });

    page.line("Allocated resources:");
    page.line("  (Total limits may be over 100 percent, i.e., overcommitted.)");
    page.line("  Resource\tRequests\tLimits\n  --------\t--------\t------");

    let others = allocatable.keys().map(String::as_str);
    let others = others.filter(|name| *name != "pods" && !STANDARD.contains(name));
    let (huge_pages, extended): (Vec<&str>, Vec<&str>) =
        others.partition(|name| name.starts_with("hugepages-"));

    for resource in [STANDARD.as_slice(), huge_pages.as_slice()].concat() {
        page.line(format!("  {resource}\t{}", shares(&used, allocatable, resource)));
    }
    for resource in extended {
        let request = amount(&used[0], resource);
        let limit = amount(&used[1], resource);
        page.line(format!("  {resource}\t{request}\t{limit}"));
    }
}
