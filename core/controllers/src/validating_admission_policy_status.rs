//! Type-checks the expressions of ValidatingAdmissionPolicies against the resources they match, and
//! reports warnings in their status.
//!
//! The result does not affect enforcement. Types come from the API server's OpenAPI documents, so
//! custom and aggregated kinds are covered.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_cel_core::{Environment, PolicyEnvironment, Type};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Ask, Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write};
use knarr_schema_core::declare_kind;

use crate::fields::{int, items, text};

const POLICIES: Resource =
    Resource::new("admissionregistration.k8s.io/v1", "validatingadmissionpolicies");
/// The most kinds that a policy is type-checked against.
const MAX_KINDS: usize = 10;
const KIND: &str = "x-kubernetes-group-version-kind";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "validatingadmissionpolicy-status-controller",
        user: "system:serviceaccount:kube-system:validatingadmissionpolicy-status-controller",
        watches: Vec::from([Watch::new(POLICIES, Wake::Itself)]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(POLICIES, &key.object) else { return Plan::none() };
    let policy = row.tree();
    let generation = int(&policy, "/metadata/generation");
    if generation <= int(&policy, "/status/observedGeneration") {
        return Plan::none();
    }
    let spec = &policy["spec"];
    let (resources, params) = (named_resources(spec), param_kind(spec));
    let params = params.as_ref();
    let roots = resources.iter().map(|(root, _)| root).chain(params.map(|(root, _)| root));
    let roots: BTreeSet<&str> = roots.map(|root| &**root).collect();
    let asks = roots.iter().map(|root| Ask::Path(format!("/openapi/v3{root}")));
    let asks: Vec<Ask> = asks.collect();
    let Some(documents) = ctx.answers_to(&asks) else { return Plan::ask(asks) };
    let documents: Documents<'_> = roots.into_iter().zip(documents).collect();
    let kinds = kinds(&resources, &documents).into_iter().take(MAX_KINDS);
    let environments = kinds.filter_map(|(name, (document, kind))| {
        let mut environment = PolicyEnvironment::new(params.is_some());
        let object = declare_kind(document, kind, &mut environment.rules)?;
        let params = params.and_then(|(root, kind)| {
            declare_kind(documents[&**root], kind, &mut environment.rules)
        });
        Some((name, with_variables(spec, environment.with_types(&object, params))))
    });
    let warnings = warnings(spec, &environments.collect::<Vec<_>>());
    let checked = json!({"expressionWarnings": warnings});
    let status = json!({"observedGeneration": generation, "typeChecking": checked});
    Plan::writes(Write::status(POLICIES, row, &status).into_iter().collect())
}

/// The OpenAPI documents of groups and versions, by their roots (`/apis/apps/v1`).
type Documents<'a> = BTreeMap<&'a str, &'a Value>;

fn root(group: &str, version: &str) -> String {
    if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") }
}

/// The resources that a policy matches, each with its API root. Wildcard rules and subresources are
/// not checked.
fn named_resources(spec: &Value) -> BTreeSet<(String, String)> {
    let mut named = BTreeSet::new();
    for rule in items(spec, "/matchConstraints/resourceRules") {
        let words = |list| items(rule, list).filter_map(Value::as_str);
        if words("/apiGroups").chain(words("/apiVersions")).any(|word| word.contains('*')) {
            continue;
        }
        let plain = || words("/resources").filter(|resource| !resource.contains(['*', '/']));
        for group in words("/apiGroups") {
            for version in words("/apiVersions") {
                named.extend(plain().map(|resource| (root(group, version), resource.into())));
            }
        }
    }
    named
}

/// The kind of a policy's parameters, with the root of its API.
fn param_kind(spec: &Value) -> Option<(String, Value)> {
    let kind = spec["paramKind"]["kind"].as_str()?;
    let api_version = text(spec, "/paramKind/apiVersion");
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let kind = json!({"group": group, "version": version, "kind": kind});
    Some((root(group, version), kind))
}

/// The kinds of resources, by their names in warnings, with the documents that describe them.
fn kinds<'a>(
    resources: &BTreeSet<(String, String)>,
    documents: &Documents<'a>,
) -> BTreeMap<String, (&'a Value, &'a Value)> {
    let kind = |(root, resource): &(String, String)| {
        let document = documents[&**root];
        let everywhere = &document["paths"][format!("{root}/{resource}")];
        let inside = &document["paths"][format!("{root}/namespaces/{{namespace}}/{resource}")];
        let mut operations =
            [everywhere, inside].into_iter().filter_map(Value::as_object).flatten();
        let kind = operations.find_map(|(_, operation)| operation.get(KIND))?;
        let word = |name: &str| kind[name].as_str().unwrap_or_default();
        let name = format!("{}/{}, Kind={}", word("group"), word("version"), word("kind"));
        Some((name, (document, kind)))
    };
    resources.iter().filter_map(kind).collect()
}

/// Adds the policy's variables to the CEL environment.
fn with_variables(spec: &Value, mut environment: PolicyEnvironment) -> Environment {
    for variable in items(spec, "/variables") {
        let ast = environment.rules.compile(text(variable, "/expression"));
        let ty = ast.map_or(Type::Dyn, |ast| ast.output_type().clone());
        environment.define(text(variable, "/name"), &ty);
    }
    environment.rules
}

/// The type-checking warnings of each expression across all kinds; null if there are none.
fn warnings(spec: &Value, environments: &[(String, Environment)]) -> Value {
    let mut warnings = Vec::new();
    for (at, validation) in items(spec, "/validations").enumerate() {
        for field in ["expression", "messageExpression"] {
            let Some(expression) = validation[field].as_str().filter(|text| !text.is_empty())
            else {
                continue;
            };
            let wrong = environments.iter().filter_map(|(kind, environment)| {
                let issues = environment.compile(expression).err()?;
                Some(format!("{kind}: {issues}\n"))
            });
            let wrong: Vec<String> = wrong.collect();
            if !wrong.is_empty() {
                let field = format!("spec.validations[{at}].{field}");
                warnings.push(json!({"fieldRef": field, "warning": wrong.join("\n")}));
            }
        }
    }
    if warnings.is_empty() { Value::Null } else { warnings.into() }
}
