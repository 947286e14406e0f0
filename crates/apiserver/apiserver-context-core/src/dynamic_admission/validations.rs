//! The compiled validations of a ValidatingAdmissionPolicy.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Reason;
use knarr_cel_core::{PolicyEnvironment, Type};
use knarr_json_core::Value;
use serde::Deserialize;

use crate::dynamic_admission::expression::Expression;
use crate::dynamic_admission::policy::Rules;

/// `spec.validations` and `spec.auditAnnotations`
#[derive(Clone)]
pub struct Validations {
    /// In the policy's order.
    pub validations: Vec<Validation>,
    /// Keys and their value expressions.
    pub audit_annotations: Vec<(String, Expression)>,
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

/// One entry of `spec.validations`.
#[derive(Clone)]
pub struct Validation {
    /// Must evaluate to true.
    pub expression: Expression,
    /// The message, unless `message_expression` yields one.
    pub message: String,
    /// Computes the message.
    pub message_expression: Option<Expression>,
    /// The reason in the denial's Status.
    pub reason: Reason,
}

impl Rules for Validations {
    fn read(spec: &Value, environment: PolicyEnvironment) -> Option<Self> {
        let validation_specs =
            Option::<Vec<ValidationSpec>>::deserialize(&spec["validations"]).ok()?;
        let annotation_specs =
            Option::<Vec<AuditAnnotation>>::deserialize(&spec["auditAnnotations"]).ok()?;

        let mut validations = Vec::new();
        for validation in validation_specs.unwrap_or_default() {
            validations.push(Validation::new(validation, &environment));
        }

        let result_types = [Type::String, Type::Null];
        let mut audit_annotations = Vec::new();
        for AuditAnnotation { key, value_expression } in annotation_specs.unwrap_or_default() {
            let expression =
                Expression::new(&environment.messages, value_expression, &result_types);
            audit_annotations.push((key, expression));
        }

        Some(Self { validations, audit_annotations })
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
}
