//! The reads that a description asks its caller for.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{ClientError, FieldSelector};
use knarr_gostd_core::percent;
use knarr_json_core::Value;

/// A GET of one object or of a collection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    /// The answer is the object.
    Object {
        /// The encoded path.
        path: String,
    },
    /// The answer is a list, with the `items` of all its chunks.
    List {
        /// The encoded path.
        path: String,
        /// Empty for none.
        label_selector: String,
        /// Empty for none.
        field_selector: String,
    },
}

/// The response or the failure of each request.
pub type Answers = BTreeMap<Request, Result<Value, ClientError>>;

impl Request {
    /// The path and the query.
    pub fn target(&self) -> String {
        let (path, labels, fields) = match self {
            Self::Object { path } => return path.clone(),
            Self::List { path, label_selector, field_selector } => {
                (path, label_selector, field_selector)
            }
        };

        let mut query = Vec::new();
        for (name, selector) in [("fieldSelector", fields), ("labelSelector", labels)] {
            if !selector.is_empty() {
                query.push(format!("{name}={}", percent::encode(selector, "")));
            }
        }

        if query.is_empty() { path.clone() } else { format!("{path}?{}", query.join("&")) }
    }
}

/// A resource in one namespace, or in all if the namespace is empty.
#[derive(Clone, Copy)]
pub(crate) struct Collection<'a> {
    api_version: &'static str,
    resource: &'static str,
    namespace: &'a str,
}

impl<'a> Collection<'a> {
    pub(crate) fn new(
        api_version: &'static str,
        resource: &'static str,
        namespace: &'a str,
    ) -> Self {
        Self { api_version, resource, namespace }
    }

    fn path(self) -> String {
        let Self { api_version, resource, namespace } = self;
        let root = if api_version.contains('/') { "apis" } else { "api" };
        if namespace.is_empty() {
            return format!("/{root}/{api_version}/{resource}");
        }
        format!("/{root}/{api_version}/namespaces/{}/{resource}", percent::encode(namespace, ""))
    }

    pub(crate) fn named(self, name: &str) -> Request {
        Request::Object { path: format!("{}/{}", self.path(), percent::encode(name, "")) }
    }

    pub(crate) fn all(self) -> Request {
        self.with_labels("")
    }

    pub(crate) fn with_labels(self, selector: &str) -> Request {
        let label_selector = selector.to_owned();
        Request::List { path: self.path(), label_selector, field_selector: String::new() }
    }

    /// Each term is a field with its operator, and a value.
    pub(crate) fn with_fields(self, terms: &[(&str, &str)]) -> Request {
        let terms =
            terms.iter().map(|(field, value)| format!("{field}{}", FieldSelector::escape(value)));
        let field_selector = terms.collect::<Vec<_>>().join(",");
        Request::List { path: self.path(), label_selector: String::new(), field_selector }
    }
}
