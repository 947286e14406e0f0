//! Lists the manifests directory, and refuses what other users could have written: a manifest is
//! applied with full privileges.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The maximum directory depth, which also stops symlink cycles.
const MAX_DEPTH: usize = 8;
const STICKY: u32 = 0o1000;
const GROUP_WRITE: u32 = 0o020;
const OTHER_WRITE: u32 = 0o002;

/// Changes with a file's content: inode, size and ctime. Some file systems fix the mtime.
pub(super) type Stamp = (u64, u64, i64, i64);

/// The manifests by their relative path, each with its stamp or why it is unusable. An unusable
/// directory is listed too.
pub(super) type Listing = BTreeMap<String, Result<Stamp, String>>;

/// A missing directory is empty.
pub(super) fn list(dir: &Path) -> Listing {
    let mut listing = Listing::new();
    if dir.try_exists().unwrap_or(true) {
        add_dir(dir, "", &mut listing);
    }
    listing
}

fn add_dir(dir: &Path, prefix: &str, listing: &mut Listing) {
    let names = match entry_names(dir, prefix) {
        Ok(names) => names,
        Err(error) => {
            listing.insert(format!("./{prefix}"), Err(error.to_string()));
            return;
        }
    };

    for name in &names {
        let path = dir.join(name);
        let name = name.to_string_lossy();
        let is_skipped = names.contains(OsStr::new(&format!("{name}.skip")));
        if name.starts_with('.') || is_skipped {
            continue;
        }

        if path.is_dir() {
            add_dir(&path, &format!("{prefix}{name}/"), listing);
        } else if [".yaml", ".yml", ".json"].iter().any(|ending| name.ends_with(ending)) {
            listing.insert(format!("{prefix}{name}"), stamp(&path).map_err(|it| it.to_string()));
        }
    }
}

fn entry_names(dir: &Path, prefix: &str) -> io::Result<BTreeSet<OsString>> {
    if prefix.matches('/').count() > MAX_DEPTH {
        return Err(io::Error::other("directories are nested too deeply"));
    }
    trusted_metadata(dir)?;
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
}

fn stamp(file: &Path) -> io::Result<Stamp> {
    let found = trusted_metadata(file)?;
    match found.is_file() {
        true => Ok((found.ino(), found.len(), found.ctime(), found.ctime_nsec())),
        false => Err(io::Error::other("it is not a regular file")),
    }
}

/// The metadata of a path that only root and the server's user can change or replace.
fn trusted_metadata(path: &Path) -> io::Result<Metadata> {
    let real = fs::canonicalize(path)?;
    let absolute = std::path::absolute(path)?;
    let user = rustix::process::geteuid().as_raw();

    for ancestor in real.ancestors().chain(absolute.ancestors().skip(1)) {
        let metadata = fs::metadata(ancestor)?;
        let forbidden_bits =
            if metadata.gid() == 0 { OTHER_WRITE } else { GROUP_WRITE | OTHER_WRITE };
        // In a sticky directory such as /tmp, no user can replace another's entry.
        let is_sticky = ancestor != real && metadata.mode() & STICKY != 0;
        let remedy = if ![0, user].contains(&metadata.uid()) {
            "chown root"
        } else if metadata.mode() & forbidden_bits != 0 && !is_sticky {
            "chmod go-w"
        } else {
            continue;
        };

        let ancestor = ancestor.display();
        return Err(io::Error::other(format!(
            "another user can write {ancestor}, and would control the cluster: run \
             `{remedy} {ancestor}`"
        )));
    }

    fs::metadata(real)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn hidden_files_are_skipped_and_world_writable_ones_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (name, mode) in [("a.yml", 0o644), ("b.json", 0o646), (".c.yaml", 0o644), ("d", 0o644)]
        {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            file.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
        }
        let listing = list(dir.path());
        assert_eq!(Vec::from_iter(listing.keys()), ["a.yml", "b.json"]);
        assert!(listing["a.yml"].is_ok());
        assert!(listing["b.json"].as_ref().is_err_and(|why| why.contains("chmod go-w")));
    }
}
