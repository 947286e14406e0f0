//! Flags for node allocatable, the resource managers, eviction and graceful node shutdown, with the
//! kubelet's names.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use jiff::SignedDuration;
use knarr_api_core::quantity::Quantity;
use knarr_kubelet::{
    CpuManagerConfig, EvictionConfig, GracePeriod, MemoryManagerConfig, Reservations, SwapBehavior,
    TopologyManagerConfig, grace_periods,
};
use knarr_kubelet_core::cpu_manager::{CpuManagerPolicy, CpuSet, parse_cpus};
use knarr_kubelet_core::eviction::{ThresholdConfig, default_hard};
use knarr_kubelet_core::memory_manager::{MemoryManagerPolicy, reserved_memory};
use knarr_kubelet_core::node_resources::{ReservedCgroups, reserved};
use knarr_kubelet_core::topology_manager::{TopologyManagerPolicy, TopologyManagerScope};
use knarr_process::fatal::Fatal;
use knarr_process::parse::{duration, duration_or_zero};
use tracing::warn;

/// A list of name-value pairs, such as `memory.available<1Gi,nodefs.available<10%`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pairs<const SEPARATOR: char>(BTreeMap<String, String>);

impl<const SEPARATOR: char> FromStr for Pairs<SEPARATOR> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pairs = text.split(',').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair
                .split_once(SEPARATOR)
                .ok_or_else(|| format!("{pair:?} is not NAME{SEPARATOR}VALUE"))?;
            Ok((name.trim().to_owned(), value.trim().to_owned()))
        });
        pairs.collect::<Result<_, _>>().map(Self)
    }
}

/// Formats the pairs in flag syntax.
impl<const SEPARATOR: char> fmt::Display for Pairs<SEPARATOR> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pair = |(name, value): (&String, &String)| format!("{name}{SEPARATOR}{value}");
        f.write_str(&self.0.iter().map(pair).collect::<Vec<_>>().join(","))
    }
}

/// A CPU set in Linux's list format, such as `0-1,8`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuList(CpuSet);

impl FromStr for CpuList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_cpus(text).map(Self).map_err(|error| error.message)
    }
}

/// Flags for node allocatable, resource managers, eviction and graceful shutdown.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Node resources")]
pub struct NodeResourceFlags {
    /// Maximum number of Pods on the node.
    #[arg(long, default_value_t = 110, value_name = "COUNT")]
    pub max_pods: u32,
    /// Directory of static Pod manifests, one Pod per file.
    #[arg(long, value_name = "DIR")]
    pub(crate) pod_manifest_path: Option<PathBuf>,
    /// Maximum number of processes and threads per Pod; -1 for no limit.
    #[arg(long, default_value_t = 4096, allow_hyphen_values = true, value_name = "COUNT")]
    pod_max_pids: i64,
    /// Whether containers may swap.
    ///
    /// With LimitedSwap, containers of Burstable Pods get swap in proportion to their memory
    /// requests. That needs cgroup v2.
    #[arg(long, default_value = "NoSwap", value_name = "BEHAVIOR")]
    #[arg(value_parser = ["NoSwap", "LimitedSwap"])]
    swap_behavior: String,
    /// Resources reserved for the operating system: cpu, memory, ephemeral-storage, pid.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "RESOURCE=AMOUNT,...")]
    system_reserved: Pairs<'='>,
    /// Resources reserved for knarr itself [default: 5% of the memory, from 64Mi to 1Gi].
    ///
    /// The default applies to a node without any reservation that 0.6 or later has created.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "RESOURCE=AMOUNT,...")]
    kube_reserved: Pairs<'='>,
    /// Cgroups on which node allocatable is enforced.
    ///
    /// Any of pods, system-reserved and kube-reserved, or none. system-reserved-compressible and
    /// kube-reserved-compressible enforce only CPU.
    #[arg(long, default_value = "pods", value_name = "WHO,...", value_delimiter = ',')]
    enforce_node_allocatable: Vec<String>,
    /// Cgroup on which --system-reserved is enforced.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "CGROUP")]
    system_reserved_cgroup: String,
    /// Cgroup on which --kube-reserved is enforced.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "CGROUP")]
    kube_reserved_cgroup: String,
    /// CPUs reserved for the system, such as 0-1,8.
    ///
    /// No container gets them exclusively. Overrides cpu in --system-reserved and --kube-reserved.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "CPUS")]
    reserved_cpus: CpuList,
    /// CPU manager policy: none or static.
    ///
    /// With static, containers of Guaranteed Pods that request whole CPUs get exclusive CPUs.
    #[arg(long, default_value = "none", value_name = "POLICY")]
    pub cpu_manager_policy: CpuManagerPolicy,
    /// Options of the static CPU manager policy.
    ///
    /// Set any of these to true: full-pcpus-only, distribute-cpus-across-numa,
    /// distribute-cpus-across-cores, align-by-socket, strict-cpu-reservation,
    /// prefer-align-cpus-by-uncorecache.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "OPTION=VALUE,...")]
    cpu_manager_policy_options: Pairs<'='>,
    /// Memory manager policy: None or Static.
    ///
    /// With Static, the memory of Guaranteed Pods is pinned to NUMA nodes.
    #[arg(long, default_value = "None", value_name = "POLICY")]
    pub memory_manager_policy: MemoryManagerPolicy,
    /// Reserved memory per NUMA node, such as 0:memory=1Gi;1:memory=100Mi.
    ///
    /// The total must equal the sum of --system-reserved, --kube-reserved and memory.available in
    /// --eviction-hard.
    #[arg(long, value_name = "NODE:TYPE=AMOUNT,...", value_delimiter = ';')]
    reserved_memory: Vec<String>,
    /// Topology manager policy: none, best-effort, restricted or single-numa-node.
    ///
    /// Aligns CPUs, memory and devices by NUMA node. The last two reject Pods that cannot be
    /// aligned.
    #[arg(long, default_value = "none", value_name = "POLICY")]
    topology_manager_policy: TopologyManagerPolicy,
    /// Scope of topology alignment: container or pod.
    #[arg(long, default_value = "container", value_name = "SCOPE")]
    topology_manager_scope: TopologyManagerScope,
    /// Options of the topology manager policy.
    ///
    /// prefer-closest-numa-nodes=true and max-allowable-numa-nodes=COUNT.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "OPTION=VALUE,...")]
    topology_manager_policy_options: Pairs<'='>,
    /// Thresholds below which Pods are evicted immediately.
    ///
    /// Signals: memory.available, nodefs.available, nodefs.inodesFree, imagefs.available,
    /// imagefs.inodesFree, pid.available. An empty value disables hard eviction. The default
    /// percentages of bytes apply to at most 100Gi of a disk [default:
    /// memory.available<100Mi,nodefs.available<10%,nodefs.inodesFree<5%,
    /// imagefs.available<15%,imagefs.inodesFree<5%].
    #[arg(long, value_name = "SIGNAL<VALUE,...")]
    #[arg(help_heading = "Eviction and shutdown")]
    eviction_hard: Option<Pairs<'<'>>,
    /// Thresholds below which Pods are evicted after a grace period.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL<VALUE,...")]
    #[arg(help_heading = "Eviction and shutdown")]
    eviction_soft: Pairs<'<'>,
    /// Grace periods of the soft thresholds, such as memory.available=1m30s.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL=DURATION,...")]
    #[arg(help_heading = "Eviction and shutdown")]
    eviction_soft_grace_period: Pairs<'='>,
    /// Amount to reclaim beyond a threshold, such as imagefs.available=2Gi.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL=VALUE,...")]
    #[arg(help_heading = "Eviction and shutdown")]
    eviction_minimum_reclaim: Pairs<'='>,
    /// Time before the node clears a pressure condition that no longer applies.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = duration)]
    #[arg(help_heading = "Eviction and shutdown")]
    eviction_pressure_transition_period: Duration,
    /// Maximum termination grace period in a soft eviction.
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    #[arg(help_heading = "Eviction and shutdown")]
    eviction_max_pod_grace_period: u32,
    /// Time to delay a host shutdown so that Pods can stop. Uses systemd-logind.
    #[arg(long, default_value = "0s", value_name = "DURATION", value_parser = duration_or_zero)]
    #[arg(help_heading = "Eviction and shutdown")]
    shutdown_grace_period: Duration,
    /// Part of --shutdown-grace-period reserved for critical Pods, which stop last.
    #[arg(long, default_value = "0s", value_name = "DURATION", value_parser = duration_or_zero)]
    #[arg(help_heading = "Eviction and shutdown")]
    shutdown_grace_period_critical_pods: Duration,
    /// Shutdown grace periods by minimum Pod priority.
    ///
    /// Replaces --shutdown-grace-period and --shutdown-grace-period-critical-pods.
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "PRIORITY=SECONDS,..."
    )]
    #[arg(help_heading = "Eviction and shutdown")]
    shutdown_grace_period_by_pod_priority: Pairs<'='>,
}

impl NodeResourceFlags {
    /// Validates the reserved resources and their enforcement.
    pub fn reservations(&self) -> Result<Reservations, Fatal> {
        let read = |flag: &str, Pairs(pairs): &Pairs<'='>| {
            reserved(pairs).map_err(|message| Fatal(format!("--{flag}: {message}")))
        };
        let mut system = read("system-reserved", &self.system_reserved)?;
        let mut kube = read("kube-reserved", &self.kube_reserved)?;

        let CpuList(cpus) = &self.reserved_cpus;
        let cgroups = ReservedCgroups {
            system: &self.system_reserved_cgroup,
            kube: &self.kube_reserved_cgroup,
        };
        if !cpus.is_empty() {
            if !cgroups.system.is_empty() || !cgroups.kube.is_empty() {
                let message = "--reserved-cpus cannot be combined with --system-reserved-cgroup or \
                           --kube-reserved-cgroup";
                return Err(Fatal(message.to_owned()));
            }
            system.insert("cpu".to_owned(), Quantity::from_units(cpus.len() as i64));
            kube.remove("cpu");
        }

        let reservations = Reservations { system, kube, ..Reservations::default() };
        let enforcement = reservations.enforced(&self.enforce_node_allocatable, cgroups);
        let enforcement = enforcement
            .map_err(|message| Fatal(format!("--enforce-node-allocatable: {message}")))?;
        Ok(Reservations { enforcement, ..reservations })
    }

    pub fn cpu_manager(&self) -> CpuManagerConfig {
        CpuManagerConfig {
            policy: self.cpu_manager_policy,
            reserved: self.reserved_cpus.0.clone(),
            options: self.cpu_manager_policy_options.0.clone(),
            topology_policy: self.topology_manager_policy,
        }
    }

    pub fn memory_manager(&self) -> Result<MemoryManagerConfig, Fatal> {
        let reserved = reserved_memory(&self.reserved_memory.join(";"));
        let reserved = reserved.map_err(|why| Fatal(format!("--reserved-memory: {why}")))?;
        Ok(MemoryManagerConfig { policy: self.memory_manager_policy, reserved })
    }

    pub fn topology_manager(&self) -> TopologyManagerConfig {
        TopologyManagerConfig {
            policy: self.topology_manager_policy,
            scope: self.topology_manager_scope,
            options: self.topology_manager_policy_options.0.clone(),
        }
    }

    /// The flags that are set although their manager's policy is disabled.
    fn unused(&self) -> impl Iterator<Item = &'static str> {
        let has_cpus = self.cpu_manager_policy == CpuManagerPolicy::Static;
        let has_memory = self.memory_manager_policy == MemoryManagerPolicy::Static;
        let has_topology = self.topology_manager_policy != TopologyManagerPolicy::None;
        let of_cpus = &self.cpu_manager_policy_options;
        let of_topology = &self.topology_manager_policy_options;
        let flags = [
            ("--cpu-manager-policy-options", !has_cpus && !of_cpus.0.is_empty()),
            ("--reserved-memory", !has_memory && !self.reserved_memory.is_empty()),
            ("--topology-manager-policy-options", !has_topology && !of_topology.0.is_empty()),
        ];
        flags.into_iter().filter(|(_, is_unused)| *is_unused).map(|(flag, _)| flag)
    }

    /// Logs each flag that has no effect.
    pub(crate) fn warn_of_unused(&self) {
        for flag in self.unused() {
            warn!(flag, "ignoring a flag whose manager policy is not enabled");
        }
    }

    /// `None` means unlimited.
    pub fn pod_pids_limit(&self) -> Option<u32> {
        u32::try_from(self.pod_max_pids).ok().filter(|limit| *limit > 0)
    }

    /// Thresholds and periods of eviction.
    pub fn eviction(&self) -> Result<EvictionConfig, Fatal> {
        let Pairs(grace_texts) = &self.eviction_soft_grace_period;
        let soft_grace_periods = grace_texts
            .iter()
            .map(|(signal, text)| Ok((signal.clone(), parse_soft_grace_period(text)?)));
        let thresholds = ThresholdConfig {
            hard: self.eviction_hard.clone().map_or_else(default_hard, |Pairs(pairs)| pairs),
            soft: self.eviction_soft.0.clone(),
            soft_grace_period: soft_grace_periods.collect::<Result<_, Fatal>>()?,
            minimum_reclaim: self.eviction_minimum_reclaim.0.clone(),
        };

        for signal in thresholds.overridden() {
            warn!(
                signal,
                "ignoring an eviction threshold; the nodefs or imagefs threshold applies"
            );
        }

        let thresholds = thresholds
            .thresholds()
            .map_err(|error| Fatal(format!("eviction thresholds: {error}")))?;
        let transition = SignedDuration::try_from(self.eviction_pressure_transition_period);
        Ok(EvictionConfig {
            thresholds,
            pressure_transition_period: transition.unwrap_or(SignedDuration::MAX),
            max_pod_grace_seconds: self.eviction_max_pod_grace_period.into(),
        })
    }

    /// The shutdown grace periods by ascending priority.
    pub fn shutdown_grace_periods(&self) -> Result<Vec<GracePeriod>, Fatal> {
        let by_priority = &self.shutdown_grace_period_by_pod_priority.0;
        let total = self.shutdown_grace_period.as_secs();
        let critical = self.shutdown_grace_period_critical_pods.as_secs();

        if !by_priority.is_empty() && total + critical > 0 {
            let message = "--shutdown-grace-period cannot be combined with \
                                   --shutdown-grace-period-by-pod-priority";
            return Err(Fatal(message.to_owned()));
        }
        if critical > total {
            let message =
                "--shutdown-grace-period-critical-pods must not exceed --shutdown-grace-period";
            return Err(Fatal(message.to_owned()));
        }

        if by_priority.is_empty() {
            return Ok(grace_periods(total, critical));
        }

        let mut periods = Vec::new();
        for (priority, seconds) in by_priority {
            let (Ok(priority), Ok(seconds)) = (priority.parse(), seconds.parse()) else {
                let message = "--shutdown-grace-period-by-pod-priority: priorities and seconds \
                                           must be integers";
                return Err(Fatal(message.to_owned()));
            };
            periods.push(GracePeriod { priority, seconds });
        }
        periods.sort();
        Ok(periods)
    }

    pub(crate) fn swap_behavior(&self) -> SwapBehavior {
        if self.swap_behavior == "NoSwap" {
            return SwapBehavior::NoSwap;
        }
        let capacity = knarr_kubelet::swap_capacity();
        if capacity == 0 || !Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            warn!("LimitedSwap has no effect: it needs cgroup v2, and swap that is on at start");
        }
        SwapBehavior::LimitedSwap { capacity }
    }
}

fn parse_soft_grace_period(text: &str) -> Result<SignedDuration, Fatal> {
    duration_or_zero(text)
        .ok()
        .and_then(|period| SignedDuration::try_from(period).ok())
        .ok_or_else(|| Fatal(format!("--eviction-soft-grace-period: invalid duration {text:?}")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: NodeResourceFlags,
    }

    fn config(args: &str) -> Result<EvictionConfig, String> {
        let line = Line::try_parse_from(["node"].into_iter().chain(args.split_whitespace()));
        let flags = line.map_err(|error| error.to_string())?.flags;
        flags.eviction().map_err(|why| why.0)
    }

    #[test]
    fn reserved_cpus_replace_the_cpu_reservations() {
        let read = |args: &str| {
            let line = Line::try_parse_from(["node"].into_iter().chain(args.split_whitespace()));
            line.map(|line| (line.flags.reservations(), line.flags.cpu_manager()))
        };

        let args = "--reserved-cpus=0,2-3 --system-reserved=memory=1Gi --kube-reserved=cpu=7 \
                    --cpu-manager-policy=static";
        let (reservations, cpu_manager) = read(args).expect("valid flags");
        let Reservations { system, kube, .. } =
            reservations.unwrap_or_else(|why| panic!("{}", why.0));
        assert_eq!((system["cpu"].value(), system.len(), kube.len()), (3, 2, 0));
        assert_eq!(cpu_manager.reserved, [0, 2, 3].into());
        assert_eq!(cpu_manager.policy, CpuManagerPolicy::Static);

        let args = "--reserved-cpus=0 --system-reserved-cgroup=/system.slice";
        assert!(read(args).expect("valid flags").0.is_err(), "whose would they be?");
        for wrong in ["--reserved-cpus=0-", "--cpu-manager-policy=dynamic"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn reserved_memory_is_parsed_per_numa_node() {
        let read = |args: &str| {
            let line = Line::try_parse_from(["node"].into_iter().chain(args.split_whitespace()));
            let flags = line.map_err(|error| error.to_string())?.flags;
            flags.memory_manager().map_err(|why| why.0)
        };

        let args = "--memory-manager-policy=Static \
                    --reserved-memory=0:memory=1Gi,hugepages-2Mi=2Mi \
                    --reserved-memory=1:memory=2Gi;2:memory=3Gi";
        let config = read(args).expect("valid flags");
        let memory: Vec<i64> =
            config.reserved.values().map(|limits| limits["memory"].value() >> 30).collect();
        assert_eq!((config.policy, &*memory), (MemoryManagerPolicy::Static, &[1, 2, 3][..]));

        for wrong in ["--reserved-memory=1Gi", "--memory-manager-policy=static"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn manager_options_without_their_policy_are_reported_as_unused() {
        let unused = |args: &str| {
            let args = ["node"].into_iter().chain(args.split_whitespace());
            let flags = Line::try_parse_from(args).expect("valid flags").flags;
            flags.unused().collect::<Vec<_>>()
        };
        let options = "--reserved-memory=0:memory=1Gi --cpu-manager-policy-options=a=true \
                       --topology-manager-policy-options=b=true";
        let policies = "--memory-manager-policy=Static --cpu-manager-policy=static \
                        --topology-manager-policy=restricted";
        assert_eq!(unused(options).len(), 3);
        assert!(unused(&format!("{options} {policies}")).is_empty());
        assert!(unused("").is_empty(), "{:?}", unused(""));
    }

    #[test]
    fn eviction_flags_are_parsed_like_upstream() {
        let eviction = config("").expect("defaults");
        assert_eq!((eviction.thresholds.len(), eviction.max_pod_grace_seconds), (6, 0));
        assert_eq!(eviction.pressure_transition_period, SignedDuration::from_mins(5));
        assert!(config("--eviction-hard=").expect("nothing").thresholds.is_empty());

        let eviction = config(
            "--eviction-hard=pid.available<100 --eviction-soft=memory.available<1.5Gi \
             --eviction-soft-grace-period=memory.available=1m30s --eviction-max-pod-grace-period=9 \
             --eviction-minimum-reclaim=pid.available=50 \
             --eviction-pressure-transition-period=30s",
        );
        let eviction = eviction.expect("valid flags");
        assert!(eviction.thresholds[0].min_reclaim.is_some());
        assert_eq!(eviction.thresholds[1].grace_period, SignedDuration::from_secs(90));
        assert_eq!(eviction.pressure_transition_period, SignedDuration::from_secs(30));

        for (wrong, expected) in [
            ("--eviction-hard=memory.available=1Gi", "NAME<VALUE"),
            ("--eviction-hard=memory<1Gi", "unsupported eviction signal"),
            ("--eviction-soft=memory.available<1Gi", "grace period"),
            ("--eviction-soft-grace-period=memory.available=soon", "invalid duration"),
            ("--eviction-pressure-transition-period=5", "invalid duration"),
        ] {
            let error = config(wrong).expect_err(wrong);
            assert!(error.contains(expected), "{wrong}: {error}");
        }
    }
}
