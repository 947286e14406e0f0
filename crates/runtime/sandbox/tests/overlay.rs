//! A container's overlay and the file system below it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use knarr_test_runner::wait::{PATIENCE, eventually};

use crate::support::{ExecSync, Fixture, probe};

/// An ext4 file system at `fs`, in a loop file on a small tmpfs of its own.
struct Disk(tempfile::TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.run(
            "mkdir backing fs
             mount -t tmpfs -o size=33m tmpfs backing
             fallocate -l 32M backing/image
             mkfs.ext4 -q -b 4096 -E nodiscard backing/image
             fallocate -l 32M backing/image
             mount -o loop,noinit_itable backing/image fs",
        );
        disk
    }

    /// Fails one writeback of an unrelated file, whose block has no room in the tmpfs. The disk is
    /// healthy afterwards.
    fn fail_one_write(&self) {
        self.run(
            r#"write() { dd if=/dev/urandom of=fs/other bs=4k count=1 conv=fsync,notrunc; }
             write
             block=$(filefrag -v fs/other | awk '$1 == "0:" { print $4 + 0 }')
             fallocate -p -o $((block * 4096)) -l 4096 backing/image
             if dd if=/dev/zero of=backing/fill bs=4k || write; then exit 1; fi
             rm backing/fill
             write"#,
        );
    }

    fn run(&self, script: &str) {
        let ran = Command::new("sh").args(["-ec", script]).current_dir(&self.0).output().unwrap();
        assert!(ran.status.success(), "{script}\n{}", String::from_utf8_lossy(&ran.stderr));
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["-l", "fs", "backing"]).current_dir(&self.0).status();
    }
}

#[test]
fn past_write_error_affects_neither_containers_nor_the_host_check() {
    let disk = Disk::new();
    let dir = disk.0.path().join("fs");
    let fixture = Fixture::with_state(dir.join("state"));
    let sandbox = fixture.sandbox();
    let running = fixture.start(&sandbox, &probe(&["polite", "pause"]));

    disk.fail_one_write();
    let command = ["probe", "fsync", "/tmp/file"].map(String::from);
    let ran = fixture.runtime().exec_sync(&running, &command, Duration::ZERO).unwrap();
    assert_eq!(String::from_utf8(ran.stdout).unwrap(), "fsync ok\n");
    assert_eq!(fixture.run(&sandbox, &probe(&["fsync", "/tmp/file"])).1, "fsync ok\n");

    disk.fail_one_write();
    knarr_sandbox::probe_overlay(&dir).unwrap();
    fixture.finish();
}

/// Otherwise the container's exit would wait for a sync of the node's file system.
#[test]
fn runtime_holds_the_root_of_a_container_until_it_has_exited() {
    let mut fixture = Fixture::new();
    let id = fixture.start(&fixture.sandbox(), &probe(&["polite", "pause"]));
    let identity = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
    let pid = fixture.runtime().pid(&id).unwrap();
    let root = identity(Path::new(&format!("/proc/{pid}/root"))).unwrap();
    let is_held = || {
        let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        descriptors.any(|entry| identity(&entry.path()) == Some(root))
    };
    assert!(is_held());

    fixture.close();
    eventually(PATIENCE, "a closed runtime has released the root", || !is_held());
    fixture.open();
    assert!(is_held(), "an adopted container");

    fixture.runtime().stop_container(&id, Duration::ZERO).unwrap();
    eventually(PATIENCE, "the root is released", || !is_held());
    fixture.finish();
}
