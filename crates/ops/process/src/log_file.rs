//! The log file of a detached process: redirects its output, and rotates the file by size.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{dup2_stderr, dup2_stdout};
use tracing::warn;

use crate::fatal::Fatal;

/// The size at which the file is rotated.
const MAX_SIZE: u64 = 10 << 20;
/// The number of rotated files to keep.
const MAX_BACKUPS: u8 = 3;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Redirects standard output and standard error to a file.
pub fn begin(path: &Path) -> Result<(), Fatal> {
    redirect(path).map_err(|error| Fatal(format!("--log-file {}: {error}", path.display())))
}

/// Opens a log file for appending. Other users may read neither it nor its rotated files, since
/// the messages name and quote tenants' objects.
pub fn open(path: &Path) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;

    // The path may be a device such as /dev/null. A group's access without that of others is the
    // administrator's choice.
    let is_public = |path: &PathBuf| {
        fs::symlink_metadata(path).is_ok_and(|it| it.is_file() && it.mode() & 0o007 != 0)
    };
    for path in files(path).chain(fs::canonicalize(path)).filter(is_public) {
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

fn redirect(path: &Path) -> io::Result<()> {
    let file = open(path)?;
    dup2_stdout(&file)?;
    dup2_stderr(&file)?;
    Ok(())
}

/// The path of a rotated file; 1 is the newest.
fn rotated_path(path: &Path, number: u8) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

/// The log file and its rotated files, whether or not they exist.
pub fn files(path: &Path) -> impl Iterator<Item = PathBuf> {
    [path.to_owned()].into_iter().chain((1..=MAX_BACKUPS).map(|number| rotated_path(path, number)))
}

/// Rotates the file whenever it reaches [`MAX_SIZE`]. Never returns.
pub async fn run_rotation(path: PathBuf) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if File::open(&path)
            .and_then(|file| file.metadata())
            .is_ok_and(|file| file.len() >= MAX_SIZE)
            && let Err(error) = rotate(&path)
        {
            warn!(%error, path = %path.display(), "failed to rotate the log file");
        }
    }
}

fn rotate(path: &Path) -> io::Result<()> {
    let permissions = fs::metadata(path)?.permissions();

    let files: Vec<_> = files(path).collect();
    for pair in files.windows(2).rev() {
        match fs::rename(&pair[0], &pair[1]) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }

    // The new file keeps a group's access.
    OpenOptions::new().create(true).append(true).mode(permissions.mode()).open(path)?;
    redirect(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_files_are_not_readable_by_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("knarr.log");
        for (number, mode) in [(1, 0o644), (2, 0o640)] {
            let rotated = File::create(rotated_path(&path, number)).unwrap();
            rotated.set_permissions(Permissions::from_mode(mode)).unwrap();
        }

        open(&path).unwrap();

        let modes = files(&path).flat_map(fs::metadata).map(|file| file.mode() & 0o777);
        assert_eq!(Vec::from_iter(modes), [0o600, 0o600, 0o640]);
    }
}
