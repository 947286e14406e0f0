//! Later passes, and the pause.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use knarr_copier::{
    Content, Entry, Limits, Mirror, NoWriters, Pause, Scan, Target, Trust, snapshot,
};
use knarr_random_core::Random;

use crate::trees::{describe, shell, tree};

/// `$1` and `$2` are paths, which may not exist or be of any type.
const CHANGES: [&str; 14] = [
    "echo $$ > $1",
    "echo $$ >> $1",
    "echo $$ | dd of=$1 bs=4k seek=70 conv=notrunc",
    "truncate -s 3 $1",
    "truncate -s 0 $1; truncate -s 1M $1",
    "rm -r $1",
    "mkdir $1",
    "mkdir $1",
    "mv -T $1 $2",
    "mv -T $1 swap && mv -T $2 $1; mv -T swap $2",
    "ln -fT $1 $2",
    "ln -sfT missing/$$ $1",
    "chmod 751 $1; chown -h 5:6 $1",
    "touch -r $1 ../time && sed -i s/^/1/ $1 && touch -r ../time $1",
];

/// A script with four of the [`CHANGES`].
pub fn random_changes(random: &mut Random) -> String {
    let paths = ["a", "a/b", "a/b/c", "a/b/c/hard", "a/b/file", "a/z", "empty", "empty/b", "z"];
    let mut script = String::new();
    for _ in 0..4 {
        let [one, other] = [(); 2].map(|()| paths[random.index(paths.len())]);
        let change = CHANGES[random.index(CHANGES.len())];
        script += &format!("(set -- {one} {other}; {change}) || true\n");
    }
    script
}

fn pass(source: &Path, previous: &[u8], target: &mut dyn Target) -> Vec<u8> {
    // Only a change in a later tick of the clock gets another time.
    let trust = Trust::ChangedBefore(SystemTime::now() - Duration::from_millis(10));
    let (source, limits) = (&File::open(source).unwrap(), &Limits::default());

    let mut next = Vec::new();
    Scan { source, limits, trust, unchanged_since: None }.run(previous, &mut next, target).unwrap();
    next
}

/// Waits until all changes so far are old enough to be trusted.
pub fn age(by: Duration) {
    std::thread::sleep(by + Duration::from_millis(15));
}

#[test]
fn mirror_follows_random_changes() {
    for seed in 0..8 {
        let mut random = Random(seed);
        let dir = tree();
        let [source, ours] = ["source", "ours"].map(|name| dir.path().join(name));
        shell(&source, "rm sparse");
        let mut mirror = Mirror::open(&ours, Limits::default()).unwrap();
        let mut manifest = Vec::new();

        for round in 0..12 {
            let script = random_changes(&mut random);
            shell(&source, &script);
            age(Duration::ZERO);

            manifest = pass(&source, &manifest, &mut mirror);
            // Zeros that were written over a hole need not be copied.
            let (mut copied, expected) = (describe(&ours), describe(&source));
            for (path, text) in &mut copied {
                if expected.get(path).is_some_and(|it| it.contains(" false ")) {
                    *text = text.replace(" true ", " false ");
                }
            }
            assert_eq!(copied, expected, "seed {seed}, round {round}:\n{script}");
        }
    }
}

/// Records the files that a pass reads.
struct Puts(Vec<String>);

impl Target for Puts {
    fn begin_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        Ok(())
    }

    fn end_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        Ok(())
    }

    fn put(&mut self, entry: &Entry<'_>, _: Content<'_>) -> io::Result<()> {
        self.0.push(entry.path.display().to_string());
        Ok(())
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        panic!("{path:?} exists")
    }
}

#[test]
fn later_pass_reads_only_what_has_changed() {
    let dir = tree();
    let source = dir.path().join("source");
    age(Duration::ZERO);
    let manifest = pass(&source, &[], &mut Puts(Vec::new()));

    shell(&source, "echo more >> z");
    let mut puts = Puts(Vec::new());
    pass(&source, &manifest, &mut puts);
    assert_eq!(puts.0, ["z"]);
}

fn take(dir: &Path, pause: impl FnOnce() -> Box<dyn Pause>) -> io::Result<()> {
    let trees = [(&*dir.join("source"), &*dir.join("ours"), &Limits::default())];
    snapshot(&trees, |_| Ok(pause())).map(drop)
}

#[test]
fn second_store_to_a_mapped_page_is_in_the_snapshot() {
    const WRITER: &str = "import mmap, sys
file = open('source/z', 'r+b')
page = mmap.mmap(file.fileno(), 0)
for line in sys.stdin.buffer:
    page[:4] = line[:4]
    print(flush=True)";

    let dir = tree();
    let mut command = Command::new("python3");
    command.args(["-c", WRITER]).current_dir(dir.path());
    let mut writer = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut acknowledgements = BufReader::new(writer.stdout.take().unwrap()).lines();
    let mut store = |text: &str| {
        writeln!(writer.stdin.as_ref().unwrap(), "{text}").unwrap();
        acknowledgements.next().unwrap().unwrap();
    };

    // The page stays dirty, so that the second store changes no time by itself.
    store("1111");
    age(Duration::from_secs(2));
    let pause = || -> Box<dyn Pause> {
        store("2222");
        Box::new(NoWriters)
    };
    take(dir.path(), pause).unwrap();

    assert_eq!(fs::read_to_string(dir.path().join("ours/z")).unwrap(), "2222\n");
    writer.wait().unwrap();
}

/// A pause that runs a script once it has begun.
struct Scripted<'a> {
    dir: std::path::PathBuf,
    script: &'a str,
    length: Duration,
    was_cut_short: bool,
}

impl Pause for Scripted<'_> {
    fn period(&self) -> Option<Range<Instant>> {
        age(Duration::ZERO);
        shell(&self.dir, self.script);
        Some(Instant::now()..Instant::now() + self.length)
    }

    fn resume(self: Box<Self>) -> io::Result<()> {
        if self.was_cut_short { Err(io::Error::other("cut short")) } else { Ok(()) }
    }
}

#[test]
fn snapshot_fails_unless_all_writers_were_paused_throughout() {
    let long = Duration::from_secs(600);
    for (script, length, was_cut_short, cause) in [
        ("echo more >> a/b/file", long, false, "not paused has modified"),
        ("rm z", long, false, "not paused has modified"),
        ("true", Duration::ZERO, false, "timed out"),
        ("true", long, true, "cut short"),
    ] {
        let dir = tree();
        let pause = Scripted { dir: dir.path().join("source"), script, length, was_cut_short };
        let error = take(dir.path(), || Box::new(pause)).unwrap_err().to_string();
        assert!(error.contains(cause), "{script}: {error}");
    }
}
