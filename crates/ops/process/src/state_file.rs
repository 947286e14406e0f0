//! Writes the files that each start records, but only if they have changed: a restart must not need
//! free disk space.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use knarr_pki::PkiError;

/// Updates a file that only its owner may read.
pub fn update_private(path: &Path, text: &[u8]) -> Result<(), PkiError> {
    let is_private = fs::metadata(path).is_ok_and(|file| file.mode() & 0o077 == 0);
    if is_private && contains(path, text) { Ok(()) } else { knarr_pki::write_private(path, text) }
}

/// Updates a world-readable file.
pub fn update_public(path: &Path, text: &[u8]) -> Result<(), PkiError> {
    if contains(path, text) { Ok(()) } else { knarr_pki::write_public(path, text) }
}

fn contains(path: &Path, text: &[u8]) -> bool {
    fs::read(path).is_ok_and(|old| old == text)
}
