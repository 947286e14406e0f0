//! Writes a backup to a file or to S3. Either gets its name only once it is written to its end,
//! however the process ends.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use knarr_backup::room::Disk;
use knarr_backup::s3::Object;
use knarr_os::files::{parent, sync_dir};
use knarr_os::paths::NodePaths;
use knarr_process::process;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;

use super::BackupFlags;

/// Fails unless a state and volumes of these sizes fit on the disk of the backup's file.
pub(super) fn check_room(flags: &BackupFlags, state: u64, volumes: u64) -> io::Result<()> {
    let dir = parent(&flags.file);
    let space = rustix::fs::statvfs(dir)?;
    // Some FUSE file systems report no size.
    if space.f_blocks == 0 {
        return Ok(());
    }

    let device = fs::metadata(dir)?.dev();
    let node_state = fs::metadata(NodePaths::new(&flags.root_dir).state);
    let disk = Disk {
        total: space.f_blocks.saturating_mul(space.f_frsize),
        available: space.f_bavail.saturating_mul(space.f_frsize),
        // The control plane alone is small, and worth its space.
        has_node: volumes > 0 && node_state.is_ok_and(|it| it.dev() == device),
    };

    disk.check(state.saturating_add(volumes)).map_err(|shortage| {
        io::Error::other(format!("{shortage}: choose another disk, or add --skip-space-check"))
    })
}

/// Creates a new file.
pub(super) fn create<T>(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    refuse_existing(path)?;
    let fill =
        |file: &File| write(&mut BufWriter::new(file)).and_then(|it| file.sync_all().map(|()| it));

    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let written = match rustix::fs::open(parent(path), flags, Mode::RUSR | Mode::WUSR) {
        Ok(nameless) => {
            let file = File::from(nameless);
            let written = fill(&file)?;
            let link = format!("/proc/self/fd/{}", file.as_raw_fd());
            rustix::fs::linkat(CWD, link, CWD, path, AtFlags::SYMLINK_FOLLOW)?;
            written
        }
        Err(Errno::OPNOTSUPP | Errno::ISDIR) => create_and_rename(path, fill)?,
        Err(error) => return Err(error.into()),
    };

    sync_dir(parent(path))?;
    Ok(written)
}

/// For file systems without `O_TMPFILE`, such as NFS. A signal leaves `FILE.partial`, which the
/// next backup to that name replaces.
fn create_and_rename<T>(path: &Path, fill: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
    let partial = path.with_added_extension("partial");
    fs::remove_file(&partial).ok();
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;

    let written = fill(&file).and_then(|written| {
        // These file systems lack `RENAME_NOREPLACE` too.
        refuse_existing(path)?;
        fs::rename(&partial, path).map(|()| written)
    });
    if written.is_err() {
        fs::remove_file(&partial).ok();
    }
    written
}

fn refuse_existing(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok() { Err(Errno::EXIST.into()) } else { Ok(()) }
}

/// Creates a new S3 object, which appears only when complete. `spare` is a second client of it,
/// which aborts the upload after a signal. The control plane fits into the margin of the smallest
/// part size, so `expected_size` is that of the volumes.
pub(super) fn upload<T>(
    object: Object,
    spare: Option<Object>,
    expected_size: u64,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    if object.exists()? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }

    let mut upload = object.write(expected_size)?;
    let id = upload.id().to_owned();
    let written = process::clean_up_on_signal(move || spare.iter().for_each(|it| it.abort(&id)))
        .and_then(|()| write(&mut upload))
        .and_then(|it| upload.finish().map(|()| it));

    if written.is_err() {
        upload.abort();
    }
    written
}
