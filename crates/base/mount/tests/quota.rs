//! Directory size limits on the file systems that support project quotas.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_mount::quota;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

const MEBIBYTE: usize = 1 << 20;

fn run(program: &str, args: &[&str]) {
    let out = Command::new(program).args(args).output().unwrap();
    assert!(out.status.success(), "{program}: {}", String::from_utf8_lossy(&out.stderr));
}

/// Creates a file system, which stays mounted until the VM shuts down.
fn mounted(dir: &Path, fs_type: &str, make: &[&str]) -> PathBuf {
    let image = dir.join("image");
    let to = dir.join("mounted");
    fs::create_dir(&to).unwrap();
    fs::File::create(&image).unwrap().set_len(320 << 20).unwrap();
    let image = image.to_str().unwrap();
    let target = to.to_str().unwrap();
    run(make[0], &[&make[1..], &[image]].concat());
    run("mount", &["-t", fs_type, "-o", "loop,prjquota", image, target]);
    to
}

fn volume(root: &Path, name: &str) -> PathBuf {
    let volume = root.join(name);
    fs::create_dir(&volume).unwrap();
    volume
}

fn write(volume: &Path, name: &str, mebibytes: usize) -> Result<(), ErrorKind> {
    let written = fs::write(volume.join(name), vec![1; mebibytes * MEBIBYTE]);
    written.map_err(|error| error.kind())
}

fn size(volume: &Path) -> u64 {
    let found = rustix::fs::statvfs(volume).unwrap();
    found.f_blocks * found.f_frsize
}

/// Drops `CAP_SYS_RESOURCE`, which overrides quotas. Containers do not have it.
fn give_up_resources() {
    let mut sets = capabilities(None).unwrap();
    sets.effective.remove(CapabilitySet::SYS_RESOURCE);
    set_capabilities(None, sets).unwrap();
}

/// Clones a volume of 2 MiB: the copy counts towards the clone's quota, and XFS shares its blocks.
fn check_clone(root: &Path, source: &Path, fs_type: &str) {
    let free = || {
        rustix::fs::syncfs(fs::File::open(root).unwrap()).unwrap();
        rustix::fs::statvfs(root).map(|found| found.f_bfree * found.f_frsize).unwrap()
    };
    let clone = volume(root, "clone");
    let before = free();
    quota::limit(&clone, 3 << 20).unwrap();
    knarr_copier::copy_tree(source, &clone, &Default::default()).unwrap();
    assert!(fs::read(clone.join("a")).unwrap() == fs::read(source.join("a")).unwrap());
    assert_eq!(before.saturating_sub(free()) < 1 << 20, fs_type == "xfs", "{fs_type}");
    write(&clone, "b", 2).expect_err(fs_type);
}

#[test]
#[ignore = "not every kernel has project quotas: the guest's has"]
fn project_quota_limits_a_directory_on_ext4_and_xfs() {
    give_up_resources();
    let ext4: &[&str] = &["mke2fs", "-q", "-t", "ext4", "-O", "quota,project"];
    for (fs_type, make) in [("ext4", ext4), ("xfs", &["mkfs.xfs", "-q"])] {
        let dir = tempfile::tempdir().unwrap();
        let root = mounted(dir.path(), fs_type, make);
        let [first, second, full] = ["first", "second", "full"].map(|name| volume(&root, name));
        write(&full, "before", 4).unwrap();
        for volume in [&first, &second, &full] {
            quota::limit(volume, 3 << 20).unwrap();
        }

        assert_eq!((size(&first), size(&second)), (3 << 20, 3 << 20), "{fs_type}");
        write(&first, "a", 2).unwrap();
        let refused = write(&first, "b", 2).unwrap_err();
        let reasons = [ErrorKind::QuotaExceeded, ErrorKind::StorageFull];
        assert!(reasons.contains(&refused), "{refused:?}");
        fs::remove_file(first.join("b")).unwrap();

        write(&second, "a", 2).expect("it has a bound of its own");
        check_clone(&root, &second, fs_type);
        assert!(!quota::is_limited(&full).unwrap(), "what was there before has none");

        quota::limit(&first, 5 << 20).unwrap();
        write(&first, "b", 2).expect("it has grown");
        quota::lift(&first).unwrap();
        assert!(!quota::is_limited(&first).unwrap());
        write(&first, "c", 9).unwrap();
    }
}

#[test]
fn quota_is_a_no_op_on_filesystems_without_project_quotas() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    quota::limit(dir.path(), 1).unwrap();
    write(dir.path(), "a", 1).unwrap();
    quota::lift(dir.path()).unwrap();
}
