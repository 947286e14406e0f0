//! On-disk records, written before a driver is called so that the call can be undone after a crash.
//!
//! Invariant: a mount or a prepared device is recorded in the Pod's directory before the driver is
//! called, and the record stays until it is undone.

use std::io;
use std::path::{Path, PathBuf};

use knarr_os::files::{Durability, replace_file};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::fs;
use tokio::io::AsyncReadExt;
use tokio::task::spawn_blocking;

use crate::error::PluginError;

/// The size limit of a record, which is normally a few hundred bytes.
const MAX_RECORD: u64 = 1 << 16;

pub(crate) fn io_failed(what: &Path) -> impl Fn(io::Error) -> PluginError {
    move |error| PluginError::node(format!("{}: {error}", what.display()))
}

/// Treats a missing file as success; any other error stays one.
pub(crate) fn absent(error: io::Error) -> io::Result<()> {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Ok(()),
        _ => Err(error),
    }
}

/// Writes a record, which must be durable before the driver is called.
pub(crate) async fn write(file: &Path, record: &impl Serialize) -> Result<(), PluginError> {
    let text = serde_json::to_vec(record).map_err(PluginError::node)?;
    let path = file.to_owned();

    let task = spawn_blocking(move || replace_file(&path, &text, Durability::Durable));
    task.await.map_err(PluginError::node)?.map_err(io_failed(file))
}

/// Reads a record; `None` if it is missing, or was truncated by a power failure, which also removed
/// its mounts.
pub(crate) async fn read<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    let file = match fs::File::open(file).await {
        Err(error) => return absent(error).map(|()| None),
        Ok(file) => file,
    };
    let mut text = Vec::new();
    file.take(MAX_RECORD).read_to_end(&mut text).await?;
    match text.iter().all(|byte| *byte == 0) {
        true => Ok(None),
        false => Ok(Some(serde_json::from_slice(&text)?)),
    }
}

pub(crate) async fn make_dir(dir: &Path) -> Result<(), PluginError> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o750);
    builder.create(dir).await.map_err(io_failed(dir))
}

pub(crate) async fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut entries = match fs::read_dir(dir).await {
        Err(error) => return absent(error).map(|()| found),
        Ok(entries) => entries,
    };
    while let Some(entry) = entries.next_entry().await? {
        found.push(entry.path());
    }
    Ok(found)
}
