//! The directories behind a node's hostPath volumes: `--mount` and `--private-host-paths`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use knarr_kubelet_core::node_mounts::{self, NodeMount};
use knarr_process::fatal::Fatal;

use crate::kubelet::NodeFlags;

/// The directories that volumes of the types `Directory` and `FileOrCreate` expect on any node.
const SKELETON: [&str; 8] = ["etc", "home", "mnt", "opt", "run", "srv", "usr", "var/lib"];
const WORLD_WRITABLE: [&str; 2] = ["tmp", "var/tmp"];

/// All mounts of a node. Creates the directory of its private host paths.
pub(crate) fn mounts(flags: &NodeFlags) -> Result<Vec<NodeMount>, Fatal> {
    let root = std::path::absolute(&flags.root_dir)?.display().to_string();
    let dir = flags.paths().state.join("host-paths").display().to_string();
    if flags.private_host_paths {
        create_skeleton(Path::new(&dir))
            .map_err(|error| Fatal(format!("failed to create {dir}: {error}")))?;
    }

    let mut mounts = node_mounts::built_in(&root, flags.private_host_paths.then_some(&*dir));
    mounts.extend_from_slice(&flags.mount);
    Ok(mounts)
}

/// Changes nothing in an existing directory, where Pods may have put links.
fn create_skeleton(dir: &Path) -> io::Result<()> {
    if dir.try_exists()? {
        return Ok(());
    }

    for name in SKELETON.into_iter().chain(WORLD_WRITABLE) {
        fs::create_dir_all(dir.join(name))?;
    }
    for name in WORLD_WRITABLE {
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o1777))?;
    }
    Ok(())
}
