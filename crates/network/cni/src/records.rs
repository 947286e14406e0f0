//! CNI attachment records, one file each, so that they survive a kubelet restart.
//!
//! Invariant: an attachment is recorded before its plugin runs, and is deleted with the
//! configuration that added it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use knarr_cni_core::{AttachRequest, Attachment};
use knarr_os::files::{Durability, replace_file};

use crate::CniError;

/// The attachments, by sandbox and network.
#[derive(Debug)]
pub(crate) struct Records {
    dir: PathBuf,
    known: BTreeMap<String, Attachment>,
}

/// An attachment's key: its sandbox, and for a secondary network also its interface.
fn key(wanted: &AttachRequest) -> String {
    match &*wanted.network {
        "" => wanted.sandbox.clone(),
        _ => format!("{}-{}", wanted.sandbox, wanted.interface),
    }
}

impl Records {
    pub(crate) fn open(dir: &Path) -> Result<Self, CniError> {
        let failed_at = |path: &Path| {
            let path = path.to_owned();
            move |error| CniError::Record(path, error)
        };

        fs::create_dir_all(dir).map_err(failed_at(dir))?;
        let mut known = BTreeMap::new();
        for entry in fs::read_dir(dir).map_err(failed_at(dir))? {
            let path = entry.map_err(failed_at(dir))?.path();
            // Other files are left from interrupted writes.
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(".json") && !name.starts_with('.') {
                let content = fs::read(&path).map_err(failed_at(&path))?;
                if content.is_empty() {
                    tracing::warn!(file = %path.display(), "ignoring an empty CNI record");
                    continue;
                }

                let attachment = serde_json::from_slice(&content).map_err(|error| {
                    io::Error::other(format!("{error}; if its Pod is gone, delete this record"))
                });
                let attachment: Attachment = attachment.map_err(failed_at(&path))?;
                known.insert(key(&attachment.wanted), attachment);
            }
        }
        Ok(Self { dir: dir.to_owned(), known })
    }

    fn path(&self, key: &str) -> PathBuf {
        self.dir.join(format!("{key}.json"))
    }

    pub(crate) fn put(&mut self, doing: &Attachment) -> Result<(), CniError> {
        let key = key(&doing.wanted);
        let path = self.path(&key);
        let bytes = serde_json::to_vec(doing).expect("keys are strings");
        // Without the sync a power cut could leave an empty record, and no DEL would follow.
        let written = replace_file(&path, &bytes, Durability::Complete);
        written.map_err(|error| CniError::Record(path, error))?;
        self.known.insert(key, doing.clone());
        Ok(())
    }

    pub(crate) fn remove(&mut self, done: &AttachRequest) -> Result<(), CniError> {
        let key = key(done);
        let path = self.path(&key);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(CniError::Record(path, error));
            }
            _ => drop(self.known.remove(&key)),
        }
        Ok(())
    }

    /// A sandbox's attachment to the primary network.
    pub(crate) fn first(&self, sandbox: &str) -> Option<&Attachment> {
        self.known.get(sandbox)
    }

    /// All attachments of a sandbox, the primary one first.
    pub(crate) fn of<'a>(&'a self, sandbox: &'a str) -> impl Iterator<Item = &'a Attachment> {
        self.all().filter(move |known| known.wanted.sandbox == sandbox)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Attachment> {
        self.known.values()
    }
}
