//! Copies trees as they are at one instant: most of them while their writers run, and the rest
//! while those are paused.
//!
//! A later pass skips a file whose change time is the same. But only the first store to a mapped
//! page changes that time, until the page has been written back. So each pass syncs the file system
//! first, and vouches only for the files that last changed well before that.

mod stage;

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

pub use self::stage::{Stage, update_stages};
use crate::{Limits, Mirror, Scan, Trust};

/// Covers coarse timestamps, and a write that was stamped but has not ended.
const RECENT: Duration = Duration::from_secs(2);
/// The most passes before the pause.
const MAX_PASSES: usize = 5;
/// A pass of this length leaves too little for another to be worth it.
const SHORT_PASS: Duration = Duration::from_millis(20);
/// ext4, XFS, Btrfs and F2FS. Others, such as tmpfs, may never stamp a write to a mapped page.
const STAMPING_FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];

/// Writers that are paused. Dropping it resumes them.
pub trait Pause {
    /// When the pause began, and when it ends by itself; `None` if there are no writers.
    fn period(&self) -> Option<Range<Instant>>;

    /// Resumes them.
    ///
    /// # Errors
    /// They have not been paused all along.
    fn resume(self: Box<Self>) -> io::Result<()>;
}

/// The pause of a tree without writers.
pub struct NoWriters;

impl Pause for NoWriters {
    fn period(&self) -> Option<Range<Instant>> {
        None
    }

    fn resume(self: Box<Self>) -> io::Result<()> {
        Ok(())
    }
}

/// The result of [`snapshot`].
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The instant that the copies hold.
    pub taken_at: SystemTime,
    /// How long the writers were paused; zero if there were none.
    pub pause: Duration,
    /// The size of each tree's data.
    pub bytes: Vec<u64>,
}

/// A source with its mirror.
struct Copy {
    source: File,
    mirror: Mirror,
    /// That of the last pass, and the file for the next.
    manifests: [File; 2],
    /// False after a pass has failed, when the mirror matches no manifest.
    matches_manifest: bool,
}

impl Copy {
    fn open(source: &Path, target: &Path, limits: &Limits) -> io::Result<Self> {
        Self::with_scratch_in(target, source, target, limits)
    }

    fn with_scratch_in(
        dir: &Path,
        source: &Path,
        target: &Path,
        limits: &Limits,
    ) -> io::Result<Self> {
        // Unlinked at once, so that nothing is left after a crash.
        let scratch = || {
            let path = dir.join("scratch");
            let file =
                File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
            std::fs::remove_file(path).map(|()| file)
        };
        Ok(Self {
            source: open_source(source)?,
            mirror: Mirror::open(target, limits.clone())?,
            manifests: [scratch()?, scratch()?],
            matches_manifest: true,
        })
    }

    fn pass(&mut self, trust: Trust, unchanged_since: Option<SystemTime>) -> io::Result<u64> {
        let [previous, next] = &mut self.manifests;
        previous.rewind()?;
        next.rewind()?;
        next.set_len(0)?;

        let limits = self.mirror.limits.clone();
        let scan = Scan { source: &self.source, limits: &limits, trust, unchanged_since };
        self.matches_manifest = false;
        let bytes = scan.run(BufReader::new(previous), BufWriter::new(next), &mut self.mirror)?;
        self.matches_manifest = true;
        self.manifests.swap(0, 1);
        Ok(bytes)
    }
}

pub(crate) fn open_source(source: &Path) -> io::Result<File> {
    File::open(source).map_err(|error| crate::named(source, &error))
}

/// Makes each further write change a stamp, and returns the entries that a pass can trust then.
pub(crate) fn sync_source(source: &File) -> io::Result<Trust> {
    let magic = rustix::fs::fstatfs(source)?.f_type;
    if !STAMPING_FILE_SYSTEMS.iter().any(|known| i64::from(*known) == magic) {
        return Ok(Trust::Nothing);
    }

    let before = SystemTime::now() - RECENT;
    rustix::fs::syncfs(source)?;
    Ok(Trust::ChangedBefore(before))
}

/// Copies the contents of `source` into the empty directory `target`, durably and in one pass.
///
/// # Errors
/// A limit is reached, the source has a mount or too long a path, or a system call fails. The
/// target is then partial.
pub fn copy_tree(source: &Path, target: &Path, limits: &Limits) -> io::Result<()> {
    let mut copy = Copy::open(source, target, limits)?;
    copy.pass(Trust::Nothing, None)?;
    copy.mirror.sync()
}

/// Copies each source into its empty target directory, durably and as all are at one instant.
/// `pause` stops their writers. It is told how long the pass before it has taken.
///
/// # Errors
/// As for [`copy_tree`]; the pause fails, or a source changes during it.
/// [`io::ErrorKind::TimedOut`] if the pause is too short.
pub fn snapshot(
    trees: &[(&Path, &Path, &Limits)],
    pause: impl FnOnce(Duration) -> io::Result<Box<dyn Pause>>,
) -> io::Result<Snapshot> {
    let copies = trees.iter().map(|(source, target, limits)| Copy::open(source, target, limits));
    copy_at_once(&mut copies.collect::<io::Result<Vec<Copy>>>()?, pause)
}

fn copy_at_once(
    copies: &mut [Copy],
    pause: impl FnOnce(Duration) -> io::Result<Box<dyn Pause>>,
) -> io::Result<Snapshot> {
    let paused = pause(catch_up(copies)?)?;
    let taken_at = SystemTime::now();
    let period = paused.period();
    let last_pass = |copy: &mut Copy| {
        copy.mirror.limits.deadline = period.as_ref().map(|period| period.end);
        copy.pass(Trust::Nothing, Some(taken_at))
    };
    let bytes = copies.iter_mut().map(last_pass).collect::<io::Result<Vec<u64>>>()?;
    paused.resume()?;
    let pause = period.map(|period| period.start.elapsed()).unwrap_or_default();

    copies.iter().try_for_each(|copy| copy.mirror.sync())?;
    Ok(Snapshot { taken_at, pause, bytes })
}

/// Repeats passes while they get shorter. Returns the length of the last.
fn catch_up(copies: &mut [Copy]) -> io::Result<Duration> {
    let mut took = Duration::MAX;
    for _ in 0..MAX_PASSES {
        let trusts = copies.iter().map(|copy| sync_source(&copy.source));
        let trusts = trusts.collect::<io::Result<Vec<Trust>>>()?;

        let began = Instant::now();
        for (copy, trust) in copies.iter_mut().zip(trusts) {
            copy.pass(trust, None)?;
        }

        let previous = std::mem::replace(&mut took, began.elapsed());
        if took < SHORT_PASS || took > previous / 4 * 3 {
            break;
        }
    }
    Ok(took)
}
