//! Selects changes from the store's history by key and author, before any value is parsed.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_history_core::Author;
use knarr_mvcc_core::{AuthoredEvent, Revision};

use crate::default_roles::is_controller;

/// The key prefix of Namespaces.
pub const NAMESPACES: &str = "/registry/namespaces/";
/// Bookkeeping that is selected only by its own prefix or key.
const BOOKKEEPING: [&str; 3] = ["/registry/events/", "/registry/ipaddresses/", "/registry/leases/"];

/// The parts of a storage key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyParts<'a> {
    /// The prefix of its kind: `/registry/pods/`, `/registry/example.com/widgets/`.
    pub prefix: &'a str,
    /// Empty for a cluster-scoped object.
    pub namespace: &'a str,
    /// The object's name.
    pub name: &'a str,
}

impl<'a> KeyParts<'a> {
    /// Splits a key without a catalog, which would lack the kinds of deleted CRDs.
    pub fn of(key: &'a [u8]) -> Option<Self> {
        let key = str::from_utf8(key).ok()?;
        let (folder, mut rest) = key.strip_prefix("/registry/")?.split_once('/')?;
        if folder == "services" || folder.contains('.') {
            rest = rest.split_once('/')?.1;
        }

        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        Some(Self { prefix: key.strip_suffix(rest)?, namespace, name })
    }
}

/// A set of keys: one key, and the keys of some collections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyFilter {
    /// The key of the object that the request names; empty for none.
    pub named: String,
    /// The namespace of the collections; empty for all, and `None` for no collections.
    pub namespace: Option<String>,
    /// The key prefix of the collections' kind; empty for all but bookkeeping.
    pub prefix: String,
}

impl KeyFilter {
    /// Whether a key is in the set.
    pub fn matches(&self, key: &[u8]) -> bool {
        if key == self.named.as_bytes() {
            return true;
        }
        let Some(namespace) = &self.namespace else { return false };
        let Some(parts) = KeyParts::of(key) else { return false };

        let is_kind = match self.prefix.as_str() {
            "" => !BOOKKEEPING.contains(&parts.prefix),
            prefix => prefix == parts.prefix,
        };
        is_kind && (namespace.is_empty() || namespace == parts.namespace)
    }
}

/// A request for the newest changes with `after < revision <= upto`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeQuery {
    /// The keys.
    pub keys: KeyFilter,
    /// Whether to skip the writes that are recorded as a controller's, or as status updates.
    pub only_edits: bool,
    /// The lower bound, exclusive.
    pub after: Revision,
    /// The upper bound, inclusive.
    pub upto: Revision,
}

impl ChangeQuery {
    /// Whether a change of one of the keys is wanted.
    pub fn selects(&self, change: &AuthoredEvent) -> bool {
        let author = change.author.as_deref().map(Author::parse);
        let is_skipped =
            self.only_edits && author.is_some_and(|it| it.is_status || is_controller(it.user));
        change.event.revision > self.after && !is_skipped
    }
}

/// The answer to a [`ChangeQuery`]. It never splits a revision.
#[derive(Clone, Debug, Default)]
pub struct ChangeBatch {
    /// Newest first, and decrypted.
    pub changes: Vec<AuthoredEvent>,
    /// The `upto` of the next query; `None` if the history begins after `after`.
    pub next: Option<Revision>,
    /// What this store does not record.
    pub warning: Option<&'static str>,
}

#[cfg(test)]
mod tests {
    use knarr_api_core::{Catalog, ObjectKey};

    use super::*;

    #[test]
    fn key_of_every_built_in_kind_is_split_at_its_prefix() {
        for kind in Catalog::storable().kinds() {
            let namespace = if kind.namespaced() { "shop" } else { "" };
            let key = kind.key(&ObjectKey::new(namespace, "a.b"));
            let prefix = &kind.prefix();
            assert_eq!(
                KeyParts::of(key.as_bytes()),
                Some(KeyParts { prefix, namespace, name: "a.b" })
            );
        }
    }
}
