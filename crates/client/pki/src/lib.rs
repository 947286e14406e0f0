//! Certificate authority, leaf certificates and keys on disk.
//!
//! Keys are written with mode 0600 in a directory with mode 0700, through a temporary file, `fsync`
//! and a rename, so that a crash or a power cut leaves a whole file or none.

mod authority;
mod authority_files;
mod certificate;
mod chain;
mod pinned;
mod request;
pub mod rotation;
mod rsa;
mod sec1;
mod signer;
mod sni;
mod tls;
mod validity;
mod verifier;

pub use authority::{
    Authority, Identity, PkiError, Signed, Usage, new_key, new_request, public_key,
    request_for_key, self_signed,
};
pub use chain::is_signed_by;
pub use pinned::{PinnedCa, ca_hash, pinned_config};
pub use rsa::check_key_pair;
pub use sec1::to_sec1;
pub use signer::Signer;
pub use sni::NamedCertificate;
pub use tls::{
    Clients, Trust, certified_key, client_config, client_config_with_policy, key_of,
    only_certificates, peer_identity, require_tls13, server_config, server_config_with_sni,
    split_certificates, subject_public_key, user_uid,
};
pub use validity::{Validity, ends_at, is_fresh};
pub use verifier::{Roots, ServerPolicy, any_client_verifier};

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use knarr_os::files::{Durability, parent, replace_file_with, sync_dir};

/// Atomically writes a file that only its owner may read.
///
/// # Errors
/// File system errors, with the path.
pub fn write_private(path: &Path, text: &[u8]) -> Result<(), PkiError> {
    write_with_mode(path, text, 0o600)
}

/// Atomically writes a world-readable file.
///
/// # Errors
/// File system errors, with the path.
pub fn write_public(path: &Path, text: &[u8]) -> Result<(), PkiError> {
    write_with_mode(path, text, 0o644)
}

/// Removes a file, and the temporary files of writers that were killed. No writer may be running.
///
/// # Errors
/// File system errors, with the path. A missing file is not an error.
pub fn remove_file(path: &Path) -> Result<(), PkiError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    for entry in std::fs::read_dir(parent(path)).into_iter().flatten().flatten() {
        let found = entry.file_name();
        let found = found.to_string_lossy();
        let Some(rest) = found.strip_prefix(&*name) else { continue };
        let pid = rest.strip_prefix('.').and_then(|rest| rest.strip_suffix(".tmp"));
        if rest.is_empty() || pid.is_some_and(|pid| pid.parse::<u32>().is_ok()) {
            std::fs::remove_file(entry.path())
                .map_err(|error| PkiError::Io(entry.path(), error))?;
        }
    }
    Ok(())
}

fn write_with_mode(path: &Path, text: &[u8], mode: u32) -> Result<(), PkiError> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.tmp", std::process::id()));
    let temporary = path.with_file_name(name);
    replace(path, &temporary, text, mode).map_err(|error| PkiError::Io(path.to_owned(), error))
}

fn replace(path: &Path, temporary: &Path, text: &[u8], mode: u32) -> std::io::Result<()> {
    let dir = parent(path);
    if !dir.exists() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        sync_dir(parent(dir))?;
    }

    replace_file_with(path, temporary, Durability::Durable, |temporary| {
        let mut options = std::fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(mode);
        options.open(temporary)?.write_all(text)
    })
}
