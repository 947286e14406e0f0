//! Safe path resolution inside a volume that containers can modify.
//!
//! A container may replace any component of a path with a symbolic link at any moment. So the
//! kernel resolves the whole path in one step and refuses to leave the volume (`RESOLVE_BENEATH`),
//! and the result is used by descriptor, never by name.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Opens a path beneath a volume, for use as the source of a mount.
///
/// # Errors
/// The path leaves the volume or does not exist.
pub fn open(volume: &Path, path: &str) -> Result<OwnedFd, Errno> {
    find(&root(volume)?, path)
}

/// Creates missing directories beneath a volume, with the volume's mode.
///
/// # Errors
/// The path leaves the volume, or a component is not a directory.
pub fn make_dir(volume: &Path, path: &str) -> std::io::Result<()> {
    let root = root(volume)?;
    let mode = Mode::from_raw_mode(rustix::fs::fstat(&root)?.st_mode & 0o7777);
    Ok(make(&root, path.trim_end_matches('/'), mode).map(drop)?)
}

/// Whether a path beneath a volume can be opened.
///
/// # Errors
/// The path leaves the volume or does not exist.
pub fn check(volume: &Path, path: &str) -> std::io::Result<()> {
    Ok(open(volume, path).map(drop)?)
}

/// Reads a text file beneath a volume; symbolic links must also stay beneath it.
///
/// # Errors
/// It is missing, not a regular file, not text, or larger than `max` bytes.
pub fn read(volume: &Path, path: &str, max: u64) -> std::io::Result<String> {
    let confinement = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let handle = resolve(&root(volume)?, path, OFlags::PATH | OFlags::CLOEXEC, confinement)?;

    let stat = rustix::fs::fstat(&handle)?;
    let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    if !is_file || u64::try_from(stat.st_size).map_or(true, |size| size > max) {
        let message = format!("not a regular file of at most {max} bytes");
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, message));
    }

    // Opened for reading only after the type check, because a container may have put a device
    // there.
    let file = std::fs::File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))?;
    let mut text = String::new();
    std::io::Read::read_to_string(&mut std::io::Read::take(file, max), &mut text)?;
    Ok(text)
}

/// The number of attempts to resolve a path while concurrent renames and mounts make the kernel
/// fail it.
const MAX_ATTEMPTS: usize = 1_000;

fn root(volume: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::openat(CWD, volume, flags, Mode::empty())
}

fn find(root: impl AsFd, path: &str) -> Result<OwnedFd, Errno> {
    let limit = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let path = if path.is_empty() { "." } else { path };
    resolve(&root, path, flags, limit)
}

/// openat2 with resolve flags. A rename or mount anywhere on the machine makes the kernel fail a
/// `..` lookup with EAGAIN (openat2(2)), so the call is retried a bounded number of times.
///
/// # Errors
/// Those of openat2(2).
pub fn resolve(
    root: impl AsFd,
    path: &str,
    flags: OFlags,
    limit: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    let ask = || rustix::fs::openat2(&root, path, flags, Mode::empty(), limit);
    let mut asked = (0..MAX_ATTEMPTS).map(|_| ask());
    asked.find(|found| !matches!(found, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
}

fn make(root: &OwnedFd, path: &str, mode: Mode) -> Result<OwnedFd, Errno> {
    match find(root, path) {
        Err(Errno::NOENT) => {}
        other => return other,
    }

    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parent = make(root, parent.trim_end_matches('/'), mode)?;
    match rustix::fs::mkdirat(&parent, name, mode) {
        Ok(()) => {
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let created = rustix::fs::openat(&parent, name, flags, Mode::empty())?;
            rustix::fs::fchmod(&created, mode)?;
        }
        Err(Errno::EXIST) => {}
        Err(error) => return Err(error),
    }
    find(root, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    /// A volume beside a directory that its paths must not reach.
    fn volume() -> (tempfile::TempDir, std::path::PathBuf) {
        let dir = tempfile::tempdir().expect("a folder");
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("a/b")).expect("made");
        fs::create_dir(dir.path().join("outside")).expect("made");
        fs::write(volume.join("a/file"), "x").expect("written");
        (dir, volume)
    }

    #[test]
    fn only_symlinks_that_stay_inside_the_volume_are_followed() {
        let (dir, volume) = volume();
        let outside = dir.path().join("outside").display().to_string();
        let inside = volume.join("a").display().to_string();
        for (name, target) in [
            ("near", "a/b"),
            ("chain", "near"),
            ("back", "a/../a"),
            ("root", "/"),
            ("host", outside.as_str()),
            ("own", inside.as_str()),
            ("up", "../outside"),
            ("far", "a/../../outside"),
            ("hop", "up"),
            ("proc", "/proc/self/root"),
            ("loop", "loop"),
        ] {
            symlink(target, volume.join(name)).expect("linked");
        }

        for good in ["", "a", "a/b", "a//b/", "./a", "near", "chain", "back/b", "a/file"] {
            check(&volume, good).unwrap_or_else(|error| panic!("{good}: {error}"));
        }

        let bad =
            ["root", "host", "own", "up", "far", "hop", "proc", "loop", "..", "a/../..", "/etc"];
        for bad in bad {
            check(&volume, bad).expect_err(bad);
            make_dir(&volume, bad).expect_err(bad);
            make_dir(&volume, &format!("{bad}/new")).expect_err(bad);
        }

        let touched = fs::read_dir(dir.path().join("outside")).expect("listed").count();
        assert_eq!(touched, 0);
    }

    #[test]
    fn missing_directories_are_created_with_the_volume_mode() {
        let (_dir, volume) = volume();
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o2777)).expect("changed");
        make_dir(&volume, "x/y//z/").expect("made");
        make_dir(&volume, "x/y/z").expect("again");
        for path in ["x", "x/y", "x/y/z"] {
            let mode = fs::metadata(volume.join(path)).expect("there").permissions().mode();
            assert_eq!(mode & 0o7777, 0o2777, "{path}");
        }
        symlink("nowhere", volume.join("dangling")).expect("linked");
        make_dir(&volume, "dangling").expect_err("a dangling link");
        make_dir(&volume, "a/file/x").expect_err("a file in the way");
        assert!(!volume.join("nowhere").exists());
    }

    #[test]
    fn unrelated_renames_do_not_fail_path_resolution() {
        use std::sync::atomic::{AtomicBool, Ordering};
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(at("volume/x")).expect("a folder");
        std::fs::write(at("one"), "").expect("a file");

        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    std::fs::rename(at("one"), at("two")).expect("renamed");
                    std::fs::rename(at("two"), at("one")).expect("renamed");
                }
            });
            let found = (0..5_000).try_for_each(|_| check(&at("volume"), "x/../x"));
            done.store(true, Ordering::Relaxed);
            found.expect("the path is there all the time");
        });
    }
}
