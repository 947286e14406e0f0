//! ValidatingAdmissionPolicy: validation rules written in CEL (upstream's
//! `plugin/policy/validating`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Reason, Status};
use knarr_apiserver_context_core::dynamic_admission::expression::Variables;
use knarr_apiserver_context_core::dynamic_admission::matching::FailurePolicy;
use knarr_apiserver_context_core::dynamic_admission::policy::{BUDGET, Policy};
use knarr_apiserver_context_core::dynamic_admission::validations::{Validation, Validations};
use knarr_apiserver_context_core::{Attributes, Context, Exchange};
use knarr_json_core::{Value, json};
use serde::Serialize;

use crate::variables::policy_variables;
use crate::versions::Versions;

const MAX_MESSAGE_LEN: usize = 5 * 1024;
const MAX_ANNOTATION_LEN: usize = 10 * 1024;
const AUDITED: &str = "validation.policy.admission.k8s.io/validation_failure";

struct Refusal {
    reason: Reason,
    message: String,
    /// The index of the validation in the policy.
    index: usize,
}

/// A failed validation in the audit log, with upstream's field order.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ValidationFailure<'a> {
    message: &'a str,
    policy: &'a str,
    binding: &'a str,
    expression_index: usize,
    validation_actions: &'a [String],
}

#[derive(Default)]
struct Evaluation {
    refusals: Vec<Refusal>,
    /// Failures that deny the request regardless of the binding's actions.
    faults: Vec<Refusal>,
    annotations: Vec<(String, String)>,
}

/// Applies the failure policy to an evaluation error.
fn evaluation_error(policy: &Policy<Validations>, message: String) -> Option<Refusal> {
    let refusal = Refusal { reason: Reason::Invalid, message, index: 0 };
    (policy.failure_policy == FailurePolicy::Fail).then_some(refusal)
}

/// Evaluates a policy. Fails if a match condition does, or the cost budget is exhausted.
fn evaluate(
    policy: &Policy<Validations>,
    variables: &mut Variables<'_>,
) -> Result<Evaluation, String> {
    let mut evaluation = Evaluation::default();
    if !policy.conditions.all_match(variables)? {
        return Ok(evaluation);
    }

    let mut budget = BUDGET;
    policy.define(variables, &mut budget)?;
    for (index, validation) in policy.rules.validations.iter().enumerate() {
        let failed = match validation.expression.evaluate(variables, &mut budget)? {
            Ok(knarr_cel_core::Value::Bool(true)) => None,
            Ok(_) => Some(refusal(validation, variables, &mut budget)?),
            Err(error) => evaluation_error(policy, error),
        };
        evaluation.refusals.extend(failed.map(|refusal| Refusal { index, ..refusal }));
    }

    // Audit annotations have a budget of their own.
    let mut budget = BUDGET;
    for (key, expression) in &policy.rules.audit_annotations {
        match expression.evaluate(variables, &mut budget)? {
            Ok(value) => {
                let value = value.as_str().unwrap_or_default().trim();
                let end = value.floor_char_boundary(MAX_ANNOTATION_LEN);
                evaluation.annotations.push((key.clone(), value[..end].to_owned()));
            }
            Err(error) => evaluation.faults.extend(evaluation_error(policy, error)),
        }
    }
    Ok(evaluation)
}

fn refusal(
    validation: &Validation,
    variables: &Variables<'_>,
    budget: &mut u64,
) -> Result<Refusal, String> {
    let message = match evaluate_message(validation, variables, budget)? {
        Some(message) => message,
        None => match validation.message.trim() {
            "" => format!("failed expression: {}", validation.expression.text.trim()),
            message => message.to_owned(),
        },
    };
    Ok(Refusal { reason: validation.reason, message, index: 0 })
}

/// The result of `messageExpression`, if it is a usable message. Fails if the budget is exhausted.
fn evaluate_message(
    validation: &Validation,
    variables: &Variables<'_>,
    budget: &mut u64,
) -> Result<Option<String>, String> {
    let Some(expression) = &validation.message_expression else { return Ok(None) };
    let outcome = expression
        .evaluate(variables, budget)
        .map_err(|error| format!("failed messageExpression: {error}"))?;
    // After an evaluation error, the static message is used.
    let Ok(value) = outcome else { return Ok(None) };

    let text = value.as_str().unwrap_or_default().trim();
    let is_usable = !text.is_empty() && text.len() <= MAX_MESSAGE_LEN && !text.contains('\n');
    Ok(is_usable.then(|| text.to_owned()))
}

/// Evaluates all bound policies. All of them warn and audit; the first denial is returned.
pub(crate) async fn validate(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let ctx = exchange.context();
    let policies = ctx.views.validating_policies.clone();
    let mut versions = Versions::new(exchange, attributes, object);
    let mut first_denial = None;
    let mut annotations = BTreeMap::<String, Vec<String>>::new();

    for invocation in policies.invocations(exchange, attributes, object).await {
        let policy = &invocation.policy;
        let mut source = format!("ValidatingAdmissionPolicy '{}'", invocation.name);
        let (binding, actions) = match &invocation.binding {
            Some((name, binding)) => {
                source += &format!(" with binding '{name}'");
                (&**name, &*binding.validation_actions)
            }
            None => ("", &[][..]),
        };

        let uses = match invocation.uses {
            Ok(uses) => uses,
            Err(error) => {
                if first_denial.is_none() {
                    first_denial = evaluation_error(policy, error).map(|denial| (source, denial));
                }
                continue;
            }
        };

        let evaluation = match versions.get(&uses.kind).await {
            Ok(trees) => {
                let ctx = exchange.context();
                evaluate(policy, &mut policy_variables(&ctx, attributes, &uses, &trees)?)
            }
            Err(status) => Err(status.message),
        };
        let Evaluation { refusals, faults, annotations: added } =
            evaluation.unwrap_or_else(|error| failed_evaluation(policy, error));
        merge_audit_annotations(&mut annotations, &invocation.name, added);

        let has_action = |action: &str| actions.iter().any(|it| it == action);
        for Refusal { message, index, .. } in &refusals {
            if has_action("Warn") {
                attributes.warn(format!("Validation failed for {source}: {message}"));
            }
            if has_action("Audit") {
                audit_refusal(&ctx, &invocation.name, binding, actions, message, *index);
            }
        }

        // A fault denies the request whatever the binding's actions are.
        let refusal = if has_action("Deny") { refusals.into_iter().next() } else { None };
        let denial = refusal.or(faults.into_iter().next());
        first_denial = first_denial.or(denial.map(|denial| (source, denial)));
    }

    for (key, values) in annotations {
        ctx.audit.annotate(&key, || values.join(", "));
    }
    let Some((source, refusal)) = first_denial else { return Ok(()) };
    Err(refusal.status(&source, attributes, object))
}

fn audit_refusal(
    ctx: &Context,
    policy: &str,
    binding: &str,
    validation_actions: &[String],
    message: &str,
    expression_index: usize,
) {
    let failure =
        ValidationFailure { message, policy, binding, expression_index, validation_actions };
    ctx.audit.annotate(AUDITED, || {
        serde_json::to_string(&[failure]).expect("plain words have a JSON form")
    });
}

fn failed_evaluation(policy: &Policy<Validations>, error: String) -> Evaluation {
    let refusals = evaluation_error(policy, error).into_iter().collect();
    Evaluation { refusals, ..Evaluation::default() }
}

/// Adds a policy's annotations, leaving out empty and repeated values.
fn merge_audit_annotations(
    annotations: &mut BTreeMap<String, Vec<String>>,
    policy_name: &str,
    added: Vec<(String, String)>,
) {
    for (key, value) in added.into_iter().filter(|(_, value)| !value.is_empty()) {
        let values = annotations.entry(format!("{policy_name}/{key}")).or_default();
        if !values.contains(&value) {
            values.push(value);
        }
    }
}

impl Refusal {
    fn status(self, by: &str, attributes: &Attributes<'_>, object: &Value) -> Status {
        let message = format!("{by} denied request: {}", self.message);
        let mut status = attributes.forbidden(object, &message);
        (status.reason, status.code) = (self.reason, self.reason.code());
        if let Some(details) = &mut status.details {
            details["causes"] = json!([{ "message": message }]);
        }
        status
    }
}
