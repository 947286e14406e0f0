//! Disk usage of a directory.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Stat};
use rustix::io::Errno;

use crate::walk::{self, Passes, Walk};

/// The maximum number of hard links tracked while measuring.
const MAX_LINKS: usize = 1_000_000;
/// The number of attempts while directories are being moved.
const MAX_TRIES: usize = 3;

/// The disk usage of a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes.
    pub bytes: i64,
    /// Files and directories.
    pub inodes: i64,
}

impl DiskUsage {
    /// A usage above any limit.
    const BOUNDLESS: DiskUsage = DiskUsage { bytes: i64::MAX, inodes: i64::MAX };

    fn add(&mut self, file: &Stat) {
        self.bytes = self.bytes.saturating_add(file.st_blocks.saturating_mul(512));
        self.inodes += 1;
    }
}

/// The disk usage of a file or directory tree, counting each inode once; zero if it is missing.
///
/// Containers may modify the tree concurrently: links are not followed, vanished files count as
/// zero, and a tree built so that it cannot be measured exceeds any limit.
///
/// # Errors
/// Something cannot be read.
pub fn disk_usage(path: &Path) -> io::Result<DiskUsage> {
    for _ in 0..MAX_TRIES {
        match measure(path) {
            Err(Errno::STALE) => {}
            Err(Errno::NAMETOOLONG) => return Ok(DiskUsage::BOUNDLESS),
            measured => return Ok(measured?),
        }
    }
    Ok(DiskUsage::BOUNDLESS)
}

fn measure(path: &Path) -> Result<DiskUsage, Errno> {
    let mut total = DiskUsage::default();
    let mut walk = match walk::open(CWD, path) {
        Err(Errno::NOENT) => return Ok(total),
        Err(Errno::NOTDIR) => {
            total.add(&rustix::fs::statat(CWD, path, AtFlags::SYMLINK_NOFOLLOW)?);
            return Ok(total);
        }
        top => Walk::new(top?, Passes::One)?,
    };

    let mut links = HashSet::new();
    while let Some(entry) = walk.next()? {
        let name = entry.file_name();
        let stat = match rustix::fs::statat(walk.here()?, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => continue,
            stat => stat?,
        };

        let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        // A file with several hard links counts once.
        if is_dir || stat.st_nlink == 1 || links.insert(stat.st_ino) {
            total.add(&stat);
        }
        if links.len() > MAX_LINKS {
            return Ok(DiskUsage::BOUNDLESS);
        }

        if is_dir {
            match walk.subfolder(name) {
                // It was removed or replaced meanwhile, or is a mount point.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => {}
                subfolder => walk.enter(subfolder?)?,
            }
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use rustix::fs::{Mode, OFlags};

    use super::*;
    use crate::walk::tests::{in_memory, make_deep};

    #[test]
    fn disk_usage_skips_symlink_targets_and_counts_hard_links_once() {
        let dir = in_memory();
        let inside = dir.path().join("in");
        let outside = dir.path().join("out");
        fs::create_dir_all(inside.join("deep")).expect("made");
        fs::create_dir(&outside).expect("made");
        fs::write(outside.join("large"), vec![1; 1 << 20]).expect("written");
        fs::write(inside.join("deep/own"), vec![1; 1 << 16]).expect("written");
        fs::hard_link(inside.join("deep/own"), inside.join("again")).expect("linked");
        std::os::unix::fs::symlink(&outside, inside.join("link")).expect("linked");

        let DiskUsage { bytes: taken, inodes } = disk_usage(&inside).expect("measured");
        assert!((1 << 16..1 << 17).contains(&taken), "{taken}");
        assert_eq!(inodes, 3, "a folder, a file with two names, and a link");

        // Deeper than the path length limit, as a container can make it.
        let deep = make_deep(&inside, 5_000);
        let flags = OFlags::CREATE | OFlags::WRONLY;
        let file = rustix::fs::openat(deep, "file", flags, Mode::RWXU).expect("a file");
        fs::File::from(file).write_all(&[1; 1 << 20]).expect("written");
        assert!(disk_usage(&inside).expect("measured").bytes - taken >= 1 << 20);

        drop(make_deep(&outside, 6_001));
        assert_eq!(
            disk_usage(&outside).expect("measured"),
            DiskUsage::BOUNDLESS,
            "that is more than any limit"
        );
        crate::remove_dir_all(dir.path()).expect("removed");
    }
}
