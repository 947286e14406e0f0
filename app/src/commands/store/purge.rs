//! `knarr store purge-history`: removes old versions of objects from a stopped server's disk, such
//! as Secrets from before encryption at rest.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use knarr_apiserver_core::everything;
use knarr_backup::history;
use knarr_backup::in_place::ENCRYPTED;
use knarr_backup::in_place::effect::resource;
use knarr_components::history_purge;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::state_format;
use knarr_store::group::{Owner, owner};
use knarr_store::mvcc::{KeyRange, KeyValue};
use knarr_store::{Disk, OpenError, ReadDisk, RealDisk, StoreConfig, purge_history};

/// Flags of `knarr store purge-history`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PurgeFlags {
    /// Name of the cluster, if it was started with --name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Data directory of a stopped server.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    confirm: ConfirmFlags,
}

/// Purges a data directory, and those of the child servers of `up --servers`.
pub(crate) fn run(flags: &PurgeFlags) -> Result<(), Fatal> {
    let mut effect = Vec::new();
    let mut stores = Vec::new();
    for data in
        [flags.data_dir.clone()].into_iter().chain(knarr_os::paths::servers(&flags.data_dir))
    {
        state_format::check(&data)?;
        let dir = knarr_os::paths::store(&data);
        let unreadable = |error| Fatal(format!("failed to read {}: {error}", dir.display()));
        let kind = owner(&ReadDisk::open(&dir).map_err(unreadable)?)?;
        if matches!(kind, Owner::Nobody | Owner::Witness(_)) {
            println!("{} holds no objects.", dir.display());
            continue;
        }
        if !flags.confirm.dry_run {
            stores.push((data.clone(), lock(&dir)?));
        }

        effect.extend(describe_purge(&data)?);
        if matches!(kind, Owner::Member(_)) {
            effect.push("This is one member of a group; each has to be purged.".to_owned());
        }
    }

    if effect.is_empty() {
        return Ok(());
    }
    effect.push(
        "Kept volumes and log tails of deleted Pods are purged at the next start.".to_owned(),
    );
    effect.push("Current objects stay. This cannot be undone.".to_owned());
    if !flags.confirm.confirm(&effect.join("\n"), Unattended::Refuse)? {
        return Ok(());
    }

    for (data, disk) in stores {
        // The store comes first, because that frees space on a full disk.
        purge_store(disk.clone())?;
        history_purge::request(&data).map_err(|error| {
            Fatal(format!("failed to request the purge on the nodes: {error}; run it again"))
        })?;
    }
    Ok(())
}

/// The history that a purge deletes, and warnings about what it leaves.
fn describe_purge(data: &Path) -> Result<Vec<String>, Fatal> {
    let past = history::past(data)?;
    let oldest = past.oldest();
    let newest = past.newest();
    let store = knarr_os::paths::store(data);
    let dir = store.display();

    let mut lines =
        vec![format!("Deletes the history of {dir}, revisions {} to {}.", oldest.0, newest.0)];
    lines.extend(unencrypted(past.state(&KeyRange::prefix(""), newest)?.kvs.into_iter()));
    lines.extend(warnings_about_copies(data)?);
    Ok(lines)
}

fn purge_store(disk: Arc<dyn Disk>) -> Result<(), Fatal> {
    let config = StoreConfig { memory_bytes: usize::MAX, ..StoreConfig::default() };
    let dir = disk.path().display();
    let failed = |error| Fatal(format!("failed to purge {dir}: {error}; run it again"));
    let Some(state) = purge_history(&disk, &config).map_err(failed)? else { return Ok(()) };

    println!("Purged {dir}: history now begins at revision {}.", state.revision().0);
    if let Some(warning) = unencrypted(everything(&state)) {
        println!("{warning}");
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<Arc<dyn Disk>, Fatal> {
    let name = dir.display();
    let uid = fs::metadata(dir)?.uid();
    // The server could not open files that another user made.
    if uid != rustix::process::geteuid().as_raw() {
        return Err(Fatal(format!("run this as the owner of {name}, user {uid}")));
    }

    match RealDisk::open(dir) {
        Ok(disk) => Ok(Arc::new(disk)),
        Err(OpenError::Locked { .. }) => {
            Err(Fatal(format!("a server is running on {name}: stop it first (`knarr down`)")))
        }
        Err(error) => Err(error.into()),
    }
}

/// A warning if Secrets, or objects of a resource that is partly encrypted, are in plaintext.
fn unencrypted(state: impl Iterator<Item = KeyValue>) -> Option<String> {
    let (encrypted, plain): (Vec<_>, Vec<_>) =
        state.partition(|it| it.value.starts_with(ENCRYPTED));
    let mut expected: BTreeSet<_> = encrypted.iter().map(|kv| resource(&kv.key)).collect();
    expected.insert("secrets".to_owned());
    let mut plain = plain.iter().filter(|kv| expected.contains(&resource(&kv.key)));
    let first = plain.next()?.key.escape_ascii();
    Some(format!(
        "WARNING: {} current objects are not encrypted, such as {first}. Write them again with \
         encryption at rest on, then purge again.",
        plain.count() + 1
    ))
}

/// Warnings about copies of earlier states, which a purge leaves alone.
fn warnings_about_copies(data: &Path) -> Result<Vec<String>, Fatal> {
    let mut warnings = Vec::new();
    for entry in fs::read_dir(data)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "backups"
            || ["superseded-", "store.damaged-"].iter().any(|it| name.starts_with(it))
        {
            let path = entry.path();
            warnings
                .push(format!("WARNING: {} holds old objects and is not purged.", path.display()));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_copy_of_an_earlier_state_is_named() {
        let data = tempfile::tempdir().unwrap();
        for name in ["backups", "store", "store.damaged-1", "superseded-1"] {
            fs::create_dir(data.path().join(name)).unwrap();
        }
        assert_eq!(warnings_about_copies(data.path()).unwrap().len(), 3);
    }
}
