//! Changes kubeconfig files: under kubectl's lock, and atomically unless a file has hard links.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use knarr_json_core::Value;
use knarr_kubeconfig_core::{Config, Error, Paths, Sources, plan_writes};
use knarr_os::files::{Durability, replace_file_with};

use crate::System;
use crate::system::file_error;

/// The lock file that upstream's kubectl also takes, removed on drop. Ours holds the pid, so that a
/// stale lock of a killed process can be recognized.
#[derive(Debug)]
pub struct Lock(PathBuf);

impl Lock {
    /// The lock file of a kubeconfig.
    pub fn path(file: &Path) -> PathBuf {
        with_suffix(file, ".lock")
    }

    /// Locks a kubeconfig, without waiting.
    ///
    /// # Errors
    /// It is locked, or its directory is not writable.
    pub fn take(file: &Path) -> io::Result<Self> {
        let lock = Self::path(file);
        let owner = fs::read_to_string(&lock).unwrap_or_default();
        if owner.strip_prefix("knarr ").is_some_and(|pid| !is_alive(pid.trim())) {
            fs::remove_file(&lock)?;
        }
        let mut created = File::create_new(&lock)?;
        let lock = Self(lock);
        writeln!(created, "knarr {}", std::process::id())?;
        Ok(lock)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Whether a process exists and is not a zombie.
fn is_alive(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with(['Z', 'X']))
}

fn with_suffix(file: &Path, end: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// The permissions of a replaced file. A new file always has mode 0600.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// 0600.
    Private,
    /// Those of the old file.
    Keep,
}

/// Replaces a file, or the target of a symlink, atomically and keeps its owner. A new file gets the
/// directory's owner. The caller holds the [`Lock`].
///
/// # Errors
/// File system errors. The file is then unchanged.
pub fn replace(file: &Path, bytes: &[u8], mode: Mode) -> io::Result<()> {
    let file = target(file)?;
    if is_special(&file) {
        return fs::write(&file, bytes);
    }
    let next = with_suffix(&file, ".new");
    let _ = fs::remove_file(&next);
    replace_file_with(&file, &next, Durability::Complete, |next| {
        write_next(&file, next, bytes, mode)
    })
}

/// Writes a file that has other hard links in place, because a rename would separate it from them.
fn update(file: &Path, bytes: &[u8]) -> io::Result<()> {
    if !fs::metadata(file).is_ok_and(|metadata| metadata.is_file() && metadata.nlink() > 1) {
        return replace(file, bytes, Mode::Keep);
    }
    let mut written = OpenOptions::new().write(true).open(file)?;
    written.write_all(bytes)?;
    written.set_len(bytes.len() as u64)?;
    written.sync_all()
}

/// The file behind a symlink, which may not exist yet.
fn target(file: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(file).or_else(|_| match fs::read_link(file) {
        Ok(target) => std::path::absolute(file.with_file_name(target)),
        Err(_) => std::path::absolute(file),
    })
}

/// Whether a file is special, such as `/dev/null`, and so must not be replaced or locked.
fn is_special(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|metadata| !metadata.is_file())
}

fn write_next(file: &Path, next: &Path, bytes: &[u8], mode: Mode) -> io::Result<()> {
    let mut output = OpenOptions::new().write(true).create_new(true).mode(0o600).open(next)?;

    // Keep the file's owner. A new file gets the owner of its directory.
    let old = fs::metadata(file).or_else(|_| fs::metadata(file.parent().unwrap_or(file)))?;
    let new = output.metadata()?;
    if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
        let changed = fchown(&output, Some(old.uid()), Some(old.gid()));
        // An ordinary user cannot chown a new file, such as one in /tmp.
        if old.is_file() {
            changed?;
        }
    }
    if mode == Mode::Keep && old.is_file() {
        output.set_permissions(old.permissions())?;
    }

    output.write_all(bytes)
}

/// Locks the files, lets `edit` change their merged configuration, and writes the affected ones in
/// the format of `render`.
///
/// # Errors
/// A file is locked, invalid or not writable, or `edit` fails.
pub fn modify<T>(
    sources: &Sources,
    paths: Paths,
    render: impl Fn(&Value) -> String,
    edit: impl FnOnce(&mut Config) -> Result<T, Error>,
) -> Result<T, Error> {
    let locks = lock_all(sources)?;

    let mut config = sources.load_for_editing(&System)?;
    let outcome = edit(&mut config)?;
    for (file, config) in plan_writes(&System, sources, &config, paths)? {
        let file = Path::new(&file);
        let text = render(&config.to_tree());
        update(file, text.as_bytes()).map_err(|error| io_failure(file, error))?;
    }

    drop(locks);
    Ok(outcome)
}

fn io_failure(file: &Path, error: io::Error) -> Error {
    Error::Other(file_error(error).reading(&file.to_string_lossy()))
}

fn lock_all(sources: &Sources) -> Result<Vec<Lock>, Error> {
    let files = sources.files().iter().map(Path::new);
    let mut locks = Vec::new();
    for file in BTreeSet::from_iter(files.clone()) {
        if !is_special(file) {
            let dir = file.parent().unwrap_or(Path::new(""));
            fs::create_dir_all(dir).map_err(|error| io_failure(dir, error))?;
            locks.push(Lock::take(file).map_err(|error| io_failure(&Lock::path(file), error))?);
        }
    }

    // Lock the symlink's target too, as `knarr up` does.
    let mut link_targets = BTreeSet::new();
    let mut locked = BTreeSet::new();
    for file in files.filter(|file| !is_special(file)) {
        let Ok(resolved) = target(file) else { continue };
        if file.is_symlink() {
            link_targets.insert(resolved);
        } else {
            locked.insert(resolved);
        }
    }

    for file in link_targets.difference(&locked) {
        match Lock::take(file) {
            Ok(lock) => locks.push(lock),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(io_failure(&Lock::path(file), error));
            }
            // A file in a read-only directory needs no lock.
            Err(_) => {}
        }
    }
    Ok(locks)
}
