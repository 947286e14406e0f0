//! Definitions, bindings and parameters, shared by validating and mutating admission policies
//! (upstream's `plugin/policy/generic`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Kind, LabelSelector, ObjectKey};
use knarr_cel_core::PolicyEnvironment;
use knarr_json_core::Value;
use serde::Deserialize;

use crate::attributes::Attributes;
use crate::context::Context;
use crate::custom;
use crate::dynamic_admission::expression::{Expression, Variables};
use crate::dynamic_admission::match_conditions::{MatchCondition, MatchConditions};
use crate::dynamic_admission::matching::{FailurePolicy, MatchResources};
use crate::dynamic_admission::webhooks::{is_admission_configuration, is_review};
use crate::exchange::Exchange;

/// The cost budget of a policy for one request and one parameter.
pub const BUDGET: u64 = 10_000_000;

/// A policy's validations or mutations.
pub trait Rules: Sized {
    /// Parses and compiles them from a `spec`.
    fn read(spec: &Value, environment: PolicyEnvironment) -> Option<Self>;
}

/// All policies of one kind, with their bindings.
#[derive(Clone)]
pub struct Policies<R> {
    policies: BTreeMap<String, Arc<Policy<R>>>,
    /// Keyed by policy name, then by binding name.
    bindings: BTreeMap<String, BTreeMap<String, Arc<Binding>>>,
}

impl<R> Default for Policies<R> {
    fn default() -> Self {
        Self { policies: BTreeMap::new(), bindings: BTreeMap::new() }
    }
}

impl<R: Rules> Policies<R> {
    /// Adds, replaces or removes (`None`) a policy.
    pub(crate) fn put_policy(&mut self, name: String, tree: Option<Value>) {
        match tree.and_then(|tree| Policy::read(&tree["spec"])) {
            Some(policy) => drop(self.policies.insert(name, policy.into())),
            None => drop(self.policies.remove(&name)),
        }
    }

    /// Adds, replaces or removes (`None`) a binding.
    pub(crate) fn put_binding(&mut self, name: String, tree: Option<Value>) {
        self.bindings.retain(|_, bound| {
            bound.remove(&name);
            !bound.is_empty()
        });
        if let Some(mut binding) = tree.and_then(|tree| Binding::deserialize(&tree["spec"]).ok()) {
            binding.match_resources = binding.match_resources.all_without_rules();
            let bound = self.bindings.entry(binding.policy_name.clone()).or_default();
            bound.insert(name, binding.into());
        }
    }

    /// The invocations for a request, sorted by name.
    pub async fn invocations(
        &self,
        exchange: &Exchange,
        attributes: &Attributes<'_>,
        object: &Value,
    ) -> Vec<Invocation<R>> {
        let mut invocations = Vec::new();
        let ctx = exchange.context();
        let is_exempt = is_admission_configuration(attributes.kind) || is_review(attributes.kind);
        if self.bindings.is_empty() || is_exempt {
            return invocations;
        }

        for (name, bindings) in &self.bindings {
            let Some(policy) = self.policies.get(name) else { continue };
            let invocation = |binding, uses| Invocation {
                name: name.clone(),
                policy: policy.clone(),
                binding,
                uses,
            };

            let Kinds { object: kind, params: param_kind } =
                match policy.matching_kinds(&ctx, attributes, object) {
                    Ok(Some(kinds)) => kinds,
                    Ok(None) => continue,
                    Err(error) => {
                        let error = format!("failed to configure policy: {error}");
                        invocations.push(invocation(None, Err(error)));
                        continue;
                    }
                };

            for (binding_name, binding) in bindings {
                let bound_invocation =
                    |uses| invocation(Some((binding_name.clone(), binding.clone())), uses);
                let params = match binding.match_resources.matching_kind(&ctx, attributes, object) {
                    Ok(None) => continue,
                    Ok(Some(_)) => {
                        binding.params(exchange, param_kind.as_deref(), attributes.namespace).await
                    }
                    Err(status) => Err(status.message),
                };

                match params {
                    // The policy is evaluated once for each parameter object.
                    Ok(objects) => {
                        for params in objects {
                            let uses = Uses { kind: kind.clone(), params };
                            invocations.push(bound_invocation(Ok(uses)));
                        }
                    }
                    Err(error) => {
                        let error = format!("failed to configure binding: {error}");
                        invocations.push(bound_invocation(Err(error)));
                    }
                }
            }
        }

        invocations
    }
}

/// One evaluation: a policy, a binding and a parameter.
pub struct Invocation<R> {
    /// The policy's name.
    pub name: String,
    /// The compiled policy.
    pub policy: Arc<Policy<R>>,
    /// `None` if the policy itself is misconfigured.
    pub binding: Option<(String, Arc<Binding>)>,
    /// The inputs, or the configuration error.
    pub uses: Result<Uses, String>,
}

/// The inputs of an invocation.
pub struct Uses {
    /// The version that the object is converted to.
    pub kind: Arc<Kind>,
    /// `Null` if the policy has no parameter.
    pub params: Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PolicySpec {
    param_kind: Option<ParamKind>,
    match_constraints: MatchResources,
    match_conditions: Vec<MatchCondition>,
    variables: Vec<Variable>,
    failure_policy: FailurePolicy,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ParamKind {
    api_version: String,
    kind: String,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    expression: String,
}

/// A compiled policy.
pub struct Policy<R> {
    param_kind: Option<ParamKind>,
    matching: MatchResources,
    /// `spec.matchConditions`.
    pub conditions: MatchConditions,
    variables: Vec<(String, Expression)>,
    /// Applies to configuration and evaluation errors.
    pub failure_policy: FailurePolicy,
    /// The validations or mutations.
    pub rules: R,
}

struct Kinds {
    object: Arc<Kind>,
    params: Option<Arc<Kind>>,
}

impl<R: Rules> Policy<R> {
    fn read(tree: &Value) -> Option<Self> {
        let spec = PolicySpec::deserialize(tree).ok()?;
        let mut environment = PolicyEnvironment::new(spec.param_kind.is_some());
        let conditions = MatchConditions::new(&environment.rules, spec.match_conditions);

        let mut variables = Vec::new();
        for Variable { name, expression } in spec.variables {
            let (expression, ty) = Expression::typed(&environment.rules, expression, &[]);
            environment.define(&name, &ty);
            variables.push((name, expression));
        }

        Some(Self {
            param_kind: spec.param_kind,
            matching: spec.match_constraints,
            conditions,
            variables,
            failure_policy: spec.failure_policy,
            rules: R::read(tree, environment)?,
        })
    }

    /// The kinds of the object and the parameter; `None` if the request does not match. Fails if
    /// the policy is misconfigured.
    fn matching_kinds(
        &self,
        ctx: &Context,
        attributes: &Attributes<'_>,
        object: &Value,
    ) -> Result<Option<Kinds>, String> {
        let kind = self.matching.matching_kind(ctx, attributes, object);
        let Some(kind) = kind.map_err(|status| status.message)? else { return Ok(None) };
        let Some(ParamKind { api_version, kind: name }) = &self.param_kind else {
            return Ok(Some(Kinds { object: kind, params: None }));
        };

        let params = ctx.catalog().kind(api_version, name).cloned().ok_or_else(|| {
            let slash = if api_version.contains('/') { "" } else { "/" };
            let name = format!("{slash}{api_version}, Kind={name}");
            format!("failed to find resource referenced by paramKind: '{name}'")
        });
        Ok(Some(Kinds { object: kind, params: Some(params?) }))
    }

    /// Evaluates `spec.variables`. Fails if the cost budget is exhausted.
    pub fn define(&self, variables: &mut Variables<'_>, budget: &mut u64) -> Result<(), String> {
        let mut definitions = self.variables.iter();
        definitions.try_for_each(|(name, expression)| variables.define(name, expression, budget))
    }
}

/// ValidatingAdmissionPolicyBindingSpec and MutatingAdmissionPolicyBindingSpec
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    policy_name: String,
    #[serde(default)]
    param_ref: Option<ParamRef>,
    #[serde(default)]
    match_resources: MatchResources,
    /// `Deny`, `Warn` and `Audit`; empty for mutating policies.
    #[serde(default)]
    pub validation_actions: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ParamRef {
    name: String,
    namespace: String,
    selector: Value,
    parameter_not_found_action: String,
}

impl Binding {
    /// The parameter objects, or a single `Null` without a `paramRef`. Fails if the binding is
    /// misconfigured.
    async fn params(
        &self,
        exchange: &Exchange,
        kind: Option<&Kind>,
        namespace: &str,
    ) -> Result<Vec<Value>, String> {
        let (Some(kind), Some(param_ref)) = (kind, &self.param_ref) else {
            return Ok([Value::Null].into());
        };

        let namespace = param_namespace(kind, &param_ref.namespace, namespace)?;

        let snapshot = exchange.context().snapshot;
        let stored = match (&*param_ref.name, namespace) {
            ("", "") => snapshot.prefix(&kind.prefix()),
            ("", namespace) => snapshot.prefix(&kind.namespace_prefix(namespace)),
            (name, _) => snapshot.get(kind, &ObjectKey::new(namespace, name)).into_iter().collect(),
        };
        let trees = custom::trees(exchange, kind, stored).await;
        let mut params = trees.map_err(|status| status.message)?;

        if param_ref.name.is_empty() {
            let selector = LabelSelector::from_object(&param_ref.selector).unwrap_or_default();
            params.retain(|tree| selector.matches(&tree["metadata"]["labels"]));
        }

        if params.is_empty() && param_ref.parameter_not_found_action == "Deny" {
            return Err(
                "no params found for policy binding with `Deny` parameterNotFoundAction".to_owned()
            );
        }
        Ok(params)
    }
}

/// The namespace of the parameters: that of the `paramRef`, or else that of the request.
fn param_namespace<'a>(
    kind: &Kind,
    of_param_ref: &'a str,
    of_request: &'a str,
) -> Result<&'a str, &'static str> {
    match (kind.namespaced(), of_param_ref) {
        (true, "") if of_request.is_empty() => {
            Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped \
                 resources")
        }
        (true, "") => Ok(of_request),
        (true, explicit) => Ok(explicit),
        (false, "") => Ok(""),
        (false, _) => {
            Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")
        }
    }
}

/// Whether a mutating webhook or policy runs again after later changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ReinvocationPolicy {
    /// It runs once.
    #[default]
    Never,
    /// It runs a second time if the object changed.
    IfNeeded,
}
