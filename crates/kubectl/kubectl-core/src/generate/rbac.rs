//! `create role`, `clusterrole`, `rolebinding` and `clusterrolebinding`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use super::{Generator, object};
use crate::cli::Invocation;
use crate::resource::Mapper;
use crate::syntax::distinct;
use crate::tree::qualified;
use crate::{Error, Result};

const GROUP: &str = "rbac.authorization.k8s.io";
const API_VERSION: &str = "rbac.authorization.k8s.io/v1";
const VERBS: &str = "* get delete list create update patch watch proxy deletecollection \
                     use bind escalate impersonate";
const URL_VERBS: &str = "* get post put delete patch head options";

/// The only resources that a special verb applies to. They need not be in discovery.
fn special_resources(verb: &str) -> Option<&'static [&'static str]> {
    Some(match verb {
        "use" => &["podsecuritypolicies.policy", "podsecuritypolicies.extensions"],
        "bind" | "escalate" => {
            &["roles.rbac.authorization.k8s.io", "clusterroles.rbac.authorization.k8s.io"]
        }
        "impersonate" => {
            &["users", "serviceaccounts", "groups", "userextras.authentication.k8s.io"]
        }
        _ => return None,
    })
}

impl Generator<'_> {
    fn distinct(&self, flag: &str) -> Vec<&str> {
        distinct(self.flags.list(flag).iter().map(String::as_str))
    }

    /// The values of `--verb` or `--resource`, in which `*` replaces all others.
    fn or_wildcard(&self, flag: &str) -> Vec<&str> {
        let values = self.distinct(flag);
        if values.contains(&"*") { alloc::vec!["*"] } else { values }
    }

    pub(super) fn role(
        &self,
        name: &str,
        mapper: &Mapper,
        warnings: &mut Vec<String>,
    ) -> Result<Value> {
        Error::when(self.flags.list("verb").is_empty(), "at least one verb must be specified")?;
        Error::when(
            self.flags.list("resource").is_empty(),
            "at least one resource must be specified",
        )?;
        let rules = self.resource_rules(mapper, warnings)?;
        Ok(object(API_VERSION, "Role", name, json!({"rules": rules})))
    }

    pub(super) fn cluster_role(
        &self,
        name: &str,
        mapper: &Mapper,
        warnings: &mut Vec<String>,
    ) -> Result<Value> {
        let is_given = |flag: &str| !self.flags.list(flag).is_empty();
        let labels = self.flags.map("aggregation-rule");
        if !labels.is_empty() {
            Error::when(
                ["non-resource-url", "verb", "resource", "resource-name"].into_iter().any(is_given),
                "aggregation rule must be specified without nonResourceURLs, verbs, resources or \
                 resourceNames",
            )?;
            let rule = json!({"clusterRoleSelectors": [{"matchLabels": labels}]});
            return Ok(object(API_VERSION, "ClusterRole", name, json!({"aggregationRule": rule})));
        }

        Error::when(!is_given("verb"), "at least one verb must be specified")?;
        let problem = "one of resource or nonResourceURL must be specified";
        Error::when(!is_given("resource") && !is_given("non-resource-url"), problem)?;

        let mut rules =
            if is_given("resource") { self.resource_rules(mapper, warnings)? } else { Vec::new() };
        if is_given("non-resource-url") {
            rules.push(self.url_rule()?);
        }
        Ok(object(API_VERSION, "ClusterRole", name, json!({"rules": rules})))
    }

    /// One rule per API group.
    fn resource_rules(&self, mapper: &Mapper, warnings: &mut Vec<String>) -> Result<Vec<Value>> {
        let verbs = self.or_wildcard("verb");
        let unusual = verbs.iter().filter(|verb| !VERBS.split(' ').any(|it| it == **verb));
        warnings
            .extend(unusual.map(|it| format!("Warning: '{it}' is not a standard resource verb")));

        let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for spec in self.or_wildcard("resource") {
            let (resource, subresource) = spec.split_at(spec.find('/').unwrap_or(spec.len()));
            let (resource, group) = resolve(mapper, resource, &verbs, warnings)?;
            let resources = groups.entry(group).or_default();
            let entry = resource + subresource;
            if !resources.contains(&entry) {
                resources.push(entry);
            }
        }

        let names = self.distinct("resource-name");
        let rule = |(group, resources): (String, Vec<String>)| {
            json!({
                "verbs": verbs, "apiGroups": [group], "resources": resources,
                "resourceNames": names,
            })
        };
        Ok(groups.into_iter().map(rule).collect())
    }

    fn url_rule(&self) -> Result<Value> {
        let verbs = self.or_wildcard("verb");
        let urls = self.distinct("non-resource-url");
        if let Some(verb) = verbs.iter().find(|verb| !URL_VERBS.split(' ').any(|it| it == **verb)) {
            return Err(format!("invalid verb: '{verb}' for nonResourceURL").into());
        }
        for url in urls.iter().filter(|url| **url != "*") {
            Error::when(!url.starts_with('/'), "nonResourceURL should start with /")?;
            let problem = "nonResourceURL only supports wildcard matches when '*' is at the end";
            Error::when(url.strip_suffix('*').unwrap_or(url).contains('*'), problem)?;
        }
        Ok(json!({"verbs": verbs, "nonResourceURLs": urls}))
    }

    pub(super) fn binding(&self, kind: &str, name: &str) -> Result<Value> {
        let (role_kind, role) = match (self.flags.text("role"), self.flags.text("clusterrole")) {
            (role, "") if !role.is_empty() => ("Role", role),
            ("", role) if !role.is_empty() => ("ClusterRole", role),
            _ => return Err("exactly one of clusterrole or role must be specified".into()),
        };
        let role = json!({"apiGroup": GROUP, "kind": role_kind, "name": role});
        let fields = json!({"roleRef": role, "subjects": subjects(self.flags, "")?});
        Ok(object(API_VERSION, kind, name, fields))
    }
}

/// The plural and the group of `RESOURCE[.GROUP]`.
fn resolve(
    mapper: &Mapper,
    spec: &str,
    verbs: &[&str],
    warnings: &mut Vec<String>,
) -> Result<(String, String)> {
    let (name, group) = spec.split_once('.').unwrap_or((spec, ""));
    Error::when(name.is_empty(), "resource must be specified if apiGroup/subresource specified")?;
    if name == "*" {
        return Ok((name.to_string(), group.to_string()));
    }

    let resource = mapper.by_name(name, None, group, warnings);
    let (name, group) =
        resource.map_or((name, group), |it| (it.plural.as_str(), it.group.as_str()));

    // Verbs such as `impersonate` allow only certain resources, which discovery need not list.
    let mut is_known = resource.is_some();
    for (verb, allowed) in verbs.iter().filter_map(|verb| Some((verb, special_resources(verb)?))) {
        let problem = format!("can not perform '{verb}' on '{name}' in group '{group}'");
        Error::when(!allowed.contains(&qualified(name, group).as_str()), &problem)?;
        is_known = true;
    }

    let problem = format!("the server doesn't have a resource type {name:?}");
    match group {
        _ if is_known => Ok((name.to_string(), group.to_string())),
        "" => Err(Error::Verbatim(problem)),
        _ => Err(Error::Verbatim(format!("{problem} in group {group:?}"))),
    }
}

/// The subjects of `--user`, `--group` and `--serviceaccount`. An account may leave out its
/// namespace if `default_namespace` is not empty.
pub(crate) fn subjects(flags: &Invocation<'_>, default_namespace: &str) -> Result<Vec<Value>> {
    let mut subjects = Vec::new();
    for (flag, kind) in [("user", "User"), ("group", "Group")] {
        let subject = |name: &String| json!({"kind": kind, "apiGroup": GROUP, "name": name});
        subjects.extend(flags.list(flag).iter().map(subject));
    }

    for account in flags.list("serviceaccount") {
        let (namespace, name) = account.split_once(':').unwrap_or_default();
        let namespace = if namespace.is_empty() { default_namespace } else { namespace };
        let is_invalid = namespace.is_empty() || name.is_empty() || name.contains(':');
        Error::when(is_invalid, "serviceaccount must be <namespace>:<name>")?;
        subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
    }
    Ok(subjects)
}
