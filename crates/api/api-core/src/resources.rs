//! Resource lists (core/v1 ResourceList) and the total requests and limits of a Pod.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};

use knarr_json_core::Value;

use crate::quantity::Quantity;

/// Amounts by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Requests or limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// `requests`.
    Requests,
    /// `limits`.
    Limits,
}

impl Requirement {
    /// The field of ResourceRequirements.
    pub fn field(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Limits => "limits",
        }
    }
}

/// Parses a ResourceList, skipping invalid quantities.
pub fn resource_list(tree: &Value) -> ResourceList {
    let entries = tree.as_object().into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.to_string(), quantity(amount)?))).collect()
}

fn quantity(amount: &Value) -> Option<Quantity> {
    amount.as_str()?.parse().ok()
}

/// Adds one resource list to another.
pub fn add(to: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        let sum = to.get(name).map_or_else(|| amount.clone(), |sum| sum + amount);
        to.insert(name.clone(), sum);
    }
}

/// Takes the maximum of two resource lists, per resource.
pub fn raise(this: &mut ResourceList, other: &ResourceList) {
    for (name, amount) in other {
        if this.get(name).is_none_or(|current| current < amount) {
            this.insert(name.clone(), amount.clone());
        }
    }
}

/// Whether a resource can be set at Pod level (upstream's `IsSupportedPodLevelResource`).
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Whether a spec has Pod-level resources (upstream's `IsPodLevelResourcesSet`).
pub fn has_pod_level(spec: &Value) -> bool {
    let requirements = [Requirement::Requests, Requirement::Limits];
    requirements.into_iter().any(|requirement| !pod_level(spec, requirement).is_empty())
}

/// The Pod-level requests or limits of a spec.
pub fn pod_level(spec: &Value, requirement: Requirement) -> ResourceList {
    let mut asked = container_resources(spec, requirement);
    asked.retain(|name, _| is_pod_level(name));
    asked
}

/// A Pod's effective requests or limits: the peak of its containers together, and of each init
/// container with the sidecars started before it. Pod-level resources override that sum. Overhead
/// is not included.
pub fn pod_total(spec: &Value, requirement: Requirement) -> ResourceList {
    let mut total = containers_total(spec, requirement);
    total.extend(pod_level(spec, requirement));
    total
}

/// Like [`pod_total`], but ignores Pod-level resources.
pub fn containers_total(spec: &Value, requirement: Requirement) -> ResourceList {
    total(spec, requirement, |container| container_resources(container, requirement))
}

/// Like [`pod_total`] during a resize: a long-running container counts with the maximum of its
/// desired, allocated and actual resources. An infeasible resize is ignored (upstream's
/// `UseStatusResources`).
pub fn resized_pod_total(pod: &Value, requirement: Requirement) -> ResourceList {
    let status = &pod["status"];
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let pending = conditions.find(|condition| condition["type"] == "PodResizePending");
    let is_infeasible = pending.is_some_and(|condition| condition["reason"] == "Infeasible");

    let mut total = total(&pod["spec"], requirement, |container| {
        let Some(container_status) = status_with_resources(status, container) else {
            return container_resources(container, requirement);
        };

        let mut maximum = container_resources(container_status, requirement);
        if requirement == Requirement::Requests {
            raise(&mut maximum, &resource_list(&container_status["allocatedResources"]));
        }
        if !is_infeasible {
            raise(&mut maximum, &container_resources(container, requirement));
        }
        maximum
    });

    total.extend(pod_level(&pod["spec"], requirement));
    total
}

/// The container's status, if it reports resources.
fn status_with_resources<'a>(pod_status: &'a Value, container: &Value) -> Option<&'a Value> {
    let lists = ["containerStatuses", "initContainerStatuses"];
    let mut statuses =
        lists.iter().flat_map(|list| pod_status[list].as_array().into_iter().flatten());
    let status = statuses.find(|status| status["name"] == container["name"])?;
    status["resources"].is_object().then_some(status)
}

fn container_resources(container: &Value, requirement: Requirement) -> ResourceList {
    resource_list(&container["resources"][requirement.field()])
}

/// Sums a Pod's containers. `lasting` gives the amounts of a container that runs for the Pod's
/// lifetime.
fn total(
    spec: &Value,
    requirement: Requirement,
    lasting: impl Fn(&Value) -> ResourceList,
) -> ResourceList {
    let containers = |name: &str| spec[name].as_array().into_iter().flatten();
    let mut total = ResourceList::new();
    containers("containers").for_each(|container| add(&mut total, &lasting(container)));

    // Each init container runs beside the sidecars that started before it.
    let mut sidecars = ResourceList::new();
    let mut init_peak = ResourceList::new();
    for container in containers("initContainers") {
        let is_sidecar = container["restartPolicy"] == "Always";
        let amounts = if is_sidecar {
            lasting(container)
        } else {
            container_resources(container, requirement)
        };

        let mut running = sidecars.clone();
        add(&mut running, &amounts);
        raise(&mut init_peak, &running);
        if is_sidecar {
            sidecars = running;
        }
    }

    add(&mut total, &sidecars);
    raise(&mut total, &init_peak);
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    #[test]
    fn pod_requests_are_the_maximum_of_init_and_regular_containers() {
        let container = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("200m");
        sidecar["restartPolicy"] = "Always".into();
        let mut spec = json!({"containers": [container("1"), container("500m")],
            "initContainers": [container("1"), sidecar, container("1400m")]});
        let cpu = |spec: &Value| pod_total(spec, Requirement::Requests)["cpu"].to_string();

        assert_eq!(cpu(&spec), "1700m");

        spec["initContainers"][2] = container("1600m");
        assert_eq!(cpu(&spec), "1800m");

        spec["resources"] =
            json!({"requests": {"cpu": "3", "hugepages-2Mi": "4Mi", "example.com/x": "1"}});
        assert_eq!(cpu(&spec), "3");
        assert_eq!(pod_total(&spec, Requirement::Requests).len(), 2);
        assert!(pod_total(&spec, Requirement::Limits).is_empty());
    }

    #[test]
    fn resizing_pod_counts_the_maximum_of_spec_and_status() {
        let list = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        let status =
            json!({"name": "c", "resources": list("3"), "allocatedResources": {"cpu": "2"}});
        let pod = |wants: &str, reason: &str| {
            json!({"spec": {"containers": [{"name": "c", "resources": list(wants)}]},
                "status": {"containerStatuses": [status],
                    "conditions": [{"type": "PodResizePending", "reason": reason}]}})
        };
        let cpu = |pod: &Value, requirement| resized_pod_total(pod, requirement)["cpu"].to_string();
        let both = |pod: &Value| [Requirement::Requests, Requirement::Limits].map(|r| cpu(pod, r));

        assert_eq!(both(&pod("1", "Deferred")), ["3", "3"]);
        assert_eq!(both(&pod("4", "Deferred")), ["4", "4"]);
        assert_eq!(both(&pod("4", "Infeasible")), ["3", "3"]);

        let mut shrunk = pod("1", "");
        shrunk["status"]["containerStatuses"][0]["resources"] = list("1");
        assert_eq!(both(&shrunk), ["2", "1"]);
    }
}
