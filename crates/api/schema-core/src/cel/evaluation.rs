//! Evaluates validation rules on an object within one cost budget, including transition rules where
//! there is an old value. A failure on an unchanged value is only a warning (ratcheting).

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::ControlFlow;

use knarr_api_core::Cause;
use knarr_cel_core::{Error, Key, Value};
use knarr_json_core::Value as Json;

use super::declaration::{Declaration, Inner};
use super::{Expression, Rule, Rules};
use crate::validation::{NO_FIELD, entries_by_key, keys_of};

/// The runtime cost limit of one expression.
const PER_CALL_LIMIT: u64 = 1_000_000;
/// The runtime cost limit of all rules for one object.
const BUDGET: u64 = 10_000_000;
const MAX_MESSAGE: usize = 5 * 1024;

/// The results of all rules for one object.
#[derive(Debug)]
pub(crate) struct Findings {
    pub(crate) causes: Vec<Cause>,
    /// The violations in unchanged values, which ratcheting allows.
    pub(crate) warnings: Vec<String>,
    /// The remaining cost budget.
    budget: u64,
}

/// A part of an object.
struct Part<'a> {
    json: &'a Json,
    /// Its CEL value, converted when a rule first needs it.
    value: Option<Value>,
}

impl<'a> Part<'a> {
    fn value(&mut self, declaration: &Declaration) -> Value {
        self.value.get_or_insert_with(|| declaration.value(self.json)).clone()
    }

    /// A field, or an entry of a map.
    fn field(&self, name: &str, key: &str) -> Option<Self> {
        let value = match &self.value {
            Some(Value::Map(map)) => map.get(&Key::from(key)).cloned(),
            _ => None,
        };
        Some(Self { json: self.json.get(name)?, value })
    }

    fn item(&self, at: usize) -> Option<Self> {
        let value = match &self.value {
            Some(Value::List(list)) => list.items.get(at).cloned(),
            _ => None,
        };
        Some(Self { json: self.json.get(at)?, value })
    }
}

/// The new and the old value at a path.
struct Place<'a> {
    current: Part<'a>,
    old: Option<Part<'a>>,
    /// The new and the old value for ratcheting: of this path, or of its nearest ancestor that
    /// existed.
    compared: Option<[&'a Json; 2]>,
    path: String,
}

impl<'a> Place<'a> {
    fn inner(&self, now: Part<'a>, old: Option<Part<'a>>, path: String) -> Self {
        let compared = old.as_ref().map(|old| [now.json, old.json]).or(self.compared);
        Self { current: now, old, compared, path }
    }

    fn is_unchanged(&self) -> bool {
        self.compared.is_some_and(|[now, old]| now == old)
    }

    /// The field path for an error here or below.
    fn field(&self, below: Option<&str>) -> String {
        match (self.path.as_str(), below) {
            ("", None) => NO_FIELD.to_string(),
            (path, None) => path.to_string(),
            (path, Some(below)) => child(path, below),
        }
    }
}

fn child(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_string() } else { format!("{path}.{name}") }
}

enum Failure {
    OutOfBudget,
    Failed(Error),
}

impl Rules {
    /// Evaluates all rules for an object at `path`.
    pub(crate) fn validate(
        &self,
        schema: &Json,
        object: &Json,
        old: Option<&Json>,
        path: &str,
    ) -> Findings {
        let part = |json| Part { json, value: None };
        let compared = old.map(|old| [object, old]);
        let place =
            Place { current: part(object), old: old.map(part), compared, path: path.into() };
        let mut findings = Findings { causes: Vec::new(), warnings: Vec::new(), budget: BUDGET };

        // A break only ends the walk early; its cause is among the findings.
        let _ = findings.visit(schema, &self.0, place);
        findings
    }
}

impl Findings {
    /// Evaluates the rules at a path and below. Breaks when no further rule may run.
    fn visit(
        &mut self,
        schema: &Json,
        declaration: &Declaration,
        mut place: Place<'_>,
    ) -> ControlFlow<()> {
        if !declaration.has_rules || place.current.json.is_null() {
            return ControlFlow::Continue(());
        }
        if !declaration.rules.is_empty() {
            self.evaluate_rules(schema, declaration, &mut place)?;
        }

        let old_field = |name: &str, cel_name: &str| {
            place.old.as_ref().and_then(|old_field| old_field.field(name, cel_name))
        };
        match (&declaration.inner, place.current.json) {
            (Inner::Object(fields), _) => {
                for (cel_name, (name, field)) in fields {
                    let Some(current) = place.current.field(name, cel_name) else { continue };
                    let inner =
                        place.inner(current, old_field(name, cel_name), child(&place.path, name));
                    self.visit(&schema["properties"][name.as_str()], field, inner)?;
                }
            }
            (Inner::Map(element), Json::Object(entries)) => {
                for name in entries.keys() {
                    let Some(current) = place.current.field(name, name) else { continue };
                    let path = format!("{}[{name}]", place.path);
                    let inner = place.inner(current, old_field(name, name), path);
                    self.visit(&schema["additionalProperties"], element, inner)?;
                }
            }
            (Inner::List(element, _), Json::Array(items)) => {
                self.visit_items(schema, element, items, &place)?;
            }
            _ => {}
        }

        ControlFlow::Continue(())
    }

    /// Visits each item of a list together with the old item that has the same map keys, if any.
    fn visit_items(
        &mut self,
        schema: &Json,
        element: &Declaration,
        items: &[Json],
        place: &Place<'_>,
    ) -> ControlFlow<()> {
        let old_indexes = place.old.as_ref().map(|old| entries_by_key(schema, old.json));
        let old_indexes = old_indexes.filter(|indexes| !indexes.is_empty());
        let old_item = |item: &Json| {
            let old_index = old_indexes.as_ref()?.get(&keys_of(schema, item).to_string())?;
            place.old.as_ref()?.item(*old_index)
        };

        for (index, item) in items.iter().enumerate() {
            let Some(current) = place.current.item(index) else { continue };
            let inner = place.inner(current, old_item(item), format!("{}[{index}]", place.path));
            self.visit(&schema["items"], element, inner)?;
        }
        ControlFlow::Continue(())
    }

    fn evaluate_rules(
        &mut self,
        schema: &Json,
        declaration: &Declaration,
        place: &mut Place<'_>,
    ) -> ControlFlow<()> {
        let current = place.current.value(declaration);
        let needs_old = declaration.rules.iter().any(Rule::uses_old_self);
        let old = match &mut place.old {
            Some(old) if needs_old && !old.json.is_null() => Some(old.value(declaration)),
            _ => None,
        };

        for rule in &declaration.rules {
            let is_optional = rule.source["optionalOldSelf"] == true;
            let old_self = if is_optional {
                Some(Value::Optional(old.clone().map(Into::into)))
            } else {
                old.clone()
            };
            if rule.uses_old_self() && old_self.is_none() {
                continue;
            }

            let mut variables = BTreeMap::from([("self", current.clone())]);
            if let Some(old_self) = old_self {
                variables.insert("oldSelf", old_self);
            }
            self.evaluate_rule(rule, schema, place, &variables)?;
        }
        ControlFlow::Continue(())
    }

    fn evaluate_rule(
        &mut self,
        rule: &Rule,
        schema: &Json,
        place: &Place<'_>,
        variables: &BTreeMap<&str, Value>,
    ) -> ControlFlow<()> {
        let type_name = schema["type"].as_str().unwrap_or_default().into();
        let invalid = |detail: &str| Cause::invalid(place.field(None), &type_name, detail);
        let expression = match &rule.expression {
            Ok(expression) => expression,
            Err(error) => {
                self.causes.push(invalid(&format!("rule compile error: {error}")));
                return ControlFlow::Continue(());
            }
        };

        let (detail, flow) = match self.evaluate(expression, variables) {
            Ok(Value::Bool(true)) => return ControlFlow::Continue(()),
            Ok(_) => return self.report_violation(rule, schema, place, variables),
            Err(failure) => describe_rule_failure(failure, rule),
        };

        self.causes.push(invalid(&detail));
        flow
    }

    /// Reports a violated rule.
    fn report_violation(
        &mut self,
        rule: &Rule,
        schema: &Json,
        place: &Place<'_>,
        variables: &BTreeMap<&str, Value>,
    ) -> ControlFlow<()> {
        let field = place.field(rule.field.as_deref());
        let (cause, flow) = match self.evaluate_message(rule, variables) {
            Ok(message) => {
                let detail = message.unwrap_or_else(|| match rule.text("message") {
                    "" => format!("failed rule: {}", rule.name()),
                    message => message.trim().to_string(),
                });
                let is_scalar = !matches!(schema["type"].as_str(), Some("object" | "array"));
                let value = is_scalar.then_some(place.current.json);
                (cause(rule.text("reason"), field, value, &detail), ControlFlow::Continue(()))
            }
            Err(detail) => {
                let type_name = schema["type"].as_str().unwrap_or_default().into();
                (Cause::invalid(field, &type_name, &detail), ControlFlow::Break(()))
            }
        };

        // Ratcheting: an update may keep an invalid value, except under a transition rule.
        if place.is_unchanged() && !rule.uses_old_self() {
            self.warnings.push(cause.to_string());
        } else {
            self.causes.push(cause);
        }
        flow
    }

    /// The result of the rule's `messageExpression`, if it is a valid message. Fails if no further
    /// rule may run.
    fn evaluate_message(
        &mut self,
        rule: &Rule,
        variables: &BTreeMap<&str, Value>,
    ) -> Result<Option<String>, String> {
        let Some(Ok(expression)) = &rule.message else { return Ok(None) };
        match self.evaluate(expression, variables) {
            Ok(value) => {
                let text = value.as_str().unwrap_or_default().trim();
                let is_valid =
                    !text.is_empty() && text.len() <= MAX_MESSAGE && !text.contains('\n');
                Ok(is_valid.then(|| text.to_string()))
            }
            Err(Failure::OutOfBudget) => Err("messageExpression evaluation failed due to running \
                                              out of cost budget, no further validation rules \
                                              will be run"
                .to_string()),
            Err(Failure::Failed(Error::CostLimit)) => Err(format!(
                "no further validation rules will be run due to call cost exceeds limit for \
                 messageExpression: {:?}",
                rule.text("messageExpression")
            )),
            Err(Failure::Failed(_)) => Ok(None),
        }
    }

    fn evaluate(
        &mut self,
        expression: &Expression,
        variables: &BTreeMap<&str, Value>,
    ) -> Result<Value, Failure> {
        let evaluation = expression.program.evaluate(variables, PER_CALL_LIMIT);
        let left = self.budget.checked_sub(evaluation.cost);
        self.budget = left.ok_or(Failure::OutOfBudget)?;
        evaluation.result.map_err(Failure::Failed)
    }
}

/// Upstream's message for a rule that could not be evaluated, and whether further rules may run.
fn describe_rule_failure(failure: Failure, rule: &Rule) -> (String, ControlFlow<()>) {
    let name = rule.name();
    match failure {
        Failure::OutOfBudget => {
            let detail = "validation failed due to running out of cost budget, no further \
                          validation rules will be run";
            (detail.to_string(), ControlFlow::Break(()))
        }
        Failure::Failed(error @ Error::CostLimit) => {
            let detail = format!(
                "'{error}': no further validation rules will be run due to call cost exceeds \
                 limit for rule: {name}"
            );
            (detail, ControlFlow::Break(()))
        }
        Failure::Failed(error @ (Error::NoSuchOverload | Error::NoSuchFunctionOverload(_))) => {
            let detail = format!(
                "'{error}': call arguments did not match a supported operator, function or \
                 macro signature for rule: {name}"
            );
            (detail, ControlFlow::Continue(()))
        }
        Failure::Failed(error) => {
            (format!("{error} evaluating rule: {name}"), ControlFlow::Continue(()))
        }
    }
}

impl Rule {
    /// The rule's name in error messages.
    fn name(&self) -> &str {
        let message = self.text("message");
        if message.is_empty() { self.text("rule").trim() } else { message.trim() }
    }
}

/// An error with the rule's `reason`. Objects and lists are not shown.
fn cause(reason: &str, field: String, value: Option<&Json>, detail: &str) -> Cause {
    match (reason, value) {
        ("FieldValueForbidden", _) => Cause::forbidden(field, detail),
        ("FieldValueRequired", _) => Cause::required(field, detail),
        ("FieldValueDuplicate", Some(value)) => Cause::duplicate(field, value),
        ("FieldValueDuplicate", None) => {
            Cause { kind: "FieldValueDuplicate", field, message: "Duplicate value".to_string() }
        }
        (_, Some(value)) => Cause::invalid(field, value, detail),
        (_, None) => {
            let message = format!("Invalid value: {detail}");
            Cause { kind: "FieldValueInvalid", field, message }
        }
    }
}
