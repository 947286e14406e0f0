//! Backup and restore of this machine's local volumes.
//!
//! Containers may change a volume while it is read. So the kernel resolves every path beneath the
//! volume without following links or entering mounts, and a file is opened for reading only after
//! its descriptor is known to be a regular file.
//!
//! After a volume has been copied, each of its files is looked at again. If none has changed,
//! vanished or appeared, the copy is the volume's state at one instant.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use knarr_backup_core::warnings::{Reason, Warnings};
use knarr_os::paths::NodePaths;
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;
use tar::{EntryType, Header};

use crate::format::{self, Content, VOLUMES, Volume, Writer};

/// The maximum path length inside a volume. A longer one could exceed the kernel's 4096 bytes on
/// restore.
const MAX_PATH: usize = 3072;
/// The staging directory inside `volumes`, into which a restore unpacks before the backup is
/// verified again.
const STAGING: &str = ".restore";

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

/// What a path in a volume leads to.
enum Lookup {
    /// A descriptor with `O_PATH`.
    Found(File),
    /// It was deleted, or a directory above it was replaced.
    Missing,
    /// A mount point, or too long a path.
    Excluded,
}

fn look_up(top: &File, path: &Path) -> io::Result<Lookup> {
    if path.as_os_str().len() > MAX_PATH {
        return Ok(Lookup::Excluded);
    }

    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let limits = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match rustix::fs::openat2(top, path, flags, Mode::empty(), limits) {
        Ok(handle) => Ok(Lookup::Found(handle.into())),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(Lookup::Missing),
        Err(Errno::XDEV) => Ok(Lookup::Excluded),
        Err(error) => Err(error.into()),
    }
}

/// The path by which an `O_PATH` descriptor is opened for reading.
fn proc_path(handle: &File) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

/// The paths of the entries in the directory at `path`.
fn children(handle: &File, path: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(proc_path(handle))?.map(|entry| Ok(path.join(entry?.file_name()))).collect()
}

/// About how many bytes a volume takes in a backup, if only its holes compress.
pub fn size(volume: &Volume, root: &Path) -> io::Result<u64> {
    /// Up to three blocks of tar for an entry's header, long name and padding.
    const OVERHEAD: u64 = 1536;
    /// Zeros compress better than this. A sparse file must not make the parts huge.
    const HOLE_COMPRESSION: u64 = 64;

    let Some(top) = open_volume(volume, root)? else { return Ok(0) };
    let mut pending = vec![PathBuf::from(".")];
    let mut linked = BTreeSet::new();
    let mut size = 0_u64;

    while let Some(path) = pending.pop() {
        let failed = |error| with_path(&below(&volume.path, &path), &error);
        let Lookup::Found(handle) = look_up(&top, &path).map_err(failed)? else { continue };
        let metadata = handle.metadata().map_err(failed)?;

        size = size.saturating_add(OVERHEAD);
        if metadata.is_dir() {
            pending.extend(children(&handle, &path).map_err(failed)?);
        } else if metadata.nlink() == 1 || linked.insert(metadata.ino()) {
            let allocated = metadata.blocks().saturating_mul(512).min(metadata.len());
            let holes = metadata.len() - allocated;
            size = size.saturating_add(allocated + holes / HOLE_COMPRESSION);
        }
    }
    Ok(size)
}

struct Saver<'a, 'b> {
    writer: &'a mut Writer<'b>,
    volume: &'a Volume,
    top: File,
    /// Paths in the volume that are still to be saved.
    pending: Vec<PathBuf>,
    /// The archive paths of hard-linked files, by inode number and change time.
    links: BTreeMap<(u64, i64, i64), PathBuf>,
    /// The [`fingerprint`] of each path before it was read; `None` if it has a warning already.
    /// The keys are strings because those compare much faster than paths.
    seen: BTreeMap<OsString, Option<u64>>,
    warnings: &'a mut Warnings,
}

/// Adds a volume of the node below `root`. Returns false if the volume has been deleted.
pub fn save(
    writer: &mut Writer<'_>,
    volume: &Volume,
    root: &Path,
    warnings: &mut Warnings,
) -> io::Result<bool> {
    let Some(top) = open_volume(volume, root)? else {
        warn(warnings, volume, Reason::Vanished, Path::new("."));
        return Ok(false);
    };
    let failed = |path: &Path, error| with_path(&below(&volume.path, path), &error);

    let pending = vec![PathBuf::from(".")];
    let (links, seen) = Default::default();
    let mut saver = Saver { writer, volume, top, pending, links, seen, warnings };
    while let Some(path) = saver.pending.pop() {
        let fingerprint = saver.add(&path).map_err(|error| failed(&path, error))?;
        saver.seen.insert(path.into(), fingerprint);
    }

    for (path, saved) in &saver.seen {
        let Some(saved) = *saved else { continue };
        let path = Path::new(path);
        for (reason, path) in saver.changes(path, saved).map_err(|error| failed(path, error))? {
            warn(saver.warnings, volume, reason, &path);
        }
    }
    Ok(true)
}

fn warn(warnings: &mut Warnings, volume: &Volume, reason: Reason, path: &Path) {
    warnings.add(Some(&volume.name), reason, &below(&volume.path, path).to_string_lossy());
}

/// Differs after a file was written to or replaced. A directory's times are left out: its entries
/// are compared instead, so a temporary file that came and went does not count.
fn fingerprint(metadata: &Metadata) -> u64 {
    let mut hasher = DefaultHasher::new();
    (metadata.ino(), metadata.mode(), metadata.uid(), metadata.gid()).hash(&mut hasher);
    if !metadata.is_dir() {
        // Unlike the modification time, a program cannot set the change time back.
        (metadata.len(), metadata.ctime(), metadata.ctime_nsec()).hash(&mut hasher);
    }
    hasher.finish()
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// Joins a path that begins with `.`, without that component.
fn below(dir: &Path, path: &Path) -> PathBuf {
    dir.join(path).components().collect()
}

impl Saver<'_, '_> {
    /// Archives a path, and returns its fingerprint; `None` if it is left out with a warning.
    fn add(&mut self, path: &Path) -> io::Result<Option<u64>> {
        let reason = match look_up(&self.top, path)? {
            Lookup::Found(handle) => {
                let metadata = handle.metadata()?;
                if metadata.is_dir() || metadata.is_symlink() || metadata.is_file() {
                    self.add_entry(path, &handle, &metadata)?;
                    return Ok(Some(fingerprint(&metadata)));
                }
                Reason::Special
            }
            Lookup::Missing => Reason::Vanished,
            Lookup::Excluded => Reason::Skipped,
        };

        warn(self.warnings, self.volume, reason, path);
        Ok(None)
    }

    fn add_entry(&mut self, path: &Path, handle: &File, metadata: &Metadata) -> io::Result<()> {
        let mut header = header_without_content(metadata);
        let name = below(&Path::new(VOLUMES).join(&self.volume.name), path);
        let inode = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());

        if metadata.is_dir() {
            self.pending.extend(children(handle, path)?);
            header.set_entry_type(EntryType::Directory);
            self.writer.add_to_volume(header, &name, io::empty())
        } else if metadata.is_symlink() {
            let target = rustix::fs::readlinkat(handle, "", Vec::new())?;
            header.set_entry_type(EntryType::Symlink);
            self.writer.add_link(header, &name, Path::new(OsStr::from_bytes(target.as_bytes())))
        } else if let Some(first) = self.links.get(&inode) {
            header.set_entry_type(EntryType::Link);
            self.writer.add_link(header, &name, first)
        } else {
            if metadata.nlink() > 1 {
                self.links.insert(inode, name.clone());
            }

            // The size is already in the header, even if the file shrinks.
            header.set_size(metadata.len());
            let content = File::open(proc_path(handle))?.chain(io::repeat(0));
            self.writer.add_to_volume(header, &name, content.take(metadata.len()))
        }
    }

    /// What has happened to a path, or in it, since it was saved with the fingerprint `saved`.
    fn changes(&self, path: &Path, saved: u64) -> io::Result<Vec<(Reason, PathBuf)>> {
        let Lookup::Found(handle) = look_up(&self.top, path)? else {
            return Ok(vec![(Reason::Vanished, path.to_owned())]);
        };
        let metadata = handle.metadata()?;

        let mut changes = Vec::new();
        if metadata.nlink() == 0 {
            // The volume's own directory stays open after its removal.
            changes.push((Reason::Vanished, path.to_owned()));
        } else if fingerprint(&metadata) != saved {
            changes.push((Reason::Changed, path.to_owned()));
        }

        if metadata.is_dir() {
            let entries = children(&handle, path)?.into_iter();
            let unseen = entries.filter(|entry| !self.seen.contains_key(entry.as_os_str()));
            changes.extend(unseen.map(|entry| (Reason::New, entry)));
        }
        Ok(changes)
    }
}

fn header_without_content(metadata: &Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());
    header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
    header.set_size(0);
    header
}

/// Where a volume belongs below a root.
pub fn destination(volume: &Volume, root: &Path) -> PathBuf {
    directory(entry(volume, root))
}

/// A volume's entry in its node's `volumes`.
fn entry(volume: &Volume, root: &Path) -> PathBuf {
    let main_node = NodePaths::new(root);
    let child_node =
        volume.further_node.as_ref().map(|name| NodePaths::new(&main_node.nodes.join(name)));
    child_node.unwrap_or(main_node).state.join(VOLUMES).join(&volume.name)
}

/// The directory for an entry in `volumes`, which is a link if the volume is on another disk.
fn directory(entry: PathBuf) -> PathBuf {
    fs::read_link(&entry).map(|target| entry.with_file_name(target)).unwrap_or(entry)
}

/// Unpacks volumes from a second reading of the backup that `content` is from. Each appears whole
/// or not at all, and nothing that exists is replaced.
pub fn restore(
    file: impl Read,
    content: &Content,
    volumes: &[Volume],
    root: &Path,
) -> io::Result<()> {
    let state = NodePaths::new(root).state;
    fs::create_dir_all(state.parent().unwrap_or(root))?;

    let mut staging = BTreeMap::new();
    for volume in volumes {
        let dir = destination(volume, root).with_file_name(format!("{STAGING}-{}", volume.name));
        // Left by a restore that was killed.
        remove(&dir)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        staging.insert(OsStr::new(&volume.name), dir);
    }

    let restored = unpack(file, &staging).and_then(|sum| {
        if sum != content.sum {
            return Err(io::Error::other("the backup changed while it was read"));
        }
        for volume in volumes {
            let dir = &staging[OsStr::new(&volume.name)];
            let from = dir.join(VOLUMES).join(&volume.name);
            let to = destination(volume, root);
            move_durably(dir, &from, &to).map_err(|error| with_path(&to, &error))?;
        }
        Ok(())
    });

    // The staging directories are removed after a failure too.
    let cleaned_up = staging.values().try_for_each(|dir| remove(dir));
    restored.and(cleaned_up)
}

fn unpack(file: impl Read, staging: &BTreeMap<&OsStr, PathBuf>) -> io::Result<String> {
    format::visit(file, |entry| {
        let path = entry.path()?.into_owned();
        let name = path.strip_prefix(VOLUMES).ok().and_then(|rest| rest.iter().next());
        let Some(dir) = name.and_then(|name| staging.get(name)) else { return Ok(()) };
        // `unpack_in` refuses entries and hard links that lead out of the directory.
        entry.unpack_in(dir).map(drop).map_err(|error| {
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
            io::Error::other(format!("{error}{}", cause.unwrap_or_default()))
        })
    })
}

fn move_durably(staging: &Path, from: &Path, to: &Path) -> io::Result<()> {
    let file_system = File::open(staging)?;
    rustix::fs::syncfs(&file_system)?;
    rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?;
    Ok(rustix::fs::syncfs(&file_system)?)
}

fn remove(dir: &Path) -> io::Result<()> {
    match knarr_mount::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::format::Manifest;

    fn write_backup(root: &Path, volumes: Vec<Volume>, out: &mut dyn io::Write) -> Warnings {
        let mut warnings = Warnings::default();
        let mut manifest = Manifest::default();
        let mut writer = Writer::new(out, 0);
        manifest.volumes = volumes;
        manifest.volumes.retain(|it| save(&mut writer, it, root, &mut warnings).unwrap());
        writer.finish(manifest).unwrap();
        warnings
    }

    fn backup(root: &Path) -> (Vec<u8>, Warnings) {
        let mut file = Vec::new();
        let warnings = write_backup(root, find(root).unwrap(), &mut file);
        (file, warnings)
    }

    /// The reason and file name of each warning, sorted.
    fn listed(warnings: &Warnings) -> Vec<String> {
        let mut lines = Vec::new();
        for group in serde_json::to_value(warnings).unwrap().as_array().unwrap() {
            for path in group["paths"].as_array().unwrap() {
                let name = path.as_str().unwrap().rsplit('/').next().unwrap();
                lines.push(format!("{} {name}", group["reason"].as_str().unwrap()));
            }
        }
        lines.sort();
        lines
    }

    /// A destination that runs a function once it has got `after` bytes.
    struct Interrupting<F> {
        after: usize,
        interrupt: Option<F>,
    }

    impl<F: FnOnce()> io::Write for Interrupting<F> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.after = self.after.saturating_sub(bytes.len());
            if let Some(interrupt) = self.interrupt.take_if(|_| self.after == 0) {
                interrupt();
            }
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The warnings of a backup of the files `a`, `b` and `dir/c`, if `change` runs in the middle
    /// of the file at a position in the archive.
    fn warnings_after(position: usize, change: impl FnOnce(&Path)) -> Vec<String> {
        const SIZE: usize = 1 << 20;
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("var/lib/knarr/volumes/pvc-a");
        fs::create_dir_all(volume.join("dir")).unwrap();
        let mut noise = Vec::new();
        File::open("/dev/urandom").unwrap().take(SIZE as u64).read_to_end(&mut noise).unwrap();
        ["a", "b", "dir/c"].iter().for_each(|it| fs::write(volume.join(it), &noise).unwrap());

        let after = position * SIZE + SIZE / 2;
        let mut out = Interrupting { after, interrupt: Some(|| change(&volume)) };
        listed(&write_backup(root.path(), find(root.path()).unwrap(), &mut out))
    }

    #[test]
    fn file_that_vanishes_or_appears_is_reported_before_during_and_after_its_copy() {
        for position in 0..3 {
            let renamed = |dir: &Path| fs::rename(dir.join("a"), dir.join("z")).unwrap();
            assert_eq!(warnings_after(position, renamed), ["new z", "vanished a"]);

            let odd_name =
                |dir: &Path| fs::create_dir(dir.join(OsStr::from_bytes(b"\xff"))).unwrap();
            assert_eq!(warnings_after(position, odd_name), ["new \u{fffd}"]);

            let removed = warnings_after(position, |dir| fs::remove_dir_all(dir).unwrap());
            let expected = ["vanished a", "vanished b", "vanished dir", "vanished pvc-a"];
            assert!(expected.iter().all(|it| removed.contains(&it.to_string())), "{removed:?}");
        }
    }

    #[test]
    fn file_that_changes_during_or_after_its_copy_is_reported() {
        let change_all = |dir: &Path| {
            File::options().write(true).open(dir.join("a")).unwrap().set_len(1).unwrap();
            fs::copy(dir.join("b"), dir.join("b.new")).unwrap();
            fs::rename(dir.join("b.new"), dir.join("b")).unwrap();

            // Overwrites in place and hides it. The change time advances only with the timer tick.
            let mut file = File::options().write(true).open(dir.join("dir/c")).unwrap();
            let before = file.metadata().unwrap();
            io::Write::write_all(&mut file, b"rows").unwrap();
            file.set_modified(before.modified().unwrap()).unwrap();
            while file.metadata().unwrap().ctime_nsec() == before.ctime_nsec() {
                file.set_modified(before.modified().unwrap()).unwrap();
            }
        };

        assert_eq!(warnings_after(2, change_all), ["changed a", "changed b", "changed c"]);
        // Files that are read only afterwards are saved as they are.
        assert_eq!(warnings_after(0, change_all).len(), 1);
    }

    #[test]
    fn temporary_file_that_comes_and_goes_is_not_reported() {
        let touch = |dir: &Path| {
            fs::write(dir.join("lock"), "").unwrap();
            fs::remove_file(dir.join("lock")).unwrap();
        };
        assert_eq!(warnings_after(1, touch), [""; 0]);
    }

    #[test]
    fn volume_that_is_deleted_before_its_copy_is_left_out_with_a_warning() {
        let root = tempfile::tempdir().unwrap();
        let [volumes, disk] = ["var/lib/knarr/volumes", "disk"].map(|it| root.path().join(it));
        ["pvc-a", "pvc-b"].iter().for_each(|it| fs::create_dir_all(volumes.join(it)).unwrap());
        for name in ["pvc-c", "pvc-d"] {
            fs::create_dir_all(disk.join(name)).unwrap();
            symlink(disk.join(name), volumes.join(name)).unwrap();
        }
        let found = find(root.path()).unwrap();

        // The removal of `pvc-d` is still in progress.
        fs::remove_dir(volumes.join("pvc-b")).unwrap();
        fs::remove_dir_all(&disk).unwrap();
        fs::remove_file(volumes.join("pvc-c")).unwrap();
        fs::write(volumes.join(".incomplete-pvc-d"), "").unwrap();

        let mut file = Vec::new();
        let warnings = write_backup(root.path(), found.clone(), &mut file);
        assert_eq!(listed(&warnings), ["vanished pvc-b", "vanished pvc-c", "vanished pvc-d"]);
        assert_eq!(format::read(&file[..]).unwrap().manifest.volumes, found[..1]);
    }

    #[test]
    fn size_counts_compressed_holes_and_each_hard_linked_file_once_and_follows_no_link() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("var/lib/knarr/volumes/pvc-a");
        fs::create_dir_all(volume.join("dir")).unwrap();
        File::create(volume.join("dir/sparse")).unwrap().set_len(3 << 30).unwrap();
        fs::hard_link(volume.join("dir/sparse"), volume.join("again")).unwrap();
        symlink("dir", volume.join("link")).unwrap();

        assert_eq!(size(&find(root.path()).unwrap()[0], root.path()).unwrap() >> 20, 48);
    }

    #[test]
    fn restore_keeps_files_links_and_modes_without_following_links() {
        let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let inside = "var/lib/knarr/nodes/n-2/var/lib/knarr/volumes/pvc-a";
        let from = old.path().join(inside);
        let to = new.path().join(inside);
        let long = "d".repeat(200);
        fs::create_dir_all(from.join(&long)).unwrap();
        fs::write(from.join(&long).join("data"), "rows").unwrap();
        fs::hard_link(from.join(&long).join("data"), from.join("again")).unwrap();
        fs::set_permissions(&from, fs::Permissions::from_mode(0o2770)).unwrap();
        let targets = [
            ("out", old.path().display().to_string()),
            ("odd", "a//b/.".to_owned()),
            ("long", format!("{long}//x")),
        ];
        targets.iter().for_each(|(name, target)| symlink(target, from.join(name)).unwrap());
        rustix::fs::mknodat(CWD, from.join("fifo"), rustix::fs::FileType::Fifo, Mode::RUSR, 0)
            .unwrap();

        let (file, warnings) = backup(old.path());
        assert_eq!(listed(&warnings), ["special fifo"]);
        let content = format::read(&file[..]).unwrap();
        restore(&file[..], &content, &content.manifest.volumes, new.path()).unwrap();
        assert_eq!(fs::read_to_string(to.join("again")).unwrap(), "rows");
        assert_eq!(fs::metadata(to.join(&long).join("data")).unwrap().nlink(), 2);
        assert_eq!(fs::metadata(&to).unwrap().mode() & 0o7777, 0o2770);
        for (name, target) in targets {
            assert_eq!(fs::read_link(to.join(name)).unwrap().as_os_str(), &*target);
        }
        assert_eq!(fs::read_dir(to.parent().unwrap()).unwrap().count(), 1, "staging is left");
    }

    #[test]
    fn linked_volume_is_restored_to_its_disk_and_an_incomplete_one_is_skipped() {
        let root = tempfile::tempdir().unwrap();
        let [volumes, linked] =
            ["var/lib/knarr/volumes", "disk/pvc-a"].map(|it| root.path().join(it));
        [&volumes.join("pvc-b"), &linked].iter().for_each(|it| fs::create_dir_all(it).unwrap());
        fs::write(volumes.join(".incomplete-pvc-b"), "").unwrap();
        fs::write(linked.join("data"), "rows").unwrap();
        symlink(&linked, volumes.join("pvc-a")).unwrap();

        let file = backup(root.path()).0;
        let content = format::read(&file[..]).unwrap();
        assert_eq!(content.manifest.volumes.len(), 1);

        fs::remove_dir_all(&linked).unwrap();
        let missing = &find(root.path()).unwrap()[0];
        let mut sink = Vec::new();
        let mut writer = Writer::new(&mut sink, 0);
        let saved = save(&mut writer, missing, root.path(), &mut Warnings::default());
        assert!(saved.unwrap_err().to_string().contains("mount its disk"));

        restore(&file[..], &content, &content.manifest.volumes, root.path()).unwrap();
        assert_eq!(fs::read_to_string(linked.join("data")).unwrap(), "rows");
    }

    #[test]
    fn volume_restore_refuses_to_overwrite_or_mix_backups() {
        let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let data = old.path().join("var/lib/knarr/volumes/pvc-a/data");
        fs::create_dir_all(data.parent().unwrap()).unwrap();
        fs::write(&data, "first").unwrap();
        let first = backup(old.path()).0;
        fs::write(&data, "second").unwrap();
        let content = format::read(&first[..]).unwrap();
        let volumes = &content.manifest.volumes;
        restore(&first[..], &content, volumes, old.path()).unwrap_err();
        assert_eq!(fs::read_to_string(&data).unwrap(), "second");
        restore(&backup(old.path()).0[..], &content, volumes, new.path()).unwrap_err();
        assert_eq!(fs::read_dir(new.path().join("var/lib/knarr/volumes")).unwrap().count(), 0);
    }
}
