//! Evaluates a parsed template against a document.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::cmp::Ordering;
use core::ops::Range;

use knarr_json_core::Value;

use crate::parse::{Comparison, End, Slice, Step};
use crate::{BYTES_PER_VALUE, Error, JsonPath, MAX_DEPTH, MissingKeys, go_format};

static NULL: Value = Value::Null;

type Values<'v> = Vec<&'v Value>;

pub(crate) fn find<'v>(path: &'v JsonPath, document: &'v Value) -> Result<Vec<Values<'v>>, Error> {
    let mut evaluator = Evaluator { path, budget: path.limit, results: Vec::new() };
    evaluator.run(0, document, 0)?;
    Ok(evaluator.results)
}

fn failure(message: impl Into<String>) -> Error {
    Error::Evaluation(message.into())
}

fn has_identifier(action: &[Step], word: &str) -> bool {
    action.iter().any(|step| matches!(step, Step::Identifier(name) if name == word))
}

struct Evaluator<'v> {
    path: &'v JsonPath,
    /// How many more steps and values the limit allows.
    budget: usize,
    results: Vec<Values<'v>>,
}

impl<'v> Evaluator<'v> {
    /// Runs the actions from `at` to the `end` of the current range, and returns the position of
    /// the last `end` passed. If a range has no `end`, its body runs one extra time.
    fn run(
        &mut self,
        mut at: usize,
        current: &'v Value,
        depth: usize,
    ) -> Result<Option<usize>, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::TooDeep);
        }

        let path = self.path;
        let mut last_end = None;
        while let Some(action) = path.actions.get(at) {
            let is_inside_range = depth > 0;
            if is_inside_range && has_identifier(action, "end") {
                return Ok(Some(at));
            }

            let values = self.steps(action, vec![current])?;
            if !has_identifier(action, "range") {
                self.results.push(values);
            } else if let Some(end) = self.range(at + 1, &values, depth + 1)? {
                // The range has run its body, so continue after it.
                at = end;
                last_end = Some(end);
            }
            at += 1;
        }

        Ok(last_end)
    }

    fn range(
        &mut self,
        body: usize,
        values: &[&'v Value],
        depth: usize,
    ) -> Result<Option<usize>, Error> {
        let mut end = None;
        if values.is_empty() {
            // The body still runs, so its errors count, but its output does not.
            let length = self.results.len();
            end = self.run(body, &NULL, depth)?;
            self.results.truncate(length);
        }

        for &value in values {
            end = self.run(body, value, depth)?;
        }
        Ok(end)
    }

    fn spend(&mut self, amount: usize) -> Result<(), Error> {
        self.budget = self.budget.checked_sub(amount).ok_or(Error::TooManyValues)?;
        Ok(())
    }

    fn steps(&mut self, steps: &'v [Step], mut values: Values<'v>) -> Result<Values<'v>, Error> {
        self.spend(1)?;
        for step in steps {
            self.spend(1 + values.len())?;
            values = self.step(step, values)?;
        }
        Ok(values)
    }

    fn step(&mut self, step: &'v Step, input: Values<'v>) -> Result<Values<'v>, Error> {
        match step {
            Step::Text(text) => Ok(vec![text]),
            Step::Constant(constant) => Ok(vec![constant; input.len()]),
            Step::Identifier(name) => match name.as_str() {
                "range" => Ok(input),
                "end" => Err(failure("not in range, nothing to end")),
                _ => Err(failure(format!("unrecognized identifier {name}"))),
            },
            Step::Field(name) => self.field(name, &input),
            Step::Slice(slice) => self.slice(*slice, &input),
            Step::Exists(path) => self.filter(&input, |this, element| this.exists(path, element)),
            Step::Compare(comparison) => {
                self.filter(&input, |this, element| this.evaluate_comparison(comparison, element))
            }
            Step::Union(members) => {
                let mut out = Vec::new();
                for member in members {
                    out.extend(self.steps(member, input.clone())?);
                }
                Ok(out)
            }
            Step::Wildcard => {
                let mut out = Vec::new();
                for value in input {
                    out.extend(self.children(value)?);
                }
                Ok(out)
            }
            Step::Descent => {
                let mut out = Vec::new();
                for value in input {
                    self.descend(value, &mut out)?;
                }
                Ok(out)
            }
        }
    }

    fn field(&self, name: &str, input: &[&'v Value]) -> Result<Values<'v>, Error> {
        let found: Values<'v> = input.iter().copied().filter_map(|value| value.get(name)).collect();
        if found.is_empty() && !input.is_empty() && self.path.missing_keys == MissingKeys::Error {
            return Err(Error::NotFound(name.to_owned()));
        }
        Ok(found)
    }

    fn children(&mut self, value: &'v Value) -> Result<Values<'v>, Error> {
        let path = self.path;
        let children: Values<'v> = match value {
            Value::Array(elements) => elements.iter().collect(),
            Value::Object(members) => members.values().collect(),
            Value::String(text) => {
                text.bytes().filter_map(|byte| path.bytes.get(usize::from(byte))).collect()
            }
            _ => Vec::new(),
        };
        self.spend(children.len())?;
        Ok(children)
    }

    /// Adds a value and its descendants, but only non-empty collections and strings.
    fn descend(&mut self, value: &'v Value, out: &mut Values<'v>) -> Result<(), Error> {
        if let Value::String(text) = value {
            out.extend((!text.is_empty()).then_some(value));
            return Ok(());
        }
        let children = self.children(value)?;
        out.extend((!children.is_empty()).then_some(value));
        children.into_iter().try_for_each(|child| self.descend(child, out))
    }

    fn slice(&mut self, slice: Slice, input: &[&'v Value]) -> Result<Values<'v>, Error> {
        let mut out = Vec::new();
        for value in input.iter().copied().filter(|value| !value.is_null()) {
            let Value::Array(elements) = value else {
                let type_name = go_format::type_name(value);
                return Err(failure(format!("{type_name} is not array or slice")));
            };

            let range = bounds(slice, elements.len())?;
            if range.is_empty() {
                // client-go skips the remaining arrays too.
                break;
            }

            let step = usize::try_from(slice.step).ok().filter(|step| *step > 0);
            let step = step.ok_or_else(|| failure("step must be > 0"))?;

            self.spend(range.len())?;
            out.extend(elements[range].iter().step_by(step));
        }
        Ok(out)
    }

    fn filter(
        &mut self,
        input: &[&'v Value],
        mut accepts: impl FnMut(&mut Self, &'v Value) -> Result<bool, Error>,
    ) -> Result<Values<'v>, Error> {
        let mut out = Vec::new();
        for &value in input {
            let Value::Array(elements) = value else {
                let shown = go_format::display(value);
                let message = format!("{shown} is not array or slice and cannot be filtered");
                return Err(failure(message));
            };

            for element in elements {
                if accepts(self, element)? {
                    out.push(element);
                }
            }
        }
        Ok(out)
    }

    fn exists(&mut self, path: &'v [Step], element: &'v Value) -> Result<bool, Error> {
        match self.steps(path, vec![element]) {
            Ok(found) => Ok(!found.is_empty()),
            Err(Error::NotFound(_)) => Ok(false),
            // client-go ignores the error, and takes the failed step's input as its result.
            Err(Error::Evaluation(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn evaluate_comparison(
        &mut self,
        comparison: &'v Comparison,
        element: &'v Value,
    ) -> Result<bool, Error> {
        let Some(left) = self.operand(&comparison.left, element)? else { return Ok(false) };
        let Some(right) = self.operand(&comparison.right, element)? else { return Ok(false) };
        self.spend(left.as_str().map_or(0, str::len) / BYTES_PER_VALUE)?;

        let operator = comparison.operator.as_str();
        let accepts: fn(Ordering) -> bool = match operator {
            "==" => Ordering::is_eq,
            "!=" => Ordering::is_ne,
            "<" => Ordering::is_lt,
            "<=" => Ordering::is_le,
            ">" => Ordering::is_gt,
            ">=" => Ordering::is_ge,
            _ => return Err(failure(format!("unrecognized filter operator {operator}"))),
        };
        compare(left, right, operator).map(accepts)
    }

    fn operand(
        &mut self,
        path: &'v [Step],
        element: &'v Value,
    ) -> Result<Option<&'v Value>, Error> {
        let found = self.steps(path, vec![element])?;
        if found.len() > 1 {
            return Err(failure("can only compare one element at a time"));
        }
        Ok(found.first().copied())
    }
}

/// The positions that a slice covers. An empty range is valid wherever it is.
fn bounds(slice: Slice, length: usize) -> Result<Range<usize>, Error> {
    let length = length as i128;
    let absolute = |index: i64| i128::from(index) + if index < 0 { length } else { 0 };
    let start = absolute(slice.start);
    let end = match slice.end {
        End::Open => length,
        End::At(index) => absolute(index),
        End::AfterStart => start + 1,
    };

    let out_of_bounds =
        |index: i128| format!("array index out of bounds: index {index}, length {length}");
    if start == end {
        Ok(0..0)
    } else if !(0..length).contains(&start) {
        Err(failure(out_of_bounds(start)))
    } else if !(0..=length).contains(&end) {
        Err(failure(out_of_bounds(end - 1)))
    } else if start > end {
        Err(failure(format!("starting index {start} is greater than ending index {end}")))
    } else {
        Ok(start as usize..end as usize)
    }
}

/// Only scalars of one type compare. Integers and floats are two types, and booleans are unordered.
fn compare(left: &Value, right: &Value, operator: &str) -> Result<Ordering, Error> {
    let invalid = || failure("invalid type for comparison");
    let is_scalar = |value: &Value| value.is_boolean() || value.is_number() || value.is_string();

    if !is_scalar(left) || !is_scalar(right) {
        return Err(invalid());
    }
    if go_format::type_name(left) != go_format::type_name(right) {
        return Err(failure("incompatible types for comparison"));
    }

    match (left, right) {
        (Value::String(left), Value::String(right)) => Ok(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) if matches!(operator, "==" | "!=") => {
            Ok(left.cmp(right))
        }
        (Value::Bool(_), _) => Err(invalid()),
        _ if left.is_i64() => Ok(left.as_i64().cmp(&right.as_i64())),
        _ => left.as_f64().partial_cmp(&right.as_f64()).ok_or_else(invalid),
    }
}
