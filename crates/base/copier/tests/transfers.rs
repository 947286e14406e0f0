//! Transfers between two directories over a socket. `rsync` judges whether they are equal.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use knarr_copier::transfer::{
    Destination, Digest, IndexedTree, Outgoing, Progress, Received, Sender, Writers, receive,
};
use knarr_copier::{Limits, NoWriters, Stage, update_stages};
use knarr_random_core::Random;

use crate::snapshots::{age, random_changes};
use crate::trees::{describe, shell, tree};

fn indexed(dir: &Path, name: &str) -> IndexedTree {
    let state = dir.join(format!("{name}.state"));
    fs::create_dir_all(&state).unwrap();
    IndexedTree { root: dir.join(name), state, writers: Writers::Copier, limits: Limits::default() }
}

struct Directory {
    tree: IndexedTree,
    commits: Mutex<Vec<i64>>,
}

impl Directory {
    fn new(dir: &Path) -> Self {
        Self { tree: indexed(dir, "ours"), commits: Mutex::default() }
    }
}

impl Destination for Directory {
    fn count(&self) -> usize {
        1
    }

    fn committed(&self, _: usize) -> io::Result<Option<Digest>> {
        Ok(None)
    }

    fn open(&self, _: usize) -> io::Result<IndexedTree> {
        Ok(self.tree.clone())
    }

    fn commit(&self, _: &[Received], taken_at: i64) -> io::Result<()> {
        self.commits.lock().unwrap().push(taken_at);
        Ok(())
    }
}

/// The sender's end, which records its bytes and breaks after `limit` of them.
struct Wire {
    socket: UnixStream,
    written: Vec<u8>,
    read: usize,
    limit: usize,
}

impl Read for Wire {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.read(buffer).inspect(|count| self.read += count)
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count =
            self.socket.write(&bytes[..bytes.len().min(self.limit - self.written.len())])?;
        self.written.extend(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Outcome {
    result: io::Result<()>,
    written: Vec<u8>,
    read: usize,
    blocks: u64,
}

fn transfer(source: Outgoing, to: &Directory, limit: usize) -> Outcome {
    let (socket, other_end) = UnixStream::pair().unwrap();
    let mut wire = Wire { socket, written: Vec::new(), read: 0, limit };
    let progress = Progress::default();

    std::thread::scope(|scope| {
        scope.spawn(|| receive(other_end, to));
        let mut sender = Sender::new(&mut wire, &progress);
        let result = sender.send(&[source]).and_then(|()| sender.commit(7));
        let Wire { written, read, .. } = { wire };
        Outcome { result, written, read, blocks: progress.sent.load(Ordering::Relaxed) }
    })
}

fn outgoing(dir: &Path) -> Outgoing {
    Outgoing::new(indexed(dir, "source")).unwrap()
}

fn send(dir: &Path) -> Outcome {
    let outcome = transfer(outgoing(dir), &Directory::new(dir), usize::MAX);
    outcome.result.as_ref().unwrap();
    outcome
}

fn differences(dir: &Path, copy: &str) -> String {
    shell(dir, &format!("rsync -naHAXci --modify-window=-1 --delete source/ {copy}/"))
}

#[test]
fn transfer_equals_the_copy_of_cp() {
    let dir = tree();
    shell(dir.path(), "mknod source/zero c 1 5; cp -a source theirs");
    send(dir.path());
    assert_eq!(describe(&dir.path().join("ours")), describe(&dir.path().join("theirs")));
}

#[test]
fn stage_receiver_and_its_second_tree_follow_random_changes() {
    for seed in 0..3 {
        let mut random = Random(seed);
        let dir = tree();
        let dir = dir.path();
        shell(dir, "rm source/sparse; mkdir stage second");
        let stages = [Stage {
            source: dir.join("source"),
            dir: dir.join("stage"),
            limits: Limits::default(),
        }];
        let mut scripts = String::new();

        for _ in 0..10 {
            let script = random_changes(&mut random);
            shell(&dir.join("source"), &script);
            scripts += &script;
            age(Duration::ZERO);

            update_stages(&stages, |_| Ok(Box::new(NoWriters))).unwrap();
            assert_eq!(differences(dir, "stage/tree"), "", "seed {seed}:\n{scripts}");
            send(dir);
            assert_eq!(differences(dir, "ours"), "", "seed {seed}:\n{scripts}");
            indexed(dir, "second").update_from(&indexed(dir, "ours")).unwrap();
            assert_eq!(differences(dir, "second"), "", "seed {seed}:\n{scripts}");
        }
    }
}

#[test]
fn hard_links_follow_the_rename_of_a_directory() {
    let dir = tree();
    shell(dir.path(), "cd source; mkdir m; ln z m/first");
    age(Duration::ZERO);
    send(dir.path());

    // The file's change time stays, but `z` becomes its first link.
    shell(dir.path(), "mv source/m source/zz");
    send(dir.path());
    assert_eq!(differences(dir.path(), "ours"), "");
}

#[test]
fn only_changed_blocks_travel() {
    let dir = tree();
    shell(dir.path(), "head -c 8M /dev/urandom > source/table");
    age(Duration::ZERO);
    assert!(send(dir.path()).blocks > 8 << 20);

    let unchanged = send(dir.path());
    assert!(unchanged.written.len() + unchanged.read < 200);

    shell(
        dir.path(),
        "echo x | dd of=source/table bs=1M seek=3 conv=notrunc; fallocate -p -l 1M source/table",
    );
    let changed = send(dir.path());
    assert_eq!(changed.blocks, 32 << 10);
    assert!(changed.written.len() + changed.read < 34 << 10);
    assert_eq!(differences(dir.path(), "ours"), "");
}

#[test]
fn unchanged_source_is_neither_read_nor_paused() {
    let dir = tree();
    shell(dir.path(), "mkdir stage");
    let stages = [Stage {
        source: dir.path().join("source"),
        dir: dir.path().join("stage"),
        limits: Limits::default(),
    }];
    age(Duration::from_secs(2));
    let first = update_stages(&stages, |_| Ok(Box::new(NoWriters))).unwrap();
    assert!(update_stages(&stages, |_| panic!("it was paused")).unwrap() > first);

    // A failed pause leaves the stage usable.
    shell(dir.path(), "echo more >> source/z");
    update_stages(&stages, |_| Err(io::Error::other("no pause"))).unwrap_err();
    age(Duration::ZERO);
    update_stages(&stages, |_| Ok(Box::new(NoWriters))).unwrap();
    assert_eq!(differences(dir.path(), "stage/tree"), "");
}

#[test]
fn interrupted_transfer_commits_nothing_and_resumes() {
    let dir = tree();
    shell(dir.path(), "head -c 4M /dev/urandom > source/table");
    let to = Directory::new(dir.path());

    for _ in 0..3 {
        transfer(outgoing(dir.path()), &to, 1 << 20).result.unwrap_err();
    }
    assert!(to.commits.lock().unwrap().is_empty());
    assert!(send(dir.path()).blocks < 3 << 19);
    assert_eq!(differences(dir.path(), "ours"), "");
}

#[test]
fn source_that_changes_after_its_index_fails_the_verification() {
    let dir = tree();
    let source = outgoing(dir.path());
    shell(dir.path(), "echo LAST > source/z");

    let to = Directory::new(dir.path());
    let error = transfer(source, &to, usize::MAX).result.unwrap_err().to_string();
    assert!(error.contains("\"z\": its copy differs"), "{error}");
    assert!(to.commits.lock().unwrap().is_empty());
}

#[test]
fn full_disk_of_the_receiver_ends_a_long_transfer_early() {
    let dir = tree();
    shell(dir.path(), "yes | head -c 64M > source/table");
    let mut to = Directory::new(dir.path());
    to.tree.limits.reserved_bytes = 1 << 60;

    let outcome = transfer(outgoing(dir.path()), &to, usize::MAX);
    assert_eq!(outcome.result.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert!(outcome.blocks < 20 << 20);
}

/// Plays bytes to a receiver, and drops its replies.
struct Replay<'a>(&'a [u8]);

impl Read for Replay<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Replay<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn damaged_stream_stays_inside_the_tree_and_is_not_committed_as_another() {
    let dir = tree();
    let dir = dir.path();
    // These paths can be changed into ones through the link `u`, and through `..`.
    shell(
        dir,
        "cd source; rm sparse root; ln -s .. u; mkdir v vv; echo x > \
         v/outside; echo x > vv/outside",
    );
    let recorded = send(dir).written;
    let outside = || shell(dir, "ls; cat outside; stat -c '%a %u %h %y' outside");
    let before = outside();

    let replaced = |from: &[u8], to: &[u8]| {
        let at = recorded.windows(from.len()).position(|it| it == from).unwrap();
        [&recorded[..at], to, &recorded[at + from.len()..]].concat()
    };
    let mut streams =
        vec![replaced(b"\x09v/outside", b"\x09u/outside"), replaced(b"vv/outside", b"../outside")];
    for seed in 0..40 {
        let (mut random, mut stream) = (Random(seed), recorded.clone());
        let at = random.index(stream.len());
        stream[at] = random.index(256) as u8;
        streams.push(stream);
    }

    for (number, stream) in streams.iter().enumerate() {
        shell(dir, "rm -r ours ours.state; mkdir ours");
        let to = Directory::new(dir);
        if receive(Replay(stream), &to).is_ok() && !to.commits.lock().unwrap().is_empty() {
            assert_eq!(differences(dir, "ours"), "", "stream {number}");
        }
        assert_eq!(outside(), before, "stream {number}");
    }
}
