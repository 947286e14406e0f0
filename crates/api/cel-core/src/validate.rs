//! Validation of literals after type checking (cel-go's `ASTValidators`).

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::ast::{Call, Expr, Node};
use crate::functions::{Run, check_format};
use crate::issue::Issue;
use crate::regexp::go_regex;
use crate::types::Type;
use crate::value::Value;

/// Returns all errors in an expression's literals.
pub(crate) fn validate(expr: &Expr, types: &[Type], offsets: &[usize]) -> Vec<Issue> {
    let mut validator = Validator { types, offsets, issues: Vec::new() };
    validator.visit(expr, false);
    validator.issues
}

struct Validator<'a> {
    types: &'a [Type],
    offsets: &'a [usize],
    issues: Vec<Issue>,
}

impl Validator<'_> {
    fn report(&mut self, expr: &Expr, message: String) {
        self.issues.push(Issue::new(self.offsets[expr.id], message));
    }

    /// Validates a subtree. Lists in the arguments of `format` may mix types.
    fn visit(&mut self, expr: &Expr, is_within_format: bool) {
        let mut is_format = is_within_format;
        match &expr.node {
            Node::Call(call) => {
                self.check_arguments(expr, call);
                is_format |= &*call.name == "format";
            }
            Node::List(elements) if !is_within_format => {
                self.check_same_type(
                    elements.iter().map(|element| (&element.value, element.optional)),
                );
            }
            Node::Map(entries) if !is_within_format => {
                self.check_same_type(entries.iter().map(|entry| (&entry.key, false)));
                self.check_same_type(entries.iter().map(|entry| (&entry.value, entry.optional)));
            }
            _ => {}
        }

        expr.children().into_iter().for_each(|child| self.visit(child, is_format));
    }

    /// Reports the first element whose type differs from the first element's.
    fn check_same_type<'e>(&mut self, exprs: impl Iterator<Item = (&'e Expr, bool)>) {
        let types = self.types;
        let mut typed = exprs.map(|(expr, is_optional)| {
            let ty = &types[expr.id];
            (expr, if is_optional { ty.as_optional().unwrap_or(ty) } else { ty })
        });
        let Some((_, first)) = typed.next() else { return };
        if let Some((expr, other)) = typed.find(|(_, ty)| *ty != first) {
            self.report(expr, format!("expected type '{first}' but found '{other}'"));
        }
    }

    fn check_arguments(&mut self, expr: &Expr, call: &Call) {
        // In a member call, the receiver precedes the first argument.
        let argument = call.args.get(usize::from(call.member));
        let literal = argument.and_then(Expr::as_literal);

        let is_invalid = match (&*call.name, call.function.map(|function| function.run), literal) {
            ("duration" | "timestamp", Some(Run::Plain(run)), Some(value)) => {
                run(core::slice::from_ref(value)).is_err()
            }
            ("matches", _, Some(Value::String(pattern))) => go_regex(pattern).is_err(),
            _ => false,
        };
        if is_invalid && let Some(argument) = argument {
            self.report(argument, format!("invalid {} argument", call.name));
        }

        if let ("format", Some(argument)) = (&*call.name, argument) {
            self.format(expr, &call.args[0], argument);
        }
    }

    fn format(&mut self, call: &Expr, text: &Expr, args: &Expr) {
        let (Some(Value::String(text)), Node::List(elements)) = (text.as_literal(), &args.node)
        else {
            return;
        };
        let types: Vec<&Type> = elements.iter().map(|arg| &self.types[arg.value.id]).collect();
        if let Err((at, message)) = check_format(text, &types) {
            self.report(at.map_or(call, |at| &elements[at].value), message);
        }
    }
}
