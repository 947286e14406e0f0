//! Type unification: assignability and the inference of type parameters.

use alloc::vec::Vec;

use crate::types::{Generic, Type};

/// The step limit of type inference. Types that are unresolved by then become `dyn`.
const MAX_STEPS: usize = 1_000_000;

/// The bindings of [`Type::Variable`]s.
#[derive(Default)]
pub(crate) struct Substitution {
    bound: Vec<Option<Type>>,
    /// The previous bindings, for backtracking.
    trail: Vec<(usize, Option<Type>)>,
    steps: usize,
}

impl Substitution {
    pub(crate) fn fresh(&mut self) -> Type {
        self.bound.push(None);
        Type::Variable(self.bound.len() - 1)
    }

    /// Whether `from` is assignable to `to`. On failure, no bindings are kept.
    pub(crate) fn assign(&mut self, to: &Type, from: &Type) -> bool {
        self.assign_all(core::slice::from_ref(to), core::slice::from_ref(from))
    }

    pub(crate) fn assign_all(&mut self, to: &[Type], from: &[Type]) -> bool {
        let mark = self.trail.len();
        let fits = self.fit_all(to, from);
        if !fits {
            for (variable, before) in self.trail.drain(mark..).rev() {
                self.bound[variable] = before;
            }
        }
        fits
    }

    fn fit_all(&mut self, to: &[Type], from: &[Type]) -> bool {
        to.len() == from.len() && to.iter().zip(from).all(|(to, from)| self.fit(to, from))
    }

    fn fit(&mut self, to: &Type, from: &Type) -> bool {
        if self.is_exhausted() {
            return true;
        }

        if let Type::Variable(variable) = from {
            if let Some(fits) = self.bind(to, *variable) {
                return fits;
            }
            // The binding would be recursive. Two variables may still bind the other way round.
            if !matches!(to, Type::Variable(_)) {
                return false;
            }
        }
        if let Type::Variable(variable) = to {
            return self.bind(from, *variable).unwrap_or(false);
        }

        match (to, from) {
            (Type::Dyn | Type::Error, _) | (_, Type::Dyn | Type::Error) => true,
            (Type::Null, other) | (other, Type::Null) => is_nullable(other),
            (Type::Generic(Generic::Type, _), Type::Generic(Generic::Type, _)) => true,
            (Type::Generic(a, to), Type::Generic(b, from)) => a == b && self.fit_all(to, from),
            _ => to == from,
        }
    }

    /// Binds a variable to a type, or checks the type against its binding. `None` if the type would
    /// be recursive.
    fn bind(&mut self, to: &Type, variable: usize) -> Option<bool> {
        if *to == Type::Variable(variable) {
            return Some(true);
        }
        let Some(bound) = self.bound[variable].clone() else {
            if self.refers(to, variable) {
                return None;
            }
            return Some(self.set(variable, to.clone()));
        };

        if *to == bound {
            return Some(true);
        }
        if !self.fit(to, &bound) {
            return Some(false);
        }

        // Widen the binding to the more general of the two types.
        let general = if is_as_general(to, &bound) { to.clone() } else { bound };
        if !self.refers(&general, variable) {
            self.set(variable, general);
        }
        Some(true)
    }

    fn set(&mut self, variable: usize, to: Type) -> bool {
        let before = self.bound[variable].replace(to);
        self.trail.push((variable, before));
        true
    }

    /// Whether a type contains the variable.
    fn refers(&mut self, within: &Type, variable: usize) -> bool {
        match within {
            _ if self.is_exhausted() => true,
            Type::Variable(other) if *other == variable => true,
            Type::Variable(other) => match self.bound[*other].clone() {
                Some(bound) => self.refers(&bound, variable),
                None => false,
            },
            Type::Generic(_, parts) => parts.iter().any(|part| self.refers(part, variable)),
            _ => false,
        }
    }

    /// Substitutes all bound variables in a type.
    pub(crate) fn resolve(&mut self, ty: &Type) -> Type {
        match ty {
            _ if self.is_exhausted() => Type::Dyn,
            Type::Variable(variable) => match self.bound[*variable].clone() {
                Some(bound) => self.resolve(&bound),
                None => ty.clone(),
            },
            Type::Generic(generic, parts) => {
                let parts: Vec<Type> = parts.iter().map(|part| self.resolve(part)).collect();
                Type::generic(*generic, parts)
            }
            _ => ty.clone(),
        }
    }

    /// The final type, with `dyn` for unbound variables.
    pub(crate) fn finalize(&mut self, ty: &Type) -> Type {
        settled(&self.resolve(ty))
    }

    fn is_exhausted(&mut self) -> bool {
        self.steps += 1;
        self.steps > MAX_STEPS
    }
}

fn settled(ty: &Type) -> Type {
    match ty {
        Type::Variable(_) => Type::Dyn,
        Type::Generic(generic, parts) => {
            Type::generic(*generic, parts.iter().map(settled).collect::<Vec<Type>>())
        }
        _ => ty.clone(),
    }
}

fn is_nullable(ty: &Type) -> bool {
    matches!(
        ty,
        Type::Null
            | Type::Object(_)
            | Type::Duration
            | Type::Timestamp
            | Type::Generic(Generic::Optional, _)
    )
}

fn is_as_general(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (Type::Dyn | Type::Variable(_), _) => true,
        (_, Type::Dyn | Type::Variable(_)) => false,
        (Type::Generic(Generic::Type, _), Type::Generic(Generic::Type, _)) => true,
        (Type::Generic(a, one), Type::Generic(b, other)) => {
            a == b
                && one.len() == other.len()
                && one.iter().zip(other.iter()).all(|(one, other)| is_as_general(one, other))
        }
        _ => one == other,
    }
}
