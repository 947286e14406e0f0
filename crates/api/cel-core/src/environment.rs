//! The CEL environment: declarations, compilation, cost estimation and evaluation.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ast::{Expr, Node};
use crate::authorizer::{Attributes, Decision};
use crate::builder::{MAX_VALUE_DEPTH, Macros, TOO_DEEP};
use crate::error::Error;
use crate::estimate::{Estimate, Estimator, Sizes};
use crate::eval::{Evaluator, compile};
use crate::functions::{self, Function, Outcome, Run};
use crate::issue::{Issue, Issues};
use crate::parser::parse;
use crate::regexp::Regex;
use crate::types::Type;
use crate::validate::validate;
use crate::value::Value;

/// The variables that expressions may use, and the types that these have.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub(crate) variables: BTreeMap<String, Type>,
    /// The fields of each type.
    pub(crate) objects: BTreeMap<Arc<str>, BTreeMap<String, Type>>,
    has_patch_types: bool,
    macros: Macros,
}

/// The root type in mutations. `Object.spec` is the type of its field `spec`, and so on.
const OBJECT: &str = "Object";
const JSON_PATCH: &str = "JSONPatch";
/// The name prefix of the JSON patch functions.
const JSON_PATCH_LIBRARY: &str = "jsonpatch.";

impl Environment {
    /// Declares a variable; its name may have dots in it.
    pub fn variable(mut self, name: &str, ty: Type) -> Self {
        self.variables.insert(name.into(), ty);
        self
    }

    /// Declares a type with fields.
    pub fn object(mut self, name: &str, fields: impl IntoIterator<Item = (String, Type)>) -> Self {
        self.objects.insert(name.into(), fields.into_iter().collect());
        self
    }

    /// Adds the macro `cel.bind(name, value, expression)`.
    pub fn bindings(mut self) -> Self {
        self.macros = Macros::WithBind;
        self
    }

    /// Declares the types for mutations: `Object{}`, `JSONPatch{}`, `jsonpatch.escapeKey`.
    pub fn patch_types(mut self) -> Self {
        self.has_patch_types = true;
        let fields = ["op", "path", "from"].map(|name| (name.into(), Type::String));
        self.object(JSON_PATCH, fields.into_iter().chain([("value".into(), Type::Dyn)]))
    }

    pub(crate) fn has_object(&self, name: &str) -> bool {
        self.objects.contains_key(name) || self.is_open(name)
    }

    /// Whether an object of this type may have any fields.
    fn is_open(&self, name: &str) -> bool {
        let rest = name.strip_prefix(OBJECT).filter(|_| self.has_patch_types);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }

    /// The type of a field that is declared.
    pub(crate) fn field(&self, object: &str, name: &str) -> Option<Type> {
        let declared = self.objects.get(object).and_then(|fields| fields.get(name));
        declared.cloned().or_else(|| self.is_open(object).then_some(Type::Dyn))
    }

    pub(crate) fn function(&self, name: &str) -> Option<&'static Function> {
        let is_known = self.has_patch_types || !name.starts_with(JSON_PATCH_LIBRARY);
        functions::find(name).filter(|_| is_known)
    }

    /// Reads and checks an expression.
    ///
    /// # Errors
    /// If the input is invalid; the error describes the problem.
    pub fn compile(&self, source: &str) -> Result<Ast, Issues> {
        let ast = self.check(source)?;
        let issues = validate(&ast.expr, &ast.types, &ast.offsets);
        if issues.is_empty() { Ok(ast) } else { Err(Issues::new(source, issues)) }
    }

    /// Parses and type-checks, but does not validate literals, so lists may mix types.
    pub(crate) fn check(&self, source: &str) -> Result<Ast, Issues> {
        let wrong = |issues: Vec<Issue>| Issues::new(source, issues);
        let (mut expr, offsets) =
            parse(source, self.macros).map_err(|issue| wrong([issue].into()))?;
        let types = crate::checker::check(self, &offsets, &mut expr).map_err(wrong)?;
        Ok(Ast { expr, types, offsets })
    }
}

/// An expression that has been checked.
#[derive(Clone, Debug)]
pub struct Ast {
    expr: Expr,
    types: Vec<Type>,
    offsets: Vec<usize>,
}

impl Ast {
    /// The type of its value.
    pub fn output_type(&self) -> &Type {
        &self.types[self.expr.id]
    }

    /// Whether it uses a variable.
    pub fn uses(&self, variable: &str) -> bool {
        uses(&self.expr, variable)
    }

    /// Estimates the cost from the possible sizes of values.
    pub fn estimate(&self, sizes: Sizes<'_>) -> Estimate {
        Estimator::new(&self.types, sizes).cost(&self.expr)
    }

    /// Compiles it to a program, folding constants.
    ///
    /// # Errors
    /// Constant folding fails, or a literal pattern is invalid.
    pub fn program(mut self) -> Result<Program, Error> {
        fold(&mut self.expr)?;
        self.plain()
    }

    /// Compiles to a program without constant folding.
    pub(crate) fn plain(self) -> Result<Program, Error> {
        let mut compiled = BTreeMap::new();
        patterns(&self.expr, &mut compiled)?;
        Ok(Program { expr: self.expr, patterns: compiled })
    }
}

fn uses(expr: &Expr, variable: &str) -> bool {
    expr.as_ident().is_some_and(|name| **name == *variable)
        || expr.children().into_iter().any(|child| uses(child, variable))
}

const CONVERSIONS: [&str; 10] =
    ["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "type", "uint"];

/// Constant folding: precomputes list and map literals, and conversions of literals.
fn fold(expr: &mut Expr) -> Result<(), Error> {
    expr.children_mut().into_iter().try_for_each(fold)?;

    let value = match &expr.node {
        Node::List(elements) => {
            let plain = elements.iter().filter(|element| !element.optional);
            let values: Vec<Value> =
                plain.filter_map(|element| element.value.as_literal().cloned()).collect();
            (values.len() == elements.len()).then(|| values.into())
        }
        Node::Map(entries) if entries.is_empty() => Some(crate::value::Map::new().into()),
        Node::Call(call) if CONVERSIONS.contains(&&*call.name) && call.args.len() == 1 => {
            match (call.function.map(|function| function.run), call.args[0].as_literal()) {
                (Some(Run::Plain(run)), Some(value)) => Some(run(core::slice::from_ref(value))?),
                _ => None,
            }
        }
        _ => None,
    };

    if let Some(value) = value {
        expr.node = Node::Literal(value);
    }
    Ok(())
}

/// Precompiles the regular expressions that appear as literals.
fn patterns(expr: &Expr, into: &mut BTreeMap<Arc<str>, Regex>) -> Result<(), Error> {
    if let Node::Call(call) = &expr.node
        && let Some(Run::Pattern(_)) = call.function.map(|function| function.run)
        && let Some(Value::String(pattern)) = call.args[1].as_literal()
    {
        into.insert(pattern.clone(), compile(pattern)?);
    }
    expr.children().into_iter().try_for_each(|child| patterns(child, into))
}

/// The variables that an expression is run with.
pub trait Activation {
    /// The value of a variable; `None`: it has none.
    fn resolve(&self, name: &str) -> Option<Outcome>;

    /// The default for a missing map entry.
    fn default_entry(&self, _: &Value) -> Option<Value> {
        None
    }

    /// Runs an authorization check.
    fn authorize(&self, _: &Attributes) -> Decision {
        Decision { error: Some("no authorizer".into()), ..Decision::default() }
    }
}

impl Activation for BTreeMap<&str, Value> {
    fn resolve(&self, name: &str) -> Option<Outcome> {
        self.get(name).cloned().map(Ok)
    }
}

/// An expression that can be run.
#[derive(Clone, Debug)]
pub struct Program {
    expr: Expr,
    patterns: BTreeMap<Arc<str>, Regex>,
}

/// The result of evaluating an expression.
#[derive(Clone, Debug)]
pub struct Evaluation {
    /// Its value, or why it has none.
    pub result: Outcome,
    /// The actual cost.
    pub cost: u64,
}

impl Program {
    /// Runs it, as long as it costs no more than `limit`.
    pub fn evaluate(&self, activation: &dyn Activation, limit: u64) -> Evaluation {
        let mut evaluator = Evaluator {
            patterns: &self.patterns,
            computed_patterns: BTreeMap::new(),
            activation,
            locals: Vec::new(),
            cost: 0,
            limit,
        };

        // A result may be the next expression's variable, and so grow with each.
        let result = evaluator.eval(&self.expr).and_then(|value| {
            let adds_nesting = self.expr.value_depth > 0;
            if adds_nesting && value.depth(&mut BTreeMap::new()) > MAX_VALUE_DEPTH {
                return Err(String::from(TOO_DEEP).into());
            }
            Ok(value)
        });
        Evaluation { result, cost: evaluator.cost }
    }
}
