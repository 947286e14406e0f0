//! Unpacks one layer from a tar stream into a directory that overlayfs can stack.
//!
//! The stream is untrusted before its digest is verified, and its author may be malicious even
//! after that. Every path is resolved with the layer's directory as the root, so symbolic links and
//! absolute paths cannot escape it. A `..` in a name is resolved lexically, and rejected at the
//! root.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

use knarr_mount::remove_dir_all_at;
use rustix::fs::{
    AtFlags, Dev, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use crate::Limits;
use crate::tarball::{self, Entry, Kind};

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Other names with this prefix belong to aufs and are skipped.
const AUFS: &[u8] = b".wh..wh.";
/// The character devices that everyone may open: null, zero, full, random, urandom, tty and ptmx.
const PUBLIC_DEVICES: [(u32, u32); 7] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2)];

fn bad(path: &Path, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", path.display()))
}

/// The result of unpacking a layer.
pub(crate) struct Contents {
    /// The total size of its files.
    pub(crate) size: u64,
    /// Directories that were created without an entry of their own, parents first.
    pub(crate) implied: Vec<PathBuf>,
}

/// Opens the directory that path resolution is confined to.
pub(crate) fn root_of(dir: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(dir, flags, Mode::empty())?)
}

/// Unpacks a layer into an empty folder.
///
/// # Errors
/// The layer is broken, hostile or larger than the limits. The folder is left as it is then.
pub(crate) fn unpack(stream: impl Read, into: &Path, limits: Limits) -> io::Result<Contents> {
    let Limits { bytes: left, names, .. } = limits;
    let mut layer = Layer { root: root_of(into)?, left, names, folders: BTreeMap::new() };
    tarball::read_entries(stream, limits.entries, |entry, data| layer.add(&entry, data))?;

    // Set directory mtimes last, because adding entries changes them.
    for (dir, mtime) in &layer.folders {
        let Some(mtime) = mtime else { continue };
        if let Ok(fd) = layer.open(dir, OFlags::PATH | OFlags::DIRECTORY) {
            set_times(&fd, OsStr::new(""), AtFlags::EMPTY_PATH, *mtime)?;
        }
    }

    let implied = layer.folders.into_iter().filter(|(_, mtime)| mtime.is_none());
    let implied = implied.map(|(dir, _)| dir).collect();
    Ok(Contents { size: limits.bytes - layer.left, implied })
}

struct Layer {
    root: OwnedFd,
    /// The remaining budget for file contents, in bytes.
    left: u64,
    /// The remaining memory budget for directory names.
    names: u64,
    /// Directories and their mtimes, which are set last; `None` for implied ones.
    folders: BTreeMap<PathBuf, Option<i64>>,
}

/// Normalizes and checks an entry's path; empty for the root.
fn clean(name: &OsStr) -> io::Result<PathBuf> {
    let path = Path::new(name);
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => clean.push(part),
            Component::CurDir | Component::RootDir => {}
            Component::ParentDir if clean.pop() => {}
            _ => return Err(bad(path, "the name leads out of the layer")),
        }
    }
    Ok(clean)
}

/// The number of attempts of openat2, which fails during concurrent renames and mounts.
const MAX_OPEN_ATTEMPTS: usize = 1_000;

/// Opens a path with `root` as the root directory (`RESOLVE_IN_ROOT`).
pub(crate) fn open_in(root: &OwnedFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let limit = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let flags = flags | OFlags::CLOEXEC;
    let ask = || rustix::fs::openat2(root, path, flags, Mode::empty(), limit);
    // A rename or mount anywhere makes the kernel fail a lookup of `..` (openat2(2)).
    let mut asked = (0..MAX_OPEN_ATTEMPTS).map(|_| ask());
    asked.find(|found| !matches!(found, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
}

impl Layer {
    fn open(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        open_in(&self.root, path, flags)
    }

    /// Opens a directory, creating it, its parents and symlink targets as needed.
    fn make_dir(&mut self, path: &Path) -> io::Result<OwnedFd> {
        let mut ancestor = path;
        let mut missing = Vec::new();
        // Walk up to the nearest ancestor that exists.
        let mut dir = loop {
            match (self.open(ancestor, OFlags::PATH | OFlags::DIRECTORY), ancestor.file_name()) {
                (Err(Errno::NOENT), Some(_)) => missing.push(ancestor),
                (opened, _) => break opened?,
            }
            ancestor = ancestor.parent().unwrap_or(Path::new(""));
        };

        for path in missing.into_iter().rev() {
            dir = self.make_missing(&dir, path)?;
        }
        Ok(dir)
    }

    /// Creates a directory in an open parent, or the target of a symlink in its place. The kernel
    /// limits chains to 40 links.
    fn make_missing(&mut self, parent: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
        let name = path.file_name().unwrap_or_default();
        match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o755)) {
            Ok(()) => self.record_folder(self.real_path(parent)?.join(name), None)?,
            Err(Errno::EXIST) => {
                let target = rustix::fs::readlinkat(parent, name, Vec::new())?;
                let above = path.parent().unwrap_or(Path::new(""));
                self.make_dir(&above.join(OsStr::from_bytes(target.as_bytes())))?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(self.open(path, OFlags::PATH | OFlags::DIRECTORY)?)
    }

    /// Records a directory and its mtime.
    fn record_folder(&mut self, folder: PathBuf, mtime: Option<i64>) -> io::Result<()> {
        let length = folder.as_os_str().len();
        match self.folders.insert(folder, mtime) {
            None => tarball::charge_name(&mut self.names, length),
            Some(_) => Ok(()),
        }
    }

    /// An open directory's real path within the layer.
    fn real_path(&self, dir: &OwnedFd) -> Result<PathBuf, Errno> {
        let path = |fd: &OwnedFd| {
            let path =
                rustix::fs::readlink(format!("/proc/self/fd/{}", fd.as_raw_fd()), Vec::new());
            path.map(|path| PathBuf::from(OsString::from_vec(path.into_bytes())))
        };
        let inside = path(dir)?.strip_prefix(path(&self.root)?).map(Path::to_path_buf);
        inside.map_err(|_| Errno::XDEV)
    }

    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> io::Result<()> {
        let path = clean(&entry.path)?;
        let Some(name) = path.file_name().map(OsStr::to_os_string) else {
            return self.add_root(entry);
        };

        let parent = self.make_dir(path.parent().unwrap_or(Path::new("")))?;
        let added = match name.as_bytes() {
            OPAQUE => set_opaque(&parent),
            aufs if aufs.starts_with(AUFS) => Ok(()),
            hidden if hidden.starts_with(WHITEOUT) => {
                add_whiteout(&parent, OsStr::from_bytes(&hidden[WHITEOUT.len()..]))
            }
            _ => self.add_named(entry, data, &parent, &name),
        };
        added.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn add_root(&mut self, entry: &Entry) -> io::Result<()> {
        if entry.kind != Kind::Dir {
            return Err(bad(Path::new(&entry.path), "the root is not a directory"));
        }
        let root = self.open(Path::new(""), OFlags::RDONLY | OFlags::DIRECTORY)?;
        self.record_folder(PathBuf::new(), Some(entry.mtime))?;
        set_metadata(&root, entry)
    }

    fn add_named(
        &mut self,
        entry: &Entry,
        data: &mut dyn Read,
        parent: &OwnedFd,
        name: &OsStr,
    ) -> io::Result<()> {
        match &entry.kind {
            Kind::Dir => {
                self.record_folder(self.real_path(parent)?.join(name), Some(entry.mtime))?;
                return add_dir(parent, name, entry);
            }
            _ => remove_existing(parent, name)?,
        }

        let no_follow = AtFlags::SYMLINK_NOFOLLOW;
        match &entry.kind {
            Kind::File => self.add_file(parent, name, entry, data)?,
            // A hard link shares its target's owner, mode and times.
            Kind::HardLink(target) => return self.add_link(target, parent, name),
            Kind::Symlink(target) => {
                rustix::fs::symlinkat(target.as_os_str(), parent, name)?;
                let (uid, gid) = owner(entry)?;
                rustix::fs::chownat(parent, name, Some(uid), Some(gid), no_follow)?;
            }
            Kind::Device(kind, number) => return add_device(parent, name, entry, *kind, *number),
            _ => {
                // Only a FIFO is left.
                let mode = Mode::from_raw_mode(0o600);
                rustix::fs::mknodat(parent, name, FileType::Fifo, mode, 0)?;
                let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let fifo = rustix::fs::openat(parent, name, flags, Mode::empty())?;
                set_metadata(&fifo, entry)?;
            }
        }

        set_times(parent, name, no_follow, entry.mtime)
    }

    fn add_file(
        &mut self,
        parent: &OwnedFd,
        name: &OsStr,
        entry: &Entry,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        // Holes count, because a copy of the file may fill them.
        let size = entry.sparse.as_ref().map_or(entry.size, |sparse| sparse.size);
        self.left = self
            .left
            .checked_sub(size)
            .ok_or_else(|| bad(Path::new(name), "the layer is too large"))?;

        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW;
        let mode = Mode::from_raw_mode(0o600);
        let fd = rustix::fs::openat(parent, name, flags | OFlags::CLOEXEC, mode)?;
        let mut file = std::fs::File::from(fd.try_clone()?);

        if let Some(sparse) = &entry.sparse {
            sparse.write(data, &mut file)?;
        } else if io::copy(data, &mut file)? != entry.size {
            return Err(bad(Path::new(name), "the file is truncated"));
        }
        file.flush()?;
        set_metadata(&fd, entry)
    }

    fn add_link(&self, target: &OsString, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let target = clean(target)?;
        let file = self.open(&target, OFlags::PATH | OFlags::NOFOLLOW)?;
        // Before Linux 6.10, `AT_EMPTY_PATH` is refused in a user namespace.
        let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok(rustix::fs::linkat(rustix::fs::CWD, opened, parent, name, AtFlags::SYMLINK_FOLLOW)?)
    }
}

fn owner(entry: &Entry) -> io::Result<(Uid, Gid)> {
    let (uid, gid) = knarr_mount::file_owner(entry.uid, entry.gid)?;
    Ok((Uid::from_raw(uid), Gid::from_raw(gid)))
}

/// Sets the owner before the mode, because chown clears set-user-id. Extended attributes come last,
/// because chown and writes clear file capabilities.
fn set_metadata(fd: &OwnedFd, entry: &Entry) -> io::Result<()> {
    let (uid, gid) = owner(entry)?;
    rustix::fs::fchown(fd, Some(uid), Some(gid))?;
    rustix::fs::fchmod(fd, Mode::from_raw_mode(entry.mode))?;
    for (key, value) in &entry.xattrs {
        rustix::fs::fsetxattr(fd, key.as_str(), value, XattrFlags::empty())?;
    }
    Ok(())
}

pub(crate) fn set_times(dir: &OwnedFd, name: &OsStr, flags: AtFlags, mtime: i64) -> io::Result<()> {
    let time = Timespec { tv_sec: mtime, tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(dir, name, &times, flags)?)
}

fn kind_at(parent: &OwnedFd, name: &OsStr) -> io::Result<Option<FileType>> {
    match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(FileType::from_raw_mode(stat.st_mode))),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Removes what an earlier entry of the same layer put at a name.
fn remove_existing(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match kind_at(parent, name)? {
        None => Ok(()),
        Some(FileType::Directory) => remove_dir_all_at(parent, Path::new(name)),
        Some(_) => Ok(rustix::fs::unlinkat(parent, name, AtFlags::empty())?),
    }
}

fn add_dir(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> io::Result<()> {
    let found = kind_at(parent, name)?;
    if found != Some(FileType::Directory) {
        remove_existing(parent, name)?;
        rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o755))?;
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = rustix::fs::openat(parent, name, flags, Mode::empty())?;
    if found == Some(FileType::CharacterDevice) {
        // The directory was whited out and recreated, so it must hide the lower one.
        set_opaque(&dir)?;
    }
    set_metadata(&dir, entry)
}

/// Creates the node of a public device, unless that is not permitted, as in a user namespace.
///
/// Other devices are skipped. A user of the machine with the container's user ID could open them
/// through `/proc/PID/root`, where the container's device rules do not apply.
fn add_device(
    parent: &OwnedFd,
    name: &OsStr,
    entry: &Entry,
    kind: FileType,
    number: Dev,
) -> io::Result<()> {
    let numbers = (rustix::fs::major(number), rustix::fs::minor(number));
    if kind != FileType::CharacterDevice || !PUBLIC_DEVICES.contains(&numbers) {
        return Ok(());
    }
    match rustix::fs::mknodat(parent, name, kind, Mode::empty(), number) {
        Err(Errno::PERM) => return Ok(()),
        created => created?,
    }

    let (uid, gid) = owner(entry)?;
    rustix::fs::chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    rustix::fs::chmodat(parent, name, Mode::from_raw_mode(entry.mode), AtFlags::empty())?;
    set_times(parent, name, AtFlags::SYMLINK_NOFOLLOW, entry.mtime)
}

/// Marks a directory as opaque.
fn set_opaque(dir: &OwnedFd) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir = rustix::fs::openat(dir.as_fd(), ".", flags, Mode::empty())?;
    Ok(rustix::fs::fsetxattr(&dir, knarr_mount::opaque_attribute(), b"y", XattrFlags::empty())?)
}

/// Adds a whiteout for the lower layers. This layer's own entry stays.
fn add_whiteout(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    if matches!(name.as_bytes(), b"" | b"." | b"..") {
        return Err(bad(Path::new(name), "whiteout has an invalid name"));
    }

    match kind_at(parent, name)? {
        None => {
            let mode = Mode::empty();
            Ok(rustix::fs::mknodat(parent, name, FileType::CharacterDevice, mode, 0)?)
        }
        Some(FileType::Directory) => {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            set_opaque(&rustix::fs::openat(parent, name, flags, Mode::empty())?)
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use proptest::prelude::*;
    use proptest::test_runner::TestRunner;

    use super::*;

    const LIMITS: Limits = Limits { bytes: 1 << 20, entries: 100, names: 100_000 };

    #[derive(Clone, Debug)]
    struct Row {
        kind: tar::EntryType,
        name: String,
        target: String,
    }

    /// Paths that collide, contain `..` or are absolute.
    fn path() -> impl Strategy<Value = String> {
        let part = prop::sample::select(vec![
            "a",
            "b",
            "a",
            "b",
            "c",
            ".",
            "..",
            "",
            "outside",
            "file",
            ".wh.a",
            ".wh..wh..opq",
        ]);

        let parts = prop::collection::vec(part, 1..5);
        (parts, any::<bool>()).prop_map(|(parts, absolute)| {
            let start = if absolute { "/" } else { "" };
            format!("{start}{}", parts.join("/"))
        })
    }

    fn row() -> impl Strategy<Value = Row> {
        use tar::EntryType::{Char, Directory, Fifo, Link, Regular, Symlink};
        let kinds = vec![Regular, Directory, Symlink, Symlink, Link, Fifo, Char];
        let kind = prop::sample::select(kinds);
        // Two of three links point outside the layer.
        let target = prop_oneof![path(), Just("../outside".into()), Just("@/outside".into())];
        (kind, path(), target).prop_map(|(kind, name, target)| Row { kind, name, target })
    }

    fn tar_of(rows: &[Row], beside: &Path) -> Vec<u8> {
        let mut out = tar::Builder::new(Vec::new());
        for Row { kind, name, target } in rows {
            let target = target.replace('@', &beside.to_string_lossy());
            let short = target.len().min(100);
            if short < target.len() {
                let mut long = tar::Header::new_gnu();
                long.set_entry_type(tar::EntryType::GNULongLink);
                long.set_size(target.len() as u64);
                long.set_cksum();
                out.append(&long, target.as_bytes()).expect("memory");
            }

            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            let fields = header.as_gnu_mut().expect("it is one");
            fields.name[..name.len()].copy_from_slice(name.as_bytes());
            fields.linkname[..short].copy_from_slice(&target.as_bytes()[..short]);

            header.set_size(if kind.is_file() { 4 } else { 0 });
            header.set_mode(0o4777);
            header.set_uid(7);
            header.set_gid(8);
            header.set_mtime(1);
            header.set_cksum();
            out.append(&header, if kind.is_file() { &b"evil"[..] } else { b"" }).expect("memory");
        }
        out.into_inner().expect("memory")
    }

    /// The metadata of the files outside the layer, without access times.
    fn outside(dir: &Path) -> Vec<(PathBuf, u32, u32, u64, i64, i64)> {
        let mut entries = Vec::new();
        for path in [dir.to_path_buf(), dir.join("outside"), dir.join("outside/file")] {
            let meta = std::fs::symlink_metadata(&path).expect("it is still there");
            let times = (meta.ctime(), meta.ctime_nsec());
            entries.push((path, meta.mode(), meta.uid(), meta.nlink(), times.0, times.1));
        }
        entries
    }

    /// Unpacks a layer and asserts that files outside it are unchanged. Returns whether unpacking
    /// succeeded.
    fn unpack_beside(make: impl FnOnce(&Path) -> Vec<u8>) -> Result<bool, TestCaseError> {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::create_dir_all(dir.path().join("outside")).expect("made");
        std::fs::write(dir.path().join("outside/file"), "untouched").expect("written");
        std::fs::create_dir(dir.path().join("layer")).expect("made");
        let bytes = make(dir.path());
        let before = outside(dir.path());
        let unpacked = unpack(bytes.as_slice(), &dir.path().join("layer"), LIMITS);
        prop_assert_eq!(outside(dir.path()), before);
        Ok(unpacked.is_ok())
    }

    fn require_root() {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
    }

    /// Checks many generated layers, some of which must unpack successfully.
    fn check<S: Strategy>(layers: &S, tar: impl Fn(S::Value, &Path) -> Vec<u8>) {
        require_root();
        let unpacked = std::cell::Cell::new(0);
        let config =
            ProptestConfig { source_file: Some(file!()), ..ProptestConfig::with_cases(1000) };
        let outcome = TestRunner::new(config).run(layers, |layer| {
            let whole = unpack_beside(|dir| tar(layer, dir))?;
            unpacked.set(unpacked.get() + u32::from(whole));
            Ok(())
        });
        outcome.unwrap_or_else(|error| panic!("{error}"));
        assert!(unpacked.get() > 10, "only {} layers were unpacked", unpacked.get());
    }

    #[test]
    fn layer_entries_cannot_escape_the_layer_directory() {
        check(&prop::collection::vec(row(), 1..12), |rows, dir| tar_of(&rows, dir));
    }

    #[test]
    fn corrupt_tar_cannot_escape_the_layer_directory() {
        let damage = (any::<prop::sample::Index>(), any::<u8>());
        let damaged = (prop::collection::vec(row(), 1..6), prop::collection::vec(damage, 1..4));
        check(&damaged, |(rows, damage), dir| {
            let mut bytes = tar_of(&rows, dir);
            damage.iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
            bytes
        });
    }

    /// Matches containerd, which resolves an entry's parent within the layer and creates it.
    #[test]
    fn missing_symlink_target_directories_are_created_in_the_layer() {
        require_root();
        let row =
            |kind, name: &str, target: &str| Row { kind, name: name.into(), target: target.into() };
        let dir = tempfile::tempdir().expect("a folder");
        let rows = [
            row(tar::EntryType::Symlink, "var/run", "/run"),
            row(tar::EntryType::Regular, "var/run/x", ""),
            row(tar::EntryType::Symlink, "var/lock", "../run/lock"),
            row(tar::EntryType::Directory, "var/lock/y", ""),
        ];

        let unpacked = unpack(tar_of(&rows, dir.path()).as_slice(), dir.path(), LIMITS);
        let implied = unpacked.expect("it is a layer").implied;
        assert_eq!(implied, ["run", "run/lock", "var"].map(PathBuf::from));
        assert!(dir.path().join("run/x").is_file() && dir.path().join("run/lock/y").is_dir());
    }

    fn folder(name: &str) -> Row {
        Row { kind: tar::EntryType::Directory, name: name.into(), target: String::new() }
    }

    #[test]
    fn memory_for_entry_names_is_limited() {
        require_root();
        let deep = format!("/{}", "d/".repeat(500));
        let link = Row { kind: tar::EntryType::Symlink, name: "l".into(), target: deep };

        let unpacked = |rows: Vec<Row>| {
            let dir = tempfile::tempdir_in("/dev/shm").expect("a folder");
            // Enough for the deep path and a few directories in it.
            let limits = Limits { names: 300_000, ..LIMITS };
            unpack(tar_of(&rows, dir.path()).as_slice(), dir.path(), limits)
        };
        let many = |name: fn(u32) -> String| {
            let names = (0..90).map(|number| folder(&name(number)));
            [link.clone()].into_iter().chain(names).collect()
        };

        unpacked(many(|_| "l/same".into())).expect("a folder counts once");
        let refused = unpacked(many(|number| format!("l/{number}"))).err().expect("too much");
        assert!(refused.to_string().contains("entry names are too long"), "{refused}");
    }

    /// Each link points to the next through missing directories.
    #[test]
    fn deep_symlink_chain_is_rejected_without_stack_overflow() {
        require_root();
        let dir = tempfile::tempdir_in("/dev/shm").expect("a folder");
        let links = (0..30).map(|number| Row {
            kind: tar::EntryType::Symlink,
            name: format!("l{number}"),
            target: format!("/l{}/{}", number + 1, "d/".repeat(1_900)),
        });
        let rows: Vec<Row> = links.chain([folder("l0/x")]).collect();

        let bytes = tar_of(&rows, dir.path());
        let layer = dir.path().to_owned();
        let small = std::thread::Builder::new().stack_size(1 << 20);
        let unpacked = small.spawn(move || unpack(bytes.as_slice(), &layer, LIMITS).is_ok());
        assert!(!unpacked.expect("a thread").join().expect("it ended well"));
    }
}
