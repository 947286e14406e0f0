//! `knarr store`: dispatches the subcommands that read or create a store directly.

mod history;
mod import;
mod purge;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use knarr_components::recovery;
use knarr_import::new_store::{
    self, NewStoreFlags, effect, print_undo, read, read_file, restore_items,
};
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;

use crate::commands::store::history::HistoryCommand;
use crate::commands::store::import::ImportFlags;
use crate::commands::store::purge::PurgeFlags;

/// Flags of `knarr store`.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreFlags {
    #[command(subcommand)]
    pub(crate) command: StoreCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Create a store from an etcd snapshot, or from another store's history.
    ///
    /// Keys and values are restored unchanged. The snapshot may be from `etcdctl snapshot save` or
    /// from knarr.
    Restore {
        /// Snapshot file.
        #[arg(required_unless_present = "from", conflicts_with = "from")]
        snapshot: Option<PathBuf>,
        /// Data directory to read the history from; it is not changed.
        #[arg(long, value_name = "DIR", requires = "at")]
        from: Option<PathBuf>,
        /// Point in time to restore.
        ///
        /// A revision, a timestamp such as 2026-11-28T12:00:00Z, or a relative time such as -10m.
        #[arg(long, value_name = "MOMENT", requires = "from", allow_hyphen_values = true)]
        at: Option<String>,
        #[command(flatten)]
        target: NewStoreFlags,
        #[command(flatten)]
        confirm: ConfirmFlags,
    },
    /// Delete all old versions of objects from a stopped server.
    ///
    /// Rewrites the log, checkpoints and history.
    PurgeHistory(PurgeFlags),
    /// Import the current objects from the etcd of an upstream Kubernetes cluster.
    Import(ImportFlags),
    #[command(flatten)]
    Past(HistoryCommand),
}

pub(crate) fn run(flags: StoreFlags) -> Result<(), Fatal> {
    match flags.command {
        StoreCommand::Restore { snapshot, from, at, target, confirm } => {
            let data = &target.data_dir;
            let is_snapshot = snapshot.is_some();
            let (items, description) = match snapshot {
                Some(file) => {
                    let items = read(&read_file(&file)?, &target, &file.display())?;
                    (items, String::new())
                }
                None => {
                    let past = knarr_backup::history::past(&from.unwrap_or_default())?;
                    let mut selection =
                        knarr_backup::history::select(&past, &at.unwrap_or_default())?;
                    new_store::advance(&mut selection.items);
                    (selection.items, selection.description)
                }
            };

            if confirm.confirm(&(description + &effect(&items, data)?), Unattended::Proceed)? {
                new_store::begin(data, "store restore")?;
                restore_items(items, &target)?;
                if is_snapshot {
                    // As with etcd, the restored store keeps its revision, unless a control plane
                    // starts on it.
                    recovery::mark_as_copy(data)?;
                }
                new_store::finish(data)?;
                print_undo(&[knarr_os::paths::store(data)]);
            }
            Ok(())
        }
        StoreCommand::PurgeHistory(flags) => purge::run(&flags),
        StoreCommand::Past(command) => history::run(command),
        StoreCommand::Import(flags) => import::run(&flags),
    }
}
