//! Maps a storage key back to its resource.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Catalog;

/// The prefix of every encrypted value.
pub const MARK: &[u8] = b"k8s:enc:";

/// The storage key prefixes of the built-in resources.
#[derive(Clone, Debug)]
pub struct StorageKeys(Vec<(String, String, String)>);

impl Default for StorageKeys {
    fn default() -> Self {
        let catalog = Catalog::storable();
        Self(
            catalog
                .kinds()
                .map(|kind| (kind.prefix(), kind.group.clone(), kind.plural.clone()))
                .collect(),
        )
    }
}

impl StorageKeys {
    /// The group and plural of a key's resource; `None` if the key is not an object's.
    pub fn resource<'a>(&'a self, key: &'a str) -> Option<(&'a str, &'a str)> {
        let builtin = self.0.iter().find(|(prefix, ..)| key.starts_with(prefix.as_str()));
        if let Some((_, group, plural)) = builtin {
            return Some((group, plural));
        }

        // Custom resources are stored under their group, which contains a dot.
        let mut parts = key.strip_prefix("/registry/")?.split('/');
        let group = parts.next().filter(|group| group.contains('.'))?;
        Some((group, parts.next()?))
    }
}
