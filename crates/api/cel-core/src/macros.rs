//! CEL macro expansion: rewrites macro calls into comprehensions and other expressions.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ast::{Comprehension, Expr, Node};
use crate::builder::{Builder, Macros};
use crate::issue::Issue;

/// The accumulator of macro comprehensions. No expression can name it.
pub(crate) const ACCUMULATOR: &str = "@result";
const OLD_ACCUMULATOR: &str = "__result__";

type Expanded = Result<Expr, Issue>;

/// Expands a call if it is a macro.
///
/// # Errors
/// The macro's arguments are invalid.
pub(crate) fn expand(
    build: &mut Builder,
    offset: usize,
    name: &str,
    target: Option<Expr>,
    args: Vec<Expr>,
) -> Expanded {
    build.at(offset);
    let Some(target) = target else {
        return match (name, args.len()) {
            ("has", 1) => has(build, args),
            _ => Ok(build.call(name, args)),
        };
    };

    match (name, args.len()) {
        ("all" | "exists" | "exists_one" | "existsOne", 2 | 3) => {
            quantifier(build, name, target, args)
        }
        ("map", 2 | 3) | ("transformList", 3 | 4) => transform_list(build, name, target, args),
        ("filter", 2) => filter(build, target, args),
        ("transformMap" | "transformMapEntry", 3 | 4) => transform_map(build, name, target, args),
        ("optMap" | "optFlatMap", 2) => optional_map(build, name, target, args),
        ("sortBy", 2) => sort_by(build, target, args),
        ("bind", 3) if build.macros == Macros::WithBind && is_cel(&target) => bind(build, args),
        _ => {
            let args: Vec<Expr> = [target].into_iter().chain(args).collect();
            Ok(build.member_call(name, args))
        }
    }
}

fn is_cel(target: &Expr) -> bool {
    target.as_ident().is_some_and(|name| **name == *"cel")
}

fn bind(build: &mut Builder, mut args: Vec<Expr>) -> Expanded {
    let result = args.remove(2);
    let value = args.remove(1);
    let Some(name) = args[0].as_ident().cloned() else {
        let message = "cel.bind() variable names must be simple identifiers";
        return Err(Issue::new(build.offset_of(&args[0]), message));
    };
    Ok(build.bind(&name, value, result))
}

fn has(build: &mut Builder, mut args: Vec<Expr>) -> Expanded {
    let mut arg = args.remove(0);
    match &mut arg.node {
        Node::Select(select) => {
            select.test_only = true;
            Ok(arg)
        }
        _ => Err(Issue::new(build.offset_of(&arg), "invalid argument to has() macro")),
    }
}

/// A comprehension's iteration variables.
struct Variables {
    first: Arc<str>,
    second: Option<Arc<str>>,
}

impl Variables {
    /// Removes `count` variable names from the start of the arguments.
    fn split_from(
        build: &Builder,
        args: &mut Vec<Expr>,
        count: usize,
        not_a_name: &str,
    ) -> Result<Self, Issue> {
        let mut names: Vec<Arc<str>> = Vec::new();
        for arg in args.drain(..count) {
            let issue = |message: String| Issue::new(build.offset_of(&arg), message);
            let name = arg.as_ident().ok_or_else(|| issue(not_a_name.to_owned()))?;
            if names.contains(name) {
                return Err(issue(format!("duplicate variable name: {name}")));
            }
            if [ACCUMULATOR, OLD_ACCUMULATOR].contains(&&**name) {
                let message = "iteration variable overwrites accumulator variable";
                return Err(issue(message.to_owned()));
            }
            names.push(name.clone());
        }

        let second = (names.len() > 1).then(|| names.remove(1));
        Ok(Self { first: names.remove(0), second })
    }

    /// Builds a comprehension over `range` whose accumulator starts as `init`.
    fn fold(
        self,
        build: &mut Builder,
        range: Expr,
        init: Expr,
        [condition, step, result]: [Expr; 3],
    ) -> Expr {
        let Self { first: iter_var, second: iter_var2 } = self;
        let accu_var = ACCUMULATOR.into();
        build.comprehension(Comprehension {
            range,
            iter_var,
            iter_var2,
            accu_var,
            accu_init: init,
            condition,
            step,
            result,
        })
    }
}

const SIMPLE_NAME: &str = "argument must be a simple name";

fn quantifier(build: &mut Builder, name: &str, range: Expr, mut args: Vec<Expr>) -> Expanded {
    let variable_count = args.len() - 1;
    let variables = Variables::split_from(build, &mut args, variable_count, SIMPLE_NAME)?;
    let predicate = args.remove(0);

    let accumulator = build.ident(ACCUMULATOR);
    let (init, steps) = match name {
        "all" => {
            let condition = build.call("@not_strictly_false", [accumulator]);
            let accumulator = build.ident(ACCUMULATOR);
            let step = build.call("_&&_", [accumulator, predicate]);
            (build.literal(true), [condition, step, build.ident(ACCUMULATOR)])
        }
        "exists" => {
            let not = build.call("!_", [accumulator]);
            let condition = build.call("@not_strictly_false", [not]);
            let accumulator = build.ident(ACCUMULATOR);
            let step = build.call("_||_", [accumulator, predicate]);
            (build.literal(false), [condition, step, build.ident(ACCUMULATOR)])
        }
        _ => {
            // `exists_one` counts the matches.
            let one = build.literal(1_i64);
            let incremented = build.call("_+_", [accumulator, one]);
            let unchanged = build.ident(ACCUMULATOR);
            let step = build.call("_?_:_", [predicate, incremented, unchanged]);

            let match_count = build.ident(ACCUMULATOR);
            let one = build.literal(1_i64);
            let result = build.call("_==_", [match_count, one]);
            (build.literal(0_i64), [build.literal(true), step, result])
        }
    };

    Ok(variables.fold(build, range, init, steps))
}

/// Applies a comprehension's step only where `filter` holds.
fn filtered(build: &mut Builder, filter: Option<Expr>, step: Expr) -> Expr {
    match filter {
        None => step,
        Some(filter) => {
            let same = build.ident(ACCUMULATOR);
            build.call("_?_:_", [filter, step, same])
        }
    }
}

fn appended(build: &mut Builder, value: Expr) -> Expr {
    let list = build.ident(ACCUMULATOR);
    let value = build.list([value]);
    build.call("_+_", [list, value])
}

/// `map` with one variable, or `transformList` with two. A filter may precede the transform.
fn transform_list(build: &mut Builder, name: &str, range: Expr, mut args: Vec<Expr>) -> Expanded {
    let (count, wrong) = match name {
        "map" => (1, "argument is not an identifier"),
        _ => (2, SIMPLE_NAME),
    };
    let variables = Variables::split_from(build, &mut args, count, wrong)?;
    let transform = args.pop().expect("a macro has its number of arguments");
    let step = appended(build, transform);
    let step = filtered(build, args.pop(), step);
    let steps = [build.literal(true), step, build.ident(ACCUMULATOR)];
    let init = build.list([]);
    Ok(variables.fold(build, range, init, steps))
}

fn filter(build: &mut Builder, range: Expr, mut args: Vec<Expr>) -> Expanded {
    let element = args[0].clone();
    let variables = Variables::split_from(build, &mut args, 1, "argument is not an identifier")?;
    let step = appended(build, element);
    let step = filtered(build, args.pop(), step);
    let steps = [build.literal(true), step, build.ident(ACCUMULATOR)];
    let init = build.list([]);
    Ok(variables.fold(build, range, init, steps))
}

fn transform_map(build: &mut Builder, name: &str, range: Expr, mut args: Vec<Expr>) -> Expanded {
    let variables = Variables::split_from(build, &mut args, 2, SIMPLE_NAME)?;
    let transform = args.pop().expect("a macro has its number of arguments");
    let map = build.ident(ACCUMULATOR);
    let inserted = match name {
        "transformMap" => Vec::from([map, build.ident(&variables.first), transform]),
        _ => Vec::from([map, transform]),
    };
    let step = build.call("cel.@mapInsert", inserted);
    let step = filtered(build, args.pop(), step);
    let steps = [build.literal(true), step, build.ident(ACCUMULATOR)];
    let init = build.node(Node::Map(Vec::new()));
    Ok(variables.fold(build, range, init, steps))
}

fn optional_map(build: &mut Builder, name: &str, target: Expr, mut args: Vec<Expr>) -> Expanded {
    let message = format!("{name}() variable name must be a simple identifier");
    let Some(variable) = args[0].as_ident().cloned() else {
        return Err(Issue::new(build.offset_of(&args[0]), message));
    };

    let target_copy = build.copy(&target);
    let has_value = build.member_call("hasValue", [target]);
    let value = build.member_call("value", [target_copy]);
    let mut bound = build.bind(&variable, value, args.remove(1));
    if name == "optMap" {
        bound = build.call("optional.of", [bound]);
    }

    let none = build.call("optional.none", []);
    Ok(build.call("_?_:_", [has_value, bound, none]))
}

fn sort_by(build: &mut Builder, target: Expr, args: Vec<Expr>) -> Expanded {
    let is_list = !matches!(target.node, Node::Literal(_) | Node::Map(_) | Node::Struct(_));
    if !is_list {
        let message = "sortBy can only be applied to a list, identifier, comprehension, call or \
                       select expression";
        return Err(Issue::new(build.offset_of(&target), message));
    }
    let input: Arc<str> = "@__sortBy_input__".into();
    let range = build.ident(&input);
    let keys = transform_list(build, "map", range, args)?;
    let list = build.ident(&input);
    let sorted = build.member_call("@sortByAssociatedKeys", [list, keys]);
    Ok(build.bind(&input, target, sorted))
}
