//! The `distribute-cpus-across-numa` option (KEP-2902): spreads a request that does not fit one
//! NUMA node evenly, so that no part of a program runs slower than the rest.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::cpu_set::CpuSet;
use super::options::{PolicyOption, PolicyOptions};
use super::topology::CpuTopology;
use crate::resource_managers::topology_manager::combinations;

/// Free CPUs by NUMA node.
type Free = BTreeMap<u32, usize>;

/// A request for CPUs.
#[derive(Clone, Copy)]
struct Request {
    count: usize,
    /// The allocation unit: the CPUs of a core, or 1.
    group: usize,
}

/// A candidate distribution of a request across NUMA nodes.
struct Split {
    /// How unevenly it leaves free CPUs across the NUMA nodes; 0 is even.
    imbalance: usize,
    nodes: Vec<u32>,
    /// The NUMA nodes that supply the CPUs left over after an even division.
    rest: Vec<u32>,
}

impl Request {
    /// The CPUs per NUMA node in an even division, and the number left over.
    fn shares(self, nodes: usize) -> (usize, usize) {
        let share = self.count / nodes / self.group * self.group;
        (share, self.count - share * nodes)
    }

    /// Splits the request across these NUMA nodes, if they have enough free CPUs.
    fn split(self, free: &Free, nodes: Vec<u32>) -> Option<Split> {
        let (share, remainder) = self.shares(nodes.len());
        let groups: usize = nodes.iter().map(|node| free[node] / self.group).sum();
        if groups * self.group < self.count || nodes.iter().any(|node| free[node] < share) {
            return None;
        }

        let mut remaining = free.clone();
        for node in &nodes {
            remaining.entry(*node).and_modify(|count| *count -= share);
        }
        if remainder == 0 {
            return Some(Split { imbalance: imbalance(&remaining), nodes, rest: Vec::new() });
        }

        // Try each subset of the nodes that can still give a group to the remainder.
        let donors: Vec<u32> =
            nodes.iter().copied().filter(|node| remaining[node] >= self.group).collect();
        let subsets = (1..=donors.len()).rev().flat_map(|size| combinations(&donors, size));
        let splits = subsets.filter_map(|rest| {
            let remaining = self.without_rest(remaining.clone(), &rest, remainder)?;
            Some((imbalance(&remaining), rest))
        });

        // Pick the most balanced split; the first wins a tie.
        let (imbalance, rest) = splits.min_by_key(|(imbalance, _)| *imbalance)?;
        Some(Split { imbalance, nodes, rest })
    }

    /// The free CPUs after the NUMA nodes in `rest` supply the leftover CPUs, round-robin.
    fn without_rest(self, mut left: Free, rest: &[u32], mut missing: usize) -> Option<Free> {
        while missing > 0 {
            let before = missing;
            for node in rest {
                let available = left.get_mut(node)?;
                if missing > 0 && *available >= self.group {
                    *available -= self.group;
                    missing -= self.group;
                }
            }

            if missing == before {
                return None;
            }
        }
        Some(left)
    }
}

/// Ranks like the standard deviation of free CPUs, since all candidates have the same sum.
fn imbalance(left: &Free) -> usize {
    let sum: usize = left.values().sum();
    left.len() * left.values().map(|count| count * count).sum::<usize>() - sum * sum
}

impl CpuTopology {
    /// Takes CPUs evenly from as few NUMA nodes as possible; `None` if that is impossible.
    pub(super) fn take_evenly(
        &self,
        available: &CpuSet,
        count: usize,
        options: &PolicyOptions,
    ) -> Option<CpuSet> {
        let needs_whole_cores = options.has(PolicyOption::FullPcpusOnly);
        let group = if needs_whole_cores { self.cpus_per_core().max(1) } else { 1 };
        let request = Request { count, group };
        if count == 0 || !count.is_multiple_of(group) {
            return None;
        }

        let nodes = self.free_nodes(available);
        let free: Free = nodes.iter().copied().collect();
        let nodes: Vec<u32> = nodes.into_iter().map(|(node, _)| node).collect();

        let split = self.sizes(request, nodes.len()).find_map(|size| {
            let splits =
                combinations(&nodes, size).filter_map(|subset| request.split(&free, subset));
            splits.min_by_key(|split| split.imbalance)
        })?;
        self.apply_split(request, &split, available, options)
    }

    /// The numbers of NUMA nodes to try, as a range.
    fn sizes(&self, request: Request, free_nodes: usize) -> core::ops::RangeInclusive<usize> {
        let groups = self.cpus().len().div_ceil(request.group);
        let of_node = groups.div_ceil(self.distinct(|info| info.numa_node).len().max(1));
        let needed = request.count.div_ceil(request.group);
        needed.div_ceil(of_node)..=needed.min(free_nodes)
    }

    fn apply_split(
        &self,
        request: Request,
        split: &Split,
        available: &CpuSet,
        options: &PolicyOptions,
    ) -> Option<CpuSet> {
        let mut taken = CpuSet::new();
        let take = |taken: &mut CpuSet, node: u32, count: usize| {
            let node_cpus = self.cpus_where(|info| info.numa_node == node);
            let free = &(available & &node_cpus) - &*taken;
            if free.len() >= count {
                taken.extend(self.take_packed(&free, count, options));
            }
        };

        let (share, missing) = request.shares(split.nodes.len());
        for node in &split.nodes {
            take(&mut taken, *node, share);
        }

        // Each round takes at least one group, so `missing` rounds suffice.
        for _ in 0..missing {
            for node in &split.rest {
                if taken.len() < request.count {
                    take(&mut taken, *node, request.group);
                }
            }
        }
        (taken.len() == request.count).then_some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::super::cpu_set::{cpu_list, parse_cpus};
    use super::super::topology::tests::machine;
    use super::*;

    /// The cases of upstream's `TestTakeByTopologyNUMADistributed`.
    #[test]
    fn cpus_are_distributed_evenly_across_numa_nodes() {
        const MULTI: &str = "DualSocketMultiNumaPerSocketHT";
        let unlike = "0-8,10-18,20-39,40-48,50-58,60-79";
        let large = "0,128,30,31,158,159,43-47,171-175,62,63,190,191,75-79,203-207,94,96,222,223,\
                     101-111,229-239,126,127,254,255";

        for (name, available, count, group, expected) in [
            ("DualSocketHT", "0-11", 8, 1, "0-3,6-9"),
            (MULTI, "0-79", 64, 1, "0-7,10-17,20-27,30-37,40-47,50-57,60-67,70-77"),
            (MULTI, "0-79", 48, 1, "0-7,10-17,20-27,40-47,50-57,60-67"),
            (MULTI, "1-29,32-39,41-69,72-79", 48, 1, "1-8,10-17,20-27,41-48,50-57,60-67"),
            (MULTI, "2-29,31-39,42-69,71-79", 48, 1, "10-17,20-27,31-38,50-57,60-67,71-78"),
            (
                MULTI,
                "0-2,10-12,20-22,30-32,40-41,50-51,60-61,70-71",
                16,
                1,
                "0-1,10-11,20-21,30-31,40-41,50-51,60-61,70-71",
            ),
            ("DualSocketHT", "1-5,7-11", 1, 1, "1"),
            ("DualSocketHT", "1-5,7-11", 1, 2, "2"),
            (MULTI, "0-79", 26, 1, "0-6,10-16,40-45,50-55"),
            (MULTI, "0-79", 26, 2, "0-6,10-15,40-46,50-55"),
            (MULTI, "0-79", 62, 1, "0-7,10-17,20-27,30-37,40-47,50-57,60-66,70-76"),
            (MULTI, "0-79", 62, 2, "0-7,10-17,20-27,30-36,40-47,50-57,60-67,70-76"),
            (MULTI, unlike, 62, 1, "0-7,10-17,20-27,30-37,40-46,50-56,60-67,70-77"),
            (MULTI, unlike, 62, 2, "0-7,10-16,20-27,30-37,40-47,50-56,60-67,70-77"),
            (
                MULTI,
                "0-3,10-13,20-23,30-36,40-43,50-53,60-63,70-76",
                34,
                1,
                "0-3,10-13,20-23,30-34,40-43,50-53,60-63,70-74",
            ),
            (
                "DualSocketMultiNumaPerSocketHTLarge",
                large,
                28,
                1,
                "43-47,75-79,96,101-105,171-174,203-206,229-232",
            ),
        ] {
            let options: PolicyOptions = match group {
                1 => [PolicyOption::DistributeAcrossNuma].into(),
                _ => [PolicyOption::DistributeAcrossNuma, PolicyOption::FullPcpusOnly].into(),
            };
            let taken = machine(name).take_by_topology(
                &parse_cpus(available).expect("CPUs"),
                count,
                &options,
            );
            let taken = taken.map(|cpus| cpu_list(&cpus));
            assert_eq!(taken, Ok(expected.into()), "{count} of {available} of {name}, {group}");
        }
    }
}
