//! The `target` of a patch and the `select` of a replacement.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::LabelSelector;
use regex::Regex;

use crate::error::{Error, Result};
use crate::id::{Gvk, Id};
use crate::openapi::OpenApi;
use crate::record::records;
use crate::resource::Resource;
use crate::resources::Resources;

records! {
    struct Selector {
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
        name: String = "name",
        namespace: String = "namespace",
        annotations: String = "annotationSelector",
        labels: String = "labelSelector",
    }
}

impl Selector {
    pub fn id(&self) -> Id {
        Id::new(Gvk::new(&self.group, &self.version, &self.kind), &self.name, &self.namespace)
    }

    pub fn compile(&self) -> Result<Matcher> {
        let parse = |text: &str| LabelSelector::parse(text).map_err(|error| Error::new(error.0));
        Ok(Matcher {
            group: Pattern::new(&self.group)?,
            version: Pattern::new(&self.version)?,
            kind: Pattern::new(&self.kind)?,
            name: Pattern::new(&self.name)?,
            namespace: Pattern::new(&self.namespace)?,
            labels: parse(&self.labels)?,
            annotations: parse(&self.annotations)?,
        })
    }

    /// The positions of the selected objects. A name or namespace may be the original one.
    pub fn select(&self, openapi: &OpenApi, resources: &mut Resources) -> Result<Vec<usize>> {
        let matcher = self.compile()?;
        let is_selected = |resource: &Resource| {
            let ids = [resource.id(openapi), resource.original_id(openapi)];
            matcher.matches_gvk(&ids[0].gvk)
                && ids.iter().any(|id| matcher.name.matches(&id.name))
                && ids.iter().any(|id| matcher.namespace.matches(id.effective_namespace()))
                && matcher.matches_metadata(resource)
        };
        let mut selected = matcher.candidates(resources);
        selected.retain(|at| is_selected(resources.get(*at)));
        Ok(selected)
    }
}

pub(crate) struct Matcher {
    group: Pattern,
    version: Pattern,
    kind: Pattern,
    name: Pattern,
    namespace: Pattern,
    labels: LabelSelector,
    annotations: LabelSelector,
}

impl Matcher {
    /// The positions of at least the objects whose current or earlier name matches.
    pub fn candidates(&self, resources: &mut Resources) -> Vec<usize> {
        match &self.name {
            Pattern::Literal(name) => resources.named(name),
            Pattern::Any | Pattern::Regex(_) => resources.positions(),
        }
    }

    pub fn matches_id(&self, id: &Id) -> bool {
        self.matches_gvk(&id.gvk)
            && self.name.matches(&id.name)
            && self.namespace.matches(&id.namespace)
    }

    pub fn has_metadata_selector(&self) -> bool {
        !self.labels.is_empty() || !self.annotations.is_empty()
    }

    pub fn matches_metadata(&self, resource: &Resource) -> bool {
        !self.has_metadata_selector()
            || (self.labels.matches_map(&resource.labels())
                && self.annotations.matches_map(&resource.annotations()))
    }

    fn matches_gvk(&self, gvk: &Gvk) -> bool {
        self.group.matches(&gvk.group)
            && self.version.matches(&gvk.version)
            && self.kind.matches(&gvk.kind)
    }
}

/// A regular expression for a whole text. Most are plain names, which need no compilation.
enum Pattern {
    Any,
    Literal(String),
    Regex(Regex),
}

impl Pattern {
    fn new(pattern: &str) -> Result<Self> {
        Ok(if pattern.is_empty() {
            Self::Any
        } else if pattern.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
            Self::Literal(pattern.into())
        } else {
            Self::Regex(compile_regex(&format!("^(?:{pattern})$"))?)
        })
    }

    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Literal(literal) => literal == text,
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}

/// As in Go, braces that are no repetition are literal: `${NAME}` and `{{name}}` compile.
pub(crate) fn compile_regex(pattern: &str) -> Result<Regex> {
    Regex::new(pattern).or_else(|error| {
        Regex::new(&pattern.replace('{', r"\{").replace('}', r"\}")).map_err(|_| {
            let text = error.to_string();
            let reason = text.rsplit("error: ").next().unwrap_or_default();
            Error::new(format!("error parsing regexp: {reason}: `{pattern}`"))
        })
    })
}
