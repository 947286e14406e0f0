//! Builds syntax tree nodes, with limits on their number and depth.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ast::{Call, Comprehension, Element, Entry, Expr, Node, Select, Struct};
use crate::issue::Issue;
use crate::value::Value;

pub(crate) const MAX_DEPTH: u32 = 250;
/// A chain of comprehensions can nest values much deeper than its syntax tree, and comparing or
/// dropping a value recurses.
pub(crate) const MAX_VALUE_DEPTH: u32 = 500;
pub(crate) const TOO_DEEP: &str = "max recursion depth exceeded";
const MAX_EXPRESSIONS: usize = 100_000;

/// The set of enabled macros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Macros {
    #[default]
    Standard,
    /// Also `cel.bind(name, value, expression)`.
    WithBind,
}

#[derive(Default)]
pub(crate) struct Builder {
    pub(crate) macros: Macros,
    /// The source offset of each expression, by id.
    offsets: Vec<usize>,
    /// The source offset for new expressions.
    offset: usize,
    is_too_deep: bool,
}

impl Builder {
    pub(crate) fn new(macros: Macros) -> Self {
        Self { macros, ..Self::default() }
    }

    /// Sets the source offset for new expressions.
    pub(crate) fn at(&mut self, offset: usize) -> &mut Self {
        self.offset = offset;
        self
    }

    pub(crate) fn into_offsets(self) -> Vec<usize> {
        self.offsets
    }

    pub(crate) fn offset_of(&self, expr: &Expr) -> usize {
        self.offsets[expr.id]
    }

    /// Checks the limits on the syntax tree.
    ///
    /// # Errors
    /// It is too deep or has too many nodes.
    pub(crate) fn check(&self) -> Result<(), Issue> {
        match (self.is_too_deep, self.offsets.len() > MAX_EXPRESSIONS) {
            (true, _) => Err(Issue::whole(TOO_DEEP)),
            (_, true) => Err(Issue::whole("max number of expressions exceeded")),
            _ => Ok(()),
        }
    }

    pub(crate) fn node(&mut self, node: Node) -> Expr {
        let mut expr = Expr { id: self.offsets.len(), depth: 0, value_depth: 0, node };
        expr.depth = 1 + expr.children().iter().map(|child| child.depth).max().unwrap_or(0);
        expr.value_depth = value_depth(&expr);
        self.is_too_deep |= expr.depth > MAX_DEPTH || expr.value_depth > MAX_VALUE_DEPTH;
        self.offsets.push(self.offset);
        expr
    }

    pub(crate) fn literal(&mut self, value: impl Into<Value>) -> Expr {
        self.node(Node::Literal(value.into()))
    }

    pub(crate) fn ident(&mut self, name: &str) -> Expr {
        self.node(Node::Ident(name.into()))
    }

    pub(crate) fn select(&mut self, operand: Expr, field: &str) -> Expr {
        let select = Select { operand, field: field.into(), test_only: false };
        self.node(Node::Select(Box::new(select)))
    }

    pub(crate) fn call(&mut self, name: &str, args: impl Into<Vec<Expr>>) -> Expr {
        self.any_call(name, false, args.into())
    }

    /// A member call, whose first argument is the receiver.
    pub(crate) fn member_call(&mut self, name: &str, args: impl Into<Vec<Expr>>) -> Expr {
        self.any_call(name, true, args.into())
    }

    fn any_call(&mut self, name: &str, member: bool, args: Vec<Expr>) -> Expr {
        self.node(Node::Call(Box::new(Call {
            name: name.into(),
            member,
            args,
            function: None,
            overloads: Vec::new(),
        })))
    }

    pub(crate) fn list(&mut self, values: impl Into<Vec<Expr>>) -> Expr {
        let element = |value| Element { value, optional: false };
        let elements = values.into().into_iter().map(element).collect();
        self.node(Node::List(elements))
    }

    pub(crate) fn object(&mut self, name: &str, fields: Vec<Entry>) -> Expr {
        self.node(Node::Struct(Box::new(Struct { name: name.into(), fields })))
    }

    pub(crate) fn comprehension(&mut self, comprehension: Comprehension) -> Expr {
        self.node(Node::Comprehension(Box::new(comprehension)))
    }

    /// Builds an expression that evaluates `result` with `name` bound to `value`.
    pub(crate) fn bind(&mut self, name: &Arc<str>, value: Expr, result: Expr) -> Expr {
        let comprehension = Comprehension {
            range: self.list([]),
            iter_var: "#unused".into(),
            iter_var2: None,
            accu_var: name.clone(),
            accu_init: value,
            condition: self.literal(false),
            step: self.ident(name),
            result,
        };
        self.comprehension(comprehension)
    }

    /// A deep copy of an expression with new ids.
    pub(crate) fn copy(&mut self, expr: &Expr) -> Expr {
        let mut copy = expr.clone();
        self.renumber(&mut copy);
        copy
    }

    fn renumber(&mut self, expr: &mut Expr) {
        self.offsets.push(self.offsets[expr.id]);
        expr.id = self.offsets.len() - 1;
        expr.children_mut().into_iter().for_each(|child| self.renumber(child));
    }
}

fn value_depth(expr: &Expr) -> u32 {
    let deepest = expr.children().iter().map(|child| child.value_depth).max().unwrap_or(0);
    match &expr.node {
        Node::Literal(_) | Node::Ident(_) | Node::Select(_) => deepest,
        // Operators wrap nothing, but functions such as `optional.of` do.
        Node::Call(call) if call.name.starts_with(['_', '!', '-', '@']) => deepest,
        Node::Call(_) | Node::List(_) | Node::Map(_) | Node::Struct(_) => deepest + 1,
        // Each stage gets the values of the one before through variables.
        Node::Comprehension(fold) => {
            let inputs = fold.range.value_depth.max(fold.accu_init.value_depth);
            inputs + fold.step.value_depth.max(fold.condition.value_depth) + fold.result.value_depth
        }
    }
}
