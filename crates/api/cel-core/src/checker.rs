//! The type checker, modelled on cel-go's: infers types, resolves names and selects overloads.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ast::{Call, Comprehension, Element, Entry, Expr, Node, Select, Struct};
use crate::environment::Environment;
use crate::functions::{self, Function, Overload, Run};
use crate::issue::Issue;
use crate::types::{Generic, Type, joined};
use crate::unify::Substitution;
use crate::value::Value;

/// Resolves the names in an expression, and returns the type of each node by id.
///
/// # Errors
/// All type errors.
pub(crate) fn check(
    environment: &Environment,
    offsets: &[usize],
    expr: &mut Expr,
) -> Result<Vec<Type>, Vec<Issue>> {
    let types = offsets.iter().map(|_| Type::Dyn).collect();
    let mut checker = Checker {
        environment,
        offsets,
        substitution: Substitution::default(),
        locals: Vec::new(),
        types,
        issues: Vec::new(),
    };
    checker.check(expr);

    let Checker { mut substitution, types, issues, .. } = checker;
    match issues.is_empty() {
        true => Ok(types.iter().map(|ty| substitution.finalize(ty)).collect()),
        false => Err(issues),
    }
}

struct Checker<'a> {
    environment: &'a Environment,
    offsets: &'a [usize],
    substitution: Substitution,
    /// The comprehension variables in scope, innermost last.
    locals: Vec<(Arc<str>, Type)>,
    types: Vec<Type>,
    issues: Vec<Issue>,
}

impl Checker<'_> {
    fn report(&mut self, id: usize, message: String) -> Type {
        self.issues.push(Issue::new(self.offsets[id], message));
        Type::Error
    }

    fn undeclared(&mut self, id: usize, name: &str) -> Type {
        self.report(id, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn mismatch(&mut self, id: usize, expected: &Type, found: &Type) -> Type {
        self.report(id, format!("expected type '{expected}' but found '{found}'"))
    }

    fn check(&mut self, expr: &mut Expr) -> Type {
        let id = expr.id;
        let ty = match &mut expr.node {
            Node::Literal(value) => value.type_of(),
            Node::Ident(_) | Node::Select(_) => self.check_name_or_field(expr),
            Node::Call(call) => self.check_call(id, call),
            Node::List(elements) => self.check_list(elements),
            Node::Map(entries) => self.check_map(entries),
            Node::Struct(literal) => self.check_object(id, literal),
            Node::Comprehension(comprehension) => self.check_comprehension(comprehension),
        };

        self.types[id] = ty.clone();
        ty
    }

    /// Resolves a name to its type. Also returns the name without a leading dot.
    fn lookup(&self, name: &str) -> Option<(Arc<str>, Type)> {
        let name = name.strip_prefix('.').unwrap_or(name);
        let local = self.locals.iter().rev().find(|(local, _)| **local == *name);
        let declared = || Some((name.into(), self.environment.variables.get(name)?.clone()));
        let named = || {
            let is_declared = self.environment.has_object(name);
            let ty = Type::named(name).or_else(|| is_declared.then(|| Type::object(name)))?;
            Some((name.into(), Type::type_of(ty)))
        };
        local.cloned().or_else(declared).or_else(named)
    }

    /// `a.b` may be a qualified name, or a field of `a`.
    fn check_name_or_field(&mut self, expr: &mut Expr) -> Type {
        let resolved = qualified_name_of(expr).and_then(|name| self.lookup(&name));
        if let Some((name, ty)) = resolved {
            let is_local = self.locals.iter().any(|(local, _)| *local == name);
            let is_type = !is_local && !self.environment.variables.contains_key(&*name);
            expr.node = match &ty {
                Type::Generic(Generic::Type, arguments) if is_type => {
                    Node::Literal(Value::Type(arguments[0].clone()))
                }
                _ => Node::Ident(name),
            };
            return ty;
        }

        match &mut expr.node {
            Node::Select(select) => {
                let Select { operand, field, test_only } = &mut **select;
                let is_optional = false;
                let field_type = self.check_field(expr.id, operand, field, is_optional);
                if *test_only { Type::Bool } else { field_type }
            }
            _ => {
                let name = expr.as_ident().map(|name| (**name).to_owned()).unwrap_or_default();
                self.undeclared(expr.id, &name)
            }
        }
    }

    fn check_field(
        &mut self,
        id: usize,
        operand: &mut Expr,
        field: &mut Arc<str>,
        is_optional_select: bool,
    ) -> Type {
        let operand = self.check(operand);
        let operand = self.substitution.resolve(&operand);
        let yields_optional = is_optional_select || operand.as_optional().is_some();

        let field_type = match operand.as_optional().unwrap_or(&operand) {
            Type::Generic(Generic::Map, parts) => parts[1].clone(),
            Type::Object(name) => self.declared_field(id, name, field),
            variable @ Type::Variable(_) => {
                self.substitution.assign(&Type::Dyn, variable);
                Type::Dyn
            }
            Type::Dyn | Type::Error => Type::Dyn,
            other => {
                self.report(id, format!("type '{other}' does not support field selection"));
                Type::Dyn
            }
        };

        let field_type = self.substitution.resolve(&field_type);
        if yields_optional { Type::optional(field_type) } else { field_type }
    }

    /// Resolves a field. Reserved words are escaped in declarations but may be written plainly, so
    /// the field is renamed to its declared name.
    fn declared_field(&mut self, id: usize, object: &str, field: &mut Arc<str>) -> Type {
        for name in [field.clone(), format!("__{field}__").into()] {
            if let Some(ty) = self.environment.field(object, &name) {
                *field = name;
                return ty;
            }
        }
        self.report(id, format!("undefined field '{field}'"))
    }

    fn check_call(&mut self, id: usize, call: &mut Call) -> Type {
        if &*call.name == "_?._" {
            return self.check_optional_select(id, call);
        }

        // `a.b.c()` may be the function `a.b.c`.
        if call.member
            && let Some(prefix) = qualified_name_of(&call.args[0])
            && let Some(function) = self.environment.function(&format!("{prefix}.{}", call.name))
        {
            call.args.remove(0);
            (call.name, call.member) = (function.name.into(), false);
        }

        let args: Vec<Type> = call.args.iter_mut().map(|arg| self.check(arg)).collect();
        let name = call.name.strip_prefix('.').unwrap_or(&call.name);
        let Some(function) = self.environment.function(name) else {
            let name = call.name.clone();
            return self.undeclared(id, &name);
        };

        call.function = Some(function);
        self.resolve_overloads(id, call, function, args)
    }

    /// `a.?b`, whose second argument is the field's name as a literal.
    fn check_optional_select(&mut self, id: usize, call: &mut Call) -> Type {
        call.function = functions::find(&call.name);
        call.overloads = call.function.iter().flat_map(|function| &function.overloads).collect();

        let name = call.args[1].as_literal().and_then(Value::as_str).unwrap_or_default();
        let mut name: Arc<str> = name.into();
        self.check(&mut call.args[1]);

        let field_type = self.check_field(id, &mut call.args[0], &mut name, true);
        call.args[1].node = Node::Literal(Value::String(name));
        field_type
    }

    fn resolve_overloads(
        &mut self,
        id: usize,
        call: &mut Call,
        function: &'static Function,
        mut args: Vec<Type>,
    ) -> Type {
        if let Run::Logic(_) = function.run {
            call.overloads = function.overloads.iter().collect();
            for (arg, ty) in call.args.iter().zip(&args) {
                if !self.substitution.assign(ty, &Type::Bool) {
                    let ty = self.substitution.resolve(ty);
                    self.mismatch(arg.id, &Type::Bool, &ty);
                }
            }
            return Type::Bool;
        }

        let mut common_type: Option<Type> = None;
        for overload in function.overloads.iter().filter(|o| o.member == call.member) {
            let Some(result_type) = self.match_overload(overload, &args) else { continue };
            call.overloads.push(overload);
            common_type = Some(match common_type {
                None => result_type,
                Some(previous) if previous.is_dyn() || previous == result_type => previous,
                // The matching overloads disagree.
                Some(_) => Type::Dyn,
            });
        }
        common_type.unwrap_or_else(|| self.report_no_overload(id, call, function.name, &mut args))
    }

    fn report_no_overload(
        &mut self,
        id: usize,
        call: &Call,
        name: &str,
        args: &mut [Type],
    ) -> Type {
        for arg in args.iter_mut() {
            *arg = self.substitution.finalize(arg);
        }

        let signature = if call.member {
            format!("{}.({})", args[0], joined(&args[1..]))
        } else {
            format!("({})", joined(args))
        };
        self.report(id, format!("found no matching overload for '{name}' applied to '{signature}'"))
    }

    /// A call's result type, if the overload matches.
    fn match_overload(&mut self, overload: &Overload, args: &[Type]) -> Option<Type> {
        let mut fresh: BTreeMap<char, Type> = BTreeMap::new();
        let known = &mut self.substitution;
        let mut open = |ty: &Type| {
            ty.instantiate(&mut |name| fresh.entry(name).or_insert_with(|| known.fresh()).clone())
        };
        let wanted: Vec<Type> = overload.args.iter().map(&mut open).collect();
        let result = open(&overload.result);
        self.substitution.assign_all(args, &wanted).then(|| self.substitution.resolve(&result))
    }

    /// The inner type of an optional element in a list or map literal.
    fn unwrapped(&mut self, expr: &Expr, ty: Type) -> Type {
        match ty.as_optional() {
            Some(inner) => inner.clone(),
            None if ty.is_dyn() => ty,
            None => self.mismatch(expr.id, &Type::optional(ty.clone()), &ty),
        }
    }

    /// The common type of both, or `dyn` if there is none.
    fn join(&mut self, before: Option<Type>, next: Type) -> Option<Type> {
        Some(match before {
            None => next,
            Some(before) => match self.substitution.assign(&before, &next) {
                true if next.is_dyn() => next,
                true => before,
                false => Type::Dyn,
            },
        })
    }

    fn check_list(&mut self, elements: &mut [Element]) -> Type {
        let mut joined = None;
        for element in elements {
            let mut ty = self.check(&mut element.value);
            if element.optional {
                ty = self.unwrapped(&element.value, ty);
            }
            joined = self.join(joined, ty);
        }
        Type::list(joined.unwrap_or_else(|| self.substitution.fresh()))
    }

    fn check_map(&mut self, entries: &mut [Entry]) -> Type {
        let mut keys = None;
        let mut values = None;
        for entry in entries {
            let key = self.check(&mut entry.key);
            keys = self.join(keys, key);

            let mut value = self.check(&mut entry.value);
            if entry.optional {
                value = self.unwrapped(&entry.value, value);
            }
            values = self.join(values, value);
        }

        let key = keys.unwrap_or_else(|| self.substitution.fresh());
        Type::map(key, values.unwrap_or_else(|| self.substitution.fresh()))
    }

    fn check_object(&mut self, id: usize, literal: &mut Struct) -> Type {
        let name: Arc<str> = literal.name.strip_prefix('.').unwrap_or(&literal.name).into();
        if !self.environment.has_object(&name) {
            return self.undeclared(id, &name);
        }

        for field in &mut literal.fields {
            let field_name = field.key.as_literal().and_then(Value::as_str).unwrap_or_default();
            let wanted = self.declared_field(field.key.id, &name, &mut field_name.into());
            let mut given = self.check(&mut field.value);
            if field.optional {
                given = self.unwrapped(&field.value, given);
            }

            if !self.substitution.assign(&wanted, &given) {
                let field_name = field.key.as_literal().and_then(Value::as_str).unwrap_or_default();
                let message = format!(
                    "expected type of field '{field_name}' is '{wanted}' but provided type is \
                     '{given}'"
                );
                self.report(field.key.id, message);
            }
        }

        literal.name = name.clone();
        Type::Object(name)
    }

    fn check_comprehension(&mut self, loop_: &mut Comprehension) -> Type {
        let range = self.check(&mut loop_.range);
        let accumulator = self.check(&mut loop_.accu_init);
        let range = self.substitution.resolve(&range);

        let (first_variable, second_variable) = self.iteration_types(loop_, &range);

        let outer_locals = self.locals.len();
        self.locals.push((loop_.accu_var.clone(), accumulator.clone()));
        self.locals.push((loop_.iter_var.clone(), first_variable));
        self.locals.extend(loop_.iter_var2.clone().map(|name| (name, second_variable)));

        self.check_assignable(&mut loop_.condition, &Type::Bool);
        self.check_assignable(&mut loop_.step, &accumulator);

        // The result sees the accumulator, but not the iteration variables.
        self.locals.truncate(outer_locals + 1);
        let result = self.check(&mut loop_.result);
        self.locals.truncate(outer_locals);
        self.substitution.resolve(&result)
    }

    /// The types of a comprehension's first and second variable.
    fn iteration_types(&mut self, loop_: &Comprehension, range: &Type) -> (Type, Type) {
        match range {
            // With two variables, the first is the index.
            Type::Generic(Generic::List, parts) if loop_.iter_var2.is_some() => {
                (Type::Int, parts[0].clone())
            }
            Type::Generic(Generic::List, parts) => (parts[0].clone(), Type::Dyn),
            Type::Generic(Generic::Map, parts) => (parts[0].clone(), parts[1].clone()),
            Type::Dyn | Type::Error | Type::Variable(_) => {
                self.substitution.assign(&Type::Dyn, range);
                (Type::Dyn, Type::Dyn)
            }
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be \
                     list, map, or dynamic)"
                );
                (self.report(loop_.range.id, message), Type::Error)
            }
        }
    }

    fn check_assignable(&mut self, expr: &mut Expr, expected: &Type) {
        let actual = self.check(expr);
        if !self.substitution.assign(expected, &actual) {
            let expected = self.substitution.resolve(expected);
            let actual = self.substitution.resolve(&actual);
            self.mismatch(expr.id, &expected, &actual);
        }
    }
}

/// The qualified name `a.b.c`, if the expression is only that.
fn qualified_name_of(expr: &Expr) -> Option<String> {
    match &expr.node {
        Node::Ident(name) => Some((**name).to_owned()),
        Node::Select(select) if !select.test_only => {
            Some(format!("{}.{}", qualified_name_of(&select.operand)?, select.field))
        }
        _ => None,
    }
}
