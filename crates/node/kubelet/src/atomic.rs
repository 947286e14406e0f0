//! Atomic updates of a volume's files, in the layout of upstream's `AtomicWriter`.
//!
//! The files are in a separate directory that `..data` links to, and each visible name links
//! through `..data`. A reader sees the old set or the new one, never a mixture.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use knarr_kubelet_core::volumes::File;
use knarr_mount::{give_all, remove_dir_all};

use crate::files::{absent, dir};

/// Atomically replaces a volume's files, with the group if one is given. Returns whether anything
/// changed.
pub(crate) fn replace(
    volume: &Path,
    files: &[File],
    group: Option<u32>,
    now: Timestamp,
) -> io::Result<bool> {
    let data = volume.join("..data");
    let old = fs::read_link(&data).ok();
    if old.is_some() && read_tree(&data)? == wanted(files) {
        return Ok(false);
    }

    let fresh = now.strftime("..%Y_%m_%d_%H_%M_%S.%9f").to_string();
    let folder = volume.join(&fresh);
    // Remove the leftovers of an interrupted write.
    remove_dir_all(&folder)?;
    write(&folder, files)?;
    if let Some(group) = group {
        give_all(&folder, group, 0o440)?;
    }

    let next = volume.join("..data_tmp");
    fs::remove_file(&next).or_else(absent)?;
    symlink(&fresh, &next)?;
    fs::rename(&next, &data)?;
    update_visible_links(volume, files)?;

    match old {
        Some(old) if old != Path::new(&fresh) => {
            remove_dir_all(volume.join(old))?;
        }
        _ => {}
    }
    Ok(true)
}

fn write(folder: &Path, files: &[File]) -> io::Result<()> {
    dir(folder, 0o755)?;
    for file in files {
        let path = folder.join(&file.path);
        dir(path.parent().unwrap_or(folder), 0o755)?;
        fs::write(&path, &file.bytes)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(file.mode))?;
        if let Some(owner) = file.owner {
            chown(&path, Some(knarr_mount::file_owner(owner, 0)?.0), None)?;
        }
    }
    Ok(())
}

fn first(path: &str) -> &str {
    path.split('/').next().unwrap_or_default()
}

/// Creates the top-level links for the current files, and removes stale ones.
fn update_visible_links(volume: &Path, files: &[File]) -> io::Result<()> {
    let visible: BTreeSet<&str> = files.iter().map(|file| first(&file.path)).collect();
    for name in &visible {
        let link = volume.join(name);
        if link.symlink_metadata().is_err() {
            symlink(Path::new("..data").join(name), link)?;
        }
    }

    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_visible = name.to_str().is_some_and(|name| visible.contains(name));
        let target = fs::read_link(entry.path()).unwrap_or_default();
        if !is_visible && target.starts_with("..data") && target != Path::new("..data") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn wanted(files: &[File]) -> BTreeMap<PathBuf, Vec<u8>> {
    files.iter().map(|file| (PathBuf::from(&file.path), file.bytes.clone())).collect()
}

/// The files below a directory, by relative path.
fn read_tree(top: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(folder) = pending.pop() {
        for entry in fs::read_dir(top.join(&folder))? {
            let entry = entry?;
            let path = folder.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                pending.push(path);
            } else {
                files.insert(path, fs::read(entry.path())?);
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn file(path: &str, text: &str) -> File {
        File { path: path.into(), bytes: text.as_bytes().to_vec(), mode: 0o640, owner: None }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("a time")
    }

    fn names(volume: &Path) -> Vec<String> {
        let entries = fs::read_dir(volume).expect("listed").flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    #[test]
    fn volume_files_are_replaced_atomically() {
        let dir = tempfile::tempdir().expect("a folder");
        let volume = dir.path();
        let read = |name: &str| fs::read_to_string(volume.join(name)).ok();
        let put = |files: &[File], second| replace(volume, files, None, at(second)).expect("put");

        assert!(put(&[file("a", "1"), file("d/b", "2"), file("d/c", "3")], 0));
        assert_eq!((read("a"), read("d/b"), read("d/c")), (some("1"), some("2"), some("3")));
        let mode = fs::metadata(volume.join("a")).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
        let first = "..1970_01_01_00_00_00.000000000";
        assert_eq!(names(volume), [first, "..data", "a", "d"]);

        let open = fs::File::open(volume.join("..data")).expect("open");
        assert!(put(&[file("a", "3")], 1));
        assert_eq!((read("a"), read("d/b")), (some("3"), None));
        let second = "..1970_01_01_00_00_01.000000000";
        assert_eq!(names(volume), [second, "..data", "a"], "nothing old is left");
        assert_eq!(open.metadata().expect("known").nlink(), 0, "the old set was not written to");

        assert!(put(&[], 2), "an optional source that is gone");
        assert_eq!(names(volume), ["..1970_01_01_00_00_02.000000000", "..data"]);
    }

    fn some(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn unchanged_files_are_not_rewritten() {
        let dir = tempfile::tempdir().expect("a folder");
        let put =
            |files: &[File], second| replace(dir.path(), files, None, at(second)).expect("put");
        let files = [file("a", "1"), file("d/b", "2")];
        assert!(put(&files, 0));
        assert!(!put(&files, 1));
        assert_eq!(names(dir.path())[0], "..1970_01_01_00_00_00.000000000");
        assert!(put(&[file("a", "1")], 2), "a file less is a change");
    }

    #[test]
    fn leftovers_of_an_interrupted_write_are_replaced() {
        let dir = tempfile::tempdir().expect("a folder");
        let volume = dir.path();
        fs::create_dir_all(volume.join("..1970_01_01_00_00_00.000000000/old")).expect("made");
        symlink("nowhere", volume.join("..data_tmp")).expect("linked");
        assert!(replace(volume, &[file("a", "1")], None, at(0)).expect("put"));
        assert_eq!(fs::read_to_string(volume.join("a")).expect("there"), "1");
        assert!(!volume.join("..data/old").exists());
    }
}
