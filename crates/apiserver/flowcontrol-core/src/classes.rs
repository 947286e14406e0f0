//! Classifies a request into a flow by the first matching FlowSchema.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{RequestAttributes, User};
use knarr_json_core::Value;
use serde::Deserialize;

use crate::defaults::{MANDATORY, mandatory};

/// The current FlowSchemas and priority levels.
#[derive(Clone, Debug, Default)]
pub struct Classes {
    /// In matching order.
    schemas: BTreeMap<(u32, String), Arc<FlowSchema>>,
    pub(crate) levels: BTreeMap<String, Arc<PriorityLevel>>,
}

/// The flow that a request belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// Name of the FlowSchema.
    pub schema: String,
    /// Its uid.
    pub schema_uid: String,
    /// Name of the priority level.
    pub level: String,
    /// Its uid.
    pub level_uid: String,
    /// The flow distinguisher within its FlowSchema.
    pub distinguisher: String,
    /// Whether the request renews a node's Lease at the level `node-high`.
    pub is_node_heartbeat: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct FlowSchema {
    #[serde(skip)]
    uid: String,
    priority_level_configuration: Reference,
    matching_precedence: u32,
    distinguisher_method: Option<Distinguisher>,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Reference {
    name: String,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(tag = "type")]
enum Distinguisher {
    ByUser,
    ByNamespace,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    subjects: Vec<Subject>,
    resource_rules: Vec<ResourceRule>,
    non_resource_rules: Vec<NonResourceRule>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "kind")]
enum Subject {
    User {
        user: Reference,
    },
    Group {
        group: Reference,
    },
    ServiceAccount {
        #[serde(rename = "serviceAccount")]
        account: ServiceAccount,
    },
}

#[derive(Clone, Debug, Deserialize)]
struct ServiceAccount {
    namespace: String,
    name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    cluster_scope: bool,
    namespaces: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NonResourceRule {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    urls: Vec<String>,
}

/// The used fields of a PriorityLevelConfiguration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PriorityLevel {
    #[serde(skip)]
    uid: String,
    pub(crate) exempt: Option<Limited>,
    pub(crate) limited: Option<Limited>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Limited {
    pub(crate) nominal_concurrency_shares: u32,
    pub(crate) lendable_percent: u32,
    pub(crate) borrowing_limit_percent: Option<u32>,
    limit_response: LimitResponse,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
struct LimitResponse {
    queuing: Option<Queuing>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Queuing {
    pub(crate) queues: usize,
    /// The number of queues that one flow may use.
    pub(crate) hand_size: usize,
    pub(crate) queue_length_limit: usize,
}

impl Limited {
    /// `None` means that requests without a seat are rejected.
    pub(crate) fn queuing(&self) -> Option<Queuing> {
        self.limit_response.queuing
    }
}

/// The spec and the uid of an object, if it exists.
fn read<T: for<'de> Deserialize<'de>>(tree: Option<&Value>) -> Option<(T, String)> {
    let tree = tree?;
    let uid = tree["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
    Some((T::deserialize(&tree["spec"]).ok()?, uid))
}

impl Classes {
    /// The mandatory configuration, which applies without any stored object, even at the server's
    /// first start.
    pub fn mandatory() -> Self {
        let mut classes = Self::default();
        for name in MANDATORY {
            classes.put_schema(name, None);
            classes.put_level(name, None);
        }
        classes
    }

    /// Adds, updates or removes a FlowSchema.
    pub fn put_schema(&mut self, name: &str, tree: Option<&Value>) {
        let mandatory = mandatory("FlowSchema", name);
        let tree = tree.or(mandatory.as_ref());
        self.schemas.retain(|(_, other), _| other != name);
        if let Some((schema, uid)) = read::<FlowSchema>(tree) {
            let key = (schema.matching_precedence, name.to_owned());
            self.schemas.insert(key, FlowSchema { uid, ..schema }.into());
        }
    }

    /// Adds, updates or removes a PriorityLevelConfiguration.
    pub fn put_level(&mut self, name: &str, tree: Option<&Value>) {
        let mandatory = mandatory("PriorityLevelConfiguration", name);
        let tree = tree.or(mandatory.as_ref());
        match read::<PriorityLevel>(tree) {
            Some((level, uid)) => {
                self.levels.insert(name.to_owned(), PriorityLevel { uid, ..level }.into());
            }
            None => drop(self.levels.remove(name)),
        }
    }

    /// The flow of a request.
    pub fn flow(&self, request: &RequestAttributes<'_>) -> Flow {
        for ((_, name), schema) in &self.schemas {
            let level_name = &schema.priority_level_configuration.name;
            let Some((level_name, level)) = self.levels.get_key_value(level_name) else { continue };
            if !schema.rules.iter().any(|rule| rule.matches(request)) {
                continue;
            }

            let distinguisher = match schema.distinguisher_method {
                Some(Distinguisher::ByUser) => request.user.name.clone(),
                Some(Distinguisher::ByNamespace) => request.namespace.to_owned(),
                None => String::new(),
            };
            return Flow {
                schema: name.clone(),
                schema_uid: schema.uid.clone(),
                level: level_name.clone(),
                level_uid: level.uid.clone(),
                distinguisher,
                is_node_heartbeat: level_name == "node-high" && writes_node_lease(request),
            };
        }
        Flow::default()
    }
}

fn writes_node_lease(request: &RequestAttributes<'_>) -> bool {
    (request.group, request.resource) == ("coordination.k8s.io", "leases")
        && request.namespace == "kube-node-lease"
        && matches!(request.verb, "create" | "update" | "patch")
}

/// Whether a list contains a word, or is only `*`.
fn has(list: &[String], word: &str) -> bool {
    matches!(list, [all] if all == "*") || list.iter().any(|item| item == word)
}

impl Rule {
    fn matches(&self, request: &RequestAttributes<'_>) -> bool {
        self.subjects.iter().any(|subject| subject.matches(request.user))
            && match request.path {
                Some(path) => {
                    let mut rules = self.non_resource_rules.iter();
                    rules.any(|rule| has(&rule.verbs, request.verb) && rule.matches_path(path))
                }
                None => self.resource_rules.iter().any(|rule| rule.matches(request)),
            }
    }
}

impl Subject {
    fn matches(&self, user: &User) -> bool {
        match self {
            Self::User { user: Reference { name } } => name == "*" || *name == user.name,
            Self::Group { group: Reference { name } } => name == "*" || user.in_group(name),
            Self::ServiceAccount { account: ServiceAccount { namespace, name } } => {
                user.service_account().is_some_and(|(user_namespace, account)| {
                    user_namespace == namespace && (name == "*" || account == name)
                })
            }
        }
    }
}

impl NonResourceRule {
    /// A path also matches everything below it.
    fn matches_path(&self, path: &str) -> bool {
        self.urls.iter().any(|url| {
            let below = path.strip_prefix(url.trim_end_matches('*').trim_end_matches('/'));
            url == "*" || below.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    }
}

impl ResourceRule {
    fn matches(&self, request: &RequestAttributes<'_>) -> bool {
        let is_subresource =
            |name: &String| name.split_once('/') == Some((request.resource, request.subresource));
        let has_resource = match request.subresource {
            "" => has(&self.resources, request.resource),
            _ => has(&self.resources, "*") || self.resources.iter().any(is_subresource),
        };
        let has_scope = match request.namespace {
            "" => self.cluster_scope,
            namespace => has(&self.namespaces, namespace),
        };

        has_resource
            && has_scope
            && has(&self.verbs, request.verb)
            && has(&self.api_groups, request.group)
    }
}
