//! ValidatingAdmissionPolicy: validation rules written in CEL (upstream's
//! `plugin/policy/validating`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Reason, Status};
use knarr_cel_core::{PolicyEnvironment, Type};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Attributes;
use super::expression::{Expression, Variables};
use super::matching::FailurePolicy;
use super::policy::{BUDGET, Policy, Rules, policy_variables};
use super::versions::Versions;
use crate::exchange::Exchange;

const MAX_MESSAGE_LEN: usize = 5 * 1024;
const MAX_ANNOTATION_LEN: usize = 10 * 1024;
const AUDITED: &str = "validation.policy.admission.k8s.io/validation_failure";

/// `spec.validations` and `spec.auditAnnotations`
#[derive(Clone)]
pub(crate) struct Validations {
    validations: Vec<Validation>,
    /// Keys and their value expressions.
    audit_annotations: Vec<(String, Expression)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AuditAnnotation {
    key: String,
    value_expression: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ValidationSpec {
    expression: String,
    message: String,
    message_expression: String,
    reason: String,
}

#[derive(Clone)]
struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: Reason,
}

impl Rules for Validations {
    fn read(spec: &Value, environment: PolicyEnvironment) -> Option<Self> {
        let validations = Option::<Vec<ValidationSpec>>::deserialize(&spec["validations"]).ok()?;
        let validation = |validation| Validation::new(validation, &environment);
        let annotations = Option::<Vec<_>>::deserialize(&spec["auditAnnotations"]).ok()?;
        let annotation = |AuditAnnotation { key, value_expression }| {
            let types = [Type::String, Type::Null];
            (key, Expression::new(&environment.messages, value_expression, &types))
        };
        Some(Self {
            validations: validations.unwrap_or_default().into_iter().map(validation).collect(),
            audit_annotations: annotations
                .unwrap_or_default()
                .into_iter()
                .map(annotation)
                .collect(),
        })
    }
}

/// A failed validation.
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

/// The result of evaluating a policy.
#[derive(Default)]
struct Judgement {
    refusals: Vec<Refusal>,
    /// Failures that deny the request regardless of the binding's actions.
    faults: Vec<Refusal>,
    annotations: Vec<(String, String)>,
}

impl Policy<Validations> {
    /// Applies the failure policy to an evaluation error.
    fn failure(&self, message: String) -> Option<Refusal> {
        let refusal = Refusal { reason: Reason::Invalid, message, index: 0 };
        (self.failure_policy == FailurePolicy::Fail).then_some(refusal)
    }

    /// # Errors
    /// When the policy as a whole does not work.
    fn judge(&self, variables: &mut Variables<'_>) -> Result<Judgement, String> {
        let mut judgement = Judgement::default();
        if !self.conditions.hold(variables)? {
            return Ok(judgement);
        }
        let mut budget = BUDGET;
        self.define(variables, &mut budget)?;
        for (index, validation) in self.rules.validations.iter().enumerate() {
            let refusal = match validation.expression.evaluate(variables, &mut budget)? {
                Ok(knarr_cel_core::Value::Bool(true)) => None,
                Ok(_) => Some(validation.refusal(variables, &mut budget)?),
                Err(why) => self.failure(why),
            };
            judgement.refusals.extend(refusal.map(|refusal| Refusal { index, ..refusal }));
        }
        let mut budget = BUDGET;
        for (key, expression) in &self.rules.audit_annotations {
            match expression.evaluate(variables, &mut budget)? {
                Ok(value) => {
                    let value = value.as_str().unwrap_or_default().trim();
                    let end = value.floor_char_boundary(MAX_ANNOTATION_LEN);
                    judgement.annotations.push((key.clone(), value[..end].to_owned()));
                }
                Err(why) => judgement.faults.extend(self.failure(why)),
            }
        }
        Ok(judgement)
    }
}

impl Validation {
    fn new(spec: ValidationSpec, environment: &PolicyEnvironment) -> Self {
        let message = Some(spec.message_expression).filter(|text| !text.is_empty());
        let message = message.map(|m| Expression::new(&environment.messages, m, &[Type::String]));
        Self {
            expression: Expression::new(&environment.rules, spec.expression, &[Type::Bool]),
            message: spec.message,
            message_expression: message,
            reason: Reason::parse(&spec.reason).unwrap_or(Reason::Invalid),
        }
    }

    fn refusal(&self, variables: &Variables<'_>, budget: &mut u64) -> Result<Refusal, String> {
        let said = self.message_expression.as_ref().map(|said| said.evaluate(variables, budget));
        let said = said.transpose().map_err(|why| format!("failed messageExpression: {why}"))?;
        let said = said.and_then(Result::ok);
        let said = said.as_ref().and_then(|said| said.as_str()).unwrap_or_default().trim();
        let is_usable = said.len() <= MAX_MESSAGE_LEN && !said.contains('\n');
        let message = match (if is_usable { said } else { "" }, self.message.trim()) {
            ("", "") => format!("failed expression: {}", self.expression.text.trim()),
            ("", message) | (message, _) => message.to_owned(),
        };
        Ok(Refusal { reason: self.reason, message, index: 0 })
    }
}

/// Evaluates all bound policies. All of them warn and audit; the first denial is returned.
pub(super) async fn validate(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    let world = exchange.world();
    let policies = world.views.validating_policies.clone();
    let mut versions = Versions::new(exchange, attributes, object);
    let mut first = None;
    let mut annotations = BTreeMap::<String, Vec<String>>::new();
    for invocation in policies.invocations(exchange, attributes, object).await {
        let policy = &invocation.policy;
        let mut by = format!("ValidatingAdmissionPolicy '{}'", invocation.name);
        let (binding, actions) = match &invocation.binding {
            Some((name, binding)) => {
                by += &format!(" with binding '{name}'");
                (&**name, &*binding.validation_actions)
            }
            None => ("", &[][..]),
        };
        let uses = match invocation.uses {
            Ok(uses) => versions.get(&uses.kind).await.map(|trees| (uses, trees)),
            Err(why) => {
                first = first.or_else(|| Some((by, policy.failure(why)?)));
                continue;
            }
        };
        let judgement = match uses {
            Ok((uses, trees)) => {
                let world = exchange.world();
                policy.judge(&mut policy_variables(&world, attributes, &uses, &trees)?)
            }
            Err(status) => Err(status.message),
        };
        let Judgement { refusals, faults, annotations: told } =
            judgement.unwrap_or_else(|why| Judgement {
                refusals: policy.failure(why).into_iter().collect(),
                ..Judgement::default()
            });
        for (key, value) in told.into_iter().filter(|(_, value)| !value.is_empty()) {
            let values = annotations.entry(format!("{}/{key}", invocation.name)).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
        let has = |action: &str| actions.iter().any(|own| own == action);
        for Refusal { message, index, .. } in &refusals {
            if has("Warn") {
                attributes.warn(format!("Validation failed for {by}: {message}"));
            }
            if has("Audit") {
                let failure = ValidationFailure {
                    message,
                    policy: &invocation.name,
                    binding,
                    expression_index: *index,
                    validation_actions: actions,
                };
                let failure = || serde_json::to_string(&[failure]);
                world.audit.annotate(AUDITED, || failure().expect("plain words have a JSON form"));
            }
        }
        let denies = refusals.into_iter().filter(|_| has("Deny")).chain(faults).next();
        first = first.or_else(|| Some((by, denies?)));
    }
    for (key, values) in annotations {
        world.audit.annotate(&key, || values.join(", "));
    }
    first.map_or(Ok(()), |(by, refusal)| Err(refusal.status(&by, attributes, object)))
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
