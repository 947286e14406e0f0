//! Static cost estimation: the minimum and maximum cost of an expression, from the maximum sizes of
//! its variables. Matches the estimators of cel-go and Kubernetes exactly.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ast::{Call, Comprehension, Expr, Node, Select};
use crate::cost::{Cost, LIST, MAP, MAX_FORMAT_PATTERN, OBJECT, selector};
use crate::functions::{Overload, Run};
use crate::types::{Generic, Type};
use crate::value::Value;

/// A range between a minimum and a maximum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The minimum.
    pub min: u64,
    /// The maximum.
    pub max: u64,
}

impl Estimate {
    const UNKNOWN: Self = Self { min: 0, max: u64::MAX };

    /// Exactly this.
    pub const fn exactly(value: u64) -> Self {
        Self { min: value, max: value }
    }

    fn map(self, f: impl Fn(u64) -> u64) -> Self {
        Self { min: f(self.min), max: f(self.max) }
    }

    fn plus(self, other: Self) -> Self {
        let max = self.max.saturating_add(other.max);
        Self { min: self.min.saturating_add(other.min), max }
    }

    fn times(self, other: Self) -> Self {
        let max = self.max.saturating_mul(other.max);
        Self { min: self.min.saturating_mul(other.min), max }
    }

    /// Multiplied by a fraction, rounded up.
    fn scaled(self, times: u64, parts: u64) -> Self {
        let scale = |value: u64| (u128::from(value) * u128::from(times)).div_ceil(parts.into());
        self.map(|value| scale(value).try_into().unwrap_or(u64::MAX))
    }

    fn union(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// The path to a value: a variable, then fields, `@items`, `@keys` and `@values`.
pub(crate) type Path = Vec<Arc<str>>;
/// Returns the size bounds of the value at a path: a variable, then fields, or `@items`, `@keys`
/// and `@values` for the content of a list or map.
pub type Sizes<'a> = &'a dyn Fn(&[Arc<str>], &Type) -> Option<Estimate>;

/// The sizes of the keys and values of a list or a map.
#[derive(Clone, Copy, Debug)]
struct EntrySize {
    is_list: bool,
    key: Estimate,
    value: Estimate,
}

impl EntrySize {
    fn union(self, other: Self) -> Self {
        let key = self.key.union(other.key);
        let value = self.value.union(other.value);
        Self { key, value, ..self }
    }
}

#[derive(Clone, Debug)]
struct Local<'a> {
    name: &'a str,
    path: Path,
    size: Option<Estimate>,
    entry: Option<EntrySize>,
}

pub(crate) struct Estimator<'a> {
    pub(crate) types: &'a [Type],
    pub(crate) sizes: Sizes<'a>,
    /// The comprehension variables in scope, innermost last.
    locals: Vec<Local<'a>>,
    paths: BTreeMap<usize, Path>,
    computed_sizes: BTreeMap<usize, Estimate>,
    entries: BTreeMap<usize, EntrySize>,
}

impl<'a> Estimator<'a> {
    pub(crate) fn new(types: &'a [Type], sizes: Sizes<'a>) -> Self {
        let (paths, known, entries) = <_>::default();
        Self { types, sizes, locals: Vec::new(), paths, computed_sizes: known, entries }
    }

    pub(crate) fn cost(&mut self, expr: &'a Expr) -> Estimate {
        match &expr.node {
            Node::Literal(value) => Estimate::exactly(matches!(value, Value::Type(_)).into()),
            Node::Ident(name) => {
                let path =
                    self.local(name).map_or([name.clone()].into(), |local| local.path.clone());
                self.paths.insert(expr.id, path);
                Estimate::exactly(1)
            }
            Node::Select(select) => self.select(expr, select),
            Node::Call(call) => self.call(expr, call),
            Node::List(elements) => {
                let members = elements.iter().map(|element| (None, &element.value)).collect();
                self.collection(expr, members, LIST)
            }
            Node::Map(entries) => {
                let members =
                    entries.iter().map(|entry| (Some(&entry.key), &entry.value)).collect();
                self.collection(expr, members, MAP)
            }
            Node::Struct(literal) => {
                let fields = literal.fields.iter().map(|field| self.cost(&field.value));
                fields.fold(Estimate::exactly(OBJECT), Estimate::plus)
            }
            Node::Comprehension(comprehension) => self.comprehension(expr, comprehension),
        }
    }

    fn local(&self, name: &str) -> Option<&Local<'a>> {
        self.locals.iter().rev().find(|local| local.name == name)
    }

    fn path(&self, expr: &Expr) -> Path {
        let local = expr.as_ident().and_then(|name| self.local(name));
        let path = local.map(|local| &local.path).or_else(|| self.paths.get(&expr.id));
        path.cloned().unwrap_or_default()
    }

    /// An expression's path, extended by one step.
    fn below(&self, expr: &Expr, step: &str) -> Path {
        let mut path = self.path(expr);
        path.push(step.into());
        path
    }

    fn select(&mut self, expr: &Expr, select: &'a Select) -> Estimate {
        let cost = self.cost(&select.operand);
        if select.test_only {
            return cost;
        }
        let path = self.below(&select.operand, &select.field);
        self.paths.insert(expr.id, path);
        let has_cost = matches!(
            self.types[select.operand.id],
            Type::Generic(Generic::Map, _) | Type::Object(_)
        );
        cost.plus(Estimate::exactly(has_cost.into()))
    }

    fn collection(
        &mut self,
        expr: &Expr,
        members: Vec<(Option<&'a Expr>, &'a Expr)>,
        base: u64,
    ) -> Estimate {
        let mut cost = Estimate::exactly(base);
        let is_list = base == LIST;
        // An inverted range, which the first `union` replaces.
        let initial = Estimate { min: if members.is_empty() { 0 } else { u64::MAX }, max: 0 };
        let key_size = if is_list { Estimate::exactly(1) } else { initial };
        let mut entry = EntrySize { is_list, key: key_size, value: initial };

        for (key, value) in members {
            if let Some(key) = key {
                cost = cost.plus(self.cost(key));
                entry.key = entry.key.union(self.size_or_unknown(key));
            }
            cost = cost.plus(self.cost(value));
            entry.value = entry.value.union(self.size_or_unknown(value));
        }

        self.entries.insert(expr.id, entry);
        cost
    }

    fn record_size(&mut self, expr: &Expr, size: Option<Estimate>) {
        self.computed_sizes.extend(size.map(|size| (expr.id, size)));
    }

    fn size_or_unknown(&mut self, expr: &Expr) -> Estimate {
        self.size(expr).unwrap_or(Estimate::UNKNOWN)
    }

    fn size(&mut self, expr: &Expr) -> Option<Estimate> {
        if let Some(size) = self.computed_sizes.get(&expr.id) {
            return Some(*size);
        }

        let literal_size = match &expr.node {
            Node::Literal(Value::Type(_)) => None,
            Node::Literal(value) => Some(value.size()),
            Node::List(elements) => Some(elements.len() as u64),
            Node::Map(entries) => Some(entries.len() as u64),
            _ => None,
        };
        if let Some(literal_size) = literal_size {
            return Some(Estimate::exactly(literal_size));
        }

        let ty = &self.types[expr.id];
        if let Some(size) = (self.sizes)(&self.path(expr), ty) {
            self.computed_sizes.insert(expr.id, size);
            return Some(size);
        }

        if is_scalar(ty) {
            return Some(Estimate::exactly(1));
        }
        expr.as_ident().and_then(|name| self.local(name)?.size)
    }

    fn entry(&self, expr: &Expr) -> Option<EntrySize> {
        let local = || expr.as_ident().and_then(|name| self.local(name)?.entry);
        self.entries.get(&expr.id).copied().or_else(local)
    }

    /// The size of a list's elements.
    fn element_size(&self, list: &Expr) -> Estimate {
        let path = self.path(list);
        let path = if path.is_empty() { path } else { self.below(list, "@items") };
        let element = self.types[list.id].arguments().first().unwrap_or(&Type::Dyn);
        (self.sizes)(&path, element).unwrap_or(Estimate::UNKNOWN)
    }

    fn call(&mut self, expr: &Expr, call: &'a Call) -> Estimate {
        let arg_costs: Vec<Estimate> = call.args.iter().map(|arg| self.cost(arg)).collect();
        let args_total = arg_costs.iter().copied().fold(Estimate::default(), Estimate::plus);
        let Some(function) = call.function else { return args_total };
        let name = function.name;
        let run = function.run;
        let cost_model = function.cost;

        match (name, run) {
            ("dyn", _) => {
                self.inherit_sizes(expr, &call.args[0]);
                return args_total.plus(Estimate::exactly(1));
            }
            (_, Run::Logic(_)) => return Estimate { min: arg_costs[0].min, max: args_total.max },
            ("_?_:_", _) => return self.conditional(expr, call, &arg_costs),
            ("_[_]", _) => {
                self.index(expr, call);
                return args_total.plus(Estimate::exactly(1));
            }
            _ => {}
        }

        // Any of the overloads may be the one that runs.
        let (call_cost, result_size) = self.union_of_overloads(expr, call, cost_model);

        if cost_model == Cost::Add
            && let (Some(one), Some(other)) = (self.entry(&call.args[0]), self.entry(&call.args[1]))
        {
            self.entries.insert(expr.id, one.union(other));
        }
        self.record_size(expr, result_size);
        args_total.plus(call_cost)
    }

    /// The range of costs and of result sizes over a call's overloads.
    fn union_of_overloads(
        &mut self,
        expr: &Expr,
        call: &Call,
        cost_model: Cost,
    ) -> (Estimate, Option<Estimate>) {
        // An empty range, which the first union replaces.
        let mut call_cost = Estimate { min: u64::MAX, max: 0 };
        let mut result_size: Option<Estimate> = None;
        for overload in &call.overloads {
            let (overload_cost, size) = self.function(cost_model, overload, call);
            call_cost = call_cost.union(overload_cost);

            result_size = match (result_size, size) {
                (Some(previous), Some(size)) => Some(previous.union(size)),
                (Some(size), None) | (None, Some(size)) => Some(size),
                (None, None) => self.size(expr),
            };
        }
        (call_cost, result_size)
    }

    /// Gives `expr` the size and the entry sizes of `source`, whose value it passes on.
    fn inherit_sizes(&mut self, expr: &Expr, source: &Expr) {
        let size = self.size(source);
        self.record_size(expr, size);
        if let Some(entry) = self.entry(source) {
            self.entries.insert(expr.id, entry);
        }
    }

    fn conditional(&mut self, expr: &Expr, call: &Call, costs: &[Estimate]) -> Estimate {
        let [_, truthy, falsy] = &call.args[..] else { return Estimate::default() };
        let size = self.size_or_unknown(truthy).union(self.size_or_unknown(falsy));
        if let (Some(one), Some(other)) = (self.entry(truthy), self.entry(falsy)) {
            self.entries.insert(expr.id, one.union(other));
        }
        self.computed_sizes.insert(expr.id, size);
        costs[0].plus(costs[1].union(costs[2]))
    }

    fn index(&mut self, expr: &Expr, call: &Call) {
        let operand = &call.args[0];
        let is_list = matches!(self.types[operand.id], Type::Generic(Generic::List, _));
        let path = self.below(operand, if is_list { "@items" } else { "@values" });
        self.paths.insert(expr.id, path);
        let size = self.entry(operand).map(|entry| entry.value).or_else(|| self.size(expr));
        self.record_size(expr, size);
    }

    /// The cost of a call without its arguments, and the size of its result.
    fn function(
        &mut self,
        cost: Cost,
        overload: &Overload,
        call: &Call,
    ) -> (Estimate, Option<Estimate>) {
        let sizes: Vec<Estimate> = call.args.iter().map(|arg| self.size_or_unknown(arg)).collect();
        let size = |index: usize| sizes.get(index).copied().unwrap_or(ONE);

        match cost {
            Cost::Fixed(cost) => (Estimate::exactly(cost), None),
            Cost::Equal => (self.equality(call, size(0), size(1)), None),
            Cost::Split => {
                let limit = int(call.args.get(2)).unwrap_or(size(0).max);
                (size(0).scaled(2, 10), Some(Estimate { min: 0, max: limit }))
            }
            Cost::Join => {
                let list = size(0);
                let mut joined = list.times(self.element_size(&call.args[0]));
                let has_separator = call.args.len() > 1;
                if has_separator {
                    let separator_count = list.map(|length| length.saturating_sub(1));
                    joined = joined.plus(size(1).times(separator_count));
                }
                (joined.scaled(1, 10), Some(joined))
            }
            Cost::Traverse if overload.args[0] != Type::String => {
                let per_element = match overload.args[0].arguments() {
                    [Type::String | Type::Bytes | Type::Param(_)] if self.holds_text(call) => {
                        ONE.plus(self.element_size(&call.args[0]).scaled(1, 10))
                    }
                    _ => ONE,
                };
                (size(0).times(per_element), None)
            }
            Cost::Slice | Cost::Flatten | Cost::Range | Cost::Reverse | Cost::Sort(_) => {
                let ((numerator, denominator), result_size) =
                    allocated(cost, overload, call, size(0), size(1));
                let base_cost = Estimate::exactly(1 + LIST);
                (result_size.scaled(numerator, denominator).plus(base_cost), Some(result_size))
            }
            _ => by_size(cost, overload, &size),
        }
    }

    fn holds_text(&self, call: &Call) -> bool {
        let element = self.types[call.args[0].id].arguments().first();
        matches!(element, Some(Type::String | Type::Bytes))
    }

    fn equality(&self, call: &Call, one: Estimate, other: Estimate) -> Estimate {
        let types = [0, 1].map(|at| &self.types[call.args[at].id]);
        match types {
            [Type::Object(a), Type::Object(b)] if a == b => match &**a {
                "kubernetes.NamedFormat" => Estimate { min: 1, max: 64 }.scaled(1, 10),
                "kubernetes.URL" => Estimate { min: 1, max: other.max }.scaled(1, 10),
                name if name.starts_with("kubernetes.") || name.starts_with("net.") => {
                    Estimate::exactly(1)
                }
                _ => compared(one, other),
            },
            _ => compared(one, other),
        }
    }

    fn comprehension(&mut self, expr: &Expr, loop_: &'a Comprehension) -> Estimate {
        let mut cost = self.cost(&loop_.range).plus(self.cost(&loop_.accu_init));
        let accumulator = Local {
            name: &loop_.accu_var,
            path: self.path(&loop_.accu_init),
            size: self.size(&loop_.accu_init),
            entry: self.entry(&loop_.accu_init),
        };
        let outer_locals = self.locals.len();
        self.locals.push(accumulator);

        // `cel.bind` is a comprehension without iterations.
        let is_bind = matches!(&loop_.range.node, Node::List(elements) if elements.is_empty())
            && matches!(loop_.condition.as_literal(), Some(Value::Bool(false)));
        if is_bind {
            cost = cost.plus(self.cost(&loop_.result));
            self.inherit_sizes(expr, &loop_.result);
            self.locals.truncate(outer_locals);
            return cost;
        }

        self.declare_variables(loop_);
        let iteration_cost = self.cost(&loop_.condition).plus(self.cost(&loop_.step));

        // The result sees the accumulator, but not the iteration variables.
        self.locals.truncate(outer_locals + 1);
        cost = cost.plus(self.cost(&loop_.result));
        self.locals.truncate(outer_locals);

        let iterations = self.size_or_unknown(&loop_.range);
        self.record_accumulated_size(expr, loop_, iterations);
        cost.plus(iterations.times(iteration_cost))
    }

    /// A scalar accumulator keeps its size; a collection grows by one entry per iteration.
    fn record_accumulated_size(
        &mut self,
        expr: &Expr,
        loop_: &Comprehension,
        iterations: Estimate,
    ) {
        match &loop_.accu_init.node {
            Node::Literal(_) => {
                let size = self.size(&loop_.accu_init);
                self.record_size(expr, size);
            }
            Node::List(_) | Node::Map(_) => {
                self.computed_sizes.insert(expr.id, iterations);
                self.entries.extend(self.entry(&loop_.step).map(|entry| (expr.id, entry)));
            }
            _ => {}
        }
    }

    /// Declares a comprehension's iteration variables.
    fn declare_variables(&mut self, loop_: &'a Comprehension) {
        let range = &loop_.range;
        let entry = self.entry(range);
        let is_list = match entry {
            Some(entry) => entry.is_list,
            None => matches!(self.types[range.id], Type::Generic(Generic::List, _)),
        };

        // Each is a path step below the range, and a size.
        let keys = (if is_list { "@indices" } else { "@keys" }, entry.map(|entry| entry.key));
        let values = (if is_list { "@items" } else { "@values" }, entry.map(|entry| entry.value));
        let variables = match &loop_.iter_var2 {
            Some(second) => Vec::from([(&*loop_.iter_var, keys), (&**second, values)]),
            None => Vec::from([(&*loop_.iter_var, if is_list { values } else { keys })]),
        };

        for (name, (step, size)) in variables {
            let path = self.below(range, step);
            self.locals.push(Local { name, path, size, entry: None });
        }
    }
}

const ONE: Estimate = Estimate::exactly(1);

/// Calls whose cost follows from the sizes of their arguments alone.
fn by_size(
    cost: Cost,
    overload: &Overload,
    size: &dyn Fn(usize) -> Estimate,
) -> (Estimate, Option<Estimate>) {
    let is_text = |index: usize| overload.args.get(index) == Some(&Type::String);
    let read_cost = |index: usize| size(index).scaled(1, 10);
    let parse_cost =
        |index: usize| if is_text(index) { read_cost(index) } else { Estimate::default() };
    let match_cost = || size(0).plus(ONE).scaled(1, 10).times(size(1).scaled(1, 4));
    let address_size = Estimate { min: 4, max: 16 };

    match cost {
        Cost::Text => (read_cost(0), Some(size(0))),
        Cost::Read | Cost::Traverse if is_text(0) => (read_cost(0), None),
        Cost::ReadTwice => (size(0).scaled(2, 10), None),
        Cost::Quote => {
            let quoted = |size: u64, times| size.saturating_mul(times).saturating_add(2);
            let Estimate { min, max } = size(0);
            (read_cost(0), Some(Estimate { min: quoted(min, 1), max: quoted(max, 2) }))
        }
        Cost::Replace => (size(0).scaled(2, 10), Some(replaced(size(0), size(1), size(2)))),
        Cost::Match => (match_cost(), None),
        Cost::Find => (match_cost(), Some(Estimate { min: 0, max: size(0).max })),
        Cost::Contains => (read_cost(0).times(read_cost(1)), None),
        Cost::Affix => (read_cost(1), None),
        Cost::Add => match overload.args[0] {
            Type::String | Type::Bytes => {
                let sum = size(0).plus(size(1));
                (sum.scaled(1, 10), Some(sum))
            }
            Type::Generic(..) => (ONE, Some(size(0).plus(size(1)))),
            _ => (ONE, None),
        },
        Cost::Compare if matches!(overload.args[0], Type::String | Type::Bytes) => {
            (compared(size(0), size(1)), None)
        }
        Cost::In if matches!(overload.args[1], Type::Generic(Generic::List, _)) => (size(1), None),
        Cost::Convert => match (&overload.args[0], &overload.result) {
            (Type::String, Type::Bytes) => {
                (read_cost(0), Some(Estimate { max: size(0).max.saturating_mul(4), ..size(0) }))
            }
            (Type::Bytes, Type::String) => {
                (read_cost(0), Some(Estimate { min: size(0).min / 4, ..size(0) }))
            }
            _ => (ONE, None),
        },
        Cost::Sets(times) => (size(0).times(size(1)).scaled(times, 1).plus(ONE), None),
        Cost::Selector => (size(1).map(selector), None),
        Cost::ContainsIp => (address_size.scaled(2, 10).plus(parse_cost(1)), None),
        Cost::ContainsCidr => (
            address_size
                .scaled(2, 10)
                .plus(address_size.scaled(1, 10))
                .plus(ONE)
                .plus(parse_cost(1)),
            None,
        ),
        Cost::Validate => (read_cost(1).scaled(MAX_FORMAT_PATTERN, 4), None),
        _ => (ONE, None),
    }
}

fn is_scalar(ty: &Type) -> bool {
    match ty {
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => {
            true
        }
        Type::Generic(Generic::Optional, parts) => is_scalar(&parts[0]),
        _ => false,
    }
}

/// The value of an integer literal.
fn int(expr: Option<&Expr>) -> Option<u64> {
    match expr?.as_literal()? {
        Value::Int(value) => Some(u64::try_from(*value).unwrap_or(0)),
        _ => None,
    }
}

/// The cost of comparing two values up to the end of the shorter one.
fn compared(one: Estimate, other: Estimate) -> Estimate {
    let max = one.max.min(other.max);
    Estimate { min: max.min(1), max }.scaled(1, 10)
}

/// A string's length after replacing each `old` with `new`.
fn replaced(text: Estimate, old: Estimate, new: Estimate) -> Estimate {
    // The number of replacements, and the unchanged length.
    let bound = |text: u64, old: u64, stays: bool| match old {
        0 => (text.saturating_add(1), text),
        _ if stays => (0, text),
        _ => (text.div_ceil(old), 0),
    };
    let (most, rest) = bound(text.max, old.min, new.max <= old.min);
    let (least, left) = bound(text.min, old.max, old.max <= new.min);
    Estimate { min: least, max: most }.times(new).plus(Estimate { min: left, max: rest })
}

/// For the functions that allocate lists: the cost factor as a fraction, and the result's size.
fn allocated(
    cost: Cost,
    overload: &Overload,
    call: &Call,
    first_arg_size: Estimate,
    second_arg_size: Estimate,
) -> ((u64, u64), Estimate) {
    match cost {
        Cost::Slice => {
            let start = int(call.args.get(1)).unwrap_or(0);
            let end = int(call.args.get(2)).unwrap_or(first_arg_size.max);
            ((1, 1), Estimate::exactly(end.saturating_sub(start)))
        }
        Cost::Flatten => {
            let depth = call.args.get(1).map_or(1, |depth| int(Some(depth)).unwrap_or(u64::MAX));
            ((depth, 1), first_arg_size)
        }
        Cost::Range => ((1, 1), Estimate::exactly(int(call.args.first()).unwrap_or(u64::MAX))),
        Cost::Sort(index) => {
            let size = if index == 0 { first_arg_size } else { second_arg_size };
            let is_text = matches!(
                overload.args[index].arguments().first(),
                Some(Type::String | Type::Bytes)
            );
            (if is_text { (21, 10) } else { (2, 1) }, size.times(size))
        }
        _ => ((1, 1), first_arg_size),
    }
}
