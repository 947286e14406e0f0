//! Finds this machine's local volumes, adds volumes to a backup, and restores them.

mod restore;
mod save;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use knarr_os::paths::NodePaths;

pub use self::restore::{restore, send};
pub use self::save::{Saved, Saver, are_nodes_running};
use crate::format::{VOLUMES, Volume};

/// Lists the volumes of the node below `root` and of its child nodes.
pub fn find(root: &Path) -> io::Result<Vec<Volume>> {
    let main_node = NodePaths::new(root);
    let child_nodes = main_node.child_nodes().into_iter().map(|(name, paths)| (Some(name), paths));
    let mut volumes = Vec::new();

    for (further_node, paths) in [(None, main_node)].into_iter().chain(child_nodes) {
        let entries = match fs::read_dir(paths.state.join(VOLUMES)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("pvc-") && !is_partial(&entry.path()) {
                volumes.push(Volume {
                    name,
                    further_node: further_node.clone(),
                    other_node: None,
                    max_bytes: None,
                    path: directory(entry.path()),
                });
            }
        }
    }

    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

/// Whether the kubelet is cloning or removing the volume of an entry in `volumes`.
fn is_partial(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    entry.with_file_name(format!(".incomplete-{name}")).exists()
}

/// Opens a volume's directory; `None` if the volume was deleted after [`find`].
fn open_volume(volume: &Volume, root: &Path) -> io::Result<Option<File>> {
    match File::open(&volume.path) {
        Ok(top) => return Ok(Some(top)),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(with_path(&volume.path, &error)),
    }

    // The kubelet removes the data, then the link to it, and then the marker.
    let entry = entry(volume, root);
    if is_partial(&entry) || !entry.is_symlink() {
        return Ok(None);
    }
    Err(io::Error::other(format!(
        "{:?} is missing: mount its disk, or remove its link in the node's volume directory",
        volume.path
    )))
}

/// About how many bytes a volume takes in a backup.
pub fn size(volume: &Volume, root: &Path) -> io::Result<u64> {
    /// Up to three blocks of tar for an entry's header, long name and padding.
    const OVERHEAD: u64 = 1536;

    if open_volume(volume, root)?.is_none() {
        return Ok(0);
    }
    let usage = knarr_mount::disk_usage(&volume.path).map_err(|it| with_path(&volume.path, &it))?;
    // A tree that cannot be measured must not make the parts of an upload huge.
    let known = |amount: i64| if amount == i64::MAX { 0 } else { amount.unsigned_abs() };
    Ok(known(usage.bytes).saturating_add(known(usage.inodes).saturating_mul(OVERHEAD)))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// Where a volume belongs below a root.
pub fn destination(volume: &Volume, root: &Path) -> PathBuf {
    directory(entry(volume, root))
}

/// The paths of a volume's node.
fn node_paths(volume: &Volume, root: &Path) -> NodePaths {
    let main_node = NodePaths::new(root);
    let child_node =
        volume.further_node.as_ref().map(|name| NodePaths::new(&main_node.nodes.join(name)));
    child_node.unwrap_or(main_node)
}

/// A volume's entry in its node's `volumes`.
fn entry(volume: &Volume, root: &Path) -> PathBuf {
    node_paths(volume, root).state.join(VOLUMES).join(&volume.name)
}

/// The directory for an entry in `volumes`, which is a link if the volume is on another disk.
fn directory(entry: PathBuf) -> PathBuf {
    fs::read_link(&entry).map(|target| entry.with_file_name(target)).unwrap_or(entry)
}
