//! Backups and restores of volumes whose node is not running.

use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use knarr_copier::archive::{Encoded, Kind, Member, append};
use knarr_pod_api_core::volume_archives::{NOTE, Note};
use rustix::fs::{CWD, Mode};

use super::*;
use crate::format::{self, Manifest, Writer};
use crate::warnings::Warnings;

fn write_backup(root: &Path, volumes: Vec<Volume>, out: &mut dyn io::Write) -> Warnings {
    let mut writer = Writer::new(out, 0);
    let mut saver = Saver::new(&mut writer, Warnings::default());
    saver.add_local(&volumes, root, None).unwrap();

    let Saved { volumes, warnings } = saver.finish();
    let mut manifest = Manifest::default();
    manifest.volumes = volumes;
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

        let odd_name = |dir: &Path| fs::create_dir(dir.join(OsStr::from_bytes(b"\xff"))).unwrap();
        assert_eq!(warnings_after(position, odd_name), ["new \u{fffd}"]);

        let removed = warnings_after(position, |dir| fs::remove_dir_all(dir).unwrap());
        assert!(removed.contains(&"vanished pvc-a".to_owned()), "{removed:?}");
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
fn size_leaves_out_holes_and_counts_each_hard_linked_file_once() {
    let root = tempfile::tempdir().unwrap();
    let volume = root.path().join("var/lib/knarr/volumes/pvc-a");
    fs::create_dir_all(volume.join("dir")).unwrap();
    fs::write(volume.join("dir/sparse"), vec![1; 3 << 20]).unwrap();
    File::options().write(true).open(volume.join("dir/sparse")).unwrap().set_len(3 << 30).unwrap();
    fs::hard_link(volume.join("dir/sparse"), volume.join("again")).unwrap();
    symlink("dir", volume.join("link")).unwrap();

    assert_eq!(size(&find(root.path()).unwrap()[0], root.path()).unwrap() >> 20, 3);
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
    rustix::fs::setxattr(&from, "user.owner", b"a\nb", rustix::fs::XattrFlags::empty()).unwrap();
    File::create(from.join("sparse")).unwrap().set_len(1 << 40).unwrap();
    rustix::fs::mknodat(CWD, from.join("socket"), rustix::fs::FileType::Socket, Mode::RUSR, 0)
        .unwrap();

    let (file, warnings) = backup(old.path());
    assert_eq!(listed(&warnings), ["special socket"]);
    let content = format::read(&file[..]).unwrap();
    restore(&file[..], &content, &content.manifest.volumes, new.path()).unwrap();
    assert_eq!(fs::read_to_string(to.join("again")).unwrap(), "rows");
    assert_eq!(fs::metadata(to.join(&long).join("data")).unwrap().nlink(), 2);
    assert_eq!(fs::metadata(&to).unwrap().mode() & 0o7777, 0o2770);
    assert_eq!(rustix::fs::getxattr(&to, "user.owner", &mut [0; 9]), Ok(3));
    let sparse = fs::metadata(to.join("sparse")).unwrap();
    assert_eq!((sparse.len(), sparse.blocks()), (1 << 40, 0));
    for (name, target) in targets {
        assert_eq!(fs::read_link(to.join(name)).unwrap().as_os_str(), &*target);
    }
    assert_eq!(fs::read_dir(to.parent().unwrap()).unwrap().count(), 1, "staging is left");
}

#[test]
fn linked_volume_is_restored_to_its_disk_and_an_incomplete_one_is_skipped() {
    let root = tempfile::tempdir().unwrap();
    let [volumes, linked] = ["var/lib/knarr/volumes", "disk/pvc-a"].map(|it| root.path().join(it));
    [&volumes.join("pvc-b"), &linked].iter().for_each(|it| fs::create_dir_all(it).unwrap());
    fs::write(volumes.join(".incomplete-pvc-b"), "").unwrap();
    fs::write(linked.join("data"), "rows").unwrap();
    symlink(&linked, volumes.join("pvc-a")).unwrap();

    let file = backup(root.path()).0;
    let content = format::read(&file[..]).unwrap();
    assert_eq!(content.manifest.volumes.len(), 1);

    fs::remove_dir_all(&linked).unwrap();
    fs::create_dir(volumes.join("pvc-c")).unwrap();
    let (without, warnings) = backup(root.path());
    assert_eq!(Vec::from_iter(warnings.missing_volumes()), ["pvc-a"]);
    assert!(warnings.paragraphs().collect::<String>().contains("mount its disk"));
    assert_eq!(format::read(&without[..]).unwrap().manifest.volumes[0].name, "pvc-c");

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

/// A node's archive with these notes and files, cut off `cut` bytes before its end.
fn archive(items: &[Result<Note, &str>], cut: usize) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for item in items {
        let (path, data) = match item {
            Ok(note) => (NOTE, serde_json::to_vec(note).unwrap()),
            Err(path) => (*path, vec![1; 2048]),
        };
        let is_dir = item.is_err() && !path.contains('/');
        let kind = if is_dir { Kind::Dir } else { Kind::file(data.len() as u64) };
        let member = Member { path: path.into(), kind, attributes: Default::default() };
        let data = &data[..member.kind.data_size() as usize];
        append(&mut tar, &member, &Encoded::of(&member), data).unwrap();
    }
    let bytes = tar.get_ref();
    bytes[..bytes.len() - cut].to_vec()
}

fn begin(volume: &str) -> Result<Note, &'static str> {
    Ok(Note::Begin { volume: volume.into(), torn: None })
}

fn whole(name: &'static str, file: &'static str) -> [Result<Note, &'static str>; 4] {
    [begin(name), Err(name), Err(file), Ok(Note::End)]
}

/// A volume of another machine, with room for one file of [`archive`].
fn volume(name: &str) -> Volume {
    Volume {
        name: name.into(),
        further_node: None,
        other_node: Some("n".into()),
        max_bytes: Some(3000),
        path: "/v".into(),
    }
}

#[test]
fn oversized_volume_does_not_cost_the_later_ones_of_its_node() {
    let oversized = [begin("pvc-a"), Err("pvc-a"), Err("pvc-a/1"), Err("pvc-a/2"), Ok(Note::End)];
    let later = whole("pvc-b", "pvc-b/data");
    let mut file = Vec::new();
    let mut writer = Writer::new(&mut file, 0);
    let mut saver = Saver::new(&mut writer, Warnings::default());

    let node = |wanted: &[Volume]| {
        let first = if wanted[0].name == "pvc-a" { &oversized[..] } else { &[] };
        Ok(io::Cursor::new(archive(&[first, &later].concat(), 0)))
    };
    saver.add_from_node(&["pvc-a", "pvc-b"].map(volume), node).unwrap();

    let Saved { volumes, warnings } = saver.finish();
    assert_eq!(Vec::from_iter(warnings.missing_volumes()), ["pvc-a"]);
    assert_eq!(volumes, [volume("pvc-b")]);
}

#[test]
fn node_that_fails_or_lies_costs_only_its_own_volumes() {
    let first = whole("pvc-a", "pvc-a/data");
    for (rest, cut) in [
        (&[begin("pvc-b"), Err("pvc-b"), Err("pvc-b/data")][..], 1000),
        (&[begin("pvc-b"), Err("pvc-b")], 0),
        (&[begin("pvc-b"), Ok(Note::End)], 0),
        (&[begin("pvc-b"), Err("pvc-b"), Err("pvc-b/1"), Err("pvc-b/2"), Ok(Note::End)], 0),
        (&whole("pvc-b", "pvc-c/planted"), 0),
        (&whole("pvc-c", "pvc-c/planted"), 0),
        (&whole("pvc-a", "pvc-a/planted"), 0),
    ] {
        let mut file = Vec::new();
        let mut writer = Writer::new(&mut file, 0);
        let mut saver = Saver::new(&mut writer, Warnings::default());
        let sent = archive(&[&first, rest].concat(), cut);
        saver.add_from_node(&["pvc-a", "pvc-b"].map(volume), |_| Ok(&sent[..])).unwrap();
        let sent = archive(&whole("pvc-c", "pvc-c/data"), 0);
        saver.add_from_node(&[volume("pvc-c")], |_| Ok(&sent[..])).unwrap();

        let Saved { volumes, warnings } = saver.finish();
        assert_eq!(Vec::from_iter(warnings.missing_volumes()), ["pvc-b"]);
        let mut manifest = Manifest::default();
        manifest.volumes = volumes;
        writer.finish(manifest).unwrap();

        let root = tempfile::tempdir().unwrap();
        let content = format::read(&file[..]).unwrap();
        restore(&file[..], &content, &content.manifest.volumes, root.path()).unwrap();
        let restored = find(root.path()).unwrap();
        assert_eq!(Vec::from_iter(restored.iter().map(|it| &it.name)), ["pvc-a", "pvc-c"]);
        assert!(restored.iter().all(|it| fs::read_dir(&it.path).unwrap().count() == 1));
    }
}
