//! MutatingAdmissionPolicy: mutations written in CEL (upstream's `plugin/policy/mutating`).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Reason, Status};
use knarr_apiserver_context_core::dynamic_admission::expression::Variables;
use knarr_apiserver_context_core::dynamic_admission::matching::FailurePolicy;
use knarr_apiserver_context_core::dynamic_admission::mutations::{Mutation, Mutations};
use knarr_apiserver_context_core::dynamic_admission::policy::{BUDGET, Invocation, Policies, Uses};
use knarr_apiserver_context_core::{Attributes, Context, Exchange, Operation};
use knarr_json_core::{Value, json};

use crate::reinvocation::{Reinvocation, Round};
use crate::variables::policy_variables;
use crate::versions::{in_version, read, restore_if_invalid, type_of};

enum Failure {
    /// The failure policy decides.
    Policy(String, Reason),
    Status(Status),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Policy(why, Reason::Invalid)
    }
}

fn mutate(
    mutation: &Mutation,
    (ctx, attributes, uses): (&Context, &Attributes<'_>, &Uses),
    variables: &Variables<'_>,
    budget: &mut u64,
    object: &Value,
) -> Result<Value, Failure> {
    let (Mutation::ApplyConfiguration(expression) | Mutation::JsonPatch(expression)) = mutation;
    let value = expression.evaluate(variables, budget)??;

    let id = type_of(ctx, attributes, &uses.kind).map_err(|_| {
        let (api_version, kind) = attributes.shown_as(&uses.kind);
        Failure::Status(Status::new(
            Reason::ServiceUnavailable,
            format!(
                "Resource kind {api_version}, Kind={kind} not found. There can be a delay between \
                 when CustomResourceDefinitions are created and when they are available."
            ),
        ))
    })?;

    if let Mutation::ApplyConfiguration(_) = mutation {
        let mut configuration = to_json(&value)?;
        for key in ["apiVersion", "kind"] {
            configuration[key] = object[key].clone();
        }
        let schema = ctx.schema();
        let merged = knarr_fieldmanager_core::merge_patch(schema, id, object, &configuration);
        let merged = merged.map_err(|error| format!("error applying patch: {error}"))?;
        return Ok(read(ctx, id, &merged)?.tree);
    }

    let patched = match knarr_schema_core::json_patch(object, &operations(&value)?) {
        Err(error) if error.is_failed_test() => return Ok(object.clone()),
        patched => patched.map_err(|error| format!("JSON Patch: {error}"))?,
    };

    let internal = |error| Failure::Status(Status::internal(error));
    let decoded = read(ctx, id, &patched).map_err(internal)?;
    if decoded.issues.is_empty() || uses.kind.custom {
        return Ok(decoded.tree);
    }

    let issues: Vec<String> = decoded.issues.iter().map(|issue| format!("{issue}")).collect();
    Err(internal(format!("strict decoding error: {}", issues.join(", "))))
}

fn to_json(value: &knarr_cel_core::Value) -> Result<Value, String> {
    if let knarr_cel_core::Value::Object(object) = value {
        object.check_types().map_err(|why| format!("type mismatch: {why}"))?;
    }
    value.to_json()
}

/// Converts a CEL list of `JSONPatch{}` to JSON patch operations.
fn operations(patches: &knarr_cel_core::Value) -> Result<Value, String> {
    let knarr_cel_core::Value::List(patches) = patches else { return Ok(Value::Null) };
    let operation = |patch: &knarr_cel_core::Value| {
        let knarr_cel_core::Value::Object(patch) = patch else { return Ok(Value::Null) };
        let field = |(name, value)| {
            let name = format!("{}", knarr_cel_core::Value::from(name));
            to_json(value).map(|value| (name, value))
        };
        Ok(Value::Object(patch.fields.iter().map(field).collect::<Result<_, _>>()?))
    };
    patches.items.iter().map(operation).collect::<Result<Vec<_>, String>>().map(Value::Array)
}

/// The policy name, the binding name, and the parameter's namespace and name.
type Key = [String; 4];

/// The state of the mutating policies during one request.
pub(crate) struct Mutating {
    policies: Arc<Policies<Mutations>>,
    reinvocation: Reinvocation<Key>,
}

/// The result of one round.
#[derive(Default)]
struct Outcome {
    /// Whether any patch was applied, even one without effect.
    patched: bool,
    refusals: Vec<(String, Reason)>,
}

impl Outcome {
    /// Records a failure, unless the failure policy ignores it. A `Status` is returned at once.
    fn record_failure(
        &mut self,
        invocation: &Invocation<Mutations>,
        failure: Failure,
    ) -> Result<(), Status> {
        match failure {
            Failure::Status(status) => return Err(status),
            Failure::Policy(error, reason) => {
                if invocation.policy.failure_policy == FailurePolicy::Fail {
                    let message = format!("{} denied request: {error}", describe(invocation));
                    self.refusals.push((message, reason));
                }
            }
        }
        Ok(())
    }
}

impl Mutating {
    pub(crate) fn new(ctx: &Context) -> Self {
        let policies = ctx.views.mutating_policies.clone();
        Self { policies, reinvocation: Reinvocation::default() }
    }

    /// Evaluates the policies in order. Returns whether the object was patched.
    pub(crate) async fn dispatch(
        &mut self,
        exchange: &Exchange,
        attributes: &Attributes<'_>,
        object: &mut Value,
        round: Round,
    ) -> Result<bool, Status> {
        if attributes.operation == Operation::Delete {
            return Ok(false);
        }
        let invocations = self.policies.invocations(exchange, attributes, object).await;
        if invocations.is_empty() {
            return Ok(false);
        }

        self.reinvocation.begin(round, object);
        let mut outcome = Outcome::default();
        for invocation in &invocations {
            let context = (invocation, round);
            let invoked = self.invoke(exchange, attributes, object, context, &mut outcome).await;
            invoked.or_else(|failure| outcome.record_failure(invocation, failure))?;
        }

        if outcome.patched {
            self.reinvocation.require();
        }
        self.reinvocation.end(object);
        match outcome.refusals.is_empty() {
            true => Ok(outcome.patched),
            false => Err(refused(attributes, object, &outcome.refusals)),
        }
    }

    async fn invoke(
        &mut self,
        exchange: &Exchange,
        attributes: &Attributes<'_>,
        object: &mut Value,
        (invocation, round): (&Invocation<Mutations>, Round),
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let policy = &invocation.policy;
        let misconfigured = |error: String| Failure::Policy(error, Reason::Forbidden);
        let uses = invocation.uses.as_ref().map_err(|error| misconfigured(error.clone()))?;

        let request_kind = attributes.kind;
        let policy_kind = &uses.kind;
        // The object and the old object, in the version that the policy matched.
        let trees = [object.clone(), attributes.old.cloned().unwrap_or_default()];
        let trees = in_version(exchange, attributes, (request_kind, policy_kind), trees).await;
        let mut trees = trees.map_err(|status| misconfigured(status.message))?;

        let key = reinvocation_key(invocation, &uses.params);
        let original = trees[0].clone();

        {
            let ctx = exchange.context();
            let variables = policy_variables(&ctx, attributes, uses, &trees);
            let mut variables = variables.map_err(Failure::Status)?;
            if !policy.conditions.all_match(&variables).map_err(Failure::from)?
                || !self.reinvocation.should_invoke(round, &key)
            {
                return Ok(());
            }

            let [current, _old] = &mut trees;
            let mutations: &[Mutation] =
                if original.is_object() { &policy.rules.mutations } else { &[] };
            for mutation in mutations {
                let mut budget = BUDGET;
                variables.set("object", &*current);
                let defined = policy.define(&mut variables, &mut budget).map_err(Failure::from);
                let context = (&ctx, attributes, uses);
                let patched = defined
                    .and_then(|()| mutate(mutation, context, &variables, &mut budget, current));

                match patched {
                    Ok(tree) => {
                        outcome.patched = true;
                        *current = tree;
                    }
                    Err(failure) => {
                        outcome.record_failure(invocation, failure).map_err(Failure::Status)?;
                    }
                }
            }
        }

        let [patched, _] = trees;
        if patched != original {
            self.reinvocation.require();
            let converted =
                in_version(exchange, attributes, (policy_kind, request_kind), [patched]).await;
            let [mut tree] = converted.map_err(Failure::Status)?;
            restore_if_invalid(attributes, object, &mut tree);
            *object = tree;
        }

        self.reinvocation.record_invocation(key, policy.rules.reinvocation);
        Ok(())
    }
}

fn reinvocation_key(invocation: &Invocation<Mutations>, params: &Value) -> Key {
    let binding = invocation.binding.as_ref().map_or("", |(name, _)| name);
    let [namespace, name] = ["namespace", "name"].map(|f| params["metadata"][f].as_str());
    [Some(&*invocation.name), Some(binding), namespace, name]
        .map(|n| n.unwrap_or_default().to_owned())
}

fn describe(invocation: &Invocation<Mutations>) -> String {
    match &invocation.binding {
        Some((binding, _)) => format!("policy '{}' with binding '{binding}'", invocation.name),
        None => format!("policy {:?}", invocation.name),
    }
}

fn refused(attributes: &Attributes<'_>, object: &Value, refusals: &[(String, Reason)]) -> Status {
    let mut status = attributes.forbidden(object, "");
    if let Some((message, reason)) = refusals.first() {
        (status.message, status.reason) = (message.clone(), *reason);
    }
    if let Some(details) = &mut status.details {
        let causes = refusals.iter().map(|(message, _)| json!({ "message": message }));
        details["causes"] = causes.collect();
    }
    status
}
