//! The directories behind a node's hostPath volumes: `--mount` and `--private-host-paths`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use knarr_kubelet_core::node_mounts::{self, NodeMount};
use knarr_process::fatal::Fatal;

use crate::kubelet::NodeFlags;

/// The private host paths, in a node's state directory.
const DIR: &str = "host-paths";
/// The directories that volumes of the types `Directory` and `FileOrCreate` expect on any node.
const SKELETON: [&str; 8] = ["etc", "home", "mnt", "opt", "run", "srv", "usr", "var/lib"];
const WORLD_WRITABLE: [&str; 2] = ["tmp", "var/tmp"];

/// All mounts of a node. Creates the directory of its private host paths.
pub(crate) fn mounts(flags: &NodeFlags) -> Result<Vec<NodeMount>, Fatal> {
    let root = std::path::absolute(&flags.root_dir)?.display().to_string();
    let dir = flags.paths().state.join(DIR).display().to_string();
    if flags.private_host_paths {
        create_skeleton(Path::new(&dir))
            .map_err(|error| Fatal(format!("failed to create {dir}: {error}")))?;
    }

    let private_dir = flags.private_host_paths.then_some(&*dir);
    Ok(node_mounts::with_built_in(&root, private_dir, &flags.mount))
}

/// The warning for an existing node whose volumes will see other directories than before.
pub(crate) fn switch_warning(flags: &NodeFlags) -> Option<String> {
    let paths = flags.paths();
    let dir = paths.state.join(DIR);
    let has_pods = fs::read_dir(paths.pods.join("pods")).is_ok_and(|mut it| it.next().is_some());

    let (change, place) = match (flags.private_host_paths, dir.exists()) {
        (true, false) if has_pods => ("with", "the host's paths".to_owned()),
        (false, true) => ("without", dir.display().to_string()),
        _ => return None,
    };
    Some(format!(
        "warning: {change} --private-host-paths, new containers do not see their hostPath and \
         static local volumes' files in {place}"
    ))
}

/// Changes nothing in an existing directory, where Pods may have put links.
fn create_skeleton(dir: &Path) -> io::Result<()> {
    if dir.try_exists()? {
        return Ok(());
    }

    let staged = dir.with_extension("new");
    for name in SKELETON.into_iter().chain(WORLD_WRITABLE) {
        fs::create_dir_all(staged.join(name))?;
    }
    for name in WORLD_WRITABLE {
        fs::set_permissions(staged.join(name), fs::Permissions::from_mode(0o1777))?;
    }
    fs::rename(staged, dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switch_of_an_existing_node_gets_a_warning() {
        let root = tempfile::tempdir().unwrap();
        let up: crate::local::UpFlags = crate::test_support::parse(["knarr", "up"]).unwrap();
        let mut node = up.node;
        node.root_dir = root.path().to_owned();
        node.private_host_paths = true;
        assert_eq!(switch_warning(&node), None);

        fs::create_dir_all(node.paths().pods.join("pods/uid")).unwrap();
        assert!(switch_warning(&node).unwrap().ends_with("the host's paths"));

        mounts(&node).unwrap();
        assert_eq!(switch_warning(&node), None);

        node.private_host_paths = false;
        assert!(switch_warning(&node).unwrap().ends_with(DIR));
    }
}
