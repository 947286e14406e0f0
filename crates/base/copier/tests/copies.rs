//! Copies in one pass, and their limits.

use std::path::Path;
use std::sync::Arc;

use knarr_copier::{Limits, copy_tree};

use crate::trees::{describe, shell, tree};

fn copy(dir: &Path, limits: &Limits) -> Result<(), String> {
    copy_tree(&dir.join("source"), &dir.join("ours"), limits).map_err(|error| error.to_string())
}

#[test]
fn copy_equals_that_of_cp() {
    let dir = tree();
    shell(dir.path(), "mknod source/zero c 1 5; cp -a source theirs");
    copy(dir.path(), &Limits::default()).unwrap();

    assert_eq!(describe(&dir.path().join("ours")), describe(&dir.path().join("theirs")));
    assert_eq!(rustix::fs::stat(dir.path().join("outside")).unwrap().st_uid, 0);
}

#[test]
fn copy_stops_at_its_limits() {
    let none = Limits::default;
    for (limits, cause) in [
        (Limits { max_bytes: Some(1 << 10), ..none() }, "requested size"),
        (Limits { cancel: Arc::new(true.into()), ..none() }, "cancelled"),
        (Limits { reserved_bytes: 1 << 60, ..none() }, "short of space"),
        (Limits { reserved_inodes: 1 << 60, ..none() }, "short of inodes"),
    ] {
        let error = copy(tree().path(), &limits).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn mount_point_and_missing_source_fail_a_copy() {
    let dir = tree();
    let mounted = dir.path().join("source/empty");
    rustix::mount::mount_bind(dir.path().join("source/a"), &mounted).unwrap();
    let copied = copy(dir.path(), &Limits::default());
    knarr_mount::unmount_below(&mounted).unwrap();
    assert!(copied.unwrap_err().contains("is a mount point"));

    shell(dir.path(), "rm -r source");
    assert!(copy(dir.path(), &Limits::default()).unwrap_err().contains("No such file"));
}

#[test]
fn tree_deeper_than_a_path_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let script = "mkdir source ours; cd source; n=$(printf %0200d 0); p=$n/$n/$n/$n/$n/$n/$n
        mkdir -p a/$p b/$p c/$p; mv c b/$p; mv b a/$p";
    shell(dir.path(), script);
    let copied = copy(dir.path(), &Limits::default());
    knarr_mount::remove_dir_all(dir.path()).unwrap();
    assert!(copied.unwrap_err().contains("4095"));
}
