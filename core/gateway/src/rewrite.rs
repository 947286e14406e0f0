//! Rewrites a request's path and query from a template (`rewrite-target`).

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_gostd_core::percent;
use knarr_ingress_annotations_core::{RewriteTarget, Variable};

use crate::expressions::Expression;
use crate::filters::Place;
use crate::path::normalised_path;

/// A rewrite with the groups of the path's regular expression.
#[derive(Clone, Debug, PartialEq)]
pub struct Rewrite {
    pub(crate) expression: Option<Arc<Expression>>,
    pub(crate) target: RewriteTarget,
}

impl Rewrite {
    /// The new path and query. `None` if the groups would form a dot segment or a broken escape,
    /// as `/static../secret` does with `/static(.*)` and `/files/$1`.
    pub fn apply(&self, from: &Place<'_>) -> Option<String> {
        let groups = self.expression.as_ref().map(|it| it.groups(from.path)).unwrap_or_default();
        let value = |variable| match variable {
            Variable::Capture(at) => Cow::Borrowed(groups.get(at).copied().unwrap_or_default()),
            _ => from.value(variable),
        };
        let expanded = self.target.path.expand(value);
        let expanded = if expanded.starts_with('/') { expanded } else { format!("/{expanded}") };
        let (path, given) = expanded.split_once('?').unwrap_or((&expanded, ""));
        if normalised_path(path)? != path {
            return None;
        }
        let escaped = |variable| match variable {
            Variable::Capture(_) => percent::encode(&value(variable), "%/").into(),
            _ => value(variable),
        };
        let added = self.target.query.as_ref().map(|it| it.expand(escaped)).unwrap_or_default();
        let kept = if self.target.keeps_query && given.is_empty() { from.query } else { "" };
        let query: Vec<&str> =
            [given, &added, kept].into_iter().filter(|it| !it.is_empty()).collect();
        Some(if query.is_empty() { path.into() } else { format!("{path}?{}", query.join("&")) })
    }
}
