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
    Index { name: "label", values: |object| label_words(&object.key.namespace, object) };
/// Like [`BY_LABEL`], but only for objects without a controller.
pub(crate) const ORPHANS: Index = Index {
    name: "orphan",
    values: |object| {
        if object.meta.controller().is_some() {
            Vec::new()
        } else {
            label_words(&object.key.namespace, object)
        }
    },
};

/// An object with a label selector for its namespace. An empty selector selects nothing.
pub(crate) trait Selects: Facts {
    /// Finds selectors by their first required label.
    const BY_SELECTOR: Index = Index { name: "selector", values: selector_words::<Self> };

    fn selector(&self) -> Option<&LabelSelector>;

    fn selects(&self, object: &CachedObject) -> bool {
        let selector = self.selector().filter(|selector| !selector.is_empty());
        selector.is_some_and(|selector| selector.matches_map(&object.meta.labels))
    }
}

/// The objects of a resource whose selector matches this object.
pub(crate) fn selecting<T: Selects>(
    cache: &InformerCache,
    resource: Resource,
    object: &CachedObject,
) -> Vec<Key> {
    let mut keys = Vec::new();
    for word in label_words(&object.key.namespace, object) {
        let found = cache.by_index(resource, &T::BY_SELECTOR, &word);
        let found = found.filter(|found| found.facts::<T>().selects(object));
        keys.extend(found.map(|found| Key::new(resource, found.key.clone())));
    }
    keys
}

/// The objects of a namespace that a selector selects, by [`BY_LABEL`] or [`ORPHANS`]. The
/// candidates are those with the selector's rarest required label.
pub(crate) fn selected<'a>(
    cache: &'a InformerCache,
    resource: Resource,
    index: &Index,
    namespace: &str,
    selector: &LabelSelector,
) -> impl Iterator<Item = &'a CachedObject> {
    let words = selector.exact().map(|(key, value)| label_word(namespace, key, value));
    let rarest = words.min_by_key(|word| cache.count(resource, index, word));
    let word = rarest.unwrap_or_else(|| selector_word(namespace, selector));
    let found = cache.by_index(resource, index, &word);
    found.filter(|object| !selector.is_empty() && selector.matches_map(&object.meta.labels))
}

fn label_word(namespace: &str, key: &str, value: &str) -> String {
    [namespace, "/", key, "=", value].concat()
}

/// The index values to look up to find the selectors that may match an object: one per label, and
/// one for selectors without a required value.
pub(crate) fn label_words(namespace: &str, object: &CachedObject) -> Vec<String> {
    let words = object.meta.labels.iter().map(|(key, value)| label_word(namespace, key, value));
    words.chain([[namespace, "/"].concat()]).collect()
}

/// The index value for a selector.
pub(crate) fn selector_word(namespace: &str, selector: &LabelSelector) -> String {
    match selector.exact().next() {
        Some((key, value)) => label_word(namespace, key, value),
        None => format!("{namespace}/"),
    }
}

fn selector_words<T: Selects>(object: &CachedObject) -> Vec<String> {
    let selector = object.facts::<T>().selector().filter(|selector| !selector.is_empty());
    selector.map(|selector| selector_word(&object.key.namespace, selector)).into_iter().collect()
}
