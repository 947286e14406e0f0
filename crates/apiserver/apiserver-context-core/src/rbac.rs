//! The RBAC authorizer, evaluated against the current roles and bindings.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use knarr_api_core::{FieldSelector, GroupResource, LabelSelector, ObjectKey, Status};
use knarr_json_core::{Value, json};

use crate::object::{strings, text};
use crate::request::{RequestInfo, User};

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// The attributes of an authorization request.
#[derive(Clone, Debug, Default)]
pub struct Attributes {
    /// `get`, `list`, `create`, …; the HTTP method for non-resource requests.
    pub verb: String,
    /// The API group.
    pub group: String,
    /// The API version, which only webhooks see.
    pub version: String,
    /// With the subresource: `pods/log`.
    pub resource: String,
    /// Empty for cluster-wide requests.
    pub namespace: String,
    /// Empty for collections.
    pub name: String,
    /// Set for non-resource requests.
    pub path: Option<String>,
    /// The request's field selector.
    pub fields: FieldSelector,
    /// The request's label selector.
    pub labels: LabelSelector,
}

/// The request's object name. A field selector on one name counts as that name.
fn name_of(info: &RequestInfo, fields: &FieldSelector) -> String {
    match info.object.name.as_str() {
        "" => fields.exact("metadata.name").unwrap_or_default().to_owned(),
        name => name.to_owned(),
    }
}

/// Joins a resource and its subresource: `pods`, `pods/log`.
fn resource_path(resource: &str, subresource: &str) -> String {
    let slash = if subresource.is_empty() { "" } else { "/" };
    format!("{resource}{slash}{subresource}")
}

impl Attributes {
    /// The attributes for a verb on one object or subresource.
    pub fn on(
        verb: &str,
        (resource, subresource): (GroupResource<'_>, &str),
        object: &ObjectKey,
    ) -> Self {
        Self {
            verb: verb.to_owned(),
            group: resource.group.to_owned(),
            resource: resource_path(resource.resource, subresource),
            namespace: object.namespace.clone(),
            name: object.name.clone(),
            ..Self::default()
        }
    }

    /// The attributes of a parsed request.
    pub fn of(info: &RequestInfo) -> Self {
        let is_collection = ["list", "watch", "deletecollection"].contains(&info.verb);
        let selector = |name| if is_collection { info.query.get(name) } else { "" };
        let fields = FieldSelector::parse(selector("fieldSelector")).unwrap_or_default();

        Self {
            verb: info.verb.to_owned(),
            group: info.group.clone(),
            version: info.version.clone(),
            resource: resource_path(&info.resource, &info.subresource),
            namespace: info.authz_namespace().to_owned(),
            name: name_of(info, &fields),
            path: (!info.is_resource()).then(|| info.path.clone()),
            fields,
            labels: LabelSelector::parse(selector("labelSelector")).unwrap_or_default(),
        }
    }

    /// The refusal, with the authorizer's reason if it has one.
    pub fn forbidden(&self, user: &User, reason: &str) -> Status {
        let resource = self.resource.split('/').next().unwrap_or_default();
        let group = self.group.as_str();
        let text = self.refusal(user).replace('&', "&amp;");
        let mut text = text.replace('<', "&lt;").replace('>', "&gt;");
        if !reason.is_empty() {
            text = format!("{text}: {reason}");
        }
        Status::forbidden(GroupResource { group, resource }, &self.name, &text)
    }

    /// Upstream's message for a denied request.
    fn refusal(&self, user: &User) -> String {
        let Self { verb, group, resource, namespace, path, .. } = self;
        let user = &user.name;
        match (path, namespace.as_str()) {
            (Some(path), _) => format!("User {user:?} cannot {verb} path {path:?}"),
            (None, "") => format!(
                "User {user:?} cannot {verb} resource {resource:?} in API group {group:?} \
                 at the cluster scope"
            ),
            (None, namespace) => format!(
                "User {user:?} cannot {verb} resource {resource:?} in API group {group:?} \
                 in the namespace {namespace:?}"
            ),
        }
    }
}

/// One PolicyRule.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// `verbs`.
    pub verbs: Vec<String>,
    /// `apiGroups`.
    pub groups: Vec<String>,
    /// `resources`.
    pub resources: Vec<String>,
    /// `resourceNames`; empty matches all.
    pub names: Vec<String>,
    /// `nonResourceURLs`.
    pub paths: Vec<String>,
}

impl Rule {
    /// Reads a PolicyRule.
    pub fn of(rule: &Value) -> Self {
        Self {
            verbs: strings(rule, "/verbs"),
            groups: strings(rule, "/apiGroups"),
            resources: strings(rule, "/resources"),
            names: strings(rule, "/resourceNames"),
            paths: strings(rule, "/nonResourceURLs"),
        }
    }

    pub(crate) fn allows(&self, wanted: &Attributes) -> bool {
        let has = |list: &[String], word: &str| list.iter().any(|item| item == "*" || item == word);
        if !has(&self.verbs, &wanted.verb) {
            return false;
        }
        if let Some(path) = &wanted.path {
            return self.paths.iter().any(|rule| path_matches(rule, path));
        }
        has(&self.groups, &wanted.group)
            && (has(&self.resources, &wanted.resource) || self.any_resource_of(&wanted.resource))
            && (self.names.is_empty() || self.names.contains(&wanted.name))
    }

    /// Rules that allow everything.
    pub fn everything() -> [Self; 2] {
        let wildcard = || Vec::from(["*".to_owned()]);
        let any_verb = Self { verbs: wildcard(), ..Self::default() };
        [
            Self { groups: wildcard(), resources: wildcard(), ..any_verb.clone() },
            Self { paths: wildcard(), ..any_verb },
        ]
    }

    /// Splits the rule into rules with one verb and one resource, name or path each.
    pub fn parts(&self) -> Vec<Self> {
        let single = |word: &String| Vec::from([word.clone()]);
        let names = if self.names.is_empty() {
            Vec::from([Vec::new()])
        } else {
            self.names.iter().map(single).collect()
        };

        let mut parts = Vec::new();
        for verb in &self.verbs {
            let plain = Self { verbs: single(verb), ..Self::default() };
            for group in &self.groups {
                for resource in &self.resources {
                    parts.extend(names.iter().map(|names| Self {
                        groups: single(group),
                        resources: single(resource),
                        names: names.clone(),
                        ..plain.clone()
                    }));
                }
            }
            parts.extend(
                self.paths.iter().map(|path| Self { paths: single(path), ..plain.clone() }),
            );
        }
        parts
    }

    /// How many [`Rule::parts`] there are.
    pub fn count(&self) -> usize {
        let named = self.names.len().max(1);
        let resources = self.groups.len().saturating_mul(self.resources.len());
        let each = resources.saturating_mul(named).saturating_add(self.paths.len());
        self.verbs.len().saturating_mul(each)
    }

    /// Whether this rule alone grants everything that `part` does.
    pub fn covers(&self, part: &Self) -> bool {
        let grants =
            |granted: &[String], word: &String| granted.iter().any(|it| it == "*" || it == word);
        let grants_resource =
            |name: &String| grants(&self.resources, name) || self.any_resource_of(name);
        let grants_path =
            |path: &String| self.paths.iter().any(|pattern| path_matches(pattern, path));
        // An empty list of names stands for every name.
        let grants_names = self.names.is_empty()
            || !part.names.is_empty() && part.names.iter().all(|name| self.names.contains(name));

        part.verbs.iter().all(|verb| grants(&self.verbs, verb))
            && part.groups.iter().all(|group| grants(&self.groups, group))
            && part.resources.iter().all(grants_resource)
            && part.paths.iter().all(grants_path)
            && grants_names
    }

    /// Adds itself to the lists of a SelfSubjectRulesReview.
    pub fn list_into(&self, resources: &mut Vec<Value>, paths: &mut Vec<Value>) {
        if !self.paths.is_empty() {
            paths.push(json!({"verbs": self.verbs, "nonResourceURLs": self.paths}));
            return;
        }
        let mut rule =
            json!({"verbs": self.verbs, "apiGroups": self.groups, "resources": self.resources});
        if !self.names.is_empty() {
            rule["resourceNames"] = json!(self.names);
        }
        resources.push(rule);
    }

    /// `*/scale` matches that subresource of any resource.
    fn any_resource_of(&self, resource: &str) -> bool {
        let sub = resource.split_once('/').map(|(_, sub)| sub);
        sub.is_some_and(|sub| self.resources.iter().any(|r| r.strip_prefix("*/") == Some(sub)))
    }
}

fn path_matches(rule: &str, path: &str) -> bool {
    rule == "*" || rule == path || rule.strip_suffix('*').is_some_and(|head| path.starts_with(head))
}

#[derive(Clone, Debug)]
struct Binding {
    cluster_role: bool,
    role: String,
    subjects: Vec<Subject>,
}

impl Binding {
    /// The namespace in which to look up the role: the binding's, or none for a ClusterRole.
    fn role_namespace<'a>(&self, scope: &'a str) -> &'a str {
        if self.cluster_role { "" } else { scope }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    User(String),
    Group(String),
    ServiceAccount(String, String),
}

impl Subject {
    fn of(subject: &Value, namespace: &str) -> Option<Self> {
        let name = text(subject, "/name").to_owned();
        Some(match text(subject, "/kind") {
            "User" => Self::User(name),
            "Group" => Self::Group(name),
            "ServiceAccount" => {
                let explicit = text(subject, "/namespace");
                let namespace = if explicit.is_empty() { namespace } else { explicit };
                Self::ServiceAccount(namespace.to_owned(), name)
            }
            _ => return None,
        })
    }

    fn matches(&self, user: &User) -> bool {
        match self {
            Self::User(name) => *name == user.name,
            Self::Group(group) => user.in_group(group),
            Self::ServiceAccount(namespace, name) => {
                user.service_account() == Some((namespace, name))
            }
        }
    }
}

/// An index of all RBAC objects. Keys are (namespace, name); cluster-scoped ones have an empty
/// namespace.
#[derive(Clone, Debug, Default)]
pub struct Rbac {
    roles: BTreeMap<(String, String), Vec<Rule>>,
    bindings: BTreeMap<(String, String), Binding>,
}

impl Rbac {
    /// Adds, replaces or removes (`None`) an object.
    pub fn put(&mut self, plural: &str, key: (String, String), object: Option<&Value>) {
        match (plural, object) {
            ("roles" | "clusterroles", Some(role)) => {
                let rules = role["rules"].as_array().into_iter().flatten().map(Rule::of);
                self.roles.insert(key, rules.collect());
            }
            ("roles" | "clusterroles", None) => drop(self.roles.remove(&key)),
            (_, Some(binding)) => {
                let subjects = binding["subjects"].as_array().into_iter().flatten();
                let subjects = subjects.filter_map(|s| Subject::of(s, &key.0)).collect();
                let cluster_role = text(binding, "/roleRef/kind") == "ClusterRole";
                let role = text(binding, "/roleRef/name").to_owned();
                self.bindings.insert(key, Binding { cluster_role, role, subjects });
            }
            (_, None) => drop(self.bindings.remove(&key)),
        }
    }

    pub(crate) fn allows(&self, user: &User, wanted: &Attributes) -> bool {
        self.rules_for(user, &wanted.namespace).any(|rule| rule.allows(wanted))
    }

    /// The rules of a role; a ClusterRole has no namespace.
    pub fn role(&self, namespace: &str, name: &str) -> Option<&[Rule]> {
        self.roles.get(&(namespace.to_owned(), name.to_owned())).map(Vec::as_slice)
    }

    /// The binding that allows a request, in upstream's wording.
    pub fn grant(&self, user: &User, request: &Attributes) -> Option<String> {
        let mut bindings = self.bindings_of(user, &request.namespace);
        let (key, binding) = bindings.find(|((scope, _), binding)| {
            let rules = self.role(binding.role_namespace(scope), &binding.role);
            rules.into_iter().flatten().any(|rule| rule.allows(request))
        })?;

        let (scope, name) = key;
        let (kind, name) = match scope.as_str() {
            "" => ("ClusterRoleBinding", name.clone()),
            scope => ("RoleBinding", format!("{name}/{scope}")),
        };
        let role = if binding.cluster_role { "ClusterRole" } else { "Role" };
        let subject = match binding.subjects.iter().find(|subject| subject.matches(user))? {
            Subject::User(name) => format!("User {name:?}"),
            Subject::Group(name) => format!("Group {name:?}"),
            Subject::ServiceAccount(namespace, name) => {
                format!("ServiceAccount {:?}", format!("{name}/{namespace}"))
            }
        };
        Some(format!("RBAC: allowed by {kind} {name:?} of {role} {:?} to {subject}", binding.role))
    }

    /// Describes the user's bindings whose role is missing.
    pub(crate) fn faults(&self, user: &User, namespace: &str) -> String {
        let bindings = self.bindings_of(user, namespace);
        let missing = bindings.filter_map(|((scope, _), binding)| {
            let kind = if binding.cluster_role { "clusterrole" } else { "role" };
            let name = &binding.role;
            let found = self.role(binding.role_namespace(scope), name).is_some();
            (!found).then(|| format!("{kind}.{GROUP} {name:?} not found"))
        });
        match &missing.collect::<Vec<_>>()[..] {
            [] => String::new(),
            [one] => format!("RBAC: {one}"),
            many => format!("RBAC: [{}]", many.join(", ")),
        }
    }

    /// The rules that hold for `user` in `namespace` (empty: at the cluster scope).
    pub fn rules_for<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Rule> {
        self.bindings_of(user, namespace).flat_map(|((scope, _), binding)| {
            self.role(binding.role_namespace(scope), &binding.role).into_iter().flatten()
        })
    }

    /// The bindings that name `user` and apply in `namespace`, with their keys.
    fn bindings_of<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a (String, String), &'a Binding)> {
        let in_scope = |scope: &'a str| {
            let from = self.bindings.range((scope.to_owned(), String::new())..);
            from.take_while(move |((binding_scope, _), _)| binding_scope == scope)
        };

        // ClusterRoleBindings have the empty scope, and apply in every namespace.
        let scopes = [""].into_iter().chain((!namespace.is_empty()).then_some(namespace));
        scopes.flat_map(in_scope).filter(move |(_, binding)| {
            binding.subjects.iter().any(|subject| subject.matches(user))
        })
    }
}

/// Formats a list as `["a" "b"]`.
pub fn quoted(words: &[String]) -> String {
    let words: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
    format!("[{}]", words.join(" "))
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            ("APIGroups", &self.groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.paths),
            ("ResourceNames", &self.names),
            ("Verbs", &self.verbs),
        ];
        let parts = parts.into_iter().filter(|(_, words)| !words.is_empty());
        let parts: Vec<String> =
            parts.map(|(name, words)| format!("{name}:{}", quoted(words))).collect();
        write!(f, "{{{}}}", parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    fn wanted(verb: &str, resource: &str, namespace: &str, name: &str) -> Attributes {
        Attributes {
            verb: verb.into(),
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Attributes::default()
        }
    }

    #[test]
    fn metadata_name_field_selector_is_authorized_as_that_name() {
        use crate::credential::Credential;
        use crate::request::Request;
        use knarr_api_core::{Catalog, Method};

        for (query, expected) in [
            ("watch=true&fieldSelector=metadata.name%3Dm", "m"),
            ("fieldSelector=metadata.name%3D%3Dm", "m"),
            ("fieldSelector=metadata.name%21%3Dm", ""),
            ("fieldSelector=metadata.namespace%3Dm", ""),
            ("", ""),
        ] {
            let path = "/api/v1/namespaces/a/configmaps";
            let mut request = Request::new(Method::Get, path, Credential::None);
            request.query = query.to_owned();
            let attributes = Attributes::of(&RequestInfo::parse(&request, &Catalog::builtin()));
            assert_eq!(attributes.name, expected, "{query}");
        }
    }

    #[test]
    fn role_binding_grants_exactly_the_rules_of_its_role() {
        let mut rbac = Rbac::default();
        let key = |namespace: &str, name: &str| (namespace.to_owned(), name.to_owned());
        let role = json!({"rules": [
            {"verbs": ["get"], "apiGroups": [""], "resources": ["pods", "*/scale"]},
            {"verbs": ["update"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["p"]},
            {"verbs": ["get"], "nonResourceURLs": ["/api/*", "/x"]}]});
        rbac.put("clusterroles", key("", "r"), Some(&role));
        let binding = json!({"roleRef": {"kind": "ClusterRole", "name": "r"},
            "subjects": [
                {"kind": "ServiceAccount", "name": "sa"}, {"kind": "Group", "name": "g"}]});
        rbac.put("rolebindings", key("ns", "b"), Some(&binding));

        let account = User::new("system:serviceaccount:ns:sa", &[]);
        let member = User::new("x", &["g"]);
        let other = User::new("x", &[]);
        for (user, attributes, expected) in [
            (&account, wanted("get", "pods", "ns", ""), true),
            (&member, wanted("get", "pods", "ns", ""), true),
            (&other, wanted("get", "pods", "ns", ""), false),
            (&account, wanted("get", "pods", "other", ""), false),
            (&account, wanted("get", "pods", "", ""), false),
            (&account, wanted("list", "pods", "ns", ""), false),
            (&account, wanted("get", "pods/log", "ns", ""), false),
            (&account, wanted("get", "things/scale", "ns", ""), true),
            (&account, wanted("update", "pods", "ns", "p"), true),
            (&account, wanted("update", "pods", "ns", "q"), false),
        ] {
            assert_eq!(rbac.allows(user, &attributes), expected, "{user:?} {attributes:?}");
        }

        rbac.put("rolebindings", key("ns", "b"), None);
        assert!(!rbac.allows(&member, &wanted("get", "pods", "ns", "")));
    }

    #[test]
    fn non_resource_urls_match_by_prefix_only_with_a_wildcard() {
        for (rule, path, expected) in
            [("/api/*", "/api/v1", true), ("/api", "/api/v1", false), ("*", "/x", true)]
        {
            assert_eq!(path_matches(rule, path), expected, "{rule} {path}");
        }
    }
}
