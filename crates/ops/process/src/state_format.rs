//! The state format of a data directory or a node's state directory.
//!
//! The file `format` has the number and the knarr version that wrote it, such as `3 0.2.0`. It
//! covers every file there that has no version of its own. The Debian package's `preinst` reads it
//! too. Formats 1 and 2 have no such file.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use crate::fatal::Fatal;
use crate::state_file;

/// Incremented by every release that writes state which its predecessor would misread.
pub const FORMAT: u32 = 6;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Refuses a directory that a newer release has written. Changes nothing.
pub fn check(dir: &Path) -> Result<(), Fatal> {
    read(dir).map(drop)
}

/// As [`check`], and returns the format. It is 0 for a directory that records none.
pub fn read(dir: &Path) -> Result<u32, Fatal> {
    let file = dir.join("format");
    if knarr_membership::is_blank(&file) {
        tracing::warn!(file = %file.display(), "skipping the state format check: empty file");
        return Ok(0);
    }

    let text = match fs::read_to_string(&file) {
        // If the directory is inaccessible, the next step gives a better error.
        Err(_) if !file.exists() => return Ok(0),
        read => read.map_err(|error: io::Error| Fatal(format!("{}: {error}", file.display())))?,
    };

    let (format, writer) = text.trim().split_once(' ').unwrap_or_default();
    match format.parse::<u32>() {
        Ok(format) if format <= FORMAT => Ok(format),
        Ok(format) => Err(Fatal(format!(
            "{} has state format {format}, and knarr {VERSION} reads up to {FORMAT}: run knarr \
             {writer} or newer, or `knarr restore` a backup from before the upgrade into another \
             directory",
            dir.display()
        ))),
        Err(_) => Err(Fatal(format!(
            "{} is damaged: delete it if no knarr newer than {VERSION} has run here",
            file.display()
        ))),
    }
}

/// Marks a directory as written by this release, once it is migrated.
pub fn write(dir: &Path) -> Result<(), Fatal> {
    let file = dir.join("format");
    let text = format!("{FORMAT} {VERSION}\n");
    Ok(state_file::update_public(&file, text.as_bytes())?)
}

/// Creates a node's state directory, private to root: it holds container environments, writable
/// layers and volumes. An existing one is made private too.
pub fn create_node_state(dir: &Path) -> Result<(), Fatal> {
    check(dir)?;
    let private = || fs::set_permissions(dir, fs::Permissions::from_mode(0o700));
    let created = fs::create_dir_all(dir).and_then(|()| private());
    created.map_err(|error| Fatal(format!("failed to create {}: {error}", dir.display())))
}
