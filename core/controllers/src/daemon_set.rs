//! The DaemonSet controller: runs a Pod on every eligible node.
//!
//! A reconcile first creates and deletes Pods per node; the rolling update proceeds once the cache
//! shows that. Each Pod names its node, and the scheduler binds it.

mod rollout;

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::SignedDuration;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::placement::{RequiredNodeAffinity, Toleration};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, EventKind, InformerCache, Key, Plan, Wake, Watch, Write,
};
use serde::Deserialize;

use crate::controller_ref::{Owner, keys_of_dependent, keys_of_pod};
use crate::facts::{BY_CONTROLLER, Node, ORPHANS, Phase, Pod, Selects, Workload};
use crate::fields::{CONTROLLER_REVISIONS, DAEMON_SETS, NODES, PODS, int, items, text};
use crate::history::{History, REVISION_HASH, Revision};

const GENERATION: &str = "deprecated.daemonset.template.generation";
const POD_GENERATION: &str = "pod-template-generation";
const NODE_NAME: &str = "metadata.name";
/// The age at which a failed Pod is replaced. The delay prevents a hot loop with a node that
/// rejects it.
const RETRY_AFTER: SignedDuration = SignedDuration::from_secs(10);
/// The taints that every daemon Pod tolerates.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
const ON_HOST_NETWORK: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "daemonset-controller",
        user: "system:serviceaccount:kube-system:daemon-set-controller",
        watches: Vec::from([
            Watch::new(DAEMON_SETS, Wake::Itself).with_indexes(&[Workload::BY_SELECTOR]),
            Watch::new(
                PODS,
                Wake::With(|view, delta| keys_of_pod(DAEMON_SETS, "DaemonSet", view, delta)),
            )
            .with_indexes(&[BY_CONTROLLER, ORPHANS]),
            Watch::new(NODES, Wake::With(keys_of_node)),
            Watch::new(
                CONTROLLER_REVISIONS,
                Wake::With(|cache, delta| {
                    keys_of_dependent(DAEMON_SETS, "DaemonSet", cache, delta)
                }),
            )
            .with_indexes(&[BY_CONTROLLER, ORPHANS]),
        ]),
        reconcile,
    }
}

/// The DaemonSets for which a node's eligibility has changed.
fn keys_of_node(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    if !delta.differs(|node| (&node.meta.labels, &Node::of(node).taints)) {
        return Vec::new();
    }
    let changes_fit = |set: &CachedObject| {
        let mut spec = set.field(&["spec", "template", "spec"]);
        tolerate(&mut spec);
        let placement = Placement::new(&spec);
        delta.differs(|node| placement.fit(node))
    };
    let is_update = delta.old.is_some() && delta.new.is_some();
    let affected = view.all(DAEMON_SETS).filter(|set| !is_update || changes_fit(set));
    affected.map(|set| Key::new(DAEMON_SETS, set.key.clone())).collect()
}

/// Whether a node should run the daemon Pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fit {
    /// The node should run a daemon Pod.
    Runs,
    /// An existing Pod may stay, but none is created.
    MayStay,
    /// The node should run no daemon Pod.
    No,
}

/// The node constraints of a Pod template.
struct Placement {
    node_name: String,
    affinity: RequiredNodeAffinity,
    tolerations: Vec<Toleration>,
}

impl Placement {
    fn new(spec: &Value) -> Self {
        let own = items(spec, "/tolerations").filter_map(|t| Toleration::deserialize(t).ok());
        Self {
            node_name: text(spec, "/nodeName").to_owned(),
            affinity: RequiredNodeAffinity::new(
                &spec["nodeSelector"],
                &spec["affinity"]["nodeAffinity"],
            ),
            tolerations: own.collect(),
        }
    }

    fn fit(&self, node: &CachedObject) -> Fit {
        let labels = |key: &str| node.meta.labels.get(key).map(String::as_str);
        let is_named = self.node_name.is_empty() || self.node_name == node.key.name;
        if !is_named || !self.affinity.matches(&node.key.name, labels) {
            return Fit::No;
        }
        let repelled = |effect: &str| {
            let mut taints = Node::of(node).taints.iter().filter(|taint| taint.effect == effect);
            taints.any(|taint| {
                !self.tolerations.iter().any(|one| one.tolerates(&taint.key, &taint.value, effect))
            })
        };
        match (repelled("NoExecute"), repelled("NoSchedule")) {
            (true, _) => Fit::No,
            (false, true) => Fit::MayStay,
            (false, false) => Fit::Runs,
        }
    }
}

/// Adds the daemon tolerations to a Pod spec. They replace those that have a time limit.
fn tolerate(spec: &mut Value) {
    let on_host = (spec["hostNetwork"] == true).then_some(ON_HOST_NETWORK);
    let mut tolerations: Vec<Value> = items(spec, "/tolerations").cloned().collect();
    for (key, effect) in TOLERATED.into_iter().chain(on_host) {
        let unlimited = json!({"key": key, "operator": "Exists", "effect": effect});
        let same = |one: &Value| {
            one["key"] == key && one["effect"] == effect && one["operator"] == "Exists"
        };
        match tolerations.iter_mut().find(|one| same(one)) {
            Some(toleration) => *toleration = unlimited,
            None => tolerations.push(unlimited),
        }
    }
    spec["tolerations"] = tolerations.into();
}

/// The node that a Pod is bound to, or targets by affinity.
fn target(pod: &CachedObject) -> String {
    let node = &Pod::of(pod).node;
    if !node.is_empty() {
        return (**node).to_owned();
    }
    let tree = pod.tree();
    let terms = "/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution\
                 /nodeSelectorTerms";
    let mut fields = items(&tree, terms).flat_map(|term| items(term, "/matchFields"));
    let named = fields.find(|field| field["key"] == NODE_NAME && field["operator"] == "In");
    named.map_or("", |field| text(field, "/values/0")).to_owned()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(DAEMON_SETS, &key.object) else { return Plan::none() };
    let Some(selector) = Workload::of(row).selector.as_ref().filter(|s| !s.is_empty()) else {
        return Plan::none();
    };
    let owner = Owner { row, api_version: "apps/v1", kind: "DaemonSet", selector };
    let (pods, mut claims) = owner.claim(view, PODS, |_| false);
    let (history, more) = History::read(view, &owner);
    claims.extend(more);
    if !claims.is_empty() {
        return owner.apply_claims(DAEMON_SETS, claims, ctx);
    }
    if row.meta.deleting() {
        return Plan::none();
    }
    let mut tree = row.tree();
    let update = match history.update(&owner, &tree, ctx) {
        Ok(update) => update,
        Err(plan) => return *plan,
    };
    tolerate(&mut tree["spec"]["template"]["spec"]);
    let placement = Placement::new(&tree["spec"]["template"]["spec"]);
    let mut by_node: BTreeMap<String, Vec<&CachedObject>> = BTreeMap::new();
    for pod in pods {
        by_node.entry(target(pod)).or_default().push(pod);
    }
    // Bound Pods first, then the oldest.
    let age = |pod: &CachedObject| (Pod::of(pod).node.is_empty(), pod.meta.creation_timestamp);
    for pods in by_node.values_mut() {
        pods.sort_by(|a, b| age(a).cmp(&age(b)).then_with(|| a.key.cmp(&b.key)));
    }
    let set = Set { view, ctx, row, tree: &tree, owner, placement, by_node, update };
    let plan = set.manage();
    if plan.has_requests() {
        return plan.first_if_refused(ctx, || set.status());
    }
    let (roll, wait) = (set.roll(), plan.retry_after);
    if roll.has_requests() {
        return roll.first_if_refused(ctx, || set.status());
    }
    let mut writes: Vec<Write> = set.status().into_iter().collect();
    let hashes: Vec<&str> = set.pods().filter_map(set_hash).collect();
    let is_live = |one: &Revision<'_>| hashes.contains(&one.hash());
    writes.extend(history.truncate(&tree, |old| old.name() != update.name(), is_live));
    let wait = wait.into_iter().chain(set.next_available()).min();
    Plan { retry_after: wait, ..Plan::writes(writes) }
}

fn set_hash(pod: &CachedObject) -> Option<&str> {
    pod.meta.labels.get(REVISION_HASH).map(String::as_str)
}

/// A DaemonSet and its Pods during one reconcile.
struct Set<'a> {
    view: &'a InformerCache,
    ctx: &'a Ctx<'a>,
    row: &'a CachedObject,
    /// Includes the daemon tolerations.
    tree: &'a Value,
    owner: Owner<'a>,
    placement: Placement,
    /// Its Pods by bound or targeted node.
    by_node: BTreeMap<String, Vec<&'a CachedObject>>,
    update: &'a Revision<'a>,
}

impl<'a> Set<'a> {
    fn pods(&self) -> impl Iterator<Item = &'a CachedObject> {
        self.by_node.values().flatten().copied()
    }

    fn on(&self, node: &str) -> &[&'a CachedObject] {
        self.by_node.get(node).map_or(&[], Vec::as_slice)
    }

    /// The node's Pods that are not terminating.
    fn alive_on(&self, node: &str) -> impl Iterator<Item = &'a CachedObject> {
        self.on(node).iter().copied().filter(|pod| !pod.meta.deleting())
    }

    fn is_updated(&self, pod: &CachedObject) -> bool {
        set_hash(pod) == Some(self.update.hash())
    }

    /// The time until a Pod is available; `None` if it is not ready.
    fn available_in(&self, pod: &CachedObject) -> Option<SignedDuration> {
        let ready = Pod::of(pod).ready?;
        match int(self.tree, "/spec/minReadySeconds").unwrap_or(0) {
            0 => Some(SignedDuration::ZERO),
            wait => {
                let at = ready.since?.saturating_add(SignedDuration::from_secs(wait)).ok()?;
                Some(at.duration_since(self.ctx.now).max(SignedDuration::ZERO))
            }
        }
    }

    fn is_available(&self, pod: &CachedObject) -> bool {
        self.available_in(pod) == Some(SignedDuration::ZERO)
    }

    fn next_available(&self) -> Option<Duration> {
        let waits = self.pods().filter_map(|pod| self.available_in(pod));
        Duration::try_from(waits.filter(SignedDuration::is_positive).min()?).ok()
    }

    fn pod(&self, node: &str, at: u64) -> Value {
        let mut template = self.tree["spec"]["template"].clone();
        let labels = &mut template["metadata"]["labels"];
        labels[REVISION_HASH] = self.update.hash().into();
        if let Some(generation) = self.tree["metadata"]["annotations"].get(GENERATION) {
            labels[POD_GENERATION] = generation.clone();
        }
        let fields = json!([{"key": NODE_NAME, "operator": "In", "values": [node]}]);
        let required = json!({"nodeSelectorTerms": [{"matchFields": fields}]});
        let affinity = &mut template["spec"]["affinity"]["nodeAffinity"];
        affinity["requiredDuringSchedulingIgnoredDuringExecution"] = required;
        self.owner.random_pod(&template, self.ctx, at)
    }

    /// Deletes and creates Pods. A deletion may free the quota that a creation needs.
    fn act(&self, mut plan: Plan, nodes: &[&str], surplus: Vec<&CachedObject>) -> Plan {
        if !nodes.is_empty() {
            let pods = (0..).zip(nodes).map(|(at, node)| self.pod(node, at));
            plan = self.owner.create_pods(plan, pods);
        }
        plan.after_independent(self.owner.delete_pods(Plan::none(), surplus))
    }

    /// Creates missing Pods and deletes excess ones.
    fn manage(&self) -> Plan {
        let (mut plan, mut missing, mut surplus) = (Plan::none(), Vec::new(), Vec::new());
        for node in self.view.all(NODES) {
            let name = node.key.name.as_str();
            match self.placement.fit(node) {
                Fit::Runs if self.on(name).is_empty() => missing.push(name),
                Fit::No => surplus.extend(self.alive_on(name)),
                fit => {
                    let (ended, running): (Vec<&CachedObject>, Vec<&CachedObject>) =
                        self.alive_on(name).partition(|pod| Pod::of(pod).finished());
                    for pod in ended {
                        plan = self.replace(plan, pod, name, &mut surplus);
                    }
                    if running.is_empty() && fit == Fit::Runs && self.surges() {
                        missing.push(name);
                    }
                    surplus.extend(self.too_many(&running));
                }
            }
        }
        // Pods that target a deleted node are never scheduled, and no other controller deletes
        // them.
        let is_lost = |pod: &&CachedObject| {
            let node = target(pod);
            Pod::of(pod).node.is_empty()
                && !pod.meta.deleting()
                && self.view.get(NODES, &knarr_api_core::ObjectKey::new("", node)).is_none()
        };
        surplus.extend(self.pods().filter(is_lost));
        self.act(plan, &missing, surplus)
    }

    /// Deletes a terminated Pod, so that it is replaced.
    fn replace(
        &self,
        plan: Plan,
        pod: &'a CachedObject,
        node: &str,
        surplus: &mut Vec<&'a CachedObject>,
    ) -> Plan {
        let (namespace, name) = (&pod.key.namespace, &pod.key.name);
        if Pod::of(pod).phase == Phase::Succeeded {
            surplus.push(pod);
            let pod = format!("succeeded daemon pod {namespace}/{name}");
            let message = format!("Found {pod} on node {node}, will try to delete it");
            return plan.with_event(self.owner.event(
                EventKind::Normal,
                "SucceededDaemonPod",
                message,
            ));
        }
        let age = pod.meta.creation_timestamp.map(|made| self.ctx.now.duration_since(made));
        let left = RETRY_AFTER.saturating_sub(age.unwrap_or(RETRY_AFTER));
        if let Some(left) = Duration::try_from(left).ok().filter(|left| !left.is_zero()) {
            return plan.again_after(left);
        }
        surplus.push(pod);
        let message = format!(
            "Found failed daemon pod {namespace}/{name} on node {node}, will try to kill it"
        );
        plan.with_event(self.owner.event(EventKind::Warning, "FailedDaemonPod", message))
    }

    /// Updates the status, if it changed.
    fn status(&self) -> Option<Write> {
        let [mut desired, mut current, mut misplaced, mut ready, mut updated, mut available] =
            [0; 6];
        for node in self.view.all(NODES) {
            let first = self.on(&node.key.name).first();
            match (self.placement.fit(node), first) {
                (Fit::Runs, None) => desired += 1,
                (Fit::Runs, Some(pod)) => {
                    desired += 1;
                    current += 1;
                    ready += i64::from(Pod::of(pod).ready.is_some());
                    available += i64::from(self.is_available(pod));
                    updated += i64::from(self.is_updated(pod));
                }
                (_, Some(_)) => misplaced += 1,
                (_, None) => {}
            }
        }
        let some = |number: i64| if number == 0 { Value::Null } else { number.into() };
        let status = json!({
            "currentNumberScheduled": current,
            "numberMisscheduled": misplaced,
            "desiredNumberScheduled": desired,
            "numberReady": ready,
            "observedGeneration": int(self.tree, "/metadata/generation"),
            "updatedNumberScheduled": some(updated),
            "numberAvailable": some(available),
            "numberUnavailable": some(desired - available),
        });
        Write::status(DAEMON_SETS, self.row, &status)
    }
}
