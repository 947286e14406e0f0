//! Test cases for validation rules and their costs, from upstream.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_cel_core::Environment;
use knarr_json_core::{Value as Json, json};

use super::{Rules, declare_kind};
use crate::validation::Validator;
use crate::{ApiKind, Schema, Scope, describe};

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn read(json: &str) -> Json {
    serde_json::from_str(json).expect(json)
}

fn validate_value(schema: &Json, object: &Json, old: Option<&Json>) -> Vec<String> {
    let rules = Rules::new(schema, false).expect("there is a rule");
    let findings = rules.validate(schema, object, old, "root");
    findings.causes.iter().map(ToString::to_string).collect()
}

#[test]
fn validation_rules_are_typed_by_the_schema() {
    let mut properties = Json::Null;
    let mut object = Json::Null;
    let mut old = None;
    let mut failures = Vec::new();

    for line in lines(include_str!("../../tests/rules.txt")) {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("properties", json) => (properties, old) = (read(json), None),
            ("object", json) => object = read(json),
            ("old", json) => old = Some(read(json)),
            _ => {
                let (rule, wanted) = line.split_once(" => ").unwrap_or((line, ""));
                let schema = json!({"type": "object", "properties": properties,
                    "x-kubernetes-validations": [{"rule": rule}]});
                let errors = validate_value(&schema, &object, old.as_ref());
                let is_expected = match wanted {
                    "" => errors.is_empty(),
                    wanted => errors.len() == 1 && errors[0].contains(wanted),
                };
                if !is_expected {
                    failures.push((line, errors));
                }
            }
        }
    }

    assert!(failures.is_empty(), "{} are wrong: {failures:#?}", failures.len());
}

#[test]
fn costs_are_estimated_from_the_schema() {
    let mut failures = Vec::new();
    for line in lines(include_str!("../../tests/rule_costs.txt")) {
        let [schema, rule, cost] = line.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let mut schema = read(schema);
        schema["x-kubernetes-validations"] = json!([{"rule": rule}]);

        let Rules(root) = Rules::new(&schema, false).expect("there is a rule");
        let expression = root.rules[0].expression.as_ref().expect(line);
        if expression.max_cost.to_string() != cost {
            failures.push((line, expression.max_cost));
        }
    }

    assert!(failures.is_empty(), "{} are wrong: {failures:#?}", failures.len());
}

/// The schema of an object with one field.
fn with_rule(field: Json, rule: Json) -> Json {
    let mut field = field;
    field["x-kubernetes-validations"] = json!([rule]);
    json!({"type": "object", "properties": {"f": field, "other": {"type": "integer"}}})
}

#[test]
fn failed_rule_uses_its_message_reason_and_field_path() {
    let text = json!({"type": "string"});
    for (rule, expected) in [
        (json!({"rule": "self == 'b'"}), "root.f: Invalid value: \"a\": failed rule: self == 'b'"),
        (json!({"rule": "false", "message": " no "}), "root.f: Invalid value: \"a\": no"),
        (
            json!({"rule": "false", "message": "no", "messageExpression": "'not ' + self"}),
            "root.f: Invalid value: \"a\": not a",
        ),
        (
            json!({"rule": "false", "message": "no", "messageExpression": "string('  ')"}),
            "root.f: Invalid value: \"a\": no",
        ),
        (
            json!({"rule": "false", "messageExpression": "['a'][1]"}),
            "root.f: Invalid value: \"a\": failed rule: false",
        ),
        (
            json!({"rule": "false", "message": "no", "reason": "FieldValueForbidden"}),
            "root.f: Forbidden: no",
        ),
        (
            json!({"rule": "false", "message": "no", "reason": "FieldValueRequired"}),
            "root.f: Required value: no",
        ),
        (
            json!({"rule": "false", "reason": "FieldValueDuplicate"}),
            "root.f: Duplicate value: \"a\"",
        ),
    ] {
        let errors = validate_value(&with_rule(text.clone(), rule), &json!({"f": "a"}), None);
        assert_eq!(errors, [expected]);
    }

    let object = json!({"type": "object", "properties": {"in": {"type": "integer"}}});
    let schema = with_rule(object, json!({"rule": "false", "fieldPath": ".in", "message": "no"}));
    assert_eq!(validate_value(&schema, &json!({"f": {}}), None), ["root.f.in: Invalid value: no"]);
}

#[test]
fn optional_old_self_rule_runs_on_create() {
    let rule = json!({"rule": "oldSelf.orValue(0) < self", "optionalOldSelf": true});
    let schema = with_rule(json!({"type": "integer"}), rule);
    let low = json!({"f": 0});
    let high = json!({"f": 5});
    assert_eq!(validate_value(&schema, &low, None).len(), 1);
    assert!(validate_value(&schema, &high, None).is_empty());
    assert_eq!(validate_value(&schema, &low, Some(&high)).len(), 1);
}

#[test]
fn rule_failure_on_an_unchanged_value_is_ratcheted_to_a_warning() {
    let item = json!({"type": "object", "properties": {"k": {"type": "string"}, "v": {"type":
        "integer", "x-kubernetes-validations": [{"rule": "self > 5"}]}}});
    let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": item,
        "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}}});
    let old = json!({"l": [{"k": "a", "v": 1}]});
    let new = json!({"l": [{"k": "b", "v": 2}, {"k": "a", "v": 1}]});
    let validator = Validator::new(&schema);
    let mut causes = Vec::new();
    let warnings = validator.apply_rules(&new, Some(&old), &mut causes);
    let causes: Vec<String> = causes.iter().map(ToString::to_string).collect();
    assert_eq!(causes, ["l[0].v: Invalid value: 2: failed rule: self > 5"]);
    assert_eq!(warnings, ["l[1].v: Invalid value: 1: failed rule: self > 5"]);
}

#[test]
fn rules_are_limited_by_per_call_and_total_cost_budgets() {
    let list = json!({"type": "array", "items": {"type": "integer"}});
    let rule = "self.all(x, self.all(y, x == y))";
    let object = json!({"f": alloc::vec![1; 725]});
    let errors = validate_value(&with_rule(list.clone(), json!({"rule": rule})), &object, None);
    assert!(errors[0].contains("call cost exceeds limit for rule: self.all"), "{errors:?}");

    // Each rule is within its own limit, but the total is not.
    let mut schema = with_rule(list, json!({"rule": "self.map(x, self.map(y, y)).size() > 0"}));
    let rules = schema["properties"]["f"]["x-kubernetes-validations"].as_array_mut();
    let rules = rules.expect("it has rules");
    rules.resize(50, rules[0].clone());

    let errors = validate_value(&schema, &json!({"f": alloc::vec![1; 200]}), None);
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(errors[0].contains("running out of cost budget"), "{errors:?}");
}

#[test]
fn schemas_share_the_compiled_form_of_a_custom_type() {
    let schema = with_rule(json!({"type": "integer"}), json!({"rule": "self > 5"}));
    let widget = crate::CustomType::new("example.com", "v1", "Widget", &schema);
    let builtin = crate::Schema::builtin();
    let widget = alloc::sync::Arc::new(widget);
    let first = builtin.clone().with_type(widget.clone());
    let second = builtin.with_custom("example.com", "v1", "Gadget", &schema).with_type(widget);
    let id = first.type_id("com.example.v1.Widget").expect("it was declared");
    assert_eq!(second.kind_type("example.com", "v1", "Widget"), Some(id));
    assert!(core::ptr::eq(first.get(id), second.get(id)));
}

/// Expressions with their expected errors, from upstream's `typeresolution_test.go`. The last is
/// about quantities, whose type upstream does not know.
const OF_DEPLOYMENTS: [(&str, &str); 6] = [
    ("object.spec.replicas > 1", ""),
    ("object.spec.missing > 1", "undefined field 'missing'"),
    ("object.spec.replicas == '1'", "found no matching overload for '_==_' applied to"),
    (
        "size(object.spec.template.spec.containers) > 0 && \
         object.spec.template.spec.containers.all(c, c.ports.all(p, p.containerPort < 1024))",
        "",
    ),
    (
        "has(object.spec.strategy.rollingUpdate) && \
         type(object.spec.strategy.rollingUpdate.maxSurge) == string",
        "",
    ),
    (
        "object.spec.template.spec.containers.all(c, \
         quantity(c.resources.limits['memory']).isLessThan(quantity('1Gi')))",
        "",
    ),
];

#[test]
fn expressions_are_type_checked_against_built_in_kinds() {
    let deployments = ApiKind {
        kind: "Deployment".into(),
        list_kind: "DeploymentList".into(),
        plural: "deployments".into(),
        scope: Scope::Namespaced,
        returns_deleted: false,
        verbs: ["create".into(), "list".into()].into(),
        subresources: Vec::new(),
        custom: None,
    };
    let mut document = Schema::builtin().openapi_v3("apps", "v1", &[deployments]);
    describe(&mut document, |_, _| Some("wraps references"));

    let mut environment = Environment::default();
    let mut declare = |kind: &str| {
        let kind = json!({"group": "apps", "version": "v1", "kind": kind});
        declare_kind(&document, &kind, &mut environment)
    };
    assert_eq!(declare("Missing"), None);

    let object = declare("Deployment").expect("the document describes it");
    let environment = environment.variable("object", object);

    for (expression, wanted) in OF_DEPLOYMENTS {
        let error = environment.compile(expression).map_err(|issues| issues.to_string());
        let error = error.err().unwrap_or_default();
        assert!(error.contains(wanted) && error.is_empty() == wanted.is_empty(), "{error}");
    }
}
