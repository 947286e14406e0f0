//! The audit `Policy` (audit.k8s.io/v1): which requests are logged, and at what level.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{RequestAttributes, names};
use knarr_json_core::Value;
use serde::{Deserialize, Deserializer, Serialize};

use crate::event::Stage;

const API_VERSION: &str = "audit.k8s.io/v1";

/// The audit level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    /// Logs nothing.
    #[default]
    None,
    /// Logs the user, the request's attributes and the result, without bodies.
    Metadata,
    /// Also logs the request body.
    Request,
    /// Also logs the request and response bodies.
    RequestResponse,
}

/// An audit policy. The first matching rule applies.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    kind: String,
    api_version: String,
    #[serde(default, rename = "metadata")]
    _metadata: Value,
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    #[serde(default)]
    group: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

/// An audit policy's decision for a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) level: Level,
    pub(crate) omit_stages: Vec<Stage>,
    pub(crate) omit_managed_fields: bool,
}

fn has(list: &[String], word: &str) -> bool {
    list.iter().any(|item| item == word)
}

impl Policy {
    /// Reads a policy.
    ///
    /// # Errors
    /// If it is not a valid policy, or a rule is contradictory.
    pub fn read<'de>(tree: impl Deserializer<'de>) -> Result<Self, String> {
        let policy = Self::deserialize(tree).map_err(|error| error.to_string())?;
        if (&*policy.kind, &*policy.api_version) != ("Policy", API_VERSION) {
            let Self { kind, api_version, .. } = &policy;
            return Err(format!("{kind} of {api_version:?} is not a Policy of {API_VERSION:?}"));
        }
        if policy.rules.is_empty() {
            return Err("loaded illegal policy with 0 rules".to_string());
        }
        for (at, rule) in policy.rules.iter().enumerate() {
            rule.check().map_err(|why| format!("rules[{at}].{why}"))?;
        }
        Ok(policy)
    }

    pub(crate) fn evaluate(&self, request: &RequestAttributes<'_>) -> Verdict {
        let rule = self.rules.iter().find(|rule| rule.matches(request));
        let rule_stages = rule.map_or(&[][..], |rule| &rule.omit_stages);
        Verdict {
            level: rule.map_or(Level::None, |rule| rule.level),
            omit_stages: self.omit_stages.iter().chain(rule_stages).copied().collect(),
            omit_managed_fields: rule
                .and_then(|rule| rule.omit_managed_fields)
                .unwrap_or(self.omit_managed_fields),
        }
    }
}

impl Rule {
    fn check(&self) -> Result<(), String> {
        for url in self.non_resource_urls.iter().filter(|url| *url != "*") {
            if !url.starts_with('/') {
                return Err(format!(
                    "nonResourceURLs: Invalid value: {url:?}: non-resource URL rules must begin \
                     with a '/' character"
                ));
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                return Err(format!(
                    "nonResourceURLs: Invalid value: {url:?}: non-resource URL wildcards '*' must \
                     be the final character of the rule"
                ));
            }
        }

        let has_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if !self.non_resource_urls.is_empty() && has_resources {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            return Err(format!("nonResourceURLs: Invalid value: {detail}"));
        }
        self.resources.iter().try_for_each(GroupResources::check)
    }

    fn matches(&self, wanted: &RequestAttributes<'_>) -> bool {
        let fits = |list: &[String], word| list.is_empty() || has(list, word);
        let of_group = || wanted.user.groups.iter().any(|group| has(&self.user_groups, group));
        fits(&self.users, &wanted.user.name)
            && (self.user_groups.is_empty() || of_group())
            && fits(&self.verbs, wanted.verb)
            && self.matches_target(wanted)
    }

    fn matches_target(&self, wanted: &RequestAttributes<'_>) -> bool {
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return wanted.path.is_none()
                && (self.namespaces.is_empty() || has(&self.namespaces, wanted.namespace))
                && (self.resources.is_empty() || self.resources.iter().any(|of| of.has(wanted)));
        }
        let urls = &self.non_resource_urls;
        urls.is_empty()
            || wanted.path.is_some_and(|path| urls.iter().any(|url| matches_url_pattern(url, path)))
    }
}

fn matches_url_pattern(url: &str, path: &str) -> bool {
    url == path || url.strip_suffix('*').is_some_and(|head| path.starts_with(head))
}

impl GroupResources {
    fn check(&self) -> Result<(), String> {
        if !["", "*"].contains(&&*self.group)
            && let Err(why) = names::dns1123_subdomain(&self.group)
        {
            return Err(format!("resources.group: Invalid value: {:?}: {why}", self.group));
        }
        if !self.resource_names.is_empty() && self.resources.is_empty() {
            let why = "using resourceNames requires at least one resource";
            return Err(format!("resources.resourceNames: Invalid value: {why}"));
        }
        Ok(())
    }

    fn has(&self, wanted: &RequestAttributes<'_>) -> bool {
        let RequestAttributes { group, resource, subresource, name, .. } = *wanted;
        let is_meant = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || subresource.is_empty() && pattern == resource,
            Some(("*", sub)) => !subresource.is_empty() && sub == subresource,
            Some((of, "*")) => of == resource,
            Some((of, sub)) => of == resource && sub == subresource,
        };
        (self.group == "*" || self.group == group)
            && (self.resources.is_empty() || self.resources.iter().any(is_meant))
            && (self.resource_names.is_empty() || has(&self.resource_names, name))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use super::*;
    use knarr_api_core::User;

    fn policy(rules: &str) -> Result<Policy, String> {
        let text = format!("apiVersion: {API_VERSION}\nkind: Policy\nrules: {rules}\n");
        Policy::read(&serde_saphyr::from_str::<Value>(&text).unwrap())
    }

    /// `VERB [GROUP/]RESOURCE[:SUBRESOURCE] [NAMESPACE/]NAME` or `VERB /PATH`, asked by `ann` of
    /// the group `staff`.
    fn level(policy: &Policy, request: &str) -> Level {
        let words: Vec<&str> = request.split(' ').collect();
        let path = words[1].starts_with('/').then_some(words[1]);
        let (group, resource) = words[1].split_once('/').unwrap_or(("", words[1]));
        let (resource, subresource) = resource.split_once(':').unwrap_or((resource, ""));
        let object = words.get(2).unwrap_or(&"");
        let (namespace, name) = object.split_once('/').unwrap_or(("", object));

        let wanted = RequestAttributes {
            user: &User::new("ann", &["staff"]),
            verb: words[0],
            path,
            group,
            version: "v1",
            resource,
            subresource,
            namespace,
            name,
        };
        policy.evaluate(&wanted).level
    }

    #[test]
    fn first_matching_audit_rule_sets_the_level() {
        let policy = policy(
            "[{level: None, users: [bob], verbs: [get]},
              {level: Request, userGroups: [staff], resources: [{resources: [secrets]}]},
              {level: Metadata, resources: [{group: apps}, {group: '*', resources: ['*/scale']}]},
              {level: Request, resources: [{resources: [pods/*], resourceNames: [a]}]},
              {level: RequestResponse, namespaces: [prod, '']},
              {level: None, nonResourceURLs: ['/healthz*', /version]},
              {level: Metadata, verbs: [get]}]",
        )
        .unwrap();

        for (request, expected) in [
            ("get secrets x/a", Level::Request),
            ("get secrets:status x/a", Level::Metadata),
            ("patch apps/deployments x/a", Level::Metadata),
            ("patch apps/deployments:scale x/a", Level::Metadata),
            ("patch other/things:scale x/a", Level::Metadata),
            ("create pods:exec x/a", Level::Request),
            ("create pods x/a", Level::Request),
            ("create pods:exec x/b", Level::None),
            ("create pods prod/b", Level::RequestResponse),
            ("create nodes b", Level::RequestResponse),
            ("get /healthz/etcd", Level::None),
            ("get /version/x", Level::Metadata),
            ("post /version/x", Level::None),
        ] {
            assert_eq!(level(&policy, request), expected, "{request}");
        }
    }

    #[test]
    fn invalid_audit_policy_is_rejected() {
        for (rules, expected) in [
            ("[]", "0 rules"),
            ("[{}]", "missing field `level`"),
            ("[{level: All}]", "unknown variant `All`"),
            ("[{level: None, user: [a]}]", "unknown field `user`"),
            ("[{level: None, nonResourceURLs: [healthz]}]", "must begin with a '/'"),
            ("[{level: None, nonResourceURLs: ['/a*b']}]", "must be the final character"),
            ("[{level: None, nonResourceURLs: [/a], namespaces: [b]}]", "both regular resources"),
            ("[{level: None, resources: [{group: apps/v1}]}]", "rules[0].resources.group"),
            ("[{level: None, resources: [{resourceNames: [a]}]}]", "at least one resource"),
        ] {
            let error = policy(rules).unwrap_err();
            assert!(error.contains(expected), "{rules}: {error}");
        }
    }

    #[test]
    fn non_resource_url_may_end_with_a_multibyte_character() {
        let policy = policy("[{level: Metadata, nonResourceURLs: ['/café']}]").unwrap();
        assert_eq!(level(&policy, "get /café"), Level::Metadata);
    }
}
