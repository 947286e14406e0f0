//! Maintains the built-in network's file in the configuration directory.
//!
//! Service meshes edit the file, so one with content is never rewritten. While the node does not
//! use the built-in network, the file has an extension that no runtime or mesh reads. A record in
//! the node's state says what was created, because `knarr reset` does not know `--cni-conf-dir`.

use std::fs;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};

use knarr_cni_core::{BUILT_IN_CONFIG, BUILT_IN_FILE, is_built_in};
use knarr_os::files::{Durability, replace_file_with};
use tracing::info;

use crate::CniError;
use crate::selection::read;
use crate::watchers::is_watched;

/// The built-in network's file in a configuration directory.
pub(crate) struct Published<'a> {
    pub(crate) conf_dir: &'a Path,
    /// [`crate::Config::state_dir`].
    pub(crate) state_dir: &'a Path,
}

/// The configuration directory, and how many of its last components were created for the file.
type Record = (PathBuf, usize);

fn at(path: &Path) -> impl FnOnce(io::Error) -> CniError {
    let path = path.to_owned();
    move |error| CniError::Record(path, error)
}

/// A file's content; `None` if it is missing.
fn content(path: &Path) -> Result<Option<Vec<u8>>, CniError> {
    match read(path) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        content => content.map(Some).map_err(at(path)),
    }
}

/// Whether a file has no content, as after a power cut.
fn is_blank(content: &[u8]) -> bool {
    content.trim_ascii().is_empty()
}

/// Whether a file exists, and has not been replaced by another network's.
fn is_ours(path: &Path) -> Result<bool, CniError> {
    Ok(content(path)?.is_some_and(|content| is_blank(&content) || is_built_in(&content)))
}

fn write(path: &Path, content: &[u8]) -> Result<(), CniError> {
    let next = path.with_added_extension("next");
    replace_file_with(path, &next, Durability::Volatile, |next| fs::write(next, content))
        .map_err(at(path))
}

fn record_path(state_dir: &Path) -> PathBuf {
    state_dir.with_extension("published")
}

fn read_record(state_dir: &Path) -> Result<Option<Record>, CniError> {
    let path = record_path(state_dir);
    let content = content(&path)?.filter(|content| !is_blank(content));
    let record = content.map(|content| serde_json::from_slice(&content)).transpose();
    record.map_err(io::Error::from).map_err(at(&path))
}

impl Published<'_> {
    fn file(&self) -> PathBuf {
        self.conf_dir.join(BUILT_IN_FILE)
    }

    fn disabled(&self) -> PathBuf {
        self.file().with_added_extension("disabled")
    }

    /// Records the directory before anything is created in it, and cleans up an earlier one.
    fn record(&self) -> Result<(), CniError> {
        let dir = std::path::absolute(self.conf_dir).map_err(at(self.conf_dir))?;
        let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
        match read_record(self.state_dir)? {
            Some((known, created)) if known == dir && created >= missing => return Ok(()),
            Some((known, _)) if known.canonicalize().ok() != dir.canonicalize().ok() => {
                unpublish(self.state_dir)?;
            }
            _ => {}
        }
        let path = record_path(self.state_dir);
        let record = serde_json::to_vec(&(dir, missing)).map_err(io::Error::from);
        write(&path, &record.map_err(at(&path))?)
    }

    /// Creates the file if it is missing or empty, from the disabled one if there is one.
    pub(crate) fn enable(&self) -> Result<(), CniError> {
        self.record()?;
        let file = self.file();
        let disabled = self.disabled();
        if content(&file)?.is_some_and(|content| !is_blank(&content)) {
            return Ok(());
        }
        if content(&disabled)?.is_some_and(|content| is_built_in(&content)) {
            return fs::rename(disabled, &file).map_err(at(&file));
        }
        fs::create_dir_all(self.conf_dir).map_err(at(self.conf_dir))?;
        write(&file, BUILT_IN_CONFIG.as_bytes())
    }

    /// Hides the file from runtimes and meshes, and keeps its chained plugins.
    pub(crate) fn disable(&self) -> Result<(), CniError> {
        let file = self.file();
        let disabled = self.disabled();
        if is_ours(&file)? {
            self.record()?;
            fs::rename(&file, &disabled).map_err(at(&file))?;
            info!(file = %disabled.display(), "disabled the built-in network's CNI configuration");
        }
        Ok(())
    }
}

/// Removes the built-in network's file, and the directories that were created for it if they are
/// empty and no process watches them. `state_dir` is [`crate::Config::state_dir`].
///
/// # Errors
/// [`CniError::Record`].
pub fn unpublish(state_dir: &Path) -> Result<(), CniError> {
    read_record(state_dir)?.map_or(Ok(()), |record| remove(state_dir, record))
}

/// Like [`unpublish`], but leaves the directories to an external runtime. containerd exits if its
/// configuration directory is removed.
///
/// # Errors
/// [`CniError::Record`].
pub fn hand_over(state_dir: &Path) -> Result<(), CniError> {
    read_record(state_dir)?.map_or(Ok(()), |(conf_dir, _)| remove(state_dir, (conf_dir, 0)))
}

fn remove(state_dir: &Path, (conf_dir, created): Record) -> Result<(), CniError> {
    let published = Published { conf_dir: &conf_dir, state_dir };
    let file = published.file();

    for file in [file.with_added_extension("next"), published.disabled(), file] {
        if is_ours(&file)? {
            fs::remove_file(&file).map_err(at(&file))?;
        }
    }

    // containerd exits if its configuration directory is removed.
    if created > 0 && !may_be_watched(&conf_dir) {
        for dir in conf_dir.ancestors().take(created) {
            // Another program may have files there by now.
            let _ = fs::remove_dir(dir);
        }
    }

    let path = record_path(state_dir);
    fs::remove_file(&path).map_err(at(&path))
}

fn may_be_watched(dir: &Path) -> bool {
    is_watched(dir).unwrap_or_else(|error| {
        let dir = dir.display();
        info!(%dir, %error, "failed to check a CNI directory for inotify watches; keeping it");
        true
    })
}
