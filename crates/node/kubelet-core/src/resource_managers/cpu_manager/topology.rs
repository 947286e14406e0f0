//! The machine's CPU topology, and topology-aware CPU assignment.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::cpu_set::CpuSet;
use super::options::{PolicyOption, PolicyOptions};
use crate::resource_managers::topology_manager::NumaNodes;

/// A CPU's place in the topology. All ids are machine-wide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuInfo {
    /// Its NUMA node.
    pub numa_node: u32,
    /// Its socket.
    pub socket: u32,
    /// The lowest CPU of its core.
    pub core: u32,
    /// The id of its shared last-level (uncore) cache.
    pub uncore_cache: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    NumaNode,
    Socket,
    Core,
    Cpu,
}

/// A unit of the CPU topology: a socket, NUMA node, core or CPU, with its ID.
type Part = (Level, u32);

/// The CPUs of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuTopology {
    cpus: BTreeMap<u32, CpuInfo>,
    /// The topology units that contain each CPU, largest first.
    parts: BTreeMap<u32, [Part; 4]>,
}

impl CpuTopology {
    /// The topology of these CPUs.
    #[must_use]
    pub fn new(cpus: BTreeMap<u32, CpuInfo>) -> Self {
        let count = |part: fn(&CpuInfo) -> u32| cpus.values().map(part).collect::<CpuSet>().len();
        let sockets_are_larger = count(|cpu| cpu.socket) < count(|cpu| cpu.numa_node);

        let parts = |(cpu, info): (&u32, &CpuInfo)| {
            // The units that contain the CPU, from the largest to the smallest.
            let mut parts = [
                (Level::NumaNode, info.numa_node),
                (Level::Socket, info.socket),
                (Level::Core, info.core),
                (Level::Cpu, *cpu),
            ];
            if sockets_are_larger {
                parts.swap(0, 1);
            }
            (*cpu, parts)
        };

        Self { parts: cpus.iter().map(parts).collect(), cpus }
    }

    /// All CPUs.
    #[must_use]
    pub fn cpus(&self) -> CpuSet {
        self.cpus.keys().copied().collect()
    }

    /// The CPUs that satisfy a predicate.
    pub(super) fn cpus_where(&self, holds: impl Fn(&CpuInfo) -> bool) -> CpuSet {
        self.cpus.iter().filter(|(_, info)| holds(info)).map(|(cpu, _)| *cpu).collect()
    }

    /// The distinct IDs at one level, such as all sockets.
    pub(super) fn distinct(&self, part: fn(&CpuInfo) -> u32) -> BTreeSet<u32> {
        self.cpus.values().map(part).collect()
    }

    /// All CPUs of the cores that contain `cpus`.
    pub(super) fn whole_cores(&self, cpus: &CpuSet) -> CpuSet {
        let cores: BTreeSet<u32> = self.infos(cpus).map(|info| info.core).collect();
        self.cpus_where(|info| cores.contains(&info.core))
    }

    /// The sockets that NUMA nodes are in.
    pub(super) fn sockets(&self, nodes: NumaNodes) -> BTreeSet<u32> {
        let near = self.cpus.values().filter(|info| nodes.contains(info.numa_node));
        near.map(|info| info.socket).collect()
    }

    pub(super) fn cpus_per_core(&self) -> usize {
        self.cpus.len() / self.distinct(|info| info.core).len().max(1)
    }

    fn infos(&self, cpus: &CpuSet) -> impl Iterator<Item = &CpuInfo> {
        cpus.iter().filter_map(|cpu| self.cpus.get(cpu))
    }

    /// The NUMA nodes with their numbers of free CPUs, in the order of [`Self::fullest_first`].
    pub(super) fn free_nodes(&self, free: &CpuSet) -> Vec<(u32, usize)> {
        let mut nodes: Vec<(u32, usize)> = Vec::new();
        for info in self.fullest_first(free).iter().filter_map(|cpu| self.cpus.get(cpu)) {
            match nodes.iter_mut().find(|(node, _)| *node == info.numa_node) {
                Some((_, count)) => *count += 1,
                None => nodes.push((info.numa_node, 1)),
            }
        }
        nodes
    }

    /// Selects the requested number of the available CPUs.
    ///
    /// # Errors
    /// Too few are available, with upstream's message.
    pub(super) fn take_by_topology(
        &self,
        available: &CpuSet,
        count: usize,
        options: &PolicyOptions,
    ) -> Result<CpuSet, String> {
        if available.len() < count {
            return Err(format!(
                "not enough cpus available to satisfy request: requested={count}, available={}",
                available.len()
            ));
        }

        if options.has(PolicyOption::DistributeAcrossNuma)
            && let Some(cpus) = self.take_evenly(available, count, options)
        {
            return Ok(cpus);
        }
        Ok(self.take_packed(available, count, options))
    }

    /// Packs CPUs: whole sockets and NUMA nodes, then whole cores, then single CPUs. It prefers the
    /// units with the fewest free CPUs (upstream's `takeByTopologyNUMAPacked`).
    pub(super) fn take_packed(
        &self,
        available: &CpuSet,
        count: usize,
        options: &PolicyOptions,
    ) -> CpuSet {
        let mut taken = CpuSet::new();
        // Whole sockets and NUMA nodes.
        for level in 0..2 {
            self.take_parts(level, available, count, &mut taken);
        }
        if options.has(PolicyOption::AlignByUncoreCache) {
            self.take_caches(available, count, &mut taken);
        }

        if options.has(PolicyOption::DistributeAcrossCores) {
            let free = self.by_socket(&(available - &taken));
            taken.extend(free.into_iter().take(count - taken.len()));
            return taken;
        }

        // Whole cores, then single CPUs.
        for level in 2..4 {
            self.take_parts(level, available, count, &mut taken);
        }
        taken
    }

    /// Takes whole sockets, NUMA nodes or cores, as long as they fit in the request.
    fn take_parts(&self, level: usize, available: &CpuSet, count: usize, taken: &mut CpuSet) {
        let free = available - &*taken;
        for cpu in self.fullest_first(&free) {
            let part = self.part_of(cpu, level);
            let fits = taken.len() + part.len() <= count;
            if fits && part.is_subset(&free) && part.is_disjoint(taken) {
                taken.extend(part);
            }
        }
    }

    /// The CPUs of the socket, NUMA node or core that contains `cpu`. Upstream uses the average
    /// size, which assigns a CPU twice on heterogeneous cores.
    fn part_of(&self, cpu: u32, level: usize) -> CpuSet {
        let part = self.parts.get(&cpu).map(|parts| parts[level]);
        let same = self.parts.iter().filter(|(_, parts)| Some(parts[level]) == part);
        same.map(|(cpu, _)| *cpu).collect()
    }

    /// Sorts free CPUs by socket, NUMA node and core, those with the fewest free CPUs first.
    fn fullest_first(&self, free: &CpuSet) -> Vec<u32> {
        let free = self.parts.iter().filter(|(cpu, _)| free.contains(cpu));
        let mut counts: BTreeMap<Part, usize> = BTreeMap::new();
        for part in free.clone().flat_map(|(_, parts)| parts) {
            *counts.entry(*part).or_default() += 1;
        }
        let mut free: Vec<_> = free.collect();
        free.sort_by_cached_key(|(_, parts)| parts.map(|part| (counts[&part], part)));
        free.into_iter().map(|(cpu, _)| *cpu).collect()
    }

    /// Sorts free CPUs by fullest socket, then by number. On most machines consecutive numbers are
    /// on different cores.
    fn by_socket(&self, free: &CpuSet) -> Vec<u32> {
        let sockets: Vec<u32> = self
            .fullest_first(free)
            .iter()
            .filter_map(|cpu| Some(self.cpus.get(cpu)?.socket))
            .collect();
        let socket_rank = |cpu: &u32| {
            let socket = self.cpus.get(cpu).map(|info| info.socket);
            sockets.iter().position(|other| Some(*other) == socket)
        };

        let mut free: Vec<u32> = free.iter().copied().collect();
        free.sort_by_cached_key(|cpu| (socket_rank(cpu), *cpu));
        free
    }
}

/// Alignment by uncore cache (`prefer-align-cpus-by-uncorecache`).
impl CpuTopology {
    /// Takes all CPUs of whole uncore caches, then the remaining CPUs from a single cache.
    fn take_caches(&self, available: &CpuSet, count: usize, taken: &mut CpuSet) {
        let caches = self.free_caches(&(available - &*taken));
        for cache in &caches {
            self.take_whole_caches(available, count, taken);
            if taken.len() < count {
                let part = self.part_of_cache(*cache, &(available - &*taken), count - taken.len());
                taken.extend(part.into_iter().flatten());
            }
            if taken.len() == count {
                return;
            }
        }
    }

    /// The caches with free CPUs, fullest first within each NUMA node.
    fn free_caches(&self, free: &CpuSet) -> Vec<u32> {
        let mut caches = Vec::new();
        for (node, _) in self.free_nodes(free) {
            let of_node = self.infos(free).filter(|info| info.numa_node == node);
            let mut node_caches: Vec<u32> = of_node
                .map(|info| info.uncore_cache)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();

            node_caches.sort_by_cached_key(|cache| {
                self.infos(free).filter(|info| info.uncore_cache == *cache).count()
            });
            caches.extend(node_caches);
        }
        caches
    }

    fn take_whole_caches(&self, available: &CpuSet, count: usize, taken: &mut CpuSet) {
        let free = available - &*taken;
        for cache in self.free_caches(&free) {
            let part = self.cpus_where(|info| info.uncore_cache == cache);
            let fits = taken.len() + part.len() <= count;
            if fits && part.is_subset(&free) && part.is_disjoint(taken) {
                taken.extend(part);
            }
        }
    }

    /// Takes `count` CPUs of a cache, on as few cores as possible; `None` if it has too few.
    fn part_of_cache(&self, cache: u32, free: &CpuSet, count: usize) -> Option<CpuSet> {
        let in_cache = self.infos(free).filter(|info| info.uncore_cache == cache);
        let cores: BTreeSet<u32> = in_cache.map(|info| info.core).collect();
        let cores: BTreeSet<u32> =
            cores.into_iter().take(count.div_ceil(self.cpus_per_core().max(1))).collect();

        let mut cpus = &self.cpus_where(|info| cores.contains(&info.core)) & free;
        if cpus.len() == count + 1 && count % 2 == 1 {
            cpus.pop_last();
        }
        (cpus.len() == count).then_some(cpus)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::cpu_set::{cpu_list, parse_cpus};
    use super::*;

    /// A topology from each CPU's NUMA node, socket and core.
    fn topology(count: u32, place: impl Fn(u32) -> (u32, u32, u32)) -> CpuTopology {
        let info = |cpu| {
            let (numa_node, socket, core) = place(cpu);
            (cpu, CpuInfo { numa_node, socket, core, uncore_cache: 0 })
        };
        CpuTopology::new((0..count).map(info).collect())
    }

    /// A machine without SMT that has a cache per four CPUs.
    fn with_caches(place: impl Fn(u32) -> (u32, u32)) -> CpuTopology {
        let info = |cpu| {
            let (numa_node, socket) = place(cpu);
            (cpu, CpuInfo { numa_node, socket, core: cpu, uncore_cache: cpu / 4 })
        };
        CpuTopology::new((0..16).map(info).collect())
    }

    /// The machines of upstream's `policy_test.go`.
    pub(in super::super) fn machine(name: &str) -> CpuTopology {
        match name {
            "SingleSocketHT" => topology(8, |cpu| (0, 0, cpu % 4)),
            "DualSocketHT" => topology(12, |cpu| (cpu % 2, cpu % 2, cpu % 6)),
            "DualSocketNoHT" => topology(8, |cpu| (cpu / 4, cpu / 4, cpu)),
            "DualSocketMultiNumaPerSocketHT" => {
                topology(80, |cpu| (cpu % 40 / 10, cpu % 40 / 20, cpu % 40))
            }
            // Its CPUs are numbered core by core, its sockets 1, 0, 2.
            "TripleSocketHT" => topology(18, |cpu| {
                let socket = [1, 0, 2][cpu as usize / 6];
                (socket, socket, cpu / 2)
            }),
            "DualSocketMultiNumaPerSocketHTLarge" => {
                topology(256, |cpu| (cpu % 128 / 16, cpu % 128 / 64, cpu % 128))
            }
            "UncoreSingleSocketNoSMT" => with_caches(|_| (0, 0)),
            "UncoreDualSocketNoSMT" => with_caches(|cpu| (0, cpu / 8)),
            "UncoreSingleSocketMultiNuma" => with_caches(|cpu| (cpu / 8, 0)),
            "UncoreSingleSocketSMT" => {
                let info = |cpu| {
                    let uncore_cache = cpu % 8 / 4;
                    (cpu, CpuInfo { numa_node: 0, socket: 0, core: cpu % 8, uncore_cache })
                };
                CpuTopology::new((0..16).map(info).collect())
            }
            _ => panic!("no such machine: {name}"),
        }
    }

    /// The cases of upstream's `cpu_assignment_test.go`.
    #[test]
    fn cpus_are_packed_by_core_socket_and_numa_node() {
        for (name, available, count, expected) in [
            ("SingleSocketHT", "0-7", 0, ""),
            ("SingleSocketHT", "0-7", 1, "0"),
            ("SingleSocketHT", "1,3,5,6,7", 1, "6"),
            ("SingleSocketHT", "0-7", 2, "0,4"),
            ("SingleSocketHT", "0-7", 8, "0-7"),
            ("SingleSocketHT", "0-3,6", 2, "2,6"),
            ("DualSocketHT", "0-11", 6, "0,2,4,6,8,10"),
            ("DualSocketHT", "1-5,7-11", 1, "2"),
            ("DualSocketHT", "0-11", 8, "0-2,4,6-8,10"),
            ("DualSocketMultiNumaPerSocketHT", "0-79", 40, "0-19,40-59"),
            ("DualSocketMultiNumaPerSocketHT", "0-79", 20, "0-9,40-49"),
            ("DualSocketMultiNumaPerSocketHT", "10-39,50-79", 20, "10-19,50-59"),
            ("DualSocketMultiNumaPerSocketHT", "0-79", 60, "0-29,40-69"),
            ("DualSocketMultiNumaPerSocketHT", "1-39,41-79", 60, "10-39,50-79"),
            ("DualSocketMultiNumaPerSocketHT", "0-79", 64, "0-31,40-71"),
            // The fuller socket wins over the fullest NUMA node, as in upstream's
            // `sortAvailableNUMANodes`.
            ("DualSocketMultiNumaPerSocketHT", "10-20,30-39,50-60,70-79", 1, "10"),
        ] {
            let available_cpus = parse_cpus(available).expect("CPUs");
            let taken =
                machine(name).take_by_topology(&available_cpus, count, &PolicyOptions::default());
            let taken = taken.map(|cpus| cpu_list(&cpus));
            assert_eq!(taken, Ok(expected.into()), "{count} of {available} of {name}");
        }

        let few = parse_cpus("0,2,4,6").expect("CPUs");
        let few = machine("SingleSocketHT").take_by_topology(&few, 5, &PolicyOptions::default());
        let message = "not enough cpus available to satisfy request: requested=5, available=4";
        assert_eq!(few, Err(message.into()));
    }

    /// The cases of `TestCPUAccumulatorFreeCPUs`.
    #[test]
    fn free_cpus_are_ordered_by_fullest_socket_and_core() {
        for (name, free, expected) in [
            ("SingleSocketHT", "0-7", "0 4 1 5 2 6 3 7"),
            ("SingleSocketHT", "3-7", "4 5 6 3 7"),
            ("DualSocketHT", "0-11", "0 6 2 8 4 10 1 7 3 9 5 11"),
            ("DualSocketHT", "1-11", "6 2 8 4 10 1 7 3 9 5 11"),
            ("DualSocketHT", "1-5,7-11", "2 8 4 10 1 7 3 9 5 11"),
            ("TripleSocketHT", "0-3,6-13", "12 13 0 1 2 3 6 7 8 9 10 11"),
        ] {
            let order = machine(name).fullest_first(&parse_cpus(free).expect("CPUs"));
            let order: Vec<String> = order.iter().map(|cpu| format!("{cpu}")).collect();
            assert_eq!(order.join(" "), expected, "{free} of {name}");
        }
    }

    /// Two cores with two CPUs each, and four cores with one.
    #[test]
    fn no_cpu_is_assigned_twice_on_heterogeneous_cores() {
        let machine = topology(8, |cpu| (0, 0, if cpu < 4 { cpu / 2 * 2 } else { cpu }));
        let free = parse_cpus("1,2,4-7").expect("CPUs");
        let taken = machine.take_by_topology(&free, 6, &PolicyOptions::default());
        assert_eq!(taken.map(|cpus| cpu_list(&cpus)), Ok("1-2,4-7".into()));
    }

    /// The cases of `TestTakeByTopologyNUMAPacked` and
    /// `TestTakeByTopologyWithSpreadPhysicalCPUsPreferredOption`.
    #[test]
    fn uncore_cache_and_core_spread_options_change_the_assignment() {
        use PolicyOption::{AlignByUncoreCache, DistributeAcrossCores};
        for (option, name, available, count, expected) in [
            (AlignByUncoreCache, "UncoreSingleSocketNoSMT", "1-15", 10, "1-2,4-11"),
            (AlignByUncoreCache, "DualSocketHT", "1-5,7-11", 1, "1"),
            (AlignByUncoreCache, "UncoreDualSocketNoSMT", "0-15", 4, "0-3"),
            (AlignByUncoreCache, "UncoreDualSocketNoSMT", "2-15", 6, "2-7"),
            (AlignByUncoreCache, "UncoreDualSocketNoSMT", "8-15", 4, "8-11"),
            (AlignByUncoreCache, "UncoreSingleSocketMultiNuma", "3-8,12", 2, "4-5"),
            (AlignByUncoreCache, "UncoreSingleSocketSMT", "2-7,10-15", 6, "4-6,12-14"),
            (AlignByUncoreCache, "UncoreSingleSocketSMT", "1-7,9-15", 10, "1,4-7,9,12-15"),
            (DistributeAcrossCores, "SingleSocketHT", "0-7", 3, "0-2"),
            (DistributeAcrossCores, "DualSocketHT", "0-11", 2, "0,2"),
            (DistributeAcrossCores, "DualSocketHT", "0-11", 3, "0,2,4"),
            (DistributeAcrossCores, "DualSocketHT", "0-11", 8, "0-4,6,8,10"),
            (DistributeAcrossCores, "DualSocketNoHT", "0-7", 2, "0-1"),
            (DistributeAcrossCores, "DualSocketMultiNumaPerSocketHT", "0-79", 8, "0-7"),
        ] {
            let free = parse_cpus(available).expect("CPUs");
            let taken = machine(name).take_by_topology(&free, count, &[option].into());
            let taken = taken.map(|cpus| cpu_list(&cpus));
            assert_eq!(taken, Ok(expected.into()), "{option:?}: {count} of {available} of {name}");
        }
    }
}
