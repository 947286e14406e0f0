//! Creates, finds and removes the directories of local volumes.
//!
//! Each volume or snapshot has an entry of its name in the node's volume directory: the volume
//! itself, or a symbolic link to it on another disk. Removal goes by these entries, never by a path
//! from the API.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use knarr_kubelet_core::fstab;
use knarr_mount::{quota, remove_dir_all};
use knarr_os::files::{Durability, replace_file};
use knarr_pod_api_core::local_volumes::{CloneSource, CreateVolume, Creation, is_volume_name};
use knarr_pod_api_core::volume_snapshots::{SnapshotInfo, is_snapshot_name};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statvfs, statx};
use serde::{Deserialize, Serialize};

use crate::files::absent;

/// The prefix of a volume's [`VolumeDirs::marker`].
const INCOMPLETE: &str = ".incomplete-";
/// The prefix of the file with a copy's [`Origin`].
const ORIGIN: &str = ".origin-";

/// How a copy was made.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Origin {
    Snapshot(SnapshotInfo),
    /// A clone may be inconsistent, for this reason.
    Torn(String),
}

/// The node's volume directory.
#[derive(Clone)]
pub(super) struct VolumeDirs(pub(super) PathBuf);

impl VolumeDirs {
    /// The names of the node's volumes and snapshots.
    pub(super) fn names(&self) -> impl Iterator<Item = String> + use<> {
        self.names_after("")
    }

    /// The names of the volumes that have a marker.
    pub(super) fn incomplete(&self) -> Vec<String> {
        self.names_after(INCOMPLETE).collect()
    }

    pub(super) fn names_after(&self, prefix: &'static str) -> impl Iterator<Item = String> + use<> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let names = entries.filter_map(move |entry| {
            Some(entry.file_name().to_str()?.strip_prefix(prefix)?.into())
        });
        names.filter(|name: &String| is_volume_name(name) || is_snapshot_name(name))
    }

    /// A volume's directory, which may be missing.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        let entry = self.0.join(name);
        fs::read_link(&entry).map_or(entry, |target| self.0.join(target))
    }

    pub(super) fn has_entry(&self, name: &str) -> io::Result<bool> {
        match self.0.join(name).symlink_metadata() {
            Ok(_) => Ok(true),
            Err(error) => absent(error).map(|()| false),
        }
    }

    pub(super) fn is_complete(&self, name: &str) -> io::Result<bool> {
        Ok(self.has_entry(name)? && !self.marker(name).try_exists()?)
    }

    /// The file that exists while a volume is being created or removed. Backups skip such volumes.
    fn marker(&self, name: &str) -> PathBuf {
        self.0.join(format!("{INCOMPLETE}{name}"))
    }

    fn mark_incomplete(&self, name: &str) -> io::Result<()> {
        File::create(self.marker(name))?;
        sync(&self.0)
    }

    /// Restores the link to a volume on another disk, which a reinstalled node has lost.
    pub(super) fn adopt(&self, path: &Path) -> io::Result<()> {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if !is_volume_name(name) {
            return Ok(());
        }

        path.parent().map_or(Ok(()), |parent| make_private(parent).map(drop).or_else(absent))?;
        if self.has_entry(name)? {
            return Ok(());
        }
        fs::create_dir_all(&self.0)?;
        symlink(path, self.0.join(name))
    }

    /// Makes a directory the volume at `path`, on the same disk, durably. Safe to repeat.
    pub(super) fn move_in(&self, dir: &Path, path: &Path) -> io::Result<()> {
        if dir.try_exists()? {
            fs::rename(dir, path)?;
        }
        if !path.try_exists()? {
            return Err(io::Error::other(format!("{dir:?} is missing: mount its disk")));
        }

        path.parent().map_or(Ok(()), sync)?;
        self.adopt(path)?;
        sync(&self.0)
    }

    /// Gives a volume, which may be absent, another name. Safe to repeat.
    pub(super) fn rename(&self, name: &str, new_name: &str) -> io::Result<()> {
        if !self.has_entry(name)? {
            return Ok(());
        }

        let path = self.path(name);
        self.move_in(&path, &path.with_file_name(new_name))?;
        // The link to a volume on another disk is left.
        fs::remove_file(self.0.join(name)).or_else(absent)?;
        sync(&self.0)
    }

    /// Creates an empty, incomplete directory for a volume or a snapshot, and returns its path.
    pub(super) fn begin(&self, name: &str, parent: &Path) -> io::Result<PathBuf> {
        let path = parent.join(name);
        if path.symlink_metadata().is_ok() {
            return Err(io::Error::other(format!("{path:?} exists already: move it away")));
        }

        make_private(parent)?;
        self.mark_incomplete(name)?;
        // A volume on another disk is found through a link in the volumes directory.
        if fs::canonicalize(parent)? != fs::canonicalize(&self.0)? {
            symlink(&path, self.0.join(name))?;
        }
        DirBuilder::new().mode(0o700).create(&path)?;
        [parent, &self.0].into_iter().try_for_each(sync)?;
        Ok(path)
    }

    /// Creates a volume, unless it is complete already, and has `fill` write its contents durably.
    /// It is incomplete until [`Self::commit`].
    pub(super) fn create(
        &self,
        request: &CreateVolume,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Creation {
        let name = &request.name;
        let ready = || Creation::Ready(self.path(name).display().to_string());
        match self.is_complete(name) {
            Ok(true) => return ready(),
            Ok(false) => {}
            Err(error) => return Creation::Failed(format!("failed to find the volume: {error}")),
        }

        if let Err(error) = fs::create_dir_all(&self.0).and_then(|()| self.remove(name)) {
            return Creation::Failed(format!("failed to remove an earlier attempt: {error}"));
        }
        let parent = request.node_path.as_ref().map_or(&*self.0, Path::new);
        if let Err(message) = self.check_disk(parent, request.size) {
            return Creation::Unavailable(message);
        }
        if request.node_path.is_some() && make_private(parent).is_ok_and(|is_private| !is_private) {
            return Creation::Unavailable(format!(
                "every user of the node could read a volume in {parent:?}, and knarr does not \
                 change the mode of a directory with other files: run `chmod 700` on it, or use an \
                 empty one as nodePath"
            ));
        }

        let filled = self.begin(name, parent).and_then(|path| {
            quota::limit(&path, request.size)?;
            fill(&path)
        });
        let Err(error) = filled else { return ready() };
        // If this fails too, the next attempt or the claim's deletion repeats it.
        self.remove(name).ok();
        Creation::Failed(error.to_string())
    }

    /// The directory of a source; `None` if it is unused, and has none yet.
    pub(super) fn source(&self, source: &CloneSource) -> io::Result<Option<PathBuf>> {
        if source.is_unused && !self.has_entry(&source.name)? {
            return Ok(None);
        }
        if !self.is_complete(&source.name)? {
            return Err(io::Error::other(format!("{} is missing on this node", source.name)));
        }
        Ok(Some(self.path(&source.name)))
    }

    fn origin_file(&self, name: &str) -> PathBuf {
        self.0.join(format!("{ORIGIN}{name}"))
    }

    /// Records how a copy was made, durably.
    pub(super) fn write_origin(&self, name: &str, origin: &Origin) -> io::Result<()> {
        replace_file(&self.origin_file(name), &serde_json::to_vec(origin)?, Durability::Durable)
    }

    /// How a copy was made; `None` for other volumes.
    pub(super) fn origin(&self, name: &str) -> io::Result<Option<Origin>> {
        match fs::read(self.origin_file(name)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) => absent(error).map(|()| None),
        }
    }

    /// Marks a created volume as complete.
    pub(super) fn commit(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.marker(name)).or_else(absent)?;
        sync(&self.0)
    }

    /// Checks that `parent` exists, that its disk is mounted, and that it has `size` bytes free.
    pub(super) fn check_disk(&self, parent: &Path, size: u64) -> Result<(), String> {
        let unusable = |error: io::Error| {
            format!("failed to open {parent:?}: {error}; mount its disk, or create the directory")
        };
        let real = fs::canonicalize(parent.join(".")).map_err(unusable)?;

        let table = fs::read_to_string("/etc/fstab")
            .or_else(|error| absent(error).map(|()| String::new()))
            .map_err(|error| format!("failed to read /etc/fstab: {error}"))?;
        if let Some(point) = unmounted_above(&real, &table) {
            return Err(format!("{point:?} is listed in /etc/fstab but not mounted: mount it"));
        }

        let volumes: Vec<PathBuf> = self.names().map(|name| self.path(&name)).collect();
        let volumes: Vec<_> = volumes.iter().filter(|path| path.parent() == Some(parent)).collect();
        if !volumes.is_empty() && !volumes.iter().any(|path| path.exists()) {
            let remedy = format!("mount its disk, or remove their links in {:?}", self.0);
            return Err(format!("all volumes in {parent:?} are missing: {remedy}"));
        }

        let disk = statvfs(&real).map_err(|error| unusable(error.into()))?;
        let kept = self.kept_usage(&real).bytes.unsigned_abs();
        let free = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_add(kept);
        if free < size {
            return Err(format!("{parent:?} has only {free} of {size} bytes free"));
        }
        Ok(())
    }

    /// Looks at the marker again, because an import may have ended since it was listed.
    pub(super) fn remove_if_incomplete(&self, name: &str) -> io::Result<()> {
        if self.marker(name).try_exists()? { self.remove(name) } else { Ok(()) }
    }

    /// Removes a volume. It may be partial or absent.
    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        let entry = self.0.join(name);
        let path = self.path(name);
        let is_on_other_disk = path != entry;
        if is_on_other_disk {
            // Without the marker of an interrupted removal, missing data is on an unmounted disk.
            let is_unmounted = || !path.exists() && !self.marker(name).exists();
            if !path.ends_with(name) || is_unmounted() {
                let cause = format!("{path:?} is missing or not the volume's own directory");
                return Err(io::Error::other(format!(
                    "{cause}: mount its disk, or remove {entry:?}"
                )));
            }
            self.mark_incomplete(name)?;
        }

        // A snapshot counts as gone from here on, even if its removal is interrupted.
        fs::remove_file(self.origin_file(name)).or_else(absent)?;
        quota::lift(&path).or_else(absent)?;
        remove_dir_all(&path)?;

        // Otherwise a power cut brings the data back, and nothing asks for its removal again.
        path.parent().map_or(Ok(()), sync).or_else(absent)?;
        [entry, self.marker(name)].iter().try_for_each(|it| fs::remove_file(it).or_else(absent))?;
        sync(&self.0).or_else(absent)
    }
}

/// Makes a new directory an empty volume, which any user of a Pod can write to.
pub(super) fn make_empty_volume(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, Permissions::from_mode(0o777))?;
    sync(dir)
}

/// Closes a directory of volumes to the node's other users, since any user may write to a volume.
/// Returns false for an open one that also holds other files, such as `/tmp`, or that is not ours.
fn make_private(dir: &Path) -> io::Result<bool> {
    // Access for a group alone is the administrator's choice.
    if fs::metadata(dir)?.permissions().mode() & 0o001 == 0 {
        return Ok(true);
    }

    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().display().to_string();
        let is_own = name.contains("pvc-") || is_snapshot_name(&name) || name == "lost+found";
        if !is_own {
            return Ok(false);
        }
    }
    match fs::set_permissions(dir, Permissions::from_mode(0o700)) {
        // As on a network file system that squashes root.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
        result => result.map(|()| true),
    }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// A mount point of an fstab at or above `path`, on which nothing is mounted.
fn unmounted_above(path: &Path, table: &str) -> Option<PathBuf> {
    let is_unmounted = |point: &PathBuf| {
        statx(CWD, point, AtFlags::empty(), StatxFlags::empty()).is_ok_and(|found| {
            (found.stx_attributes_mask - found.stx_attributes).contains(StatxAttributes::MOUNT_ROOT)
        })
    };
    // Other mount points are not touched: a dead network file system would block.
    let above = fstab::mount_points(table).map(PathBuf::from).filter(|it| path.starts_with(it));
    above.filter(|point| point.parent().is_some()).find(is_unmounted)
}

#[cfg(test)]
mod tests {
    use knarr_test_runner::disk::FaultyDisk;

    use super::*;
    use crate::local_volumes::copies::Copier;

    struct Fixture {
        root: tempfile::TempDir,
        dirs: VolumeDirs,
        disk: PathBuf,
    }

    impl Fixture {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let dirs = VolumeDirs(root.path().join("volumes"));
            let disk = root.path().join("disk");
            fs::create_dir(&disk).unwrap();
            Self { root, dirs, disk }
        }

        fn create(&self, name: &str, source: Option<&str>) -> Creation {
            let source = source.map(|name| CloneSource { name: name.into(), is_unused: false });
            let node_path = Some(self.disk.display().to_string());
            let request = CreateVolume { name: name.into(), size: 1 << 16, node_path, source };
            let creation =
                Copier::without_pods(self.dirs.clone()).create(&request, Default::default());
            if matches!(creation, Creation::Ready(_)) {
                self.dirs.commit(name).unwrap();
            }
            creation
        }

        fn with_data() -> Self {
            let this = Self::new();
            assert!(matches!(this.create("pvc-a", None), Creation::Ready(_)));
            fs::write(this.disk.join("pvc-a/data"), "x").unwrap();
            this
        }
    }

    #[test]
    fn only_an_incomplete_volume_is_created_again() {
        let fixture = Fixture::with_data();
        let clone = fixture.disk.join("pvc-b");
        let stray = fixture.disk.join("pvc-b/stray");
        let ready = Creation::Ready(clone.display().to_string());
        assert_eq!(fixture.create("pvc-b", Some("pvc-a")), ready);
        fs::write(&stray, "").unwrap();
        assert!(fixture.create("pvc-b", Some("pvc-a")) == ready && stray.exists());
        fixture.dirs.mark_incomplete("pvc-b").unwrap();
        assert!(fixture.create("pvc-b", Some("pvc-a")) == ready && !stray.exists());
        assert!(clone.join("data").exists());
    }

    #[test]
    fn volume_whose_marker_cannot_be_read_is_not_created_again() {
        let fixture = Fixture::with_data();
        let marker = fixture.dirs.marker("pvc-a");
        symlink(&marker, &marker).unwrap();

        assert!(matches!(fixture.create("pvc-a", None), Creation::Failed(_)));
        assert!(fixture.disk.join("pvc-a/data").exists());
    }

    #[test]
    fn directory_on_another_disk_is_made_private_unless_it_is_shared() {
        let fixture = Fixture::with_data();
        let mode = || fs::metadata(&fixture.disk).unwrap().permissions().mode() & 0o777;
        let open = || fs::set_permissions(&fixture.disk, Permissions::from_mode(0o755)).unwrap();
        assert_eq!(mode(), 0o700);

        open();
        fixture.dirs.adopt(&fixture.disk.join("pvc-a")).unwrap();
        assert_eq!(mode(), 0o700);

        open();
        fs::write(fixture.disk.join("notes"), "").unwrap();
        let refused = fixture.create("pvc-b", None);
        assert!(matches!(refused, Creation::Unavailable(why) if why.contains("chmod 700")));
        assert_eq!(mode(), 0o755);
    }

    #[test]
    fn failed_clone_leaves_nothing() {
        let fixture = Fixture::with_data();
        fs::write(fixture.disk.join("pvc-a/large"), [1; 1 << 17]).unwrap();
        for source in ["pvc-a", "pvc-missing"] {
            assert!(matches!(fixture.create("pvc-b", Some(source)), Creation::Failed(_)));
            let counts = [&fixture.disk, &fixture.dirs.0].map(|it| it.read_dir().unwrap().count());
            assert_eq!(counts, [1, 1]);
        }
    }

    #[test]
    fn unmounted_disk_stops_creation_and_removal() {
        let fixture = Fixture::with_data();
        let away = fixture.root.path().join("away");
        fs::rename(&fixture.disk, &away).unwrap();
        assert!(matches!(fixture.create("pvc-b", None), Creation::Unavailable(_)));
        fs::create_dir(&fixture.disk).unwrap();
        assert!(matches!(fixture.create("pvc-b", None), Creation::Unavailable(_)));
        fixture.dirs.remove("pvc-a").unwrap_err();
        fs::rename(&away, &fixture.disk).unwrap();
        fixture.dirs.remove("pvc-a").unwrap();
        assert!(
            [&fixture.disk, &fixture.dirs.0].iter().all(|it| it.read_dir().unwrap().count() == 0)
        );
    }

    #[test]
    fn removal_follows_no_link_to_another_directory() {
        let fixture = Fixture::with_data();
        symlink(&fixture.disk, fixture.dirs.0.join("pvc-b")).unwrap();
        symlink("pvc-a", fixture.disk.join("pvc-c")).unwrap();
        fixture.dirs.adopt(&fixture.disk.join("pvc-c")).unwrap();
        assert!(["pvc-b", "pvc-c"].iter().all(|name| fixture.dirs.remove(name).is_err()));
        assert!(fixture.disk.join("pvc-a/data").exists());
    }

    #[test]
    fn fstab_entry_without_a_mount_is_detected() {
        let fixture = Fixture::new();
        let table = format!("proc /proc proc\nUUID=1 {} ext4 nofail", fixture.disk.display());
        assert_eq!(unmounted_above(&fixture.disk.join("a"), &table), Some(fixture.disk.clone()));
        assert_eq!(unmounted_above(fixture.root.path(), &table), None);
        assert_eq!(unmounted_above(Path::new("/proc/sys"), &table), None);
    }

    #[test]
    fn removed_volume_does_not_come_back_after_a_power_cut() {
        let scratch = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let disks = scratch.each_ref().map(|dir| FaultyDisk::new(dir.path()));
        let [first, second] = disks.each_ref().map(|disk| disk.path().join("volumes"));

        for parent in [&first, &second] {
            fs::create_dir(parent).unwrap();
            let dirs = VolumeDirs(first.clone());
            let fixture = Fixture { dirs, disk: parent.clone(), ..Fixture::new() };
            assert!(matches!(fixture.create("pvc-a", None), Creation::Ready(_)));

            fixture.dirs.remove("pvc-a").unwrap();
            disks.iter().for_each(FaultyDisk::cut_power);
            for dir in [&first, parent] {
                assert_eq!(fs::read_dir(dir).unwrap().count(), 0, "{dir:?}");
            }
        }
    }
}
