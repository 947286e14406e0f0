//! Rewrites a request's path and query from a template (`rewrite-target`).

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_gostd_core::percent;
use knarr_ingress_annotations_core::{RewriteTarget, Template, Variable};

use crate::expressions::Expression;
use crate::filters::Place;
use crate::path::{PATH_DELIMITERS, merge_slashes, nginx_path, normalised_path};

/// A rewrite with the groups of the path's regular expression.
#[derive(Clone, Debug, PartialEq)]
pub struct Rewrite {
    pub(crate) expression: Option<Arc<Expression>>,
    /// Whether the expression has matched the path as nginx reads it.
    pub(crate) is_decoded: bool,
    pub(crate) target: RewriteTarget,
    /// `x-forwarded-prefix`, if it has variables.
    pub(crate) forwarded_prefix: Option<Template>,
}

impl Rewrite {
    /// Whether the result of [`Self::apply`] is a URL to redirect to.
    pub fn is_redirect(&self) -> bool {
        self.target.is_redirect
    }

    /// The groups of the expression. They keep the request's escapes if possible.
    fn groups(&self, path: &str) -> Vec<String> {
        let Some(expression) = &self.expression else { return Vec::new() };
        let merged = if self.is_decoded { merge_slashes(path).into() } else { Cow::from(path) };
        let groups = expression.groups(&merged);
        if groups.first().is_some_and(|whole| !whole.is_empty()) {
            return groups.into_iter().map(String::from).collect();
        }
        let decoded = nginx_path(path);
        let groups = expression.groups(&decoded).into_iter();
        groups.map(|group| percent::encode(group, PATH_DELIMITERS)).collect()
    }

    /// The value of `X-Forwarded-Prefix`, if it depends on the request.
    pub fn forwarded_prefix(&self, from: &Place<'_>) -> Option<String> {
        let prefix = self.forwarded_prefix.as_ref()?;
        let groups = self.groups(from.path);
        Some(prefix.expand(|variable| value(variable, &groups, from)))
    }

    /// The new path and query. `None` if the groups would form a dot segment or a broken escape,
    /// as `/static../secret` does with `/static(.*)` and `/files/$1`.
    pub fn apply(&self, from: &Place<'_>) -> Option<String> {
        let groups = self.groups(from.path);
        let value = |variable| value(variable, &groups, from);
        let mut expanded = self.target.path.expand(value);
        if !self.is_redirect() && !expanded.starts_with('/') {
            expanded.insert(0, '/');
        }

        let (path, inline_query) = expanded.split_once('?').unwrap_or((&expanded, ""));
        if !self.is_redirect() && normalised_path(path)? != path {
            return None;
        }

        let escaped = |variable| match variable {
            Variable::Capture(_) => percent::encode(&value(variable), "%/").into(),
            _ => value(variable),
        };
        let target_query =
            self.target.query.as_ref().map(|it| it.expand(escaped)).unwrap_or_default();
        let original_query =
            if self.target.keeps_query && inline_query.is_empty() { from.query } else { "" };
        let query: Vec<&str> = [inline_query, &target_query, original_query]
            .into_iter()
            .filter(|it| !it.is_empty())
            .collect();
        Some(if query.is_empty() { path.into() } else { format!("{path}?{}", query.join("&")) })
    }
}

fn value<'a>(variable: Variable, groups: &'a [String], from: &Place<'a>) -> Cow<'a, str> {
    match variable {
        Variable::Capture(at) => groups.get(at).map_or("", String::as_str).into(),
        _ => from.value(variable),
    }
}
