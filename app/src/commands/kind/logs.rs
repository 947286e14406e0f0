//! `kind export logs`: a directory for each node, in kind's layout.

use std::fs::{self, DirBuilder, DirEntry};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use knarr_config::named_clusters::Cluster;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::version::git_version;
use knarr_process::version_skew;

use super::clusters::{nodes, root_dir};
use super::{Kind, display_version};

impl Kind {
    pub(super) fn export_logs(&self, name: &str, dir: Option<PathBuf>) -> Result<(), Fatal> {
        let cluster = self.find(name).ok_or_else(|| Fatal(format!("unknown cluster {name:?}")))?;
        let dir = dir.map_or_else(create_temporary_dir, Ok)?;

        self.log(format!("Exporting logs for cluster {name:?} to:"));
        println!("{}", dir.display());
        export(&cluster, &dir)
            .map_err(|error| Fatal(format!("failed to export logs to {}: {error}", dir.display())))
    }
}

fn create_temporary_dir() -> io::Result<PathBuf> {
    let now = knarr_os::clock::now().as_nanosecond();
    let dir = std::env::temp_dir().join(format!("kind-logs-{now}"));
    DirBuilder::new().mode(0o700).create(&dir)?;
    Ok(dir)
}

fn export(cluster: &Cluster, dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join("kind-version.txt"), display_version())?;
    copy(&NodePaths::new(&root_dir(cluster)).log, &dir.join("knarr.log"))?;

    let version = git_version(version_skew::last_version(&cluster.dir())?.unwrap_or_default());
    for (name, node) in nodes(cluster) {
        let dir = dir.join(name);
        fs::create_dir_all(dir.join("containers"))?;
        fs::write(dir.join("kubernetes-version.txt"), &version)?;
        copy_tree(&node.logs, &dir.join("pods"))?;

        // The links of a rootless node do not resolve on the host.
        for link in entries(&node.logs.with_file_name("containers"))? {
            if let Ok(target) = fs::read_link(link.path())
                && let Some((_, log)) = target.to_string_lossy().rsplit_once("/var/log/pods/")
                && !log.contains("..")
            {
                let copied = dir.join(format!("pods/{log}"));
                copy(&copied, &dir.join("containers").join(link.file_name()))?;
            }
        }
    }
    Ok(())
}

/// Copies directories and regular files.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in entries(from)? {
        let target = to.join(entry.file_name());
        let file_type = entry.file_type()?;
        if file_type.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if file_type.is_file() {
            copy(&entry.path(), &target)?;
        }
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    // A copy onto itself would truncate the log, as with the output directory /var/log.
    let id = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    if id(to).is_some() && id(to) == id(from) {
        return Ok(());
    }

    unless_gone(fs::copy(from, to).map(drop))
}

fn entries(dir: &Path) -> io::Result<Vec<DirEntry>> {
    unless_gone(fs::read_dir(dir).and_then(Iterator::collect))
}

/// Pods may be deleted during the export.
fn unless_gone<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_survives_an_export_to_its_own_directory() {
        let log = tempfile::NamedTempFile::new().unwrap();
        fs::write(&log, "line").unwrap();

        copy(log.path(), log.path()).unwrap();
        assert_eq!(fs::read_to_string(&log).unwrap(), "line");
    }
}
