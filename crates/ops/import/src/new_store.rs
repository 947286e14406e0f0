//! Creates a store from snapshot items, for `knarr restore`, `store restore` and the imports.
//!
//! Invariant: from a command's first write until its last, the data directory has the marker
//! [`recovery::INCOMPLETE`]. No server starts on it then, and the command can be repeated.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use knarr_apiserver_core::everything;
use knarr_components::{recovery, storage};
use knarr_process::fatal::Fatal;
use knarr_process::{pid_file, selection};
use knarr_store::group::{Owner, owner};
use knarr_store::mvcc::{Item, Keyspace, Restore};
use knarr_store::{
    Clock as _, Disk as _, HashCheck, ReadDisk, RealDisk, RestoreError, SystemClock, advance_items,
    read_etcd_snapshot, restore,
};

/// The file that an otherwise empty store may have.
const LOCK: &str = "LOCK";

/// The destination of a new store.
#[derive(Clone, Debug, Args)]
pub struct NewStoreFlags {
    /// Data directory to create the store in; it must not hold one yet.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Accept a snapshot without a checksum, such as a stopped member's `member/snap/db`.
    #[arg(long)]
    pub skip_hash_check: bool,
}

/// Describes the store that [`restore_items`] would make; fails if there is one already.
pub fn effect(items: &[Item], data: &Path) -> Result<String, Fatal> {
    let dir = knarr_os::paths::store(data);
    refuse_existing(data)?;
    let state = state(items.to_vec())?;
    let keys = everything(&state).count();
    let revision = state.revision().0;
    let deletes = recovery::interrupted(data)?.map_or(String::new(), |command| {
        format!("Replaces the store and keys that an interrupted `knarr {command}` has left.\n")
    });
    Ok(format!(
        "{deletes}Creates the store {} with {keys} keys at revision {revision}.",
        dir.display()
    ))
}

/// Fails if there is a store, unless an interrupted command has left it.
fn refuse_existing(data: &Path) -> Result<(), Fatal> {
    let dir = knarr_os::paths::store(data);
    if recovery::interrupted(data)?.is_some() || !dir.exists() {
        return Ok(());
    }

    let disk = ReadDisk::open(&dir)?;
    if owner(&disk)? == Owner::Nobody && disk.list()?.iter().all(|name| name == LOCK) {
        return Ok(());
    }

    Err(Fatal(format!(
        "failed to create a store in {}: {}: choose another --data-dir",
        dir.display(),
        RestoreError::NotEmpty
    )))
}

/// Makes restored items continue at a revision that no client has seen.
pub fn advance(items: &mut Vec<Item>) {
    advance_items(items, SystemClock::default().wall());
}

/// Locks the data directory, and marks it as incomplete until [`finish`].
pub fn begin(data: &Path, command: &str) -> Result<(), Fatal> {
    pid_file::lock(data)?;
    refuse_existing(data)?;
    Ok(knarr_pki::write_public(&data.join(recovery::INCOMPLETE), command.as_bytes())?)
}

/// As [`begin`], for a data directory whose store is damaged. That store is moved to `aside`.
pub fn begin_repair(data: &Path, command: &str, aside: &Path) -> Result<(), Fatal> {
    pid_file::lock(data)?;
    // The marker first: a server that found no store would start an empty cluster.
    knarr_pki::write_public(&data.join(recovery::INCOMPLETE), command.as_bytes())?;
    Ok(std::fs::rename(knarr_os::paths::store(data), aside)?)
}

/// Lets servers start on the data directory, with a new CA if it has none.
pub fn finish(data: &Path) -> Result<(), Fatal> {
    if !knarr_os::paths::pki(data).join("ca.key").exists() {
        knarr_pki::write_public(&data.join(recovery::NEW_CA), b"")?;
    }
    recovery::remove_marker(data, recovery::INCOMPLETE)
}

/// Prints how to undo a restore that only created files.
pub fn print_undo(created: &[PathBuf]) {
    let paths: Vec<_> = created.iter().map(|path| path.display().to_string()).collect();
    println!("Nothing was replaced. To undo, remove before the first start: {}", paths.join(" "));
}

/// Creates a store from the items of a snapshot, and prints a summary.
pub fn restore_items(items: Vec<Item>, target: &NewStoreFlags) -> Result<(), Fatal> {
    let foreign = items.iter().filter(|item| is_protobuf(item)).count();
    let state = write(items, target)?;
    println!("{}", summary(&state, target));
    if foreign > 0 {
        println!(
            "{foreign} values are in kube-apiserver's protobuf encoding. Upstream's \
             kube-apiserver can use this store; for knarr's, run `knarr store import --snapshot` \
             instead."
        );
    }
    Ok(())
}

fn is_protobuf(item: &Item) -> bool {
    let value = match item {
        Item::Base(version) => version.value(),
        Item::Change { new: Some(kv), .. } => &kv.value,
        _ => return false,
    };
    value.starts_with(b"k8s\0")
}

pub fn read_file(path: &Path) -> Result<Vec<u8>, Fatal> {
    std::fs::read(path)
        .map_err(|error| Fatal(format!("failed to read {}: {error}", path.display())))
}

pub fn read(file: &[u8], flags: &NewStoreFlags, name: &dyn Display) -> Result<Vec<Item>, Fatal> {
    let check = if flags.skip_hash_check { HashCheck::Skipped } else { HashCheck::Required };
    read_etcd_snapshot(file, check).map_err(|error| Fatal(format!("{name}: {error}")))
}

pub fn state(items: Vec<Item>) -> Result<Keyspace, Fatal> {
    let mut restore = Restore::new();
    items.into_iter().try_for_each(|item| restore.push(item))?;
    Ok(restore.finish()?)
}

/// Creates the store, in place of an incomplete one, and returns its state. Follows [`begin`].
pub fn write(items: Vec<Item>, target: &NewStoreFlags) -> Result<Keyspace, Fatal> {
    let dir = knarr_os::paths::store(&target.data_dir);
    let cannot = |error: &dyn Display| {
        Fatal(format!("failed to create a store in {}: {error}", dir.display()))
    };
    let disk = RealDisk::open(&dir).map_err(|error| cannot(&error))?;
    for name in disk.list()?.iter().filter(|name| *name != LOCK) {
        disk.remove(name).map_err(|error| cannot(&error))?;
    }
    restore(Arc::new(disk), &storage::new_store()?, items)
        .map_err(|error| cannot(&format!("{error}; run the command again")))
}

pub fn summary(state: &Keyspace, target: &NewStoreFlags) -> String {
    format!(
        "{} keys at revision {} in {}: start it with {}, or with `knarr server` for a control \
         plane without a node",
        everything(state).count(),
        state.revision().0,
        knarr_os::paths::store(&target.data_dir).display(),
        selection::qualify("`knarr up`")
    )
}
