//! Decides which of a rootless cluster's namespaces each command needs.

use std::path::Path;

use knarr_local_cluster::rootless;
use knarr_process::fatal::Fatal;
use knarr_process::selection::is_rootless;
use knarr_rootless::Machine;

use super::Command;
use crate::commands::check::{CheckCommand, CheckFlags};

/// Enters the namespaces that a command needs, or adapts it to them. Call it before any thread
/// exists.
pub(super) fn prepare(command: &mut Command) -> Result<(), Fatal> {
    let is_inside = knarr_rootless::is_inside();
    // Where user namespaces are forbidden, a cluster has never run, but can still be removed.
    let try_users = |root: &Path| match enter_users(root) {
        Err(error) if Machine::new(root).has_subordinate_ids() => Err(error),
        _ => Ok(()),
    };

    match command {
        _ if !is_rootless() => Ok(()),
        Command::Up(flags) if is_inside => rootless::adapt(flags),
        Command::Up(flags) => rootless::exec_up(flags),
        Command::Check(CheckFlags { command: CheckCommand::Host(flags) }) if is_inside => {
            flags.place.root_dir = "/".into();
            Ok(())
        }
        Command::Backup(flags) => try_users(&flags.root_dir),
        Command::Restore(flags) => try_users(&flags.root_dir),
        Command::Reset(flags) => try_users(&flags.place.root_dir),
        _ => Ok(()),
    }
}

/// Enters the user namespace of a rootless cluster. Only there can the files of its subordinate IDs
/// be read, written and removed.
pub(super) fn enter_users(root: &Path) -> Result<(), Fatal> {
    if is_rootless() { Ok(Machine::new(root).enter_users().map(drop)?) } else { Ok(()) }
}
