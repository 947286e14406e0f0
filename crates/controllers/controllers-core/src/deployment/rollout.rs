//! Deployment strategies: RollingUpdate, Recreate, and scaling during a rollout.

use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_reconcile_core::{InformerCache, Plan, Write};

use super::model::{DESIRED, MAX, ReplicaSet, Rollout};
use crate::facts::{Pod, controlled_by};
use crate::fields::{PODS, REPLICA_SETS};

impl<'a> Rollout<'a> {
    /// One step of the RollingUpdate strategy.
    pub(super) fn roll(mut self, cache: &InformerCache) -> Plan {
        let Some(new) = &self.new else { return self.create(cache) };
        let size = match new.replicas {
            size if size >= self.deployment.replicas => self.deployment.replicas,
            size => self.new_size(size),
        };
        self.resize_new(size);

        if let Some(plan) = self.changes() {
            return plan;
        }

        self.scale_down_old_replica_sets();
        self.changes().unwrap_or_else(|| self.finish())
    }

    /// One step of the Recreate strategy: old Pods terminate before a new one is created.
    pub(super) fn recreate(mut self, cache: &InformerCache) -> Plan {
        self.scale_old_to_zero();

        if let Some(plan) = self.changes() {
            return plan;
        }

        if self.old_pods_run(cache) {
            return self.rollout_status();
        }
        if self.new.is_none() {
            return self.create(cache);
        }

        self.resize_new(self.deployment.replicas);
        self.changes().unwrap_or_else(|| self.finish())
    }

    fn old_pods_run(&self, cache: &InformerCache) -> bool {
        // A ReplicaSet that has not observed its scale-down may be creating uncached Pods.
        let counted = self.old.iter().any(|set| !set.is_observed() || set.status().replicas() > 0);
        let mut pods =
            self.old.iter().flat_map(|set| controlled_by(cache, PODS, &set.object.meta.uid));
        counted || pods.any(|pod| !Pod::of(pod).finished())
    }

    /// The size that the new ReplicaSet may grow to from `size`.
    pub(super) fn new_size(&self, size: i64) -> i64 {
        let deployment = &self.deployment;
        if !deployment.rolling {
            return deployment.replicas;
        }
        let room = deployment.replicas + deployment.surge - self.total();
        size + room.min(deployment.replicas - size).max(0)
    }

    /// A ReplicaSet that already has this size keeps its annotations.
    fn resize_new(&mut self, to: i64) {
        if let Some(set) = self.new.as_mut().filter(|set| set.replicas != to) {
            Self::resize(&self.deployment, &mut self.events, set, to);
        }
    }

    fn scale_old_to_zero(&mut self) {
        for index in 0..self.old.len() {
            if self.old[index].replicas > 0 {
                self.resize_old(index, 0);
            }
        }
    }

    fn resize_old(&mut self, index: usize, to: i64) {
        Self::resize(&self.deployment, &mut self.events, &mut self.old[index], to);
    }

    /// Scales down old ReplicaSets: unhealthy Pods first, then as many as availability allows.
    fn scale_down_old_replica_sets(&mut self) {
        let min_available = self.deployment.replicas - self.deployment.unavailable;
        let unavailable = self.new.as_ref().map_or(0, |set| set.replicas - set.available());
        let mut cleanup_budget = self.total() - min_available - unavailable;
        if cleanup_budget <= 0 {
            return;
        }

        for index in 0..self.old.len() {
            let set = &self.old[index];
            let decrease = cleanup_budget.min(set.unhealthy());
            if set.replicas > 0 && decrease > 0 {
                self.resize_old(index, self.old[index].replicas - decrease);
                cleanup_budget -= decrease;
            }
        }

        let mut spare_available = self.sum(ReplicaSet::available) - min_available;
        for index in 0..self.old.len() {
            let decrease = spare_available.min(self.old[index].replicas);
            if decrease > 0 {
                self.resize_old(index, self.old[index].replicas - decrease);
                spare_available -= decrease;
            }
        }
    }

    /// Ends a step. Once the rollout is complete, deletes idle old ReplicaSets beyond the history
    /// limit.
    fn finish(self) -> Plan {
        let mut plan = self.rollout_status();
        if self.is_complete(self.deployment.view().status()) {
            plan = plan.then(self.delete_old_sets());
        }
        plan
    }

    pub(super) fn delete_old_sets(&self) -> Vec<Write> {
        let Some(limit) = self.deployment.history else { return Vec::new() };
        let mut alive: Vec<&ReplicaSet<'_>> =
            self.old.iter().filter(|set| !set.object.meta.deleting()).collect();
        alive.sort_by_key(|set| set.revision());
        let surplus = alive.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        let idle = |set: &&&ReplicaSet<'_>| {
            set.replicas == 0 && set.status().replicas() == 0 && set.is_observed()
        };
        let idle = alive.iter().take(surplus).filter(idle);
        idle.map(|set| Write::delete(REPLICA_SETS, set.object).if_unchanged(set.object)).collect()
    }

    /// Whether `spec.replicas` changed since the ReplicaSets were last scaled.
    pub(super) fn is_scaling_event(&self) -> bool {
        let mut active = self.sets().filter(|set| set.replicas > 0);
        active.any(|set| {
            set.number(DESIRED).is_some_and(|desired| desired != self.deployment.replicas)
        })
    }

    /// Scales the ReplicaSets without advancing the rollout.
    pub(super) fn scale(mut self) -> Plan {
        self.distribute();
        if let Some(plan) = self.changes() {
            return plan;
        }
        let plan = self.plain_status();
        if self.deployment.paused { plan.then(self.delete_old_sets()) } else { plan }
    }

    fn distribute(&mut self) {
        let size = self.deployment.replicas;
        let active = self.sets().filter(|set| set.replicas > 0).count();

        if active <= 1 {
            // The only active set, or else the newest.
            let active_old = self.old.iter().position(|set| set.replicas > 0);
            let newest_old = if self.new.is_none() { self.old.len().checked_sub(1) } else { None };
            match active_old.or(newest_old) {
                Some(index) if self.old[index].replicas != size => self.resize_old(index, size),
                Some(_) => {}
                None => self.resize_new(size),
            }
        } else if self.is_saturated() || !(self.deployment.rolling || self.deployment.paused) {
            // With Recreate, upstream would leave two ReplicaSets active forever.
            self.scale_old_to_zero();
        } else if self.deployment.rolling {
            self.distribute_in_proportion();
        }
    }

    /// Whether the new ReplicaSet is saturated: all desired Pods are its own and available.
    fn is_saturated(&self) -> bool {
        let size = self.deployment.replicas;
        self.new.as_ref().is_some_and(|set| {
            set.replicas == size && set.number(DESIRED) == Some(size) && set.available() == size
        })
    }

    /// Scales ReplicaSets in proportion to their sizes. The remainder goes to the largest.
    fn distribute_in_proportion(&mut self) {
        let deployment = &self.deployment;
        let allowed = match deployment.replicas {
            0 => 0,
            size => size + deployment.surge,
        };
        let to_add = allowed - self.total();

        let mut sets: Vec<&mut ReplicaSet<'a>> =
            self.old.iter_mut().chain(&mut self.new).filter(|set| set.replicas > 0).collect();
        // Largest first. Among equals, the newer grows first and the older shrinks first.
        sets.sort_by(|a, b| {
            let by_age = a.age().cmp(&b.age());
            let by_size = b.replicas.cmp(&a.replicas);
            by_size.then(if to_add > 0 { by_age.reverse() } else { by_age })
        });

        let mut added = 0;
        let mut sizes = Vec::new();
        for set in &sets {
            let fraction = fraction(set, deployment);
            let left = to_add - added;
            let share = match to_add {
                0 => 0,
                1.. => fraction.min(left),
                _ => fraction.max(left),
            };
            added += share;
            sizes.push(set.replicas + share);
        }

        if let Some(first) = sizes.first_mut() {
            *first = (*first + to_add - added).max(0);
        }
        for (set, size) in sets.into_iter().zip(sizes) {
            Self::resize(&self.deployment, &mut self.events, set, size);
        }
    }
}

/// The change that keeps a ReplicaSet's share of the total.
fn fraction(set: &ReplicaSet<'_>, deployment: &super::Deployment<'_>) -> i64 {
    if deployment.replicas == 0 {
        return -set.replicas;
    }
    let whole = deployment.replicas + deployment.surge;
    let before =
        set.number(MAX).filter(|max| *max > 0).unwrap_or(deployment.view().status().replicas());
    if before == 0 {
        return 0;
    }
    // Rounded to the nearest.
    (2 * set.replicas * whole + before) / (2 * before) - set.replicas
}

/// A ReplicaSet's ReplicaFailure condition.
pub(super) fn failure(set: &ReplicaSet<'_>) -> Option<Value> {
    crate::conditions::find(set.view().status().conditions().json(), "ReplicaFailure").cloned()
}
