//! Safe recursive removal of trees written by containers or images.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD};
use rustix::io::Errno;

use crate::walk::{self, Pass, Passes, Walk};

/// Removes a directory tree of any depth; a missing one is not an error. Links are not followed,
/// and nothing in a mount below it is removed.
///
/// # Errors
/// Something cannot be removed, or is a mount.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    remove_dir_all_at(CWD, path.as_ref())
}

/// As [`remove_dir_all`], with a path relative to an open directory.
///
/// # Errors
/// As [`remove_dir_all`].
pub fn remove_dir_all_at(parent: impl AsFd, path: &Path) -> io::Result<()> {
    loop {
        match rustix::fs::unlinkat(&parent, path, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(Errno::NOTEMPTY | Errno::EXIST) => remove_contents(walk::open(&parent, path)?)?,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes a directory's contents. If they are too deep for one walk, the deepest part is removed,
/// and the caller must repeat.
fn remove_contents(folder: OwnedFd) -> Result<(), Errno> {
    let mut walk = Walk::new(folder, Passes::UntilNoneIsEntered)?;
    while let Some(entry) = walk.next()? {
        let name = entry.file_name();
        match remove(&walk, name) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::NOTEMPTY | Errno::EXIST) => enter(&mut walk, name)?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Descends into a directory.
fn enter(walk: &mut Walk, name: &CStr) -> Result<(), Errno> {
    match walk.subfolder(name).and_then(|folder| walk.enter(folder)) {
        // At the depth limit. The directory is empty if an earlier walk has handled it.
        Err(Errno::NAMETOOLONG) => match remove_dir(walk, name) {
            Err(Errno::NOTEMPTY | Errno::EXIST) => {
                *walk = Walk::new(walk.subfolder(name)?, Passes::UntilNoneIsEntered)?;
                Ok(())
            }
            removed => removed,
        },
        Err(Errno::XDEV) => Err(Errno::BUSY),
        entered => entered,
    }
}

fn remove_dir(walk: &Walk, name: &CStr) -> Result<(), Errno> {
    rustix::fs::unlinkat(walk.here()?, name, AtFlags::REMOVEDIR)
}

/// Removes a file or an empty directory. A directory is not tried before it was emptied, because
/// the kernel first scans all cached entries below it, at every level.
fn remove(walk: &Walk, name: &CStr) -> Result<(), Errno> {
    match rustix::fs::unlinkat(walk.here()?, name, AtFlags::empty()) {
        Err(Errno::ISDIR) if walk.pass() == Pass::First => Err(Errno::NOTEMPTY),
        Err(Errno::ISDIR) => remove_dir(walk, name),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::walk::tests::{in_memory, make_deep};
    use std::fs;

    /// Runs on a small stack, which one call per level would overflow even in a quick test.
    fn on_a_small_stack(work: impl FnOnce() + Send + 'static) {
        let thread = std::thread::Builder::new().stack_size(256 * 1024);
        thread.spawn(work).expect("a thread").join().expect("it ended well");
    }

    #[test]
    fn tree_of_any_depth_is_removed_without_following_symlinks() {
        let dir = in_memory();
        let tree = dir.path().join("tree");
        let outside = dir.path().join("outside");
        fs::create_dir_all(tree.join("wide")).expect("made");
        fs::create_dir(&outside).expect("made");
        fs::write(outside.join("file"), "").expect("written");
        for number in 0..2_000 {
            fs::create_dir_all(tree.join(format!("wide/{number}/more"))).expect("made");
        }

        // Deeper than one walk. No descriptor stays open, which would slow down the removal of its
        // ancestors.
        rustix::fs::symlinkat(&outside, make_deep(&tree, 15_000), "link").expect("linked");
        rustix::fs::symlinkat(&outside, walk::open(CWD, &tree).expect("open"), "link")
            .expect("linked");

        let path = tree.clone();
        on_a_small_stack(move || remove_dir_all(&path).expect("removed"));
        assert!(!tree.exists() && outside.join("file").exists());
        remove_dir_all(&tree).expect("a missing one is fine");

        std::os::unix::fs::symlink(&outside, &tree).expect("linked");
        assert!(remove_dir_all(&tree).is_err() && outside.join("file").exists());
    }

    #[test]
    fn nothing_below_a_mount_is_removed() {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let dir = tempfile::tempdir().expect("a folder");
        let tree = dir.path().join("tree");
        let other = dir.path().join("other");
        fs::create_dir_all(tree.join("a/mounted")).expect("made");
        fs::create_dir(&other).expect("made");
        fs::write(other.join("file"), "").expect("written");
        rustix::mount::mount_bind(&other, tree.join("a/mounted")).expect("mounted");
        let removed = remove_dir_all(&tree);
        crate::unmount_below(&tree).expect("unmounted");
        assert_eq!(removed.expect_err("a mount").raw_os_error(), Some(Errno::BUSY.raw_os_error()));
        assert!(other.join("file").exists());
    }
}
