//! Checks a CRD's validation rules on write: they must compile, refer only to comparable values,
//! and stay within the estimated cost limits.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;

use knarr_api_core::Cause;
use knarr_json_core::{Value as Json, json};

use super::declaration::{Declaration, Inner, field_key};
use super::{MAX_REQUEST, RULES, Rule, Rules, paths};

/// The estimated cost limit of one rule, times the number of values that it can apply to.
const RULE_LIMIT: u64 = 10_000_000;
/// The estimated cost limit of all rules of a schema.
const TOTAL_LIMIT: u64 = 100_000_000;
/// The number of most expensive rules that are named when the total is too high.
const MAX_NAMED: usize = 4;

/// Validates the CEL rules of an otherwise valid schema at `path`.
pub fn validate_rules(schema: &Json, path: &str) -> Vec<Cause> {
    let mut check = Check { causes: Vec::new(), total: 0, expensive: Vec::new() };
    match Rules::new(schema, true) {
        Some(Rules(root)) => check.visit(schema, &root, path, Some(1), None),
        None => check.undeclared(schema, path),
    }
    check.validate_total(path);
    check.causes
}

struct Check {
    causes: Vec<Cause>,
    /// The total estimated cost of all expressions.
    total: u64,
    /// The significant costs, each with its rule's path.
    expensive: Vec<(u64, String)>,
}

impl Check {
    /// Checks a schema's rules. `cardinality` is its maximum cardinality per object, if bounded.
    /// `uncorrelatable_list` is the enclosing list whose elements have no matching old values.
    fn visit(
        &mut self,
        schema: &Json,
        declaration: &Declaration,
        path: &str,
        cardinality: Option<u64>,
        uncorrelatable_list: Option<&str>,
    ) {
        let limit = |name: &str| schema[name].as_i64().map(|limit| limit.max(0) as u64);
        let inner_cardinality = |limit: Option<u64>| Some(cardinality?.saturating_mul(limit?));

        match &declaration.inner {
            Inner::Scalar => {}
            Inner::Map(element) => {
                let inner = &schema["additionalProperties"];
                let cardinality = inner_cardinality(limit("maxProperties"));
                let path = format!("{path}.additionalProperties");
                self.visit(inner, element, &path, cardinality, uncorrelatable_list);
            }
            Inner::List(element, _) => {
                let has_old = schema["x-kubernetes-list-type"] == "map";
                let uncorrelatable_list = uncorrelatable_list.or((!has_old).then_some(path));
                let cardinality = inner_cardinality(limit("maxItems"));
                let path = format!("{path}.items");
                self.visit(&schema["items"], element, &path, cardinality, uncorrelatable_list);
            }
            Inner::Object(fields) => {
                for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
                    let path = format!("{path}.properties[{name}]");
                    match fields.get(&field_key(name)) {
                        Some((_, field)) => {
                            self.visit(inner, field, &path, cardinality, uncorrelatable_list)
                        }
                        None => self.undeclared(inner, &path),
                    }
                }
            }
        }

        // Without a declared bound, count as many comma-separated values as fit in a request.
        let cardinality = cardinality.unwrap_or(MAX_REQUEST / (declaration.min_size + 1));
        for (index, rule) in declaration.rules.iter().enumerate() {
            let path = format!("{path}.{RULES}[{index}]");
            self.check_rule(rule, &path, cardinality, uncorrelatable_list);
        }
    }

    /// Reports rules on a schema that is not visible to expressions.
    fn undeclared(&mut self, schema: &Json, path: &str) {
        let message = "Internal error: internal error: failed to construct type information for \
                       x-kubernetes-validations rules: unable to convert structural schema to CEL \
                       declarations";
        let cause = |field| Cause { kind: "InternalError", field, message: message.to_string() };
        self.causes.extend(paths(schema, path).into_iter().map(cause));
    }

    fn check_rule(
        &mut self,
        rule: &Rule,
        path: &str,
        cardinality: u64,
        uncorrelatable_list: Option<&str>,
    ) {
        let field = format!("{path}.rule");
        match &rule.expression {
            Ok(expression) => {
                let cost = expression.max_cost.saturating_mul(cardinality);
                self.check_cost("estimated rule cost", field.clone(), cost);
                self.check_old_self(rule, path, uncorrelatable_list);
            }
            Err(error) => self.causes.push(invalid(field, rule, error)),
        }

        let field = format!("{path}.messageExpression");
        match &rule.message {
            Some(Ok(message)) => {
                self.check_cost("estimated messageExpression cost", field, message.max_cost);
            }
            Some(Err(error)) => self.causes.push(invalid(field, rule, error)),
            None => {}
        }
    }

    fn check_old_self(&mut self, rule: &Rule, path: &str, apart: Option<&str>) {
        let optional = &rule.source["optionalOldSelf"];
        if !rule.uses_old_self() && !optional.is_null() {
            let why = "may not be set if oldSelf is not used in rule";
            self.causes.push(Cause::invalid(format!("{path}.optionalOldSelf"), optional, why));
        }
        if let Some(apart) = apart.filter(|_| rule.uses_old_self()) {
            let why = format!(
                "oldSelf cannot be used on the uncorrelatable portion of the schema within {apart}"
            );
            self.causes.push(Cause::invalid(format!("{path}.rule"), &rule.source["rule"], &why));
        }
    }

    fn check_cost(&mut self, what: &str, field: String, cost: u64) {
        if cost > RULE_LIMIT {
            self.causes.push(Cause::forbidden(field.clone(), &exceeds(what, cost, RULE_LIMIT)));
        }
        self.total = self.total.saturating_add(cost);
        if cost >= TOTAL_LIMIT / 100 {
            self.expensive.push((cost, field));
        }
    }

    fn validate_total(&mut self, path: &str) {
        if self.total <= TOTAL_LIMIT {
            return;
        }
        self.expensive.sort_by_key(|(cost, _)| Reverse(*cost));
        let why = "contributed to estimated rule cost total exceeding cost limit for entire \
                   OpenAPIv3 schema";
        let named = self.expensive.drain(..).take(MAX_NAMED);
        self.causes.extend(named.map(|(_, field)| Cause::forbidden(field, why)));
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        self.causes.push(Cause::forbidden(path, &exceeds(what, self.total, TOTAL_LIMIT)));
    }
}

fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100x".to_string(),
        factor if factor < 1.5 => format!("{factor:.6}x"),
        factor => format!("{factor:.1}x"),
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding \
         maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

/// An Invalid error that shows the rule with all its fields, as Go's `json.Marshal` does.
fn invalid(field: String, rule: &Rule, detail: &str) -> Cause {
    let names = [
        ("Rule", "rule", json!("")),
        ("Message", "message", json!("")),
        ("MessageExpression", "messageExpression", json!("")),
        ("Reason", "reason", Json::Null),
        ("FieldPath", "fieldPath", json!("")),
        ("OptionalOldSelf", "optionalOldSelf", Json::Null),
    ];

    let shown = names.map(|(shown, name, absent)| {
        format!("{shown:?}:{}", rule.source.get(name).unwrap_or(&absent))
    });
    let message = format!("Invalid value: {{{}}}: {detail}", crate::go_escape(shown.join(",")));
    Cause { kind: "FieldValueInvalid", field, message }
}
