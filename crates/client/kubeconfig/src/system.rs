//! The real machine, as configuration loading sees it.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;

use knarr_kubeconfig_core::{FileError, FileKind, Host};

/// This process's environment and file system.
#[derive(Clone, Copy, Debug)]
pub struct System;

impl Host for System {
    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok().filter(|value| !value.is_empty())
    }

    fn working_dir(&self) -> String {
        std::env::current_dir().unwrap_or_else(|_| "/".into()).to_string_lossy().into_owned()
    }

    fn kind(&self, path: &str) -> Result<FileKind, FileError> {
        fs::metadata(path).map(kind).map_err(file_error)
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, FileError> {
        fs::read(path).map_err(file_error)
    }

    fn list(&self, dir: &str) -> Result<Vec<(String, FileKind)>, FileError> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir).map_err(file_error)? {
            let entry = entry.map_err(file_error)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            entries.push((name, entry.metadata().map_or(FileKind::Other, kind)));
        }
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(entries)
    }
}

fn kind(metadata: Metadata) -> FileKind {
    match (metadata.is_file(), metadata.permissions().mode() & 0o111) {
        (true, 0) => FileKind::Regular,
        (true, _) => FileKind::Executable,
        _ if metadata.is_dir() => FileKind::Directory,
        _ => FileKind::Other,
    }
}

/// Converts an error to Go's wording: the C library's text in lower case, without the number.
pub(crate) fn file_error(error: io::Error) -> FileError {
    match error.kind() {
        ErrorKind::NotFound => FileError::NotFound,
        ErrorKind::IsADirectory => FileError::IsDirectory,
        _ => {
            let text = error.to_string().to_lowercase();
            FileError::Other(text.split(" (os error").next().unwrap_or_default().to_owned())
        }
    }
}
