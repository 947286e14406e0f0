//! Node capacity, node allocatable, and the QoS cgroups that enforce them.
//!
//! Upstream: `pkg/kubelet/cm`. All Pods share a cgroup that has everything not reserved. Burstable
//! and BestEffort Pods each have a child cgroup, so CPU is shared in proportion to requests.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use knarr_api_core::quantity::Quantity;
use knarr_cri_core::LinuxContainerResources;
use knarr_typed_core::Pod;

use crate::error::ConfigError;
use crate::node::eviction::{Signal, Threshold};
use crate::pod::{huge_pages, resources};

/// Amounts by the resources' names.
pub type ResourceList = BTreeMap<String, Quantity>;

/// The PID resource. Pods cannot request it, so the node does not report it.
pub const PIDS: &str = "pid";
/// The resources that can be reserved.
const RESERVABLE: [&str; 4] = ["cpu", "memory", "ephemeral-storage", PIDS];
/// The kernel's range of CPU shares.
const SHARES: core::ops::RangeInclusive<i64> = 2..=262_144;

/// The resources reserved from Pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservations {
    /// For the system (`systemReserved`).
    pub system: ResourceList,
    /// Reserved for Kubernetes daemons (`kubeReserved`).
    pub kube: ResourceList,
    /// The cgroups on which the reservations are enforced.
    pub enforcement: Enforcement,
    /// Whether [`Self::apply_default`] may reserve memory.
    pub has_default: bool,
}

/// The cgroups on which node allocatable is enforced (`enforceNodeAllocatable`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enforcement {
    /// Whether all Pods together are limited to the unreserved resources.
    pub pods: bool,
    /// The limits of the reserved cgroups.
    pub groups: BTreeMap<String, LinuxContainerResources>,
}

impl Default for Enforcement {
    fn default() -> Self {
        Self { pods: true, groups: BTreeMap::new() }
    }
}

/// The cgroups of the reservations; empty if unset.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReservedCgroups<'a> {
    /// The cgroup of the system's reservation.
    pub system: &'a str,
    /// The cgroup of the Kubernetes daemons.
    pub kube: &'a str,
}

/// Parses a reservation.
///
/// # Errors
/// If the input is invalid; the message is user-facing.
pub fn reserved(config: &BTreeMap<String, String>) -> Result<ResourceList, ConfigError> {
    let amount = |(name, text): (&String, &String)| {
        if !RESERVABLE.contains(&name.as_str()) {
            let known = RESERVABLE.join(", ");
            return Err(format!("cannot reserve {name:?} resource: only {known}").into());
        }
        let amount: Quantity = text.parse().map_err(|why| format!("{name}: {text:?}: {why}"))?;
        match amount.signum() {
            -1 => Err(format!("{name}: {text:?}: the amount must not be negative").into()),
            _ => Ok((name.clone(), amount)),
        }
    };
    config.iter().map(amount).collect()
}

impl Reservations {
    /// Reserves a twentieth of the memory for knarr, from 64 MiB to 1 GiB, if nothing is reserved.
    /// Otherwise Pods within their limits could leave it none.
    pub fn apply_default(&mut self, capacity: &ResourceList) {
        if self.has_default
            && self.system.is_empty()
            && self.kube.is_empty()
            && let Some(memory) = capacity.get("memory")
        {
            let mebibytes = (memory.value() / (20 << 20)).clamp(64, 1024);
            self.kube.insert("memory".to_owned(), Quantity::from_bytes(mebibytes << 20));
        }
    }

    /// Parses `enforceNodeAllocatable`.
    ///
    /// # Errors
    /// If the input is invalid; the message is user-facing.
    pub fn enforced(
        &self,
        keys: &[String],
        cgroups: ReservedCgroups<'_>,
    ) -> Result<Enforcement, ConfigError> {
        let mut enforcement = Enforcement { pods: false, ..Enforcement::default() };
        for key in keys {
            let (cgroup, reserved, flag) = match key.trim_end_matches("-compressible") {
                "pods" if key == "pods" && !enforcement.pods => {
                    enforcement.pods = true;
                    continue;
                }
                "none" if key == "none" && keys.len() == 1 => continue,
                "system-reserved" => (cgroups.system, &self.system, "system-reserved-cgroup"),
                "kube-reserved" => (cgroups.kube, &self.kube, "kube-reserved-cgroup"),
                _ => {
                    return Err(format!(
                        "{key:?}: expected pods, system-reserved or kube-reserved (the last two \
                         optionally with -compressible), each at most once, or only none"
                    )
                    .into());
                }
            };
            if cgroup.is_empty() {
                return Err(format!("{key:?} needs --{flag}").into());
            }

            let mut reserved = reserved.clone();
            if key.ends_with("-compressible") {
                reserved.retain(|name, _| name == "cpu");
            }
            let limits = limits(&reserved);
            if enforcement.groups.insert(cgroup.to_owned(), limits).is_some() {
                return Err(format!("{key:?}: the cgroup {cgroup} already has limits").into());
            }
        }
        Ok(enforcement)
    }

    /// The total reservation of a resource.
    pub(crate) fn amount(&self, name: &str) -> Quantity {
        let amounts =
            [&self.system, &self.kube].into_iter().filter_map(|amounts| amounts.get(name));
        amounts.fold(Quantity::default(), |sum, amount| &sum + amount)
    }

    /// The non-allocatable part of a resource: the reservations plus the eviction threshold.
    #[must_use]
    pub fn non_allocatable(
        &self,
        name: &str,
        capacity: &Quantity,
        thresholds: &[Threshold],
    ) -> Quantity {
        let signal = match name {
            "memory" => Signal::MemoryAvailable,
            "ephemeral-storage" => Signal::NodeFsAvailable,
            _ => return self.amount(name),
        };

        let hard = thresholds.iter().find(|it| it.signal == signal && it.is_hard());
        let hard = hard.map_or(Quantity::default(), |it| it.value.of(capacity.value()));
        &self.amount(name) + &hard
    }

    /// Node allocatable. It is below the enforced limit, so that Pods within their requests are not
    /// evicted. Huge pages are subtracted from memory.
    ///
    /// # Errors
    /// The reservations exceed the node's capacity.
    pub fn allocatable(
        &self,
        capacity: &ResourceList,
        thresholds: &[Threshold],
    ) -> Result<ResourceList, ConfigError> {
        let mut allocatable = ResourceList::new();
        for (name, total) in capacity {
            let reserved = self.non_allocatable(name, total, thresholds);
            if reserved > *total {
                let message = format!(
                    "{name}: reservations and eviction thresholds total {reserved}, but the node \
                     has {total}"
                );
                return Err(message.into());
            }
            allocatable.insert(name.clone(), total - &reserved);
        }

        let huge_pages = capacity.iter().filter(|(name, _)| name.starts_with("hugepages-"));
        let huge_pages = huge_pages.fold(Quantity::default(), |sum, (_, amount)| &sum + amount);
        if let Some(memory) = allocatable.get_mut("memory") {
            *memory = (&*memory - &huge_pages).max(Quantity::default());
        }
        Ok(allocatable)
    }
}

/// A reservation as cgroup limits.
fn limits(reserved: &ResourceList) -> LinuxContainerResources {
    let value = |name| reserved.get(name).map_or(0, Quantity::value);
    LinuxContainerResources {
        cpu_shares: reserved.get("cpu").map_or(0, cpu_shares),
        memory_limit_in_bytes: value("memory"),
        pids_limit: value(PIDS),
        ..LinuxContainerResources::default()
    }
}

/// Converts a CPU request to cgroup shares.
fn cpu_shares(cpu: &Quantity) -> i64 {
    (cpu.milli_value().saturating_mul(1024) / 1000).clamp(*SHARES.start(), *SHARES.end())
}

/// The parent cgroups of Pods with their limits, starting with that of all Pods. Its own parent
/// must not have less CPU.
#[must_use]
pub fn groups<'a>(
    root: &str,
    reservations: &Reservations,
    capacity: &ResourceList,
    pods: impl Iterator<Item = &'a Pod>,
) -> [(String, LinuxContainerResources); 4] {
    let for_pods = |name: &str| {
        let total = capacity.get(name).cloned().unwrap_or_default();
        match reservations.enforcement.pods {
            true => &total - &reservations.amount(name),
            false => total,
        }
    };
    let all_pods = LinuxContainerResources {
        cpu_shares: cpu_shares(&for_pods("cpu")),
        memory_limit_in_bytes: for_pods("memory").value().max(0),
        pids_limit: for_pods(PIDS).value().max(0),
        hugepage_limits: huge_pages::node_limits(capacity),
        ..LinuxContainerResources::default()
    };

    let mut burstable_cpu = Quantity::default();
    for pod in pods {
        let class = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
        if class == Some("Burstable") {
            burstable_cpu = &burstable_cpu + &resources::request(pod, "cpu");
        }
    }

    let tier = |cpu_shares| LinuxContainerResources { cpu_shares, ..Default::default() };
    let (parent, _) = root.rsplit_once('/').unwrap_or_default();
    let shares = all_pods.cpu_shares;
    [
        (root.to_owned(), all_pods),
        (parent.to_owned(), tier(shares)),
        (format!("{root}/burstable"), tier(cpu_shares(&burstable_cpu))),
        (format!("{root}/besteffort"), tier(*SHARES.start())),
    ]
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;
    use alloc::vec::Vec;

    use knarr_json_core::json;

    use super::*;
    use crate::node::eviction::ThresholdConfig;

    fn texts(list: &[(&str, &str)]) -> BTreeMap<String, String> {
        list.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
    }

    fn list(amounts: &[(&str, &str)]) -> ResourceList {
        reserved(&texts(amounts)).expect("valid amounts")
    }

    /// The example of upstream's page on reserving compute resources.
    fn example() -> (ResourceList, Reservations, Vec<Threshold>) {
        let capacity = [("cpu", "16"), ("memory", "32Gi"), ("ephemeral-storage", "100Gi")];
        let kube = list(&[("cpu", "1"), ("memory", "2Gi"), ("ephemeral-storage", "1Gi")]);
        let system = list(&[("cpu", "500m"), ("memory", "1Gi"), ("ephemeral-storage", "1Gi")]);
        let hard = texts(&[("memory.available", "500Mi"), ("nodefs.available", "10%")]);
        let thresholds = ThresholdConfig { hard, ..ThresholdConfig::default() }.thresholds();
        (
            list(&capacity),
            Reservations { system, kube, ..Default::default() },
            thresholds.expect("valid thresholds"),
        )
    }

    #[test]
    fn allocatable_is_capacity_minus_reservations_and_thresholds() {
        let (mut capacity, reservations, thresholds) = example();
        let allocatable = reservations.allocatable(&capacity, &thresholds).expect("enough");
        let text = |name: &str| allocatable[name].to_string();
        assert_eq!((text("cpu"), text("memory")), ("14500m".into(), "29196Mi".into()));
        assert_eq!(allocatable["ephemeral-storage"].value() >> 30, 87, "a little below 88Gi");

        let huge = [("hugepages-2Mi", Quantity::from_bytes(1 << 30))];
        capacity.extend(huge.map(|(name, amount)| (name.to_owned(), amount)));
        let allocatable = reservations.allocatable(&capacity, &thresholds).expect("enough");
        assert_eq!(allocatable["memory"].to_string(), "28172Mi");
        assert_eq!(allocatable["hugepages-2Mi"].to_string(), "1Gi");

        capacity.extend(list(&[("memory", "3Gi")]));
        let error = reservations.allocatable(&capacity, &thresholds).expect_err("too little");
        assert!(
            error.message.starts_with("memory: reservations and eviction thresholds total 3572Mi"),
            "{error}"
        );

        for wrong in [("gpu", "1"), ("memory", "-1Gi"), ("memory", "much")] {
            assert!(reserved(&texts(&[wrong])).is_err(), "{wrong:?}");
        }
    }

    /// The rules of upstream's `ValidateKubeletConfiguration`.
    #[test]
    fn default_reserves_a_twentieth_of_the_memory_unless_anything_is_reserved() {
        let list = |name: &str, amount: &str| [(name.to_owned(), amount.parse().unwrap())].into();
        let reserved = |mut reservations: Reservations, memory: &str| {
            reservations.apply_default(&list("memory", memory));
            reservations.kube.get("memory").map(ToString::to_string)
        };
        let new_node = || Reservations { has_default: true, ..Reservations::default() };

        for (memory, expected) in [("512Mi", "64Mi"), ("10Gi", "512Mi"), ("1Ti", "1Gi")] {
            assert_eq!(reserved(new_node(), memory).unwrap(), expected);
        }
        assert_eq!(reserved(Reservations { system: list("cpu", "1"), ..new_node() }, "1Gi"), None);
        assert_eq!(reserved(Reservations::default(), "1Gi"), None);
    }

    #[test]
    fn enforce_node_allocatable_is_validated_and_sets_cgroup_limits() {
        let (_, mut reservations, _) = example();
        let enforced = |reservations: &Reservations, keys: &str| {
            let keys: Vec<String> = keys.split(' ').map(ToString::to_string).collect();
            reservations.enforced(&keys, ReservedCgroups { system: "/system.slice", kube: "" })
        };

        assert_eq!(enforced(&reservations, "pods"), Ok(Enforcement::default()));
        let enforcement = enforced(&reservations, "pods system-reserved").expect("valid");
        let limits = &enforcement.groups["/system.slice"];
        assert_eq!((limits.cpu_shares, limits.memory_limit_in_bytes), (512, 1 << 30));

        let enforcement = enforced(&reservations, "system-reserved-compressible").expect("valid");
        let limits = &enforcement.groups["/system.slice"];
        assert_eq!((limits.cpu_shares, limits.memory_limit_in_bytes), (512, 0));

        for wrong in [
            "all",
            "pods pods",
            "none pods",
            "pods-compressible",
            "kube-reserved",
            "system-reserved system-reserved-compressible",
        ] {
            assert!(enforced(&reservations, wrong).is_err(), "{wrong}");
        }

        reservations.enforcement = enforced(&reservations, "none").expect("valid");
        let capacity = list(&[("memory", "32Gi")]);
        let [(_, whole), ..] = groups("/own/kubepods", &reservations, &capacity, [].iter());
        assert_eq!(whole.memory_limit_in_bytes, 32 << 30, "Pods may take all");
    }

    #[test]
    fn cgroup_of_all_pods_is_limited_to_the_huge_pages_of_the_node() {
        let capacity = [("memory", 8 << 30), ("hugepages-2Mi", 1 << 30), ("hugepages-1Gi", 0)];
        let capacity = capacity.map(|(name, bytes)| (name.to_owned(), Quantity::from_bytes(bytes)));
        let [(_, whole), ..] =
            groups("/own/kubepods", &Reservations::default(), &capacity.into(), [].iter());

        let limits = whole.hugepage_limits.iter().map(|it| (it.page_size.as_str(), it.limit));
        assert_eq!(Vec::from_iter(limits), [("2MB", 1 << 30)]);
    }

    #[test]
    fn qos_cgroups_get_cpu_shares_from_pod_requests() {
        let (mut capacity, reservations, _) = example();
        capacity.extend(list(&[("pid", "32768")]));
        let pod = |class: &str, cpu: &str| {
            let resources = json!({"requests": {"cpu": cpu}});
            let spec = json!({"containers": [{"name": "c", "resources": resources}]});
            let pod = json!({"spec": spec, "status": {"qosClass": class}});
            knarr_json_core::from_value::<Pod>(pod).expect("a Pod")
        };

        let pods = [pod("Burstable", "500m"), pod("Burstable", "1500m"), pod("Guaranteed", "4")];
        let [whole, above, burstable, best_effort] =
            groups("/own/kubepods", &reservations, &capacity, pods.iter());

        let limits = &whole.1;
        assert_eq!(limits.memory_limit_in_bytes, 29 << 30, "what triggers evictions is theirs");
        assert_eq!((limits.cpu_shares, limits.pids_limit), (14_848, 32_768));
        assert_eq!((above.0.as_str(), above.1.cpu_shares), ("/own", 14_848));
        assert_eq!(
            (burstable.0.as_str(), burstable.1.cpu_shares),
            ("/own/kubepods/burstable", 2048)
        );
        assert_eq!(
            (best_effort.0.as_str(), best_effort.1.cpu_shares),
            ("/own/kubepods/besteffort", 2)
        );
    }
}
