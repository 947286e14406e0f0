//! The HPA replica calculator: the replica count that brings a metric to its target.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::quantity::Quantity;
use knarr_api_core::resources::{Requirement, add, pod_level, pod_total, resource_list};
use knarr_json_core::Value;
use knarr_reconcile_core::CachedObject;

use crate::facts::{Phase, Pod as PodFacts};
use crate::fields::{items, text, time};

/// The CPU initialization period, in which a Pod may use more CPU than later.
const CPU_INITIALIZATION: SignedDuration = SignedDuration::from_mins(5);
/// The initial readiness delay. An unready Pod whose last transition was within this time of its
/// start counts as never ready.
const INITIAL_READINESS: SignedDuration = SignedDuration::from_secs(30);
/// The default tolerance around a metric's target.
const TOLERANCE: f64 = 0.1;
const NO_PODS: &str = "no pods returned by selector while calculating replica count";

/// The replica count that a metric proposes.
pub(super) struct Proposal {
    pub(super) replicas: i64,
    /// The metric's description.
    pub(super) metric: String,
}

/// A Pod's usage in milli-units, with its timestamp and window.
pub(super) struct Sample {
    pub(super) used: i64,
    pub(super) time: Timestamp,
    pub(super) window: SignedDuration,
}

/// Samples by Pod name.
pub(super) type Samples = BTreeMap<String, Sample>;

/// The target average per Pod.
pub(super) enum Goal {
    /// A percentage of the requests, and the requests in milli-units by Pod name.
    Utilization(i64, BTreeMap<String, i64>),
    /// A value in milli-units.
    AverageValue(i64),
}

/// The usage of all Pods.
pub(super) struct Usage {
    /// Usage divided by the target.
    ratio: f64,
    /// Usage as a percentage of the requests.
    pub(super) percent: Option<i64>,
    /// In milli-units.
    pub(super) average: i64,
}

impl Goal {
    fn measure(&self, samples: &Samples) -> Result<Usage, String> {
        let (goal, requests) = match self {
            Self::Utilization(percent, requests) => (*percent, Some(requests)),
            Self::AverageValue(value) => (*value, None),
        };
        let (mut count, mut used, mut requested) = (0, 0_i64, 0_i64);
        for (name, sample) in samples {
            if let Some(requests) = requests {
                let Some(request) = requests.get(name) else { continue };
                requested = requested.saturating_add(*request);
            }
            used = used.saturating_add(sample.used);
            count += 1;
        }
        if requests.is_some() && requested == 0 {
            return Err("no metrics returned matched known pods".to_string());
        }
        let average = used / count.max(1);
        let percent = requests.map(|_| used.saturating_mul(100) / requested);
        let ratio = percent.unwrap_or(average) as f64 / goal as f64;
        Ok(Usage { ratio, percent, average })
    }

    /// The usage assumed for a Pod without a sample when scaling down.
    fn assumed(&self, name: &str) -> i64 {
        match self {
            Self::Utilization(percent, requests) => {
                requests.get(name).copied().unwrap_or(0) * (*percent).max(100) / 100
            }
            Self::AverageValue(value) => *value,
        }
    }
}

/// A Pod of the target.
pub(super) struct Pod<'a> {
    row: &'a CachedObject,
    tree: Value,
}

/// How a Pod's sample is used.
enum SampleState {
    Ignored,
    /// The Pod is not ready, so its usage is not representative.
    Unready,
    /// The Pod has no sample.
    Missing,
    Ready,
}

impl<'a> Pod<'a> {
    pub(super) fn of(row: &'a CachedObject) -> Self {
        Self { row, tree: row.tree() }
    }

    fn standing(&self, sample: Option<&Sample>, of_cpu: bool, now: Timestamp) -> SampleState {
        match (PodFacts::of(self.row).phase, sample) {
            (Phase::Failed, _) => SampleState::Ignored,
            _ if self.row.meta.deleting() => SampleState::Ignored,
            (Phase::Pending, _) => SampleState::Unready,
            (_, None) => SampleState::Missing,
            (_, Some(sample)) if of_cpu && self.warms_up(sample, now) => SampleState::Unready,
            _ => SampleState::Ready,
        }
    }

    fn warms_up(&self, sample: &Sample, now: Timestamp) -> bool {
        let ready = items(&self.tree, "/status/conditions").find(|one| one["type"] == "Ready");
        let started = time(text(&self.tree, "/status/startTime"));
        let (Some(ready), Some(started)) = (ready, started) else { return true };
        let changed = time(text(ready, "/lastTransitionTime")).unwrap_or(Timestamp::UNIX_EPOCH);
        let unready = ready["status"] == "False";
        if started + CPU_INITIALIZATION > now {
            unready || sample.time < changed + sample.window
        } else {
            unready && started + INITIAL_READINESS > changed
        }
    }

    /// The Pod's request for a resource in milli-units; only that of `container`, if given.
    fn request(&self, resource: &str, container: &str) -> Result<i64, String> {
        let milli = |owner: &Value| {
            let request = owner["resources"]["requests"][resource].as_str();
            Some(request?.parse::<Quantity>().ok()?.milli_value())
        };
        let (pod, spec) = (&self.row.key.name, &self.tree["spec"]);
        if container.is_empty() && !pod_level(spec, Requirement::Requests).is_empty() {
            let mut total = pod_total(spec, Requirement::Requests);
            add(&mut total, &resource_list(&spec["overhead"]));
            let request = total.get(resource).map(Quantity::milli_value);
            let missing = || format!("missing pod-level request for {resource} in Pod {pod}");
            return request.ok_or_else(missing);
        }
        let sidecars = items(&self.tree, "/spec/initContainers")
            .filter(|container| container["restartPolicy"] == "Always");
        let containers = items(&self.tree, "/spec/containers").chain(sidecars);
        let mut counted =
            containers.filter(|one| container.is_empty() || one["name"] == container).peekable();
        if counted.peek().is_none() && !container.is_empty() {
            return Err(format!("container {container} not found in Pod {pod}"));
        }
        let requests = counted.map(|one| {
            milli(one).ok_or_else(|| {
                let container = text(one, "/name");
                format!("missing request for {resource} in container {container} of Pod {pod}")
            })
        });
        requests.sum()
    }
}

/// The inputs of the replica calculation.
pub(super) struct Calculator<'a> {
    pub(super) pods: Vec<Pod<'a>>,
    /// `spec.replicas` of the scale.
    pub(super) current: i64,
    /// `status.replicas` of the scale.
    pub(super) observed: i64,
    /// `spec.behavior`.
    pub(super) behavior: &'a Value,
    pub(super) now: Timestamp,
}

impl Calculator<'_> {
    fn tolerates(&self, ratio: f64) -> bool {
        let tolerance = |direction: &str| {
            let written = self.behavior[direction]["tolerance"].as_str();
            let written = written.and_then(|text| text.parse::<Quantity>().ok());
            written.map_or(TOLERANCE, |quantity| quantity.as_approximate_float())
        };
        1.0 - tolerance("scaleDown") <= ratio && ratio <= 1.0 + tolerance("scaleUp")
    }

    /// Each Pod's request for a resource.
    pub(super) fn requests(
        &self,
        resource: &str,
        container: &str,
    ) -> Result<BTreeMap<String, i64>, String> {
        let requests = self
            .pods
            .iter()
            .map(|pod| Ok((pod.row.key.name.clone(), pod.request(resource, container)?)));
        requests.collect()
    }

    /// Computes replicas for a per-Pod metric.
    pub(super) fn for_pods(
        &self,
        mut samples: Samples,
        goal: &Goal,
        of_cpu: bool,
    ) -> Result<(i64, Usage), String> {
        if self.pods.is_empty() {
            return Err(NO_PODS.to_string());
        }
        let (mut ready, mut unready, mut missing) = (0, Vec::new(), Vec::new());
        for pod in &self.pods {
            let name = &pod.row.key.name;
            match pod.standing(samples.get(name), of_cpu, self.now) {
                SampleState::Ignored => drop(samples.remove(name)),
                SampleState::Unready => {
                    samples.remove(name);
                    unready.push(name);
                }
                SampleState::Missing => missing.push(name),
                SampleState::Ready => ready += 1,
            }
        }
        if samples.is_empty() {
            let why = "did not receive metrics for targeted pods (pods might be unready)";
            return Err(why.to_string());
        }
        let usage = goal.measure(&samples)?;
        let ratio = usage.ratio;
        // When scaling up, unready Pods count as using nothing, since they will take load.
        let helpers = if ratio > 1.0 { unready } else { Vec::new() };
        if helpers.is_empty() && missing.is_empty() {
            let wanted = ceil(ratio * f64::from(ready));
            return Ok((if self.tolerates(ratio) { self.current } else { wanted }, usage));
        }
        let mut assume = |name: &String, used| {
            let (time, window) = (self.now, SignedDuration::ZERO);
            samples.insert(name.clone(), Sample { used, time, window });
        };
        for name in missing {
            if ratio < 1.0 {
                assume(name, goal.assumed(name));
            } else if ratio > 1.0 {
                assume(name, 0);
            }
        }
        helpers.into_iter().for_each(|name| assume(name, 0));
        let again = goal.measure(&samples)?.ratio;
        let wanted = ceil(again * samples.len() as f64);
        let turns = ratio < 1.0 && again > 1.0
            || ratio > 1.0 && again < 1.0
            || again < 1.0 && wanted > self.current
            || again > 1.0 && wanted < self.current;
        Ok((if turns || self.tolerates(again) { self.current } else { wanted }, usage))
    }

    /// Computes replicas for a Value target.
    pub(super) fn for_all(&self, used: i64, goal: i64) -> Result<i64, String> {
        let ratio = used as f64 / goal as f64;
        if self.current == 0 {
            return Ok(ceil(ratio));
        }
        if self.tolerates(ratio) {
            return Ok(self.current);
        }
        if self.pods.is_empty() {
            return Err(format!("unable to calculate ready pods: {NO_PODS}"));
        }
        let ready = self.pods.iter().map(|pod| PodFacts::of(pod.row));
        let ready = ready.filter(|pod| pod.phase == Phase::Running && pod.ready.is_some()).count();
        Ok(ceil(ratio * ready as f64))
    }

    /// Computes replicas for an AverageValue target. Also returns the current average, which is the
    /// total if there are no replicas.
    pub(super) fn for_each(&self, used: i64, goal: i64) -> (i64, i64) {
        let (total, observed) = (used as f64, self.observed as f64);
        let ratio = total / (goal as f64 * observed);
        let wanted = if self.tolerates(ratio) { self.observed } else { ceil(total / goal as f64) };
        (wanted, ceil(total / observed.max(1.0)))
    }
}

pub(super) fn ceil(number: f64) -> i64 {
    let whole = number as i64;
    if (whole as f64) < number { whole.saturating_add(1) } else { whole }
}
