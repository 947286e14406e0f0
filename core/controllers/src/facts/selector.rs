//! Label selector indexes, which avoid scanning a namespace.
//!
//! Objects are indexed by each label, selectors by their first required label. A lookup in either
//! direction yields only candidates that share one label; the full selector is checked on those.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{LabelSelector, Resource};
use knarr_reconcile_core::{CachedObject, Facts, Index, InformerCache, Key};

/// Finds objects of a namespace by each of their labels.
pub(crate) const BY_LABEL: Index =
    Index { name: "label", values: |row| label_words(&row.key.namespace, row) };
/// Like [`BY_LABEL`], but only for objects without a controller.
pub(crate) const ORPHANS: Index = Index {
    name: "orphan",
    values: |row| {
        if row.meta.controller().is_some() {
            Vec::new()
        } else {
            label_words(&row.key.namespace, row)
        }
    },
};

/// An object with a label selector for its namespace. An empty selector selects nothing.
pub(crate) trait Selects: Facts {
    /// Finds selectors by their first required label.
    const BY_SELECTOR: Index = Index { name: "selector", values: selector_words::<Self> };

    fn selector(&self) -> Option<&LabelSelector>;

    fn selects(&self, row: &CachedObject) -> bool {
        let selector = self.selector().filter(|selector| !selector.is_empty());
        selector.is_some_and(|selector| selector.matches_map(&row.meta.labels))
    }
}

/// The objects of a resource whose selector matches this object.
pub(crate) fn selecting<T: Selects>(
    view: &InformerCache,
    resource: Resource,
    row: &CachedObject,
) -> Vec<Key> {
    let mut keys = Vec::new();
    for word in label_words(&row.key.namespace, row) {
        let found = view.by_index(resource, &T::BY_SELECTOR, &word);
        let found = found.filter(|found| found.facts::<T>().selects(row));
        keys.extend(found.map(|found| Key::new(resource, found.key.clone())));
    }
    keys
}

/// The objects of a namespace that a selector selects, by [`BY_LABEL`] or [`ORPHANS`]. The
/// candidates are those with the selector's rarest required label.
pub(crate) fn selected<'a>(
    view: &'a InformerCache,
    resource: Resource,
    index: &Index,
    namespace: &str,
    selector: &LabelSelector,
) -> impl Iterator<Item = &'a CachedObject> {
    let words = selector.exact().map(|(key, value)| label_word(namespace, key, value));
    let rarest = words.min_by_key(|word| view.count(resource, index, word));
    let word = rarest.unwrap_or_else(|| selector_word(namespace, selector));
    let found = view.by_index(resource, index, &word);
    found.filter(|row| !selector.is_empty() && selector.matches_map(&row.meta.labels))
}

fn label_word(namespace: &str, key: &str, value: &str) -> String {
    format!("{namespace}/{key}={value}")
}

/// The index values to look up to find the selectors that may match an object: one per label, and
/// one for selectors without a required value.
pub(crate) fn label_words(namespace: &str, row: &CachedObject) -> Vec<String> {
    let words = row.meta.labels.iter().map(|(key, value)| label_word(namespace, key, value));
    words.chain([format!("{namespace}/")]).collect()
}

/// The index value for a selector.
pub(crate) fn selector_word(namespace: &str, selector: &LabelSelector) -> String {
    match selector.exact().next() {
        Some((key, value)) => label_word(namespace, key, value),
        None => format!("{namespace}/"),
    }
}

fn selector_words<T: Selects>(row: &CachedObject) -> Vec<String> {
    let selector = row.facts::<T>().selector().filter(|selector| !selector.is_empty());
    selector.map(|selector| selector_word(&row.key.namespace, selector)).into_iter().collect()
}
