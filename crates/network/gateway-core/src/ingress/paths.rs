//! Translates the paths of an Ingress into matches.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::Settings;

use super::HttpPath;
use super::references::Lookup;
use crate::access::OPERATORS;
use crate::expressions::Expression;
use crate::look_ahead::{self, LookAhead};
use crate::rule::PathMatch;

/// The pattern for a path: case-insensitive, and anchored only at the start. The rest of the path
/// may contain a line break after decoding.
pub(super) fn path_pattern(path: &str) -> String {
    format!("(?i:{path})(?s:.*)")
}

impl HttpPath {
    fn is_typed(&self) -> bool {
        ["Exact", "Prefix"].contains(&self.path_type.as_str())
    }

    /// Unlike in ingress-nginx, a literal `Exact` or `Prefix` path keeps its meaning, and so cannot
    /// take requests from a restricted rule.
    pub(super) fn is_regex(&self, settings: &Settings) -> bool {
        (settings.use_regex == Some(true) || settings.rewrite_target.is_some())
            && (!self.is_typed() || self.path.contains(OPERATORS))
    }

    /// The regular expressions that the path consists of.
    pub(super) fn regexes(&self) -> impl Iterator<Item = String> + use<> {
        let (main, look_aheads) = look_ahead::split(&self.path);
        look_aheads.into_iter().map(|it| it.expression).chain([main])
    }

    /// The match for the path, and its look-aheads.
    pub(super) fn translate<C: Clone + PartialEq>(
        &self,
        settings: &Settings,
        is_nginx: bool,
        lookup: &mut Lookup<'_, C>,
    ) -> (PathMatch, Vec<LookAhead>) {
        let text = &self.path;
        if self.is_regex(settings) {
            match self.compile(lookup) {
                Ok((main, look_aheads)) => return (PathMatch::Regex(main), look_aheads),
                Err(error) => {
                    lookup.warn(format!("The path {text:.100} is matched literally: {error}"));
                }
            }
        } else if is_nginx && !self.is_typed() {
            let path = if text.is_empty() { "/" } else { text }.into();
            return (PathMatch::Location { path, is_exact: false }, Vec::new());
        }

        let is_exact = self.path_type == "Exact";
        (if is_exact { PathMatch::exact(text) } else { PathMatch::prefix(text) }, Vec::new())
    }

    fn compile<C: Clone + PartialEq>(
        &self,
        lookup: &mut Lookup<'_, C>,
    ) -> Result<(Arc<Expression>, Vec<LookAhead>), String> {
        let (main, look_aheads) = look_ahead::split(&self.path);
        let main = lookup.compile(&main, &path_pattern(&main))?;
        let look_aheads = look_aheads.into_iter().map(|LookAhead { expression, is_negative }| {
            let expression = lookup.compile(&expression, &path_pattern(&expression))?;
            Ok(LookAhead { expression, is_negative })
        });
        Ok((main, look_aheads.collect::<Result<_, String>>()?))
    }
}
