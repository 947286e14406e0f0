//! Compares the encryption keys that a store's objects use with those of a configuration.

use std::path::Path;
use std::{fs, io};

use knarr_backup::keys::{self, MissingKeys};
use knarr_config::storage::own_encryption_file;
use knarr_encryption_core::Configuration;
use knarr_process::version_skew;
use knarr_store::Past;
use knarr_store::mvcc::KeyRange;
use knarr_yaml_core::Document;

/// The keys of live objects that a configuration lacks.
pub(crate) fn missing(config: Option<&Configuration>, past: &Past) -> io::Result<MissingKeys> {
    let state = past.state(&KeyRange::prefix("/registry/"), past.newest());
    let stored = state.map_err(io::Error::other)?.kvs;
    Ok(keys::missing(config, stored.iter().map(|kv| (&kv.key[..], &kv.value[..]))))
}

/// The keys of live objects that the files in a backup of a data directory lack.
pub(super) fn missing_from_backup(data: &Path, past: &Past) -> io::Result<MissingKeys> {
    // No API server of knarr has used the store, as with `knarr etcd`: its clients have the keys.
    if version_skew::last_version(data)?.is_none() {
        return Ok(MissingKeys::new());
    }

    // The record of the last start does not say which flag has named a file.
    let mut files = version_skew::files(data)?.into_iter().chain([own_encryption_file(data)]);
    missing(files.find_map(|file| read_configuration(&file)).as_ref(), past)
}

/// `None` for a file that is unreadable, invalid or of another kind, and so provides no key.
fn read_configuration(file: &Path) -> Option<Configuration> {
    let text = fs::read(file).ok()?;
    let document = Document::strict(&text).ok()?;
    document.decode_with(|tree| Configuration::read(tree)).ok()
}
