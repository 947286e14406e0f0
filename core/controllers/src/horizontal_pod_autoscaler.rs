//! The HorizontalPodAutoscaler (HPA) controller.
//!
//! Each sync reads the target's scale and the metrics, computes a replica count per metric
//! (`replicas`), takes the highest, and limits it by recent recommendations and scale events
//! (`behavior`).

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::time::Duration;

use knarr_api_core::{Feature, LabelSelector, ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    API_SERVICES, Ask, CachedObject, Controller, Ctx, Event, EventKind, InformerCache, Key, Plan,
    Wake, Watch, Write, error_message,
};

use crate::facts::{BY_LABEL, selected};
use crate::fields::{PODS, int, items, stamp, text};

mod behavior;
mod metrics;
mod replicas;

use behavior::{Bounds, History, Rescale};
use metrics::Metric;
use replicas::{Calculator, Pod, Proposal};

const AUTOSCALERS: Resource = Resource::new("autoscaling/v2", "horizontalpodautoscalers");
/// The sync period, in seconds.
const PERIOD: i64 = 15;
/// This condition is set when the autoscaler, not a user, scaled the target to zero.
const SCALED_TO_ZERO: &str = "ScaledToZero";
const BELOW_MINIMUM: &str = "Current number of replicas below Spec.MinReplicas";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "horizontal-pod-autoscaler",
        user: "system:serviceaccount:kube-system:horizontal-pod-autoscaler",
        watches: Vec::from([
            Watch::new(AUTOSCALERS, Wake::Itself),
            Watch::new(PODS, Wake::Nobody).with_indexes(&[BY_LABEL]),
            Watch::new(API_SERVICES, Wake::Nobody),
        ]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let row = view.get(AUTOSCALERS, &key.object).filter(|row| !row.meta.deleting());
    let Some(row) = row else { return Plan::none() };
    let history = History::of(row);
    // The controller's own status write must not cause another sync.
    let rest = history.looked + PERIOD - ctx.now.as_second();
    if (1..=PERIOD).contains(&rest) {
        return Plan::none().again_after(Duration::from_secs(rest.unsigned_abs()));
    }

    let rescale = ctx.soft_state.and_then(Rescale::decode);
    let unrecorded = rescale.filter(|rescale| rescale.is_missing_from(row, &history));
    let look = Look { row, view, ctx, history, unrecorded, tree: row.tree(), events: Vec::new() };
    // The period also limits the back-off after a query that times out.
    look.run().again_after(Duration::from_secs(PERIOD.unsigned_abs()))
}

/// Why a sync ended without a replica count.
enum Stop {
    /// These reads must be made first.
    Ask(Vec<Ask>),
    /// The count cannot be computed; the conditions say why.
    Failed,
}

/// An autoscaler's scale target.
struct Target<'a> {
    resource: Resource,
    object: ObjectKey,
    scale: &'a Value,
}

impl Target<'_> {
    /// The request for the target's scale subresource.
    fn ask(resource: Resource, object: &ObjectKey) -> Ask {
        Ask::Get { resource, object: object.clone(), subresource: "scale" }
    }
}

struct Look<'a> {
    row: &'a CachedObject,
    view: &'a InformerCache,
    ctx: &'a Ctx<'a>,
    history: History,
    /// The last rescale that was attempted, until a status update succeeds.
    unrecorded: Option<Rescale>,
    /// The autoscaler as it will be written.
    tree: Value,
    events: Vec<Event>,
}

impl<'a> Look<'a> {
    fn run(mut self) -> Plan {
        if let Some(why) = self.ctx.refused {
            let message =
                format!("the HPA controller was unable to update the target scale: {why}");
            self.condition("AbleToScale", "False", "FailedUpdateScale", &message);
            return self.finish(Plan::none());
        }
        match self.decide() {
            Ok(plan) => self.finish(plan),
            Err(Stop::Ask(asks)) => Plan { soft_state: self.soft_state(), ..Plan::try_ask(asks) },
            Err(Stop::Failed) => self.finish(Plan::none()),
        }
    }

    fn soft_state(&self) -> Option<Value> {
        self.unrecorded.as_ref().map(Rescale::encode)
    }

    /// Scales the target if its size differs from the desired one.
    fn decide(&mut self) -> Result<Plan, Stop> {
        let target = self.target()?;
        let current = int(target.scale, "/spec/replicas").unwrap_or(0);
        if let Some(applied) = self.unrecorded.as_ref().filter(|it| it.replicas == current) {
            self.history = applied.history.clone();
        }
        self.history.begin(self.ctx.now, current);

        self.tree["status"]["currentReplicas"] = current.into();
        self.tree["status"]["currentMetrics"] = Value::Null;
        let bound = |pointer| int(&self.tree, pointer).unwrap_or(1);
        let (least, most) = (bound("/spec/minReplicas"), bound("/spec/maxReplicas"));
        let (wanted, reason) = if current == 0 && !self.may_scale_from_zero(least) {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.condition("ScalingActive", "False", "ScalingDisabled", message);
            self.remove_disabled_condition();
            (0, String::new())
        } else if current > most {
            (most, "Current number of replicas above Spec.MaxReplicas".to_string())
        } else if (1..least).contains(&current) {
            (least, BELOW_MINIMUM.to_string())
        } else {
            let proposal = self.measure(&target, current)?;
            let reason = match proposal.replicas.cmp(&current) {
                Ordering::Greater => format!("{} above target", proposal.metric),
                _ if current == 0 => BELOW_MINIMUM.to_string(),
                _ => "All metrics below target".to_string(),
            };
            // When scaling from zero, the scaling policies may allow fewer than `minReplicas`.
            let wanted = self.normalize(Bounds { least, most }, current, proposal.replicas);
            (wanted.max(least), reason)
        };

        self.tree["status"]["desiredReplicas"] = wanted.into();
        if wanted == current {
            return Ok(Plan::none());
        }
        Ok(self.rescale(target, current, wanted, &reason))
    }

    /// Updates the target's scale, and records that in the status and the history.
    fn rescale(&mut self, target: Target<'_>, current: i64, wanted: i64, reason: &str) -> Plan {
        let message = format!("the HPA controller was able to update the target scale to {wanted}");
        self.condition("AbleToScale", "True", "SucceededRescale", &message);
        self.record_scaled_to_zero(wanted);
        self.tree["status"]["lastScaleTime"] = stamp(self.ctx).into();

        self.history.scaled(self.ctx.now, &self.tree["spec"]["behavior"], wanted - current);
        self.history.looked = self.ctx.now.as_second();
        self.unrecorded = Some(Rescale {
            autoscaler_uid: self.row.meta.uid.to_string(),
            replicas: wanted,
            history: self.history.clone(),
        });

        let message = format!("New size: {wanted}; reason: {reason}");
        let refused =
            self.event(EventKind::Warning, "FailedRescale", format!("{message}; error: "));
        let rescaled = self.event(EventKind::Normal, "SuccessfulRescale", message);

        let mut scale = target.scale.clone();
        scale["spec"]["replicas"] = wanted.into();
        let Target { resource, object, .. } = target;
        let write = Write::Put { resource, object, subresource: "scale", body: scale };
        Plan { on_refusal: Some(refused), ..Plan::none().then_reported(write, rescaled) }
    }

    fn has_scale_to_zero(&self) -> bool {
        self.ctx.config.features.has(Feature::HpaScaleToZero)
    }

    /// Whether there is an Object or External metric, which has a value even without Pods.
    fn has_object_or_external_metric(&self) -> bool {
        items(&self.tree, "/spec/metrics")
            .any(|metric| ["Object", "External"].contains(&text(metric, "/type")))
    }

    fn may_scale_from_zero(&self, least: i64) -> bool {
        let is_set = |one: &Value| one["type"] == SCALED_TO_ZERO && one["status"] == "True";
        self.has_scale_to_zero()
            && items(&self.tree, "/status/conditions").any(is_set)
            && (least != 0 || self.has_object_or_external_metric())
    }

    /// Updates the condition `ScaledToZero` after a rescale.
    fn record_scaled_to_zero(&mut self, replicas: i64) {
        if replicas == 0 && self.has_object_or_external_metric() {
            let message = "the HPA controller scaled the workload to zero";
            self.condition(SCALED_TO_ZERO, "True", "ScaledToZero", message);
        } else {
            let message = "the HPA controller did not scale the workload to zero";
            self.condition(SCALED_TO_ZERO, "False", "NotScaledToZero", message);
        }
        self.remove_disabled_condition();
    }

    /// Removes the condition `ScaledToZero` if its gate is disabled.
    fn remove_disabled_condition(&mut self) {
        if !self.has_scale_to_zero()
            && let Some(conditions) = self.tree["status"]["conditions"].as_array_mut()
        {
            conditions.retain(|one| one["type"] != SCALED_TO_ZERO);
        }
    }

    fn target(&mut self) -> Result<Target<'a>, Stop> {
        let wanted = self.tree["spec"]["scaleTargetRef"].clone();
        let [api_version, kind, name] =
            ["/apiVersion", "/kind", "/name"].map(|field| text(&wanted, field));
        let why = match self.ctx.config.resource(api_version, kind) {
            Some(resource) => {
                let object = ObjectKey::new(&*self.row.key.namespace, name);
                let ask = Target::ask(resource, &object);
                match self.ctx.answer(&ask) {
                    None => return Err(Stop::Ask([ask].into())),
                    Some(Value::Null) => format!("{resource} {name:?} not found"),
                    Some(scale) => match error_message(scale) {
                        Some(error) => error.into(),
                        None => {
                            let message =
                                "the HPA controller was able to get the target's current scale";
                            self.condition("AbleToScale", "True", "SucceededGetScale", message);
                            return Ok(Target { resource, object, scale });
                        }
                    },
                }
            }
            None => {
                let group = api_version.split_once('/').map_or("", |(group, _)| group);
                format!("no matches for kind {kind:?} in group {group:?}")
            }
        };
        let message =
            format!("the HPA controller was unable to get the target's current scale: {why}");
        self.condition("AbleToScale", "False", "FailedGetScale", &message);
        self.events.push(self.event(EventKind::Warning, "FailedGetScale", why));
        Err(Stop::Failed)
    }

    /// The highest proposal of all metrics.
    fn measure(&mut self, target: &Target<'a>, current: i64) -> Result<Proposal, Stop> {
        let selector = self.selector(target)?;
        let namespace = &*self.row.key.namespace;
        let specs: Vec<Value> = items(&self.tree, "/spec/metrics").cloned().collect();
        let metrics: Vec<Metric<'_>> = specs.iter().map(Metric::of).collect();
        let mut asks = Vec::from([Target::ask(target.resource, &target.object)]);
        let paths =
            metrics.iter().map(|one| one.path(namespace, &selector, self.view, self.ctx.config));
        asks.extend(paths.map(Ask::Path));
        let Some(answers) = self.ctx.answers_to(&asks) else { return Err(Stop::Ask(asks)) };
        let pods = selected(self.view, PODS, &BY_LABEL, namespace, &selector);
        let calculator = Calculator {
            pods: pods.map(Pod::of).collect(),
            current,
            observed: int(target.scale, "/status/replicas").unwrap_or(0),
            behavior: &self.tree["spec"]["behavior"],
            now: self.ctx.now,
        };
        let results = metrics.iter().zip(&answers[1..]);
        let results: Vec<_> = results
            .map(|(metric, answer)| metric.propose(namespace, answer, &calculator))
            .collect();

        let (mut highest, mut statuses, mut failures) = (None::<Proposal>, Vec::new(), Vec::new());
        for (metric, result) in metrics.iter().zip(results) {
            match result {
                Ok((proposal, status)) => {
                    statuses.push(status);
                    if highest.as_ref().is_none_or(|highest| proposal.replicas > highest.replicas) {
                        highest = Some(proposal);
                    }
                }
                Err(why) => {
                    statuses.push(json!({"type": ""}));
                    let event = self.event(EventKind::Warning, "", why.clone());
                    self.events.push(Event { reason: metric.reason().into(), ..event });
                    failures.push((metric, why));
                }
            }
        }
        self.tree["status"]["currentMetrics"] = statuses.into();
        // Never scales down while a metric is unavailable, as it might propose more.
        let known = highest.filter(|one| failures.is_empty() || one.replicas >= current);
        let Some(proposal) = known else {
            let Some((metric, why)) = failures.first() else { return Err(Stop::Failed) };
            let message = format!("the HPA was unable to compute the replica count: {why}");
            self.condition("ScalingActive", "False", &metric.reason(), &message);
            let message = format!(
                "invalid metrics ({} invalid out of {}), first error is: {}",
                failures.len(),
                metrics.len(),
                metric.failure(why)
            );
            return Err(self.failed(message));
        };
        let message = format!(
            "the HPA was able to successfully calculate a replica count from {}",
            proposal.metric
        );
        self.condition("ScalingActive", "True", "ValidMetricFound", &message);
        Ok(proposal)
    }

    /// The target's Pod selector. Fails if another autoscaler selects the same Pods.
    fn selector(&mut self, target: &Target<'a>) -> Result<LabelSelector, Stop> {
        let written = text(target.scale, "/status/selector");
        let selector = match LabelSelector::parse(written) {
            Ok(selector) if !selector.is_empty() => selector,
            Ok(_) => {
                let (message, why) =
                    ("the HPA target's scale is missing a selector", "selector is required");
                self.condition("ScalingActive", "False", "InvalidSelector", message);
                self.events.push(self.event(EventKind::Warning, "SelectorRequired", why));
                return Err(self.failed(why.to_string()));
            }
            Err(why) => {
                let why = format!(
                    "couldn't convert selector into a corresponding internal selector object: {why}"
                );
                return Err(self.unusable("InvalidSelector", why));
            }
        };
        self.history.selector = written.to_string();
        let namespace = &*self.row.key.namespace;
        let pods: Vec<&CachedObject> =
            selected(self.view, PODS, &BY_LABEL, namespace, &selector).collect();
        let rivals = self.view.in_namespace(AUTOSCALERS, namespace).filter(|row| {
            let selector = LabelSelector::parse(&History::of(row).selector);
            let selector = selector.ok().filter(|selector| !selector.is_empty());
            row.key == self.row.key
                || selector
                    .is_some_and(|one| pods.iter().any(|pod| one.matches_map(&pod.meta.labels)))
        });
        let rivals: Vec<String> =
            rivals.map(|row| format!("{{{} {namespace}}}", row.key.name)).collect();
        if rivals.len() > 1 {
            let rivals = rivals.join(" ");
            let why =
                format!("pods by selector {written} are controlled by multiple HPAs: [{rivals}]");
            return Err(self.unusable("AmbiguousSelector", why));
        }
        Ok(selector)
    }

    fn unusable(&mut self, reason: &'static str, why: String) -> Stop {
        self.condition("ScalingActive", "False", reason, &why);
        self.events.push(self.event(EventKind::Warning, reason, &*why));
        self.failed(why)
    }

    fn failed(&mut self, why: String) -> Stop {
        self.events.push(self.event(EventKind::Warning, "FailedComputeMetricsReplicas", why));
        Stop::Failed
    }

    /// Applies stabilization, rate limits and bounds to the proposal.
    fn normalize(&mut self, bounds: Bounds, current: i64, wanted: i64) -> i64 {
        let behavior = self.tree["spec"]["behavior"].clone();
        let now = self.ctx.now;
        let (stable, (reason, message)) = self.history.stabilize(now, &behavior, current, wanted);
        self.condition("AbleToScale", "True", reason, message);
        let (replicas, (reason, message)) =
            self.history.limit(now, &behavior, bounds, current, stable);
        let limited = if replicas == stable { "False" } else { "True" };
        self.condition("ScalingLimited", limited, reason, message);
        self.history.recommend(now, &behavior, wanted);
        replicas
    }

    fn event(&self, kind: EventKind, reason: &'static str, message: impl Into<String>) -> Event {
        let (version, name) = ("autoscaling/v2", "HorizontalPodAutoscaler");
        Event::about(self.row, version, name, kind, reason, message)
    }

    /// Sets a condition in place.
    fn condition(&mut self, kind: &str, status: &str, reason: &str, message: &str) {
        let now = stamp(self.ctx);
        let conditions = &mut self.tree["status"]["conditions"];
        if !conditions.is_array() {
            *conditions = json!([]);
        }
        let Some(all) = conditions.as_array_mut() else { return };
        let at = all.iter().position(|one| one["type"] == kind).unwrap_or_else(|| {
            all.push(json!({"type": kind}));
            all.len() - 1
        });
        let condition = &mut all[at];
        if condition["status"] != status {
            condition["lastTransitionTime"] = now.into();
        }
        condition["status"] = status.into();
        condition["reason"] = reason.into();
        condition["message"] = message.into();
    }

    /// Appends the status update to the plan, if the status changed.
    fn finish(mut self, plan: Plan) -> Plan {
        let shown = |tree: &Value| {
            let status = tree["status"].as_object().into_iter().flatten();
            let status = status.filter(|(_, value)| !value.is_null() && **value != 0);
            status.map(|(field, value)| (field.clone(), value.clone())).collect::<Vec<_>>()
        };
        let changed =
            shown(&self.tree) != shown(&self.row.tree()) || self.history != History::of(self.row);
        let plan = Plan { soft_state: self.soft_state(), events: self.events, ..plan };
        if !changed {
            return plan;
        }
        self.history.looked = self.ctx.now.as_second();
        self.history.write(&mut self.tree);
        plan.then([Write::put_exact(AUTOSCALERS, self.row, "status", self.tree)].into())
    }
}
