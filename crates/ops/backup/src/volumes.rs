//! Backup and restore of this machine's local volumes.
//!
//! Containers may change a volume while it is read. So the kernel resolves every path beneath the
//! volume without following links or entering mounts, and a file is opened for reading only after
//! its descriptor is known to be a regular file.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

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
            // The kubelet marks a volume while it clones or removes it.
            let is_partial = entry.path().with_file_name(format!(".incomplete-{name}")).exists();
            if name.starts_with("pvc-") && !is_partial {
                volumes.push(Volume {
                    name,
                    further_node: further_node.clone(),
                    path: directory(entry.path()),
                });
            }
        }
    }
    Ok(volumes)
}

/// Files that were not saved exactly.
#[derive(Debug, Default)]
pub struct Warnings {
    /// Files that were written to while they were read.
    pub changed: Vec<PathBuf>,
    /// What was left out, and why.
    pub skipped: Vec<(PathBuf, &'static str)>,
}

struct Saver<'a, 'b> {
    writer: &'a mut Writer<'b>,
    volume: &'a Volume,
    top: File,
    /// Paths in the volume that are still to be saved.
    pending: Vec<PathBuf>,
    /// The archive paths of hard-linked files, by inode number and change time.
    links: BTreeMap<(u64, i64, i64), PathBuf>,
    warnings: &'a mut Warnings,
}

/// Adds a volume. Files that are deleted meanwhile are left out.
pub fn save(writer: &mut Writer<'_>, volume: &Volume, warnings: &mut Warnings) -> io::Result<()> {
    let top = File::open(&volume.path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => io::Error::other(format!(
            "{:?} is missing: mount its disk, or remove its link in the node's volume directory",
            volume.path
        )),
        _ => with_path(&volume.path, &error),
    })?;

    let pending = vec![PathBuf::from(".")];
    let mut saver = Saver { writer, volume, top, pending, links: BTreeMap::new(), warnings };
    while let Some(path) = saver.pending.pop() {
        saver.add(&path).map_err(|error| with_path(&below(&volume.path, &path), &error))?;
    }
    Ok(())
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// Joins a path that begins with `.`, without that component.
fn below(dir: &Path, path: &Path) -> PathBuf {
    dir.join(path).components().collect()
}

impl Saver<'_, '_> {
    fn add(&mut self, path: &Path) -> io::Result<()> {
        let Some(handle) = self.open(path)? else { return Ok(()) };
        let metadata = handle.metadata()?;

        let mut header = header_without_content(&metadata);

        let name = below(&Path::new(VOLUMES).join(&self.volume.name), path);
        let reopened = format!("/proc/self/fd/{}", handle.as_raw_fd());
        let inode = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());

        if metadata.is_dir() {
            for entry in fs::read_dir(reopened)? {
                self.pending.push(path.join(entry?.file_name()));
            }
            header.set_entry_type(EntryType::Directory);
            self.writer.add_to_volume(header, &name, io::empty())
        } else if metadata.is_symlink() {
            let target = rustix::fs::readlinkat(&handle, "", Vec::new())?;
            header.set_entry_type(EntryType::Symlink);
            self.writer.add_link(header, &name, Path::new(OsStr::from_bytes(target.as_bytes())))
        } else if !metadata.is_file() {
            self.skip(path, "a socket, FIFO or device");
            Ok(())
        } else if let Some(first) = self.links.get(&inode) {
            header.set_entry_type(EntryType::Link);
            self.writer.add_link(header, &name, first)
        } else {
            if metadata.nlink() > 1 {
                self.links.insert(inode, name.clone());
            }

            self.add_file_content(header, &name, path, &File::open(reopened)?, &metadata)
        }
    }

    /// Archives the file at `path` as `name`, and warns if it changes meanwhile.
    fn add_file_content(
        &mut self,
        mut header: Header,
        name: &Path,
        path: &Path,
        file: &File,
        metadata: &Metadata,
    ) -> io::Result<()> {
        // The size is already in the header, even if the file shrinks.
        header.set_size(metadata.len());
        let content = file.chain(io::repeat(0)).take(metadata.len());
        self.writer.add_to_volume(header, name, content)?;

        let version = |it: &Metadata| (it.len(), it.mtime(), it.mtime_nsec());
        if version(&file.metadata()?) != version(metadata) {
            self.warnings.changed.push(below(&self.volume.path, path));
        }
        Ok(())
    }

    /// Opens a path with `O_PATH`; `None` if it is skipped.
    fn open(&mut self, path: &Path) -> io::Result<Option<File>> {
        if path.as_os_str().len() > MAX_PATH {
            self.skip(path, "its path is too long");
            return Ok(None);
        }

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let limits = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        match rustix::fs::openat2(&self.top, path, flags, Mode::empty(), limits) {
            Ok(handle) => return Ok(Some(handle.into())),
            // It was deleted, or a directory above it was replaced.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
            Err(Errno::XDEV) => self.skip(path, "a mount point"),
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }

    fn skip(&mut self, path: &Path, why: &'static str) {
        self.warnings.skipped.push((below(&self.volume.path, path), why));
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
    let main_node = NodePaths::new(root);
    let child_node =
        volume.further_node.as_ref().map(|name| NodePaths::new(&main_node.nodes.join(name)));
    directory(child_node.unwrap_or(main_node).state.join(VOLUMES).join(&volume.name))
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

    fn backup(root: &Path) -> (Vec<u8>, Warnings) {
        let mut file = Vec::new();
        let mut flaws = Warnings::default();
        let mut manifest = Manifest::default();
        let mut writer = Writer::new(&mut file, 0);
        manifest.volumes = find(root).unwrap();
        manifest.volumes.iter().for_each(|it| save(&mut writer, it, &mut flaws).unwrap());
        writer.finish(manifest).unwrap();
        (file, flaws)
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

        let (file, flaws) = backup(old.path());
        assert_eq!(flaws.skipped, [(from.join("fifo"), "a socket, FIFO or device")]);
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
        let saved = save(&mut Writer::new(&mut sink, 0), missing, &mut Warnings::default());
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
