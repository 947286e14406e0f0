//! Pins a sandbox's network namespace with a bind mount in `/var/run/netns`, as containerd does.
//!
//! `ip netns` lists that directory, and the agents of CNI providers and service meshes open a Pod's
//! namespace through it. The name follows from the sandbox's ID, so a pin is found after any crash.
//! The directory is shared with other programs, and is never removed.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};

use crate::sys;

const DIR: &str = "/var/run/netns";

fn pin_of(sandbox: &str) -> PathBuf {
    Path::new(DIR).join(format!("knarr-{sandbox}"))
}

fn of_process(pid: i32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

/// Pins the network namespace of a sandbox's shim. [`unpin`] also cleans up after a failure.
pub(crate) fn pin(sandbox: &str, shim: i32) -> io::Result<()> {
    let pin = pin_of(sandbox);
    let created = fs::create_dir_all(DIR).and_then(|()| fs::File::create_new(&pin));
    let mounted = created.and_then(|_| Ok(mount_bind(of_process(shim), &pin)?));
    mounted.map_err(|error| crate::named(&pin, error))
}

/// The path of a sandbox's network namespace. Sandboxes of earlier releases have no pin.
pub(crate) fn path(sandbox: &str, shim: i32) -> String {
    let identity = |path: &Path| fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).ok();
    let pin = pin_of(sandbox);
    let in_proc = of_process(shim);
    let is_pinned = identity(&pin).is_some_and(|pinned| Some(pinned) == identity(&in_proc));
    if is_pinned { pin } else { in_proc }.display().to_string()
}

/// Removes a sandbox's pin, if it has one.
pub(crate) fn unpin(sandbox: &str) -> io::Result<()> {
    let pin = pin_of(sandbox);
    if !pin.exists() {
        return Ok(());
    }
    let removed = match remove(&pin) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => remove_covered(&pin),
        removed => removed,
    };
    removed.map_err(|error| crate::named(&pin, error))
}

fn remove(pin: &Path) -> io::Result<()> {
    match unmount(pin, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
        Err(error) => return Err(error.into()),
    }
    match fs::remove_file(pin) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Removes a pin that `ip netns add` has hidden by bind-mounting the directory onto itself.
///
/// The bind mount is undone in a temporary mount namespace. Unlinking the pin there detaches it in
/// all namespaces.
fn remove_covered(pin: &Path) -> io::Result<()> {
    let uncover = || {
        sys::unshare(libc::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        unmount(DIR, UnmountFlags::DETACH)?;
        remove(pin)
    };
    std::thread::scope(|scope| scope.spawn(uncover).join().expect("it does not panic"))
}

#[cfg(test)]
mod tests {
    use rustix::mount::{MountFlags, mount, mount_bind_recursive};

    use super::*;

    #[test]
    fn pin_is_removed_after_ip_netns_has_made_the_directory_a_mount_point() {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let in_own_namespace = || {
            sys::unshare(libc::CLONE_NEWNS).unwrap();
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
            mount("run", "/var/run", "tmpfs", MountFlags::empty(), None).unwrap();

            let process = std::process::id().cast_signed();
            pin("one", process).unwrap();
            pin("other", process).unwrap();
            mount_bind_recursive(DIR, DIR).unwrap();
            mount_change(DIR, MountPropagationFlags::SHARED | MountPropagationFlags::REC).unwrap();

            unpin("one").unwrap();
            let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
            assert!(!mounts.contains("knarr-one") && !pin_of("one").exists(), "{mounts}");
            assert_eq!(path("other", process), "/var/run/netns/knarr-other");
        };

        std::thread::scope(|scope| scope.spawn(in_own_namespace).join().unwrap());
    }
}
