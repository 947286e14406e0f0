//! A snapshot that is updated in place, so that a later one copies only the changes.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::{Copy, Pause, copy_at_once, open_source};
use crate::{Content, Entry, Limits, Scan, Target, Trust};

/// A source, and the directory that holds its latest snapshot.
pub struct Stage {
    /// The tree to copy.
    pub source: PathBuf,
    /// An existing directory, for the snapshot and its manifest.
    pub dir: PathBuf,
    /// The limits of the copy.
    pub limits: Limits,
}

impl Stage {
    /// The root of the snapshot.
    pub fn tree(&self) -> PathBuf {
        self.dir.join("tree")
    }

    /// Exists only while the tree matches it.
    fn manifest(&self) -> PathBuf {
        self.dir.join("source-manifest")
    }

    fn is_unchanged(&self) -> io::Result<bool> {
        let Ok(manifest) = File::open(self.manifest()) else { return Ok(false) };
        let source = open_source(&self.source)?;
        let scan = Scan {
            source: &source,
            limits: &self.limits,
            trust: Trust::Nothing,
            unchanged_since: None,
        };
        // The copy that follows reports any other error again.
        Ok(scan.run(BufReader::new(manifest), io::sink(), &mut NoChanges).is_ok())
    }

    fn resume(&self) -> io::Result<Copy> {
        let previous = match File::open(self.manifest()) {
            Ok(manifest) => Some(manifest),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if previous.is_some() {
            fs::remove_file(self.manifest())?;
            File::open(&self.dir)?.sync_all()?;
        } else {
            knarr_mount::remove_dir_all(self.tree())?;
            fs::create_dir(self.tree())?;
        }

        let mut copy = Copy::with_scratch_in(&self.dir, &self.source, &self.tree(), &self.limits)?;
        if let Some(mut previous) = previous {
            io::copy(&mut previous, &mut copy.manifests[0])?;
        }
        Ok(copy)
    }

    fn save_manifest(&self, copy: &mut Copy) -> io::Result<()> {
        if !copy.matches_manifest {
            return Ok(());
        }

        let unfinished = self.manifest().with_extension("new");
        copy.manifests[0].rewind()?;
        io::copy(&mut copy.manifests[0], &mut File::create(&unfinished)?)?;
        copy.mirror.sync()?;
        fs::rename(unfinished, self.manifest())
    }
}

/// Makes each stage equal to its source at one instant, and returns that instant. If no source has
/// changed, no file is read and nothing is paused.
///
/// # Errors
/// As for [`snapshot`](super::snapshot).
pub fn update_stages(
    stages: &[Stage],
    pause: impl FnOnce(Duration) -> io::Result<Box<dyn Pause>>,
) -> io::Result<SystemTime> {
    // An entry that is unchanged when the scan reaches it was unchanged when the scan began.
    let began = SystemTime::now();
    let mut are_unchanged = true;
    for stage in stages {
        are_unchanged = are_unchanged && stage.is_unchanged()?;
    }
    if are_unchanged {
        return Ok(began);
    }

    let mut copies = stages.iter().map(Stage::resume).collect::<io::Result<Vec<Copy>>>()?;
    let taken = copy_at_once(&mut copies, pause);
    let saved =
        stages.iter().zip(&mut copies).try_for_each(|(stage, copy)| stage.save_manifest(copy));
    taken.and_then(|taken| saved.map(|()| taken.taken_at))
}

/// Ends a scan at its first difference.
struct NoChanges;

fn changed() -> io::Result<()> {
    Err(io::Error::other("it has changed"))
}

impl Target for NoChanges {
    fn begin_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        changed()
    }

    fn end_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        changed()
    }

    fn put(&mut self, _: &Entry<'_>, _: Content<'_>) -> io::Result<()> {
        changed()
    }

    fn remove(&mut self, _: &Path) -> io::Result<()> {
        changed()
    }
}
