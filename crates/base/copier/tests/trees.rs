//! Trees to copy, and their comparison with `cp -a`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::XattrFlags;
use tempfile::TempDir;

/// A source with every kind of entry, an empty target, and a secret outside.
const TREE: &str = "
    mkdir source ours; echo secret > outside; cd source
    mkdir -p a/b/c empty; echo text > a/b/file; ln a/b/file a/b/c/hard; echo last > z
    ln -s ../outside up; ln -s / root; ln -P up up-again; mkfifo fifo
    truncate -s 20M sparse; echo middle | dd of=sparse bs=1M seek=5 conv=notrunc status=none
    chown -h 1000:2000 . a a/b/file up; chmod 4750 a/b/file; chmod 2500 a; chmod 1777 .
    find . -exec touch -h -d 2001-02-03T04:05:06Z {} +";
/// A default ACL that gives the user 10 all rights. Its ID is a line break.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x07\0\n\0\0\0\
    \x04\0\x05\0\xff\xff\xff\xff\x10\0\x07\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

pub fn shell(dir: &Path, script: &str) -> String {
    let done = Command::new("sh").args(["-euc", script]).current_dir(dir).output().unwrap();
    assert!(done.status.success(), "{script}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

pub fn tree() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), TREE);
    for (path, name, value) in [
        ("a", "system.posix_acl_default", ACL),
        ("z", "trusted.x", b"1"),
        ("z", "user.a=b %", b"\n20 path=../outside\n"),
    ] {
        rustix::fs::setxattr(
            dir.path().join("source").join(path),
            name,
            value,
            XattrFlags::empty(),
        )
        .unwrap();
    }
    dir
}

/// All that a copy keeps of each entry. Links are shown by their first path.
pub fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let listing = shell(root, "find . | LC_ALL=C sort");
    let mut first_links = BTreeMap::new();

    let describe = |name: &str| {
        let path = root.join(name);
        let it = path.symlink_metadata().unwrap();
        let first = first_links.entry(it.ino()).or_insert(name.to_owned());
        let data = if it.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
        let sum = data.iter().enumerate().filter(|(_, byte)| **byte != 0);
        let sum = sum.fold(0_usize, |sum, (at, byte)| {
            sum.wrapping_mul(31).wrapping_add(at ^ usize::from(*byte))
        });

        let owner = (it.mode(), it.uid(), it.gid(), it.rdev(), it.mtime(), it.mtime_nsec());
        let has_holes = it.is_file() && it.blocks() * 512 < it.len() / 2;
        let link = fs::read_link(&path).ok();
        (
            name.into(),
            format!(
                "{owner:?} {first} {} {sum} {has_holes} {link:?} {:?}",
                data.len(),
                xattrs(&path)
            ),
        )
    };
    listing.lines().map(describe).collect()
}

fn xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut names = [0; 1024];
    let length = rustix::fs::llistxattr(path, &mut names[..]).unwrap();
    let value = |name: &[u8]| {
        let mut value = [0; 1024];
        let length = rustix::fs::lgetxattr(path, name, &mut value[..]).unwrap();
        (String::from_utf8_lossy(name).into(), value[..length].to_vec())
    };
    names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(value).collect()
}
