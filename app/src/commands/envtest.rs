//! `knarr envtest`: creates the directory in which controller-runtime's envtest finds its programs.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use knarr_process::fatal::Fatal;
use knarr_process::process::own_path;

const PROGRAMS: [&str; 3] = ["etcd", "kube-apiserver", "kubectl"];

/// Flags of `knarr envtest`.
#[derive(Clone, Debug, Args)]
pub(crate) struct EnvtestFlags {
    /// Directory for the links.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(flags: &EnvtestFlags) -> Result<(), Fatal> {
    // Go runs each package's tests in its own directory.
    let dir = std::path::absolute(&flags.dir)?;
    create_links(&dir, &own_path()?)?;

    println!("{}", dir.display());
    Ok(())
}

/// Keeps links that are already right, so that parallel calls succeed. Replaces nothing.
fn create_links(dir: &Path, binary: &Path) -> Result<(), Fatal> {
    let failed = |path: &Path, error: io::Error| {
        let remedy = match error.kind() {
            io::ErrorKind::AlreadyExists => "; remove it, or choose another directory",
            _ => "",
        };
        Fatal(format!("failed to create {}: {error}{remedy}", path.display()))
    };
    fs::create_dir_all(dir).map_err(|error| failed(dir, error))?;

    for link in PROGRAMS.map(|name| dir.join(name)) {
        if let Err(error) = symlink(binary, &link)
            && fs::read_link(&link).ok().as_deref() != Some(binary)
        {
            return Err(failed(&link, error));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_can_be_created_twice_but_replace_no_other_program() {
        let dir = tempfile::tempdir().unwrap();
        let binary = Path::new("/bin/knarr");
        create_links(dir.path(), binary).unwrap();
        create_links(dir.path(), binary).unwrap();

        assert!(create_links(dir.path(), Path::new("/bin/other")).is_err());
        assert_eq!(fs::read_link(dir.path().join("etcd")).unwrap(), binary);
    }
}
