//! Image preloading from a directory on the node: which archives to import, and which images they
//! protect from removal.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

const ENDINGS: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst"];

/// Whether a file name is that of an image archive.
#[must_use]
pub fn is_archive(name: &str) -> bool {
    !name.starts_with('.') && ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Distinguishes a file from earlier files of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    /// Bytes.
    pub size: u64,
    /// When it was last written to, in nanoseconds since 1970.
    pub modified: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Imported {
    version: FileVersion,
    /// The IDs of the archive's images.
    images: BTreeSet<String>,
}

/// The known archives in the directory, by name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ImageArchives {
    imported: BTreeMap<String, Imported>,
    /// Damaged archives. They are retried after a restart: the disk may have been full.
    #[serde(skip)]
    refused: BTreeMap<String, FileVersion>,
}

impl ImageArchives {
    /// The archives to import: new and changed ones, and those whose images are no longer `here`.
    pub fn wanted(
        &mut self,
        files: &BTreeMap<String, FileVersion>,
        here: &BTreeSet<String>,
    ) -> Vec<String> {
        self.imported.retain(|name, _| files.contains_key(name));
        self.refused.retain(|name, version| files.get(name) == Some(version));

        let is_done = |name: &String, version: &FileVersion| {
            let import = self.imported.get(name);
            self.refused.contains_key(name)
                || import.is_some_and(|import| {
                    import.version == *version && import.images.is_subset(here)
                })
        };

        let wanted = files.iter().filter(|(name, version)| !is_done(name, version));
        wanted.map(|(name, _)| name.clone()).collect()
    }

    /// Records an imported archive with its image ids; `None` if it is damaged.
    pub fn record_import(
        &mut self,
        name: &str,
        version: FileVersion,
        images: Option<BTreeSet<String>>,
    ) {
        match images {
            Some(images) => {
                self.imported.insert(name.into(), Imported { version, images });
            }
            None => {
                self.refused.insert(name.into(), version);
            }
        }
    }

    /// Whether an image is exempt from garbage collection. It could not be pulled again offline.
    #[must_use]
    pub fn pins(&self, id: &str) -> bool {
        self.imported.values().any(|import| import.images.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(rows: &[(&str, u64)]) -> BTreeMap<String, FileVersion> {
        let version = |size| FileVersion { size, modified: 7 };
        rows.iter().map(|(name, size)| ((*name).into(), version(*size))).collect()
    }

    fn ids(ids: &[&str]) -> BTreeSet<String> {
        ids.iter().map(|id| (*id).into()).collect()
    }

    #[test]
    fn archive_is_reimported_only_if_changed_or_its_images_are_gone() {
        let mut archives = ImageArchives::default();
        let first = files(&[("a.tar", 1), ("b.tar", 1)]);
        assert_eq!(archives.wanted(&first, &ids(&[])), ["a.tar", "b.tar"]);

        archives.record_import("a.tar", first["a.tar"], Some(ids(&["x", "y"])));
        archives.record_import("b.tar", first["b.tar"], None);
        let here = ids(&["x", "y", "z"]);
        assert!(archives.wanted(&first, &here).is_empty());
        assert_eq!(archives.wanted(&first, &ids(&["x"])), ["a.tar"], "an image is gone");

        let grown = files(&[("a.tar", 2), ("b.tar", 2)]);
        assert_eq!(archives.wanted(&grown, &here), ["a.tar", "b.tar"]);
        assert!(archives.pins("x") && !archives.pins("z"));

        let saved = serde_json::to_vec(&archives).expect("plain data");
        let mut later: ImageArchives = serde_json::from_slice(&saved).expect("plain data");
        assert_eq!(later.wanted(&first, &here), ["b.tar"], "a start tries again what was refused");
        assert!(later.wanted(&files(&[]), &here).is_empty() && !later.pins("x"));
    }

    #[test]
    fn only_visible_tar_files_count_as_image_archives() {
        for (name, is_one) in [
            ("a.tar", true),
            ("a.tar.gz", true),
            ("a.tar.zst", true),
            (".a.tar", false),
            ("a.tar.part", false),
            ("README", false),
        ] {
            assert_eq!(is_archive(name), is_one, "{name}");
        }
    }
}
