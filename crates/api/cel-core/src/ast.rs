//! The abstract syntax tree. Macros are already expanded; type checking resolves names.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::functions::{Function, Overload};
use crate::value::Value;

#[derive(Clone, Debug)]
pub(crate) struct Expr {
    /// The expression's index in the tables of source offsets and types.
    pub(crate) id: usize,
    /// The depth of this expression's tree.
    pub(crate) depth: u32,
    /// An upper bound on the containers that it nests around the values of its variables.
    pub(crate) value_depth: u32,
    pub(crate) node: Node,
}

#[derive(Clone, Debug)]
pub(crate) enum Node {
    Literal(Value),
    Ident(Arc<str>),
    Select(Box<Select>),
    Call(Box<Call>),
    List(Vec<Element>),
    Map(Vec<Entry>),
    Struct(Box<Struct>),
    Comprehension(Box<Comprehension>),
}

#[derive(Clone, Debug)]
pub(crate) struct Select {
    pub(crate) operand: Expr,
    pub(crate) field: Arc<str>,
    /// `has(operand.field)`
    pub(crate) test_only: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) name: Arc<str>,
    /// Whether the first argument is the receiver.
    pub(crate) member: bool,
    pub(crate) args: Vec<Expr>,
    /// Set by the type checker.
    pub(crate) function: Option<&'static Function>,
    /// The matching overloads.
    pub(crate) overloads: Vec<&'static Overload>,
}

#[derive(Clone, Debug)]
pub(crate) struct Element {
    pub(crate) value: Expr,
    pub(crate) optional: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Expr,
    pub(crate) value: Expr,
    pub(crate) optional: bool,
}

/// `Name{field: value}`; the keys are literals.
#[derive(Clone, Debug)]
pub(crate) struct Struct {
    pub(crate) name: Arc<str>,
    pub(crate) fields: Vec<Entry>,
}

/// A fold over a list, or over the keys of a map.
#[derive(Clone, Debug)]
pub(crate) struct Comprehension {
    pub(crate) range: Expr,
    pub(crate) iter_var: Arc<str>,
    pub(crate) iter_var2: Option<Arc<str>>,
    pub(crate) accu_var: Arc<str>,
    pub(crate) accu_init: Expr,
    pub(crate) condition: Expr,
    pub(crate) step: Expr,
    pub(crate) result: Expr,
}

impl Expr {
    pub(crate) fn children(&self) -> Vec<&Self> {
        match &self.node {
            Node::Literal(_) | Node::Ident(_) => Vec::new(),
            Node::Select(select) => [&select.operand].into(),
            Node::Call(call) => call.args.iter().collect(),
            Node::List(elements) => elements.iter().map(|element| &element.value).collect(),
            Node::Map(entries) => entries.iter().flat_map(|e| [&e.key, &e.value]).collect(),
            Node::Struct(literal) => literal.fields.iter().map(|field| &field.value).collect(),
            Node::Comprehension(c) => {
                [&c.range, &c.accu_init, &c.condition, &c.step, &c.result].into()
            }
        }
    }

    pub(crate) fn children_mut(&mut self) -> Vec<&mut Self> {
        match &mut self.node {
            Node::Literal(_) | Node::Ident(_) => Vec::new(),
            Node::Select(select) => [&mut select.operand].into(),
            Node::Call(call) => call.args.iter_mut().collect(),
            Node::List(elements) => elements.iter_mut().map(|element| &mut element.value).collect(),
            Node::Map(entries) => {
                entries.iter_mut().flat_map(|e| [&mut e.key, &mut e.value]).collect()
            }
            Node::Struct(literal) => {
                literal.fields.iter_mut().map(|field| &mut field.value).collect()
            }
            Node::Comprehension(c) => {
                let Comprehension { range, accu_init, condition, step, result, .. } = &mut **c;
                [range, accu_init, condition, step, result].into()
            }
        }
    }

    pub(crate) fn as_literal(&self) -> Option<&Value> {
        match &self.node {
            Node::Literal(value) => Some(value),
            _ => None,
        }
    }

    pub(crate) fn as_ident(&self) -> Option<&Arc<str>> {
        match &self.node {
            Node::Ident(name) => Some(name),
            _ => None,
        }
    }
}
