//! The evaluator, with cel-go's costs: a chain of selections costs one unit, plus one per step.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::Activation;
use crate::ast::{Call, Comprehension, Element, Entry, Expr, Node};
use crate::cost::{self, Cost, LIST, MAP, OBJECT};
use crate::error::Error;
use crate::functions::{Function, Outcome, Run, append, insert};
use crate::macros::ACCUMULATOR;
use crate::regexp::{ParsedRegex, Regex, go_regex};
use crate::types::joined;
use crate::value::{Key, Map, Object, Value, whole};

/// The most patterns that one evaluation keeps compiled.
const MAX_COMPUTED_PATTERNS: usize = 128;

pub(crate) struct Evaluator<'a> {
    /// The literal patterns.
    pub(crate) patterns: &'a BTreeMap<Arc<str>, Regex>,
    /// Recent other patterns, each with its number of instructions.
    pub(crate) computed_patterns: BTreeMap<String, (Regex, u64)>,
    pub(crate) activation: &'a dyn Activation,
    /// The comprehension variables in scope, innermost last.
    pub(crate) locals: Vec<(&'a str, Outcome)>,
    pub(crate) cost: u64,
    pub(crate) limit: u64,
}

impl<'a> Evaluator<'a> {
    fn charge(&mut self, cost: u64) -> Result<(), Error> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.limit { Err(Error::CostLimit) } else { Ok(()) }
    }

    pub(crate) fn eval(&mut self, expr: &'a Expr) -> Outcome {
        match &expr.node {
            Node::Literal(value) => Ok(value.clone()),
            Node::List(elements) => self.eval_list(elements),
            Node::Map(entries) => {
                self.charge(MAP)?;
                Ok(self.eval_map(entries)?.into())
            }
            Node::Struct(literal) => {
                self.charge(OBJECT)?;
                let fields = self.eval_map(&literal.fields)?;
                Ok(Value::Object(Arc::new(Object { name: literal.name.clone(), fields })))
            }
            Node::Comprehension(comprehension) => self.comprehension(comprehension),
            Node::Call(call) if attribute(expr).is_none() => self.eval_call(call),
            _ => {
                self.charge(root_cost(expr))?;
                self.resolve(expr)
            }
        }
    }

    /// Evaluates an attribute: a name, or a chain of selections.
    fn resolve(&mut self, expr: &'a Expr) -> Outcome {
        match &expr.node {
            Node::Ident(name) => self.variable(name),
            Node::Select(select) => {
                let operand = self.operand(&select.operand)?;
                let field = Value::String(select.field.clone());
                if !select.test_only {
                    let is_optional = false;
                    return self.step(operand, &field, is_optional);
                }

                // The `has()` macro.
                self.charge(1)?;
                let has_default = self.activation.default_entry(&operand).is_some();
                Ok((has_default || has(&operand, &field)).into())
            }
            Node::Call(call) if &*call.name == "_?_:_" => match self.eval(&call.args[0])? {
                Value::Bool(holds) => self.operand(&call.args[if holds { 1 } else { 2 }]),
                _ => Err(Error::NoSuchOverload),
            },
            Node::Call(call) => {
                let operand = self.operand(&call.args[0])?;
                let key = self.operand(&call.args[1])?;
                let is_optional = &*call.name != "_[_]";
                self.step(operand, &key, is_optional)
            }
            _ => self.eval(expr),
        }
    }

    /// Evaluates an attribute's operand, which is not charged separately if it is an attribute too.
    fn operand(&mut self, expr: &'a Expr) -> Outcome {
        if attribute(expr).is_some() { self.resolve(expr) } else { self.eval(expr) }
    }

    fn variable(&mut self, name: &str) -> Outcome {
        if let Some((_, value)) = self.locals.iter().rev().find(|(local, _)| *local == name) {
            return value.clone();
        }
        let missing = || Err(format!("no such attribute(s): {name}").into());
        self.activation.resolve(name).unwrap_or_else(missing)
    }

    /// Indexes a list, a map or an optional. A result that may be missing stays optional.
    fn step(&mut self, operand: Value, key: &Value, is_optional_access: bool) -> Outcome {
        let (container, yields_optional) = match operand {
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(container)) => ((*container).clone(), true),
            container => (container, is_optional_access),
        };

        let element = find(&container, key)?.or_else(|| self.activation.default_entry(&container));
        match (element, yields_optional) {
            (None, true) => Ok(Value::Optional(None)),
            (None, false) => Err(match container {
                Value::List(_) => format!("index out of bounds: {key}").into(),
                _ => format!("no such key: {key}").into(),
            }),
            (Some(element), yields_optional) => {
                self.charge(1)?;
                Ok(if yields_optional { Value::some(element) } else { element })
            }
        }
    }

    fn eval_call(&mut self, call: &'a Call) -> Outcome {
        let function = call.function.ok_or(Error::NoSuchOverload)?;
        match function.run {
            Run::Logic(short_circuit) => return self.logic(call, short_circuit),
            Run::OptionalOr(stays) => return self.optional_or(call, stays),
            Run::NotStrictlyFalse => {
                let value = self.eval(&call.args[0]);
                self.charge(1)?;
                return match value {
                    Err(Error::CostLimit) | Ok(Value::Bool(false)) => value,
                    _ => Ok(Value::Bool(true)),
                };
            }
            _ => {}
        }

        if let Some(accumulated) = self.accumulate(call) {
            return accumulated;
        }

        let args = call.args.iter().map(|arg| self.eval(arg));
        let args = args.collect::<Result<Vec<Value>, Error>>()?;
        // `in` with a list literal is a free lookup.
        let is_free = function.cost == Cost::In && call.args[1].as_literal().is_some();
        self.charge(if is_free { 0 } else { function.cost.of(&args) })?;

        self.run(function, &args).map_err(|error| match error {
            Error::NoSuchOverload => no_overload(function, &args),
            other => other,
        })
    }

    fn run(&mut self, function: &Function, args: &[Value]) -> Outcome {
        match function.run {
            Run::Plain(run) => run(args),
            Run::Authorize(run) => run(self.activation, args),
            Run::Pattern(run) => {
                let pattern = args[1].as_str().ok_or(Error::NoSuchOverload)?;
                match self.patterns.get(pattern) {
                    Some(literal) => run(literal, args),
                    None => run(self.computed_pattern(pattern, args[0].size())?, args),
                }
            }
            _ => Err(Error::NoSuchOverload),
        }
    }

    /// Compiles a pattern that is not a literal. Each step is charged before it is taken, since
    /// the pattern may come from the object.
    fn computed_pattern(&mut self, pattern: &str, text_size: u64) -> Result<&Regex, Error> {
        if !self.computed_patterns.contains_key(pattern) {
            self.charge(cost::pattern_parsing(pattern))?;
            let parsed = ParsedRegex::new(pattern)?;
            let instructions = parsed.size();
            self.charge(cost::pattern_compiling(instructions))?;

            if self.computed_patterns.len() >= MAX_COMPUTED_PATTERNS {
                self.computed_patterns.pop_last();
            }
            self.computed_patterns.insert(pattern.into(), (parsed.compile()?, instructions));
        }

        self.charge(cost::pattern_matching(self.computed_patterns[pattern].1, text_size))?;
        Ok(&self.computed_patterns[pattern].0)
    }

    /// Fast path: appends to a comprehension's accumulator in place.
    fn accumulate(&mut self, call: &'a Call) -> Option<Outcome> {
        let is_accumulator =
            call.args.first()?.as_ident().is_some_and(|name| **name == *ACCUMULATOR);
        let is_list = &*call.name == "_+_";
        if !is_accumulator || !is_list && &*call.name != "cel.@mapInsert" {
            return None;
        }
        let (_, held) = self.locals.iter_mut().rev().find(|(name, _)| *name == ACCUMULATOR)?;
        if !matches!(held, Ok(Value::List(_) | Value::Map(_))) {
            return None;
        }
        let held = core::mem::replace(held, Ok(Value::Null));
        Some(self.added(held, &call.args[1..], is_list))
    }

    fn added(&mut self, held: Outcome, more: &'a [Expr], is_list: bool) -> Outcome {
        self.charge(1)?;
        let more = more.iter().map(|expr| self.eval(expr)).collect::<Result<Vec<_>, _>>()?;
        self.charge(1)?;
        match &more[..] {
            [Value::List(more)] if is_list => Ok(append(held?, more)),
            _ if is_list => Err(Error::NoSuchOverload),
            more => insert(held?, more),
        }
    }

    /// `&&` and `||`: an error counts only if no term decides.
    fn logic(&mut self, call: &'a Call, end: bool) -> Outcome {
        let mut failed = None;
        for term in &call.args {
            match self.eval(term) {
                Ok(Value::Bool(value)) if value == end => return Ok(end.into()),
                Ok(Value::Bool(_)) => {}
                Err(Error::CostLimit) => return Err(Error::CostLimit),
                other => {
                    failed.get_or_insert(other.err().unwrap_or(Error::NoSuchOverload));
                }
            }
        }
        failed.map_or(Ok((!end).into()), Err)
    }

    fn optional_or(&mut self, call: &'a Call, stays: bool) -> Outcome {
        match self.eval(&call.args[0])? {
            Value::Optional(None) => self.eval(&call.args[1]),
            Value::Optional(Some(value)) if !stays => Ok((*value).clone()),
            other => Ok(other),
        }
    }

    fn eval_list(&mut self, elements: &'a [Element]) -> Outcome {
        self.charge(LIST)?;

        let mut items = Vec::with_capacity(elements.len());
        for element in elements {
            match self.eval(&element.value)? {
                Value::Optional(value) if element.optional => {
                    items.extend(value.as_deref().cloned())
                }
                value if element.optional => {
                    return Err(format!(
                        "cannot initialize optional list element from non-optional value {value}"
                    )
                    .into());
                }
                value => items.push(value),
            }
        }
        Ok(items.into())
    }

    fn eval_map(&mut self, entries: &'a [Entry]) -> Result<Map, Error> {
        let mut map = Map::new();
        for entry in entries {
            let key = self.eval(&entry.key)?;
            let value = self.eval(&entry.value)?;
            let value = match value {
                Value::Optional(None) if entry.optional => continue,
                Value::Optional(Some(value)) if entry.optional => (*value).clone(),
                value if entry.optional => {
                    return Err(format!(
                        "cannot initialize optional entry '{key}' from non-optional value {value}"
                    )
                    .into());
                }
                value => value,
            };

            let unsupported =
                || Error::from(format!("unsupported key type: {}", key.type_of().name()));
            map.insert(Key::of(&key).ok_or_else(unsupported)?, value);
        }
        Ok(map)
    }

    fn comprehension(&mut self, loop_: &'a Comprehension) -> Outcome {
        let range = self.eval(&loop_.range)?;
        let accumulator = self.eval(&loop_.accu_init);
        let depth = self.locals.len();
        self.locals.push((&*loop_.accu_var, accumulator));
        let done = self.iterate(loop_, &range, depth);
        self.locals.truncate(depth + 1);
        let result = done.and_then(|()| self.eval(&loop_.result));
        self.locals.truncate(depth);
        result
    }

    fn iterate(
        &mut self,
        loop_: &'a Comprehension,
        range: &Value,
        accumulator_index: usize,
    ) -> Result<(), Error> {
        let has_two_variables = loop_.iter_var2.is_some();
        match range {
            Value::List(list) => {
                for (index, item) in list.items.iter().enumerate() {
                    let first =
                        if has_two_variables { Value::Int(index as i64) } else { item.clone() };
                    if !self.run_iteration(loop_, accumulator_index, first, item)? {
                        break;
                    }
                }
            }
            Value::Map(map) => {
                for (key, value) in &**map {
                    if !self.run_iteration(loop_, accumulator_index, key.into(), value)? {
                        break;
                    }
                }
            }
            other => {
                let ty = other.type_of();
                return Err(format!("got '{}', expected iterable type", ty.name()).into());
            }
        }
        Ok(())
    }

    /// Runs one iteration of a comprehension, and returns whether to continue.
    fn run_iteration(
        &mut self,
        loop_: &'a Comprehension,
        accumulator_index: usize,
        first: Value,
        second: &Value,
    ) -> Result<bool, Error> {
        // Drop the variables of the previous iteration.
        self.locals.truncate(accumulator_index + 1);
        self.locals.push((&*loop_.iter_var, Ok(first)));
        if let Some(name) = &loop_.iter_var2 {
            self.locals.push((&**name, Ok(second.clone())));
        }

        match self.eval(&loop_.condition) {
            Ok(Value::Bool(false)) => return Ok(false),
            Err(Error::CostLimit) => return Err(Error::CostLimit),
            _ => {}
        }

        let next = self.eval(&loop_.step);
        if next == Err(Error::CostLimit) {
            return Err(Error::CostLimit);
        }
        // Other errors are stored: a later iteration may absorb them, as in `error || true`.
        let (_, accumulator) = &mut self.locals[accumulator_index];
        *accumulator = next;
        Ok(true)
    }
}

/// Compiles a pattern.
///
/// # Errors
/// It is not a valid regular expression.
pub(crate) fn compile(pattern: &str) -> Result<Regex, Error> {
    go_regex(pattern).map_err(Error::from)
}

fn no_overload(function: &Function, args: &[Value]) -> Error {
    let is_operator = !function.name.starts_with(|c: char| c.is_ascii_alphabetic());
    if is_operator {
        return Error::NoSuchOverload;
    }
    let names: Vec<_> = args.iter().map(|arg| crate::Type::object(arg.type_of().name())).collect();
    let signature: String = joined(&names);
    Error::NoSuchFunctionOverload(format!("{}({signature})", function.name).into())
}

/// If the expression is an attribute, the name of its function, or an empty name.
fn attribute(expr: &Expr) -> Option<&str> {
    match &expr.node {
        Node::Ident(_) | Node::Select(_) => Some(""),
        Node::Call(call) => {
            let function = call.function?;
            matches!(function.run, Run::Attribute).then_some(function.name)
        }
        _ => None,
    }
}

/// An attribute's base cost, without its steps: zero in a conditional and for `has`.
fn root_cost(expr: &Expr) -> u64 {
    match &expr.node {
        Node::Select(select) if select.test_only => 0,
        Node::Select(select) => root_cost(&select.operand),
        Node::Call(call) => match attribute(expr) {
            Some("_?_:_") => 0,
            Some(_) => root_cost(&call.args[0]),
            None => 1,
        },
        _ => 1,
    }
}

fn has(operand: &Value, field: &Value) -> bool {
    match operand {
        Value::Optional(value) => value.as_deref().is_some_and(|value| has(value, field)),
        value => find(value, field).is_ok_and(|found| found.is_some()),
    }
}

/// The element at an index or key. Fails if the key is no valid list index.
fn find(value: &Value, key: &Value) -> Result<Option<Value>, Error> {
    match value {
        Value::Map(map) => Ok(Key::of(key).and_then(|key| map.get(&key).cloned())),
        Value::Object(object) => Ok(Key::of(key).and_then(|key| object.fields.get(&key).cloned())),
        Value::List(list) => {
            let index = match key {
                Value::Int(index) => Some(*index),
                Value::Uint(index) => i64::try_from(*index).ok(),
                Value::Double(index) => whole(*index),
                other => {
                    let ty = other.type_of();
                    let message = format!("unsupported index type '{}' in list", ty.name());
                    return Err(message.into());
                }
            };

            let index = index.ok_or_else(|| format!("unsupported index value {key} in list"))?;
            Ok(usize::try_from(index).ok().and_then(|index| list.items.get(index).cloned()))
        }
        _ => Ok(None),
    }
}
