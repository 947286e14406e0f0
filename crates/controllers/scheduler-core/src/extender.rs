//! Scheduler extenders: external HTTP services that filter, prioritize, preempt and bind.
//!
//! No other Pod is scheduled during an extender call. Each call is made once per attempt: the
//! algorithm restarts after every response and reuses the earlier ones ([`ExtenderResponses`]).

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cell::RefCell;
use core::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_gostd_core::duration::parse_lenient;
use knarr_json_core::{Value, json};
use serde::{Deserialize, Deserializer};

use crate::cache::{Cache, NodeIndex};
use crate::framework::{CycleState, MAX_NODE_SCORE, Status};
use crate::listers::Kind;
use crate::pod_info::PodInfo;

const MAX_EXTENDER_PRIORITY: i64 = 10;

/// An entry of `extenders` in a KubeSchedulerConfiguration.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Extender {
    /// The base URL.
    pub url_prefix: String,
    filter_verb: String,
    preempt_verb: String,
    prioritize_verb: String,
    bind_verb: String,
    weight: i64,
    #[serde(rename = "enableHTTPS")]
    enable_https: bool,
    /// The TLS settings for server verification and client authentication.
    pub tls_config: Option<ExtenderTls>,
    /// The timeout of a call.
    #[serde(deserialize_with = "timeout")]
    pub http_timeout: Duration,
    node_cache_capable: bool,
    managed_resources: Vec<ManagedResource>,
    ignorable: bool,
}

/// `tlsConfig` of an extender.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are upstream's")]
pub struct ExtenderTls {
    pub insecure: bool,
    pub server_name: String,
    pub cert_file: String,
    pub key_file: String,
    pub ca_file: String,
    /// PEM in base64, as are the next two.
    pub cert_data: String,
    pub key_data: String,
    pub ca_data: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct ManagedResource {
    name: String,
    ignored_by_scheduler: bool,
}

fn timeout<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = Cow::<'_, str>::deserialize(from)?;
    let duration = parse_lenient(&text).map_err(serde::de::Error::custom)?;
    Ok(duration.unsigned_abs())
}

impl Extender {
    /// Validates the extenders of a configuration, and moves the ignorable ones to the end.
    pub(crate) fn check_all(mut extenders: Vec<Self>) -> Result<Vec<Self>, String> {
        for (index, extender) in extenders.iter().enumerate() {
            if extender.url_prefix.is_empty() {
                return Err(format!("extenders[{index}].urlPrefix: is required"));
            }
            if !extender.prioritize_verb.is_empty() && extender.weight <= 0 {
                return Err(format!("extenders[{index}].weight: must be positive"));
            }
        }

        if extenders.iter().filter(|it| !it.bind_verb.is_empty()).count() > 1 {
            return Err("extenders: only one can bind".into());
        }
        extenders.sort_by_key(|extender| extender.ignorable);
        Ok(extenders)
    }

    /// The extended resources that the scheduler ignores, because the extender manages them.
    pub(crate) fn ignored_resources(&self) -> impl Iterator<Item = &str> {
        let ignored = self.managed_resources.iter().filter(|one| one.ignored_by_scheduler);
        ignored.map(|one| &*one.name)
    }

    /// Whether certificate verification is skipped, as upstream does for HTTPS without a CA.
    pub fn trusts_anyone(&self) -> bool {
        let tls = self.tls_config.as_ref();
        let has_ca = tls.is_some_and(|tls| !tls.ca_file.is_empty() || !tls.ca_data.is_empty());
        tls.is_some_and(|tls| tls.insecure) || self.enable_https && !has_ca
    }

    fn is_interested(&self, pod: &PodInfo, cache: &Cache) -> bool {
        let requests = |one: &ManagedResource| cache.resources.amount(&pod.requests, &one.name) > 0;
        self.managed_resources.is_empty() || self.managed_resources.iter().any(requests)
    }

    fn verb(&self, topic: Topic) -> &str {
        match topic {
            Topic::Nominated | Topic::Filter => &self.filter_verb,
            Topic::Prioritize => &self.prioritize_verb,
            Topic::Preempt => &self.preempt_verb,
            Topic::Bind => &self.bind_verb,
        }
    }
}

/// The verb of an extender call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    /// Filter, for the nominated node only.
    Nominated,
    Filter,
    Prioritize,
    Preempt,
    Bind,
}

/// Pods that would be evicted from a node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NodeVictims {
    /// The victims, with their uids.
    pub(crate) pods: Vec<(ObjectKey, String)>,
    pub(crate) violations: i64,
}

#[derive(Clone, Debug, PartialEq)]
enum Subject {
    Nodes(Vec<String>),
    Victims(BTreeMap<String, NodeVictims>),
    Node(String),
}

/// A pending call to an extender.
#[derive(Clone, Debug, PartialEq)]
pub struct ExtenderCall {
    /// The index in [`crate::Configuration::extenders`].
    pub extender: usize,
    /// The path appended to the base URL.
    pub verb: String,
    pod: ObjectKey,
    uid: String,
    topic: Topic,
    subject: Subject,
    /// Whether the extender takes node names instead of objects (`nodeCacheCapable`).
    is_terse: bool,
}

impl ExtenderCall {
    pub(crate) fn is_about(&self, key: &ObjectKey, uid: &str) -> bool {
        self.pod == *key && self.uid == uid
    }

    pub(crate) fn is_binding(&self) -> bool {
        self.topic == Topic::Bind
    }

    /// The objects that [`ExtenderCall::body`] needs.
    pub fn objects(&self) -> Vec<(Kind, ObjectKey)> {
        let others: Vec<(Kind, ObjectKey)> = match &self.subject {
            Subject::Nodes(names) if !self.is_terse => {
                names.iter().map(|name| (Kind::Node, ObjectKey::new("", &**name))).collect()
            }
            Subject::Victims(nodes) if !self.is_terse => {
                let pods = nodes.values().flat_map(|victims| &victims.pods);
                pods.map(|(key, _)| (Kind::Pod, key.clone())).collect()
            }
            Subject::Node(_) => return Vec::new(),
            _ => Vec::new(),
        };
        [(Kind::Pod, self.pod.clone())].into_iter().chain(others).collect()
    }

    /// The request body. `object` looks up the current version of an object.
    pub fn body(&self, object: &dyn Fn(Kind, &ObjectKey) -> Value) -> Value {
        let pod = || object(Kind::Pod, &self.pod);
        match &self.subject {
            Subject::Nodes(names) if self.is_terse => json!({"Pod": pod(), "NodeNames": names}),
            Subject::Nodes(names) => {
                let nodes =
                    names.iter().map(|name| object(Kind::Node, &ObjectKey::new("", &**name)));
                json!({"Pod": pod(), "Nodes": {"items": nodes.collect::<Value>()}})
            }
            Subject::Victims(nodes) => {
                let victims = nodes.iter().map(|(node, NodeVictims { pods, violations })| {
                    let pods = pods.iter().map(|(key, uid)| match self.is_terse {
                        true => json!({"UID": uid}),
                        false => object(Kind::Pod, key),
                    });
                    let pods: Value = pods.collect();
                    (node.clone(), json!({"Pods": pods, "NumPDBViolations": violations}))
                });

                let field =
                    if self.is_terse { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
                json!({"Pod": pod(), field: victims.collect::<Value>()})
            }
            Subject::Node(node) => json!({"PodName": self.pod.name, "Node": node,
                "PodNamespace": self.pod.namespace, "PodUID": self.uid}),
        }
    }
}

/// A field of a response. As in Go, the name is case-insensitive.
pub(crate) fn field<'a>(tree: &'a Value, name: &str) -> &'a Value {
    let mut fields = tree.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

/// Why an attempt ended without a verdict.
#[derive(Clone, Debug)]
pub(crate) enum Interruption {
    Question(Box<ExtenderCall>),
    Failure(String),
}

type Answer = Result<Value, String>;

/// The extenders' responses within one scheduling attempt.
#[derive(Default)]
pub(crate) struct ExtenderResponses {
    uid: String,
    answers: BTreeMap<(usize, Topic), Answer>,
    interruption: RefCell<Option<Interruption>>,
    /// The cache generation at the first extender call.
    pub(crate) since: Option<u64>,
}

impl ExtenderResponses {
    pub(crate) fn new(uid: &str) -> Self {
        Self { uid: uid.into(), ..Self::default() }
    }

    pub(crate) fn answered(&mut self, call: &ExtenderCall, answer: Answer) {
        self.interruption.take();
        self.answers.insert((call.extender, call.topic), answer);
    }

    pub(crate) fn interruption(&self) -> Option<Interruption> {
        self.interruption.borrow().clone()
    }

    /// Runs the interested extenders in order. `take` turns each response into the next extender's
    /// input. Stops if a response is still missing, or if a non-ignorable extender failed.
    fn run_extenders(
        &self,
        state: &CycleState<'_>,
        topic: Topic,
        mut subject: Subject,
        mut take: impl FnMut(&Extender, &Value, Subject) -> Result<Subject, String>,
    ) {
        for (extender, config) in state.cache.extenders.iter().enumerate() {
            if self.interruption.borrow().is_some() {
                return;
            }

            let verb = config.verb(topic);
            let has_no_nodes = match &subject {
                Subject::Nodes(nodes) => nodes.is_empty(),
                Subject::Victims(nodes) => nodes.is_empty(),
                Subject::Node(_) => false,
            };
            if has_no_nodes || verb.is_empty() || !config.is_interested(state.pod, state.cache) {
                continue;
            }

            let Some(answer) = self.answers.get(&(extender, topic)) else {
                let call = ExtenderCall {
                    extender,
                    verb: verb.to_string(),
                    pod: state.key.clone(),
                    uid: self.uid.clone(),
                    topic,
                    subject,
                    is_terse: config.node_cache_capable,
                };
                *self.interruption.borrow_mut() = Some(Interruption::Question(Box::new(call)));
                return;
            };

            let result = answer.as_ref().map_err(Clone::clone);
            let result = result.and_then(|answer| take(config, answer, subject.clone()));
            match result {
                Ok(next) => subject = next,
                // A failure of Prioritize is always ignorable.
                Err(_) if config.ignorable || topic == Topic::Prioritize => {}
                Err(error) => {
                    *self.interruption.borrow_mut() = Some(Interruption::Failure(error));
                    return;
                }
            }
        }
    }

    /// The extenders' rejection of each node, if any.
    pub(crate) fn filter(
        &self,
        state: &CycleState<'_>,
        nodes: &[NodeIndex],
        is_nominated: bool,
    ) -> Vec<Option<Status>> {
        let name = |index: &NodeIndex| state.cache.node(*index).node.name.to_string();
        let mut refused: BTreeMap<String, Status> = BTreeMap::new();
        let topic = if is_nominated { Topic::Nominated } else { Topic::Filter };
        let subject = Subject::Nodes(nodes.iter().map(name).collect());

        self.run_extenders(state, topic, subject, |_, answer, subject| {
            let error = field(answer, "Error").as_str().unwrap_or_default();
            let Subject::Nodes(offered) = subject else { return Ok(subject) };
            if !error.is_empty() {
                return Err(error.into());
            }

            let passed = passed(answer);
            let (remaining, failed): (Vec<_>, Vec<_>) =
                offered.into_iter().partition(|name| passed.contains(&**name));
            for name in failed {
                let status = extender_rejection(answer, &name);
                refused.insert(name, status);
            }
            Ok(Subject::Nodes(remaining))
        });

        nodes.iter().map(|index| refused.remove(&*state.cache.node(*index).node.name)).collect()
    }

    /// The extenders' weighted scores of the nodes.
    pub(crate) fn prioritize(&self, state: &CycleState<'_>, nodes: &[NodeIndex]) -> Vec<i64> {
        let name = |index: &NodeIndex| state.cache.node(*index).node.name.to_string();
        let names: Vec<String> = nodes.iter().map(name).collect();
        let mut totals = alloc::vec![0; nodes.len()];
        let subject = Subject::Nodes(names.clone());

        self.run_extenders(state, Topic::Prioritize, subject, |extender, answer, subject| {
            for entry in answer.as_array().into_iter().flatten() {
                let host = field(entry, "Host").as_str();
                let index = names.iter().position(|name| Some(&**name) == host);
                let score = field(entry, "Score").as_i64().unwrap_or(0);
                if let Some(index) = index {
                    totals[index] +=
                        score * extender.weight * (MAX_NODE_SCORE / MAX_EXTENDER_PRIORITY);
                }
            }
            Ok(subject)
        });
        totals
    }

    /// The preemption candidates that remain after the extenders' `preempt` calls.
    pub(crate) fn preempt(
        &self,
        state: &CycleState<'_>,
        candidates: BTreeMap<String, NodeVictims>,
    ) -> BTreeMap<String, NodeVictims> {
        let mut remaining = candidates.clone();
        self.run_extenders(
            state,
            Topic::Preempt,
            Subject::Victims(candidates),
            |extender, answer, _| {
                let nodes = field(answer, "NodeNameToMetaVictims").as_object();
                let mut next = BTreeMap::new();
                for (node, victims) in nodes.into_iter().flatten() {
                    let pods = field(victims, "Pods").as_array().into_iter().flatten();
                    let pods = pods.map(|pod| field(pod, "UID").as_str().unwrap_or_default());
                    let pods =
                        pods.map(|uid| on_node(state, node, uid)).collect::<Result<Vec<_>, _>>()?;

                    if pods.is_empty() && extender.ignorable {
                        continue;
                    }
                    if pods.is_empty() {
                        return Err(format!("expected at least one victim pod on node {node:?}"));
                    }
                    let violations = field(victims, "NumPDBViolations").as_i64().unwrap_or(0);
                    next.insert(node.to_string(), NodeVictims { pods, violations });
                }

                remaining = next.clone();
                Ok(Subject::Victims(next))
            },
        );
        remaining
    }
}

/// The status of a node that did not pass an extender's filter.
fn extender_rejection(answer: &Value, node: &str) -> Status {
    if let Some(reason) = field(field(answer, "FailedAndUnresolvableNodes"), node).as_str() {
        return Status::unresolvable(String::from(reason));
    }
    if let Some(reason) = field(field(answer, "FailedNodes"), node).as_str() {
        return Status::unschedulable(String::from(reason));
    }
    Status { reasons: Vec::new(), ..Status::unresolvable("") }
}

/// The names of the nodes that passed an extender's filter.
fn passed(answer: &Value) -> BTreeSet<&str> {
    let names = field(answer, "NodeNames").as_array().into_iter().flatten();
    let nodes = field(field(answer, "Nodes"), "items").as_array().into_iter().flatten();
    let nodes = nodes.map(|node| &node["metadata"]["name"]);
    names.chain(nodes).filter_map(Value::as_str).collect()
}

fn on_node(state: &CycleState<'_>, node: &str, uid: &str) -> Result<(ObjectKey, String), String> {
    let at = state.cache.find(node);
    let mut pods = at.into_iter().flat_map(|at| state.cache.pods_on(at));
    let found = pods.find(|(_, pod)| pod.uid == uid);
    found.map(|(key, pod)| ((**key).clone(), pod.uid.clone())).ok_or_else(|| {
        format!(
            "extender claims to preempt pod (UID: {uid}) on node: {node}, but the pod is not \
             found on that node"
        )
    })
}

/// The bind call, if an extender binds this Pod.
pub(crate) fn binding(
    cache: &Cache,
    (pod, uid, info): (&ObjectKey, &str, &PodInfo),
    node: &str,
) -> Option<ExtenderCall> {
    let mut extenders = cache.extenders.iter().enumerate();
    let (extender, config) = extenders
        .find(|(_, config)| !config.bind_verb.is_empty() && config.is_interested(info, cache))?;

    Some(ExtenderCall {
        extender,
        verb: config.bind_verb.clone(),
        pod: pod.clone(),
        uid: uid.into(),
        topic: Topic::Bind,
        subject: Subject::Node(node.into()),
        is_terse: true,
    })
}

impl Extender {
    /// Whether scheduling and binding continue if the extender fails (`ignorable`).
    pub(crate) fn is_ignorable(&self) -> bool {
        self.ignorable
    }
}
