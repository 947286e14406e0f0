//! Mounts overlay filesystems.
//!
//! mount(2) takes one page of options, which the paths of a few dozen layers fill. Longer lists
//! name each directory by the number of an open descriptor, relative to `/proc/self/fd`. Refused
//! alternative: `lowerdir+` of fsconfig(2) needs Linux 6.8 and paths of less than 256 bytes.
//!
//! No mount is `volatile`. After one write error anywhere on the upper file system, the kernel
//! refuses such mounts, and fails every sync in the existing ones. See [`MountReference`] for the
//! cost of doing without.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;

/// The kernel silently truncates options of this many bytes or more (the smallest page size).
const MAX_OPTIONS: usize = 4096;

/// An overlay filesystem to mount.
pub(crate) struct Overlay<'a> {
    /// Read-only layers, in the order of `lowerdir`; the kernel takes at most 500.
    pub(crate) lower: &'a [String],
    /// The directory that holds `upper` and `work`; `None` for a read-only mount.
    pub(crate) writable: Option<&'a Path>,
    /// The SELinux context of all files.
    pub(crate) label: Option<&'a str>,
}

impl Overlay<'_> {
    /// Mounts it at an absolute path. May change the working directory for a moment, so the caller
    /// must not share that with other threads.
    pub(crate) fn mount(&self, point: &Path) -> io::Result<()> {
        let options = self.options(|dir| Ok(escape(&dir.to_string_lossy())))?;
        if options.len() < MAX_OPTIONS {
            return mount(point, options);
        }

        // Shorten the options: name each directory by its descriptor in /proc/self/fd.
        let mut opened = Vec::new();
        let options = self.options(|dir| {
            let fd = open_dir(dir)?;
            let name = fd.as_raw_fd().to_string();
            opened.push(fd);
            Ok(name)
        })?;
        if options.len() >= MAX_OPTIONS {
            let count = self.lower.len();
            return Err(io::Error::other(format!("{count} layers are too many for one mount")));
        }

        let previous = open_dir(Path::new("."))?;
        rustix::process::chdir("/proc/self/fd")?;
        let mounted = mount(point, options);
        rustix::process::fchdir(previous)?;
        mounted
    }

    fn options(&self, mut name: impl FnMut(&Path) -> io::Result<String>) -> io::Result<String> {
        let lower = self.lower.iter().map(|layer| name(Path::new(layer)));
        let lower = lower.collect::<io::Result<Vec<_>>>()?;
        let mut options = vec![format!("lowerdir={}", lower.join(":"))];
        if let Some([upper, work]) = self.writable.map(writable_dirs) {
            options.push(format!("upperdir={},workdir={}", name(&upper)?, name(&work)?));
        }
        options.extend(knarr_mount::UserNamespace::current().map(|_| "userxattr".to_owned()));
        options.extend(self.label.map(|label| format!("context=\"{label}\"")));
        Ok(options.join(","))
    }
}

/// Keeps an overlay alive after it is unmounted, and releases it in the background.
///
/// The last reference to a writable overlay syncs the whole upper file system, which takes seconds
/// if others have written much. A container's last process would wait for that before its exit is
/// reported.
pub(crate) struct MountReference(Option<OwnedFd>);

impl MountReference {
    /// Refers to the mount that has the directory `dir`.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        open_dir(dir).map(|fd| Self(Some(fd)))
    }
}

impl Drop for MountReference {
    fn drop(&mut self) {
        let fd = self.0.take();
        // If no thread can be started, the descriptor is closed here.
        let _ = std::thread::Builder::new().name("unmount".into()).spawn(move || drop(fd));
    }
}

/// The `upperdir` and `workdir` in a directory.
pub(crate) fn writable_dirs(dir: &Path) -> [PathBuf; 2] {
    ["upper", "work"].map(|name| dir.join(name))
}

fn escape(path: &str) -> String {
    path.replace('\\', "\\\\").replace(':', "\\:").replace(',', "\\,")
}

fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(dir, flags, Mode::empty()).map_err(|error| crate::named(dir, error.into()))
}

fn mount(point: &Path, options: String) -> io::Result<()> {
    let options = CString::new(options)?;
    Ok(rustix::mount::mount("overlay", point, "overlay", MountFlags::empty(), &*options)?)
}
