//! DaemonSet rolling updates: delete old Pods first, up to `maxUnavailable`, or create new Pods
//! first, up to `maxSurge`.

use alloc::vec::Vec;

use knarr_reconcile_core::{CachedObject, Plan};

use super::{Fit, Set};
use crate::facts::Pod;
use crate::fields::{NODES, scaled_up, text};

/// A node's updated Pod and its old Pod.
type Pair<'a> = (Option<&'a CachedObject>, Option<&'a CachedObject>);

impl<'a> Set<'a> {
    fn bound(&self, field: &str, default: i64) -> i64 {
        let bound = &self.tree["spec"]["updateStrategy"]["rollingUpdate"][field];
        let fits = |node: &&CachedObject| self.placement.fit(node) == Fit::Runs;
        if bound.is_null() {
            return default;
        }
        scaled_up(bound, self.view.all(NODES).filter(fits).count() as i64)
    }

    /// Whether new Pods are created before old ones are deleted.
    pub(super) fn surges(&self) -> bool {
        text(self.tree, "/spec/updateStrategy/type") != "OnDelete" && self.bound("maxSurge", 0) > 0
    }

    /// The Pods to delete because a node has too many. `pods` must be ordered by age.
    pub(super) fn too_many(&self, pods: &[&'a CachedObject]) -> Vec<&'a CachedObject> {
        if !self.surges() {
            return pods.iter().skip(1).copied().collect();
        }
        let (new, old): (Vec<&CachedObject>, Vec<&CachedObject>) =
            pods.iter().partition(|pod| self.is_updated(pod));
        let mut surplus: Vec<&CachedObject> =
            new.iter().skip(1).chain(old.iter().skip(1)).copied().collect();
        if let (Some(new), Some(old)) = (new.first(), old.first())
            && (Pod::of(old).ready.is_none() || self.is_available(new))
        {
            surplus.push(old);
        }
        surplus
    }

    /// The [`Pair`] of each node that has or should have a Pod; `None` for a node with more than
    /// one new or old Pod.
    fn pairs(&self) -> impl Iterator<Item = (&'a CachedObject, Option<Pair<'a>>)> {
        let nodes = self.view.all(NODES);
        let nodes = nodes.filter(|node| {
            !self.on(&node.key.name).is_empty() || self.placement.fit(node) == Fit::Runs
        });
        nodes.map(|node| {
            let alive = self.alive_on(&node.key.name);
            let (new, old): (Vec<&CachedObject>, Vec<&CachedObject>) =
                alive.partition(|pod| self.is_updated(pod));
            let pair = (new.first().copied(), old.first().copied());
            (node, (new.len() < 2 && old.len() < 2).then_some(pair))
        })
    }

    /// The next step of a rollout, if there is one.
    pub(super) fn roll(&self) -> Plan {
        if text(self.tree, "/spec/updateStrategy/type") == "OnDelete" {
            return Plan::none();
        }
        if self.surges() { self.surge() } else { self.take_turns() }
    }

    fn take_turns(&self) -> Plan {
        let (mut unavailable, mut broken, mut candidates) = (0, Vec::new(), Vec::new());
        for (_, pair) in self.pairs() {
            match pair {
                Some((None, Some(old))) if self.is_available(old) => candidates.push(old),
                Some((None, Some(old))) => {
                    broken.push(old);
                    unavailable += 1;
                }
                Some((Some(new), None)) if self.is_available(new) => {}
                _ => unavailable += 1,
            }
        }
        let room = usize::try_from(self.bound("maxUnavailable", 1) - unavailable).unwrap_or(0);
        broken.extend(candidates.into_iter().take(room));
        self.act(Plan::none(), &[], broken)
    }

    fn surge(&self) -> Plan {
        let (mut surging, mut urgent, mut candidates) = (0, Vec::new(), Vec::new());
        // Old Pods on nodes that get no new one, and the available Pods beyond the desired number.
        let (mut broken, mut retired, mut spare) = (Vec::new(), Vec::new(), 0_isize);
        for (node, pair) in self.pairs() {
            let runs = self.placement.fit(node) == Fit::Runs;
            let serving = pair.and_then(|(new, old)| old.or(new));
            let is_available = serving.is_some_and(|pod| self.is_available(pod));
            spare += isize::from(is_available) - isize::from(runs);
            match pair {
                None => surging += 1,
                Some((None, Some(old))) => match (runs, is_available) {
                    (true, true) => candidates.push(node.key.name.as_str()),
                    (true, false) => urgent.push(node.key.name.as_str()),
                    (false, true) => retired.push(old),
                    (false, false) => broken.push(old),
                },
                Some((Some(new), Some(_))) if !self.is_available(new) => surging += 1,
                _ => {}
            }
        }
        broken.extend(retired.into_iter().take(usize::try_from(spare).unwrap_or(0)));
        let room = usize::try_from(self.bound("maxSurge", 0) - surging).unwrap_or(0);
        urgent.extend(candidates.into_iter().take(room));
        self.act(Plan::none(), &urgent, broken)
    }
}
