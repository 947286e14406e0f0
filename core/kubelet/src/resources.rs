//! The allocated and actual resources that a Pod's status reports.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::is_pod_level;
use knarr_oci_core::cri::{ContainerState, ContainerStatus, LinuxContainerResources};
use knarr_typed_core::k8s_openapi::api::core::v1::ResourceRequirements;
use knarr_typed_core::k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use knarr_typed_core::{Container, Pod, PodSpec};
use serde_json::{Value, json};

use crate::config;
use crate::pod_actions::{PodView, is_sidecar};
use crate::resize;

/// The annotation of a container that holds the resources it was made with.
const ALLOCATED: &str = "io.knarr.allocated-resources";
/// The resources that a Pod's cgroup has.
const OF_CGROUPS: [&str; 2] = ["cpu", "memory"];

type Amounts = BTreeMap<String, Quantity>;
type ApiAmounts = BTreeMap<String, ApiQuantity>;

/// The annotations that record a container's resources.
pub(crate) fn annotations(container: &Container) -> BTreeMap<String, String> {
    let own = container.resources.clone().unwrap_or_default();
    let text = serde_json::to_string(&own).ok();
    text.into_iter().map(|text| (ALLOCATED.to_owned(), text)).collect()
}

/// The resources that a run was created with.
pub(crate) fn made_with(run: &ContainerStatus) -> Option<ResourceRequirements> {
    serde_json::from_str(run.annotations.get(ALLOCATED)?).ok()
}

/// Sets `resources` and `allocatedResources` in a container's status.
pub(crate) fn of_container(
    view: &PodView<'_>,
    container: &Container,
    run: &ContainerStatus,
    status: &mut Value,
) {
    let mut allocated = container.resources.clone().unwrap_or_default();
    if let Some(requests) = allocated.requests.as_ref().filter(|requests| !requests.is_empty()) {
        status["allocatedResources"] = json!(requests);
    }
    if run.state == ContainerState::Running {
        inherit_limits(view.spec, &mut allocated);
    }
    status["resources"] = json!(match resize::needed(view.pod, container, run) {
        None => allocated,
        Some(_) => held(view, run).unwrap_or(allocated),
    });
}

/// Upstream reads a container's limits from its cgroup if it has any, so inherited Pod-level limits
/// appear too.
fn inherit_limits(spec: &PodSpec, own: &mut ResourceRequirements) {
    let whole = spec.resources.as_ref().and_then(|whole| whole.limits.as_ref());
    let Some((own, whole)) = own.limits.as_mut().zip(whole) else { return };
    for name in OF_CGROUPS {
        if let (None, Some(limit)) = (own.get(name), whole.get(name)) {
            own.insert(name.to_owned(), limit.clone());
        }
    }
}

/// The current resources of a run that is being resized: those last reported.
fn held(view: &PodView<'_>, run: &ContainerStatus) -> Option<ResourceRequirements> {
    let id = view.container_id(run);
    let reported = view.reported(&run.metadata.name);
    let reported = reported.filter(|reported| reported.container_id.as_ref() == Some(&id));
    reported.and_then(|reported| reported.resources.clone()).or_else(|| made_with(run))
}

/// Sets the Pod-level `resources` and `allocatedResources`.
pub(crate) fn of_pod(view: &PodView<'_>, phase: &str, status: &mut Value) {
    let PodTotals { requests, limits, limited } = PodTotals::new(view.spec);
    // Once running, these are the Pod cgroup's, which has a limit only if all containers have one.
    let in_group = |name: &String| phase != "Running" || OF_CGROUPS.contains(&name.as_str());
    status["resources"] = json!({});
    if !requests.is_empty() {
        status["allocatedResources"] = shown(&requests, |_| true);
    }
    if resize::pod_lacks(view) {
        // Keep the last reported values.
        return;
    }
    if !requests.is_empty() {
        status["resources"]["requests"] = shown(&requests, in_group);
    }
    if !limits.is_empty() {
        let limited = |name: &String| phase != "Running" || limited.contains(name);
        status["resources"]["limits"] = shown(&limits, |name| in_group(name) && limited(name));
    }
}

/// Whether a Pod has Pod-level resources (upstream's `IsPodLevelResourcesSet`).
pub(crate) fn has_pod_level(spec: &PodSpec) -> bool {
    let own = spec.resources.as_ref();
    let lists = own.into_iter().flat_map(|own| [&own.requests, &own.limits]).flatten();
    lists.flat_map(BTreeMap::keys).any(|name| is_pod_level(name))
}

/// The resources of a Pod's cgroup (upstream's `ResourceConfigForPod`).
pub(crate) fn of_group(pod: &Pod) -> LinuxContainerResources {
    let Some(spec) = &pod.spec else { return LinuxContainerResources::default() };
    let totals = PodTotals::new(spec);
    let class = config::quality(pod);
    let request = totals.requests.get("cpu").filter(|_| class != "BestEffort");
    let limit = |name: &str| {
        let holds = class == "Guaranteed" || class == "Burstable" && totals.limited.contains(name);
        totals.limits.get(name).filter(|_| holds)
    };
    let memory = limit("memory").map_or(0, Quantity::value);
    config::cgroup_limits(
        request.map_or(0, Quantity::milli_value),
        limit("cpu").map_or(0, Quantity::milli_value),
        memory,
    )
}

/// The cgroup resources of a Pod without Pod-level resources: only CPU shares. Its containers have
/// their own limits.
pub(crate) fn share_of(pod: &Pod) -> LinuxContainerResources {
    let cpu_shares = of_group(pod).cpu_shares;
    LinuxContainerResources { cpu_shares, ..LinuxContainerResources::default() }
}

/// Amounts as a merge patch, with null for those that are not shown.
fn shown(amounts: &Amounts, is_shown: impl Fn(&String) -> bool) -> Value {
    if !amounts.keys().any(&is_shown) {
        return Value::Null;
    }
    let text = |(name, amount): (&String, &Quantity)| {
        let text = is_shown(name).then(|| amount.to_string());
        (name.clone(), text.map_or(Value::Null, Value::from))
    };
    amounts.iter().map(text).collect()
}

/// A Pod's request, plus its overhead if the request is not zero.
pub(crate) fn request(pod: &Pod, name: &str) -> Quantity {
    let Some(spec) = pod.spec.as_ref() else { return Quantity::default() };
    let sum = Totals::new(spec, |own| own.requests.as_ref()).sum.remove(name);
    let Some(sum) = sum.filter(|sum| !sum.is_zero()) else { return Quantity::default() };
    match parsed(spec.overhead.as_ref()).get(name) {
        Some(overhead) => &sum + overhead,
        None => sum,
    }
}

/// A Pod's total resources, with overhead.
struct PodTotals {
    requests: Amounts,
    limits: Amounts,
    /// The resources that every container, or the Pod, has a limit for.
    limited: BTreeSet<String>,
}

impl PodTotals {
    fn new(spec: &PodSpec) -> Self {
        let Totals { sum: mut requests, .. } = Totals::new(spec, |own| own.requests.as_ref());
        let Totals { sum: mut limits, in_all } = Totals::new(spec, |own| own.limits.as_ref());
        let mut overhead = parsed(spec.overhead.as_ref());
        add(&mut requests, &overhead);
        overhead.retain(|name, _| limits.get(name).is_some_and(|limit| !limit.is_zero()));
        add(&mut limits, &overhead);
        Self { requests, limits, limited: in_all }
    }
}

/// The sum of a Pod's containers, or its Pod-level amounts.
struct Totals {
    sum: Amounts,
    /// The resources that every container, or the Pod, has an amount for.
    in_all: BTreeSet<String>,
}

impl Totals {
    /// Containers run together; init containers before them, each beside the sidecars that came
    /// before it.
    fn new(spec: &PodSpec, list: impl Fn(&ResourceRequirements) -> Option<&ApiAmounts>) -> Totals {
        let of = |container: &Container| parsed(container.resources.as_ref().and_then(&list));
        let mut each: Vec<Amounts> = spec.containers.iter().map(of).collect();
        let (mut sidecars, mut peak) = (Amounts::new(), Amounts::new());
        for container in spec.init_containers.iter().flatten() {
            let mut now = sidecars.clone();
            add(&mut now, &of(container));
            if is_sidecar(container) {
                sidecars.clone_from(&now);
            }
            at_least(&mut peak, &now);
            each.push(now);
        }
        let mut sum = sidecars;
        each.iter().take(spec.containers.len()).for_each(|own| add(&mut sum, own));
        at_least(&mut sum, &peak);
        let everywhere = |name: &&String| each.iter().all(|own| own.contains_key(*name));
        let mut in_all: BTreeSet<String> = sum.keys().filter(everywhere).cloned().collect();
        let whole = parsed(spec.resources.as_ref().and_then(list));
        in_all.extend(whole.keys().cloned());
        sum.extend(whole);
        Totals { sum, in_all }
    }
}

fn parsed(list: Option<&ApiAmounts>) -> Amounts {
    let parsed = |(name, text): (&String, &ApiQuantity)| Some((name.clone(), text.0.parse().ok()?));
    list.into_iter().flatten().filter_map(parsed).collect()
}

fn add(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = to.get(name).map_or_else(|| amount.clone(), |sum| sum + amount);
        to.insert(name.clone(), sum);
    }
}

fn at_least(this: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        if this.get(name).is_none_or(|own| own < amount) {
            this.insert(name.clone(), amount.clone());
        }
    }
}
