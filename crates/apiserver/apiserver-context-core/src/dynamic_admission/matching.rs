//! Matches requests against the rules of a webhook or policy (upstream's
//! `plugin/webhook/predicates` and `plugin/policy/matching`).

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Catalog, GroupResource, Kind, LabelSelector, Status};
use knarr_json_core::Value;
use serde::{Deserialize, Deserializer};

use crate::attributes::{Attributes, Operation};
use crate::context::Context;
use crate::lookup::find;

/// The resource of Namespaces.
pub const NAMESPACES: GroupResource<'_> = GroupResource { group: "", resource: "namespaces" };

/// admissionregistration/v1 MatchResources. Webhooks have the same fields inline.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MatchResources {
    #[serde(alias = "resourceRules")]
    rules: Vec<RuleWithOperations>,
    exclude_resource_rules: Vec<RuleWithOperations>,
    match_policy: MatchPolicy,
    #[serde(deserialize_with = "selector")]
    namespace_selector: LabelSelector,
    #[serde(deserialize_with = "selector")]
    object_selector: LabelSelector,
}

/// The effect of an error in a webhook call or a policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum FailurePolicy {
    /// The request continues.
    Ignore,
    /// The request is rejected.
    #[default]
    Fail,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
enum MatchPolicy {
    Exact,
    #[default]
    Equivalent,
}

fn selector<'de, D: Deserializer<'de>>(from: D) -> Result<LabelSelector, D::Error> {
    let object = Value::deserialize(from)?;
    Ok(LabelSelector::from_object(&object).unwrap_or_default())
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuleWithOperations {
    operations: Vec<String>,
    api_groups: Vec<String>,
    api_versions: Vec<String>,
    resources: Vec<String>,
    #[serde(default)]
    scope: Option<String>,
    /// Empty matches all names.
    #[serde(default)]
    resource_names: Vec<String>,
}

impl MatchResources {
    /// Makes empty rules match all requests, as they do in a binding.
    pub(crate) fn all_without_rules(mut self) -> Self {
        if self.rules.is_empty() {
            let wildcard = || ["*".to_owned()].into();
            self.rules.push(RuleWithOperations {
                operations: wildcard(),
                api_groups: wildcard(),
                api_versions: wildcard(),
                resources: ["*/*".to_owned()].into(),
                scope: None,
                resource_names: Vec::new(),
            });
        }
        self
    }

    /// The version that the rules match, if any. Fails if a selector needs a missing namespace.
    pub fn matching_kind(
        &self,
        ctx: &Context,
        attributes: &Attributes<'_>,
        object: &Value,
    ) -> Result<Option<Arc<Kind>>, Status> {
        let Some(kind) = self.kind_by_rules(attributes, ctx.catalog()) else { return Ok(None) };
        Ok(self.selects(ctx, attributes, object)?.then_some(kind))
    }

    /// The kind that the rules match: the request's own, or an equivalent version.
    fn kind_by_rules(&self, attributes: &Attributes<'_>, catalog: &Catalog) -> Option<Arc<Kind>> {
        if self.first_kind_matching(&self.exclude_resource_rules, attributes, catalog).is_some() {
            return None;
        }
        self.first_kind_matching(&self.rules, attributes, catalog)
    }

    fn first_kind_matching(
        &self,
        rules: &[RuleWithOperations],
        attributes: &Attributes<'_>,
        catalog: &Catalog,
    ) -> Option<Arc<Kind>> {
        let requested = attributes.kind;
        if rules.iter().any(|rule| rule.matches(attributes, requested)) {
            return Some(requested.clone());
        }
        if self.match_policy == MatchPolicy::Exact || rules.is_empty() {
            return None;
        }

        // Kinds with the same storage prefix are versions of one resource.
        let prefix = requested.prefix();
        for rule in rules {
            for kind in catalog.kinds() {
                let is_equivalent = kind.prefix() == prefix && kind != requested;
                if is_equivalent && rule.matches(attributes, kind) {
                    return Some(kind.clone());
                }
            }
        }
        None
    }

    /// Whether the selectors match the old or new object, and its namespace.
    fn selects(
        &self,
        ctx: &Context,
        attributes: &Attributes<'_>,
        object: &Value,
    ) -> Result<bool, Status> {
        let is_selected = |tree: &Value| {
            tree.is_object() && self.object_selector.matches(&tree["metadata"]["labels"])
        };
        if !self.object_selector.is_empty()
            && !is_selected(object)
            && !attributes.old.is_some_and(is_selected)
        {
            return Ok(false);
        }

        self.selects_namespace(ctx, attributes, object)
    }

    fn selects_namespace(
        &self,
        ctx: &Context,
        attributes: &Attributes<'_>,
        object: &Value,
    ) -> Result<bool, Status> {
        let selector = &self.namespace_selector;
        let is_namespace = attributes.resource == NAMESPACES;
        if selector.is_empty() || attributes.namespace.is_empty() && !is_namespace {
            return Ok(true);
        }

        let is_write = matches!(attributes.operation, Operation::Create | Operation::Update);
        if is_namespace && attributes.subresource.is_empty() && is_write {
            return Ok(selector.matches(&object["metadata"]["labels"]));
        }

        let name = if is_namespace { attributes.name } else { attributes.namespace };
        let namespace = find(ctx, "namespaces", "", name);
        let namespace = namespace.ok_or_else(|| Status::not_found(NAMESPACES, name))?;
        Ok(selector.matches(&namespace["metadata"]["labels"]))
    }
}

impl RuleWithOperations {
    fn matches(&self, attributes: &Attributes<'_>, kind: &Kind) -> bool {
        let operation = attributes.operation.name();
        self.is_in_scope(attributes, kind)
            && among(&self.operations, operation)
            && among(&self.api_groups, &kind.group)
            && among(&self.api_versions, &kind.version)
            && self.is_named(attributes.name)
            && self.resources.iter().any(|resource| {
                let (resource, sub) = resource.split_once('/').unwrap_or((resource, ""));
                (resource == "*" || resource == kind.plural)
                    && (sub == "*" || sub == attributes.subresource)
            })
    }

    fn is_named(&self, name: &str) -> bool {
        self.resource_names.is_empty() || self.resource_names.iter().any(|it| it == name)
    }

    /// Namespace objects count as cluster-scoped.
    fn is_in_scope(&self, attributes: &Attributes<'_>, kind: &Kind) -> bool {
        let namespaced = !attributes.namespace.is_empty() && kind.namespaced();
        match self.scope.as_deref() {
            Some("Namespaced") => namespaced,
            Some("Cluster") => !namespaced,
            _ => true,
        }
    }
}

fn among(list: &[String], word: &str) -> bool {
    list.iter().any(|item| item == "*" || item == word)
}
