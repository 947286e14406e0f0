//! CRD validation rules in CEL (`x-kubernetes-validations`), modelled on upstream's
//! `apiserver/schema/cel`.

mod declaration;
mod definition;
mod document;
mod evaluation;
mod field_path;
#[cfg(test)]
mod tests;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::mem;

use knarr_cel_core::{Environment, Program, Type};
use knarr_json_core::Value as Json;

use declaration::{Declaration, Inner};

pub use definition::validate_rules;
pub use document::declare_kind;
pub use field_path::field_path;

/// The maximum request size in bytes.
const MAX_REQUEST: u64 = 3 * 1024 * 1024;
const RULES: &str = "x-kubernetes-validations";

/// The rules of a schema, compiled.
#[derive(Debug)]
pub(crate) struct Rules(Declaration);

impl Rules {
    /// `None` if the schema has no rules that can be compiled.
    pub(crate) fn new(schema: &Json, is_resource: bool) -> Option<Self> {
        if paths(schema, "").is_empty() {
            return None;
        }
        let mut environment = Environment::default();
        let mut root = Declaration::new(schema, "selfType", is_resource, &mut environment)?;
        root.compile(schema, &mut environment);
        Some(Self(root))
    }
}

#[derive(Debug)]
struct Expression {
    program: Program,
    max_cost: u64,
    uses_old_self: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Rule,
    Message,
}

/// A rule with its message expression.
#[derive(Debug)]
struct Rule {
    source: Json,
    expression: Result<Expression, String>,
    message: Option<Result<Expression, String>>,
    /// The rule's `fieldPath`, relative to its schema.
    field: Option<String>,
}

impl Rule {
    fn text(&self, name: &str) -> &str {
        self.source[name].as_str().unwrap_or_default()
    }

    fn uses_old_self(&self) -> bool {
        self.expression.as_ref().is_ok_and(|expression| expression.uses_old_self)
    }
}

impl Declaration {
    /// Compiles the rules of a schema and of its nested schemas.
    fn compile(&mut self, schema: &Json, environment: &mut Environment) {
        let sources = schema[RULES].as_array().into_iter().flatten();
        self.rules = sources.map(|source| self.rule(source, schema, environment)).collect();

        let mut has_rules = !self.rules.is_empty();
        match &mut self.inner {
            Inner::Scalar => {}
            Inner::List(element, _) => {
                element.compile(&schema["items"], environment);
                has_rules |= element.has_rules;
            }
            Inner::Map(element) => {
                element.compile(&schema["additionalProperties"], environment);
                has_rules |= element.has_rules;
            }
            Inner::Object(fields) => {
                for (name, field) in fields.values_mut() {
                    field.compile(&schema["properties"][name.as_str()], environment);
                    has_rules |= field.has_rules;
                }
            }
        }
        self.has_rules = has_rules;
    }

    fn rule(&self, source: &Json, schema: &Json, environment: &mut Environment) -> Rule {
        let is_optional = source["optionalOldSelf"] == true;
        let ty = self.ty.clone();
        let old = if is_optional { Type::optional(ty.clone()) } else { ty.clone() };
        *environment = mem::take(environment).variable("self", ty).variable("oldSelf", old);
        let text = |name: &str| source[name].as_str().filter(|text| !text.is_empty());
        let compile = |text, purpose| self.compile_expression(text, purpose, environment);
        let expression = compile(text("rule").unwrap_or_default(), Purpose::Rule);
        let message = text("messageExpression").filter(|_| expression.is_ok());
        let message = message.map(|text| compile(text, Purpose::Message));
        let field = text("fieldPath").and_then(|path| field_path(path, schema));
        Rule { source: source.clone(), expression, message, field }
    }

    fn compile_expression(
        &self,
        text: &str,
        purpose: Purpose,
        environment: &Environment,
    ) -> Result<Expression, String> {
        let (compile_prefix, instantiate_prefix, type_error, expected_type) = match purpose {
            Purpose::Rule => ("", "program ", "cel expression must evaluate to a bool", Type::Bool),
            Purpose::Message => {
                let type_error = "messageExpression must evaluate to a string";
                ("messageExpression ", "messageExpression ", type_error, Type::String)
            }
        };

        let ast = environment.compile(text);
        let ast = ast.map_err(|issues| format!("{compile_prefix}compilation failed: {issues}"))?;
        if *ast.output_type() != expected_type {
            return Err(type_error.to_string());
        }

        let max_cost = ast.estimate(&|path, _| self.size(path)).max;
        let uses_old_self = ast.uses("oldSelf");
        let instantiation_error =
            |error| format!("{instantiate_prefix}instantiation failed: {error}");
        Ok(Expression {
            program: ast.program().map_err(instantiation_error)?,
            max_cost,
            uses_old_self,
        })
    }
}

/// The paths of all rules in a schema.
fn paths(schema: &Json, path: &str) -> Vec<String> {
    let mut rule_paths = Vec::new();
    if schema[RULES].as_array().is_some_and(|rules| !rules.is_empty()) {
        rule_paths.push(format!("{path}.{RULES}"));
    }

    for name in ["items", "additionalProperties"] {
        if schema[name].is_object() {
            rule_paths.extend(paths(&schema[name], &format!("{path}.{name}")));
        }
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        rule_paths.extend(paths(property, &format!("{path}.properties[{name}]")));
    }
    rule_paths
}
