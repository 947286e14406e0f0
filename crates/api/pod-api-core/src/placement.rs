//! Pod placement constraints: node selector, node affinity and tolerations, shared by the scheduler
//! and the DaemonSet controller. Also the API server's expansion of `matchLabelKeys`.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use serde::{Deserialize, Serialize};

use knarr_api_core::LabelSelector;

/// One term of a node affinity. All its requirements must match.
#[derive(Clone, Debug)]
pub struct NodeSelectorTerm {
    labels: LabelSelector,
    fields: LabelSelector,
    names: Option<BTreeSet<String>>,
}

impl NodeSelectorTerm {
    /// Parses a term; `None` if no node can match it, as upstream defines for an empty term.
    pub fn read(term: &Value) -> Option<Self> {
        let part = |field: &str| {
            let list = term[field].as_array().cloned().unwrap_or_default();
            LabelSelector::from_object(&json!({"matchExpressions": list}))
        };
        let labels = part("matchExpressions")?;
        let fields = part("matchFields")?;
        let names = names(&term["matchFields"]);
        (!labels.is_empty() || !fields.is_empty()).then_some(Self { labels, fields, names })
    }

    /// Whether a node of this name satisfies it; `labels` looks one of its labels up.
    pub fn matches<'a>(&self, name: &str, labels: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.labels.matches_with(labels)
            && self.fields.matches_with(|key| (key == "metadata.name").then_some(name))
    }

    /// The node names that its field requirements allow; `None` allows any.
    pub fn names(&self) -> Option<&BTreeSet<String>> {
        self.names.as_ref()
    }
}

/// The node names that all requirements on `metadata.name` with the operator In have in common.
fn names(fields: &Value) -> Option<BTreeSet<String>> {
    let named = |field: &&Value| field["key"] == "metadata.name" && field["operator"] == "In";
    let sets = fields.as_array().into_iter().flatten().filter(named).map(|field| {
        let values = field["values"].as_array().into_iter().flatten();
        values.filter_map(|name| name.as_str().map(String::from)).collect::<BTreeSet<_>>()
    });
    sets.reduce(|common, names| &common & &names)
}

/// A Pod's hard node constraints: `nodeSelector` and required node affinity.
#[derive(Clone, Debug, Default)]
pub struct RequiredNodeAffinity {
    selector: LabelSelector,
    /// At least one term must match; `None` matches every node.
    pub terms: Option<Vec<NodeSelectorTerm>>,
}

impl RequiredNodeAffinity {
    /// Reads `nodeSelector` and `affinity.nodeAffinity`.
    pub fn new(node_selector: &Value, node_affinity: &Value) -> Self {
        let required = &node_affinity["requiredDuringSchedulingIgnoredDuringExecution"];
        let terms = required["nodeSelectorTerms"].as_array();
        Self {
            selector: LabelSelector::from_map(node_selector),
            terms: terms.map(|terms| terms.iter().filter_map(NodeSelectorTerm::read).collect()),
        }
    }

    /// Whether a node with this name matches. `labels` looks up a label.
    pub fn matches<'a>(&self, name: &str, labels: impl Fn(&str) -> Option<&'a str>) -> bool {
        let terms = self.terms.as_ref();
        self.selector.matches_with(&labels)
            && terms.is_none_or(|terms| terms.iter().any(|term| term.matches(name, &labels)))
    }
}

/// Merges `matchLabelKeys` and `mismatchLabelKeys` into their selectors, with the Pod's own label
/// values.
pub fn apply_match_label_keys(pod: &mut Value) {
    let labels = pod["metadata"]["labels"].clone();
    for constraint in array_items_mut(pod, "/spec/topologySpreadConstraints") {
        add_label_keys(constraint, &labels);
    }

    for affinity in ["/spec/affinity/podAffinity", "/spec/affinity/podAntiAffinity"] {
        let required = alloc::format!("{affinity}/requiredDuringSchedulingIgnoredDuringExecution");
        for term in array_items_mut(pod, &required) {
            add_label_keys(term, &labels);
        }

        let preferred =
            alloc::format!("{affinity}/preferredDuringSchedulingIgnoredDuringExecution");
        for weighted_term in array_items_mut(pod, &preferred) {
            if let Some(term) = weighted_term.pointer_mut("/podAffinityTerm") {
                add_label_keys(term, &labels);
            }
        }
    }
}

fn array_items_mut<'a>(pod: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    pod.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

fn add_label_keys(term: &mut Value, labels: &Value) {
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = term.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
        // A term without a selector selects nothing, whatever the keys are.
        let Some(selector) = term.get_mut("labelSelector").filter(|selector| selector.is_object())
        else {
            return;
        };

        for key in keys.iter().filter_map(Value::as_str) {
            if let Some(value) = labels.get(key) {
                let expression = json!({"key": key, "operator": operator, "values": [value]});
                match selector["matchExpressions"].as_array_mut() {
                    Some(expressions) => expressions.push(expression),
                    None => selector["matchExpressions"] = json!([expression]),
                }
            }
        }
    }
}

/// A toleration of a taint.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Toleration {
    key: String,
    operator: String,
    value: String,
    effect: String,
}

impl Toleration {
    /// Tolerates a taint, whatever its value.
    pub fn exists(key: &str, effect: &str) -> Self {
        Self {
            key: key.into(),
            operator: "Exists".into(),
            value: String::new(),
            effect: effect.into(),
        }
    }

    /// Whether it tolerates this taint.
    pub fn tolerates(&self, key: &str, value: &str, effect: &str) -> bool {
        (self.effect.is_empty() || self.effect == effect)
            && (self.key.is_empty() || self.key == key)
            && (self.operator == "Exists" || (!self.key.is_empty() && self.value == value))
    }
}
