//! The flags that a server or an agent started with, in a file beside its pid file.
//!
//! Configuration files and variables may have changed since, so only this record tells
//! `knarr check security` what is in effect. The process locks the file until it ends or executes
//! another binary, and a file without that lock is ignored.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::OnceLock;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::fatal::Fatal;
use crate::parse::read_file;

pub const FILE: &str = "invocation.json";

static OWN: OnceLock<Invocation> = OnceLock::new();

/// A command line and its sources. Its keys are a stored format.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Invocation {
    /// The command line, merged with variables and files, without secret values.
    pub args: Vec<String>,
    /// The time of the start, in seconds and nanoseconds; `None` if the command has not started.
    pub started: Option<(i64, i64)>,
    /// The cgroup controllers that the process cannot use.
    pub missing_controllers: Vec<String>,
    /// The working directory, for relative paths.
    pub directory: String,
    /// The configuration files and their drop-in directory.
    pub files: Vec<String>,
    /// Those of the `files` that gave a secret value.
    pub secret_files: Vec<String>,
    /// Whether the command line itself had a secret value.
    pub has_secret_argument: bool,
}

impl Invocation {
    /// Makes this the invocation that [`record`] writes.
    pub fn publish(self) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let started = Some((now.as_secs().cast_signed(), now.subsec_nanos().into()));
        OWN.get_or_init(|| Self { started, ..self });
    }

    /// The invocation of the process that uses `dir`, and its user ID.
    pub fn running(dir: &Path) -> Result<Option<(Self, u32)>, Fatal> {
        let path = dir.join(FILE);
        read(&path).map_err(|error| {
            Fatal(format!("failed to read {}: {error}; run this as its owner", path.display()))
        })
    }
}

fn read(path: &Path) -> io::Result<Option<(Invocation, u32)>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            Ok(Some((serde_json::from_slice(&read_file(path)?)?, file.metadata()?.uid())))
        }
    }
}

/// Records this process's invocation in a directory that it has locked. A failure is only logged,
/// so that a server starts on a full disk.
pub(super) fn record(dir: &Path) {
    let path = dir.join(FILE);
    if let Some(Err(error)) = OWN.get().map(|invocation| write(invocation, &path)) {
        tracing::warn!(file = %path.display(), %error, "failed to record the flags");
    }
}

fn write(invocation: &Invocation, path: &Path) -> io::Result<()> {
    // A new file: a child that an earlier process forked may still hold the old one's lock.
    std::fs::remove_file(path).ok();
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&serde_json::to_vec(invocation)?)?;
    file.lock()?;
    std::mem::forget(file);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_counts_only_while_it_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let args = || Invocation::running(dir.path()).unwrap().map(|(it, _)| it.args);
        assert_eq!(args(), None);

        std::fs::write(dir.path().join(FILE), r#"{"args": ["ended"]}"#).unwrap();
        assert_eq!(args(), None);

        let invocation = Invocation { args: vec!["running".into()], ..Invocation::default() };
        write(&invocation, &dir.path().join(FILE)).unwrap();
        assert_eq!(args(), Some(invocation.args));
    }
}
