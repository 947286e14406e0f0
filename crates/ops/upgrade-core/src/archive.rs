//! Validates the entries of a release's tarball before they are unpacked.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use crate::Error;

/// The size limit of all unpacked files, in bytes.
pub const MAX_UNPACKED: u64 = 2 << 30;
const MAX_ENTRIES: usize = 4096;

/// The type of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A link, a device or an extension header. A release has none.
    Other,
}

/// The entries so far.
#[derive(Debug, Default)]
pub struct Contents {
    /// The directory that contains all of them.
    pub directory: String,
    entries: usize,
    bytes: u64,
}

impl Contents {
    /// Accepts an entry, and returns its path, which is relative and has no `..`.
    pub fn add<'a>(&mut self, path: &'a [u8], kind: Kind, size: u64) -> Result<&'a str, Error> {
        let text = core::str::from_utf8(path).unwrap_or_default();
        let text = text.strip_suffix('/').unwrap_or(text);
        let top = text.split('/').next().unwrap_or_default();

        if self.entries == 0 {
            top.clone_into(&mut self.directory);
        }
        self.entries += 1;
        self.bytes = self.bytes.saturating_add(size);

        let problem = if kind == Kind::Other {
            "is not a regular file or a directory".to_owned()
        } else if !text.split('/').all(is_plain_name) {
            "has an unsafe path".to_owned()
        } else if top != self.directory {
            format!("is outside {}", self.directory)
        } else if self.entries > MAX_ENTRIES {
            format!("exceeds the limit of {MAX_ENTRIES} files")
        } else if self.bytes > MAX_UNPACKED {
            format!("exceeds the limit of {} GiB", MAX_UNPACKED >> 30)
        } else {
            return Ok(text);
        };
        Err(Error(format!("the entry \"{}\" {problem}", path.escape_ascii())))
    }
}

fn is_plain_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use knarr_random_core::Random;

    use super::*;

    fn add(path: &str, kind: Kind, size: u64) -> Result<String, Error> {
        let mut contents = Contents::default();
        assert_eq!(contents.add(b"top/", Kind::Directory, 0), Ok("top"));
        contents.add(path.as_bytes(), kind, size).map(str::to_owned)
    }

    #[test]
    fn only_files_and_directories_below_one_directory_are_accepted() {
        assert_eq!(add("top/man/a.1", Kind::File, 1).unwrap(), "top/man/a.1");
        for path in ["/top/a", "top/../a", "top//a", "top/./a", "other/a", "topper", "top/\n", ""] {
            assert!(add(path, Kind::File, 1).is_err(), "{path}");
        }
        assert!(add("top/link", Kind::Other, 0).is_err());
    }

    #[test]
    fn size_and_number_of_entries_are_limited() {
        assert!(add("top/a", Kind::File, MAX_UNPACKED).is_ok());
        assert!(add("top/a", Kind::File, u64::MAX).is_err());
        let mut contents = Contents::default();
        let accepted = (0..5000).filter(|_| contents.add(b"top/a", Kind::File, 1).is_ok());
        assert_eq!(accepted.count(), MAX_ENTRIES);
    }

    #[test]
    fn accepted_random_path_stays_in_the_directory() {
        let mut accepted = 0;
        for seed in 0..5000 {
            let mut random = Random(seed);
            let parts = ["top", "top/", "/", "..", ".", "a", "\0", "é"];
            let path: String = (0..random.below(7)).map(|_| random.pick(&parts)).collect();
            let Ok(path) = add(&path, Kind::File, 0) else { continue };
            assert!(path == "top" || path.starts_with("top/"), "seed {seed}: {path}");
            assert!(!format!("{path}/").contains("/../"), "seed {seed}: {path}");
            accepted += 1;
        }
        assert!(accepted > 100, "{accepted}");
    }
}
