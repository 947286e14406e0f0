//! The sender's side of a transfer.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::delta::{Change, diff, diff_with_data};
use super::index::{self, as_path};
use super::{Digest, IndexedTree, MAX_PINGS, PING_BYTES, Reply, Request, frames, invalid};
use crate::named;

const BUFFER: usize = 256 << 10;
/// The longest message of a receiver that is passed on.
const MAX_MESSAGE: usize = 1000;
/// A hard link of a replaced symbolic link differs only after the first attempt.
const ATTEMPTS: usize = 2;

/// The bytes of changed blocks.
#[derive(Debug, Default)]
pub struct Progress {
    /// Those that have been sent.
    pub sent: AtomicU64,
    /// Those that are known to differ, sent or not.
    pub total: AtomicU64,
}

/// A tree whose index has been updated.
pub struct Outgoing {
    tree: IndexedTree,
    digest: Digest,
}

impl Outgoing {
    /// Updates a tree's index. This can take long, so it comes before the connection.
    ///
    /// # Errors
    /// As for [`IndexedTree::refresh`].
    pub fn new(tree: IndexedTree) -> io::Result<Self> {
        Ok(Self { digest: tree.refresh()?, tree })
    }

    /// The receiver's index, as last seen. Its digest is checked before each use.
    fn peer_index(&self) -> PathBuf {
        self.tree.state.join("peer-index")
    }

    fn remove_peer_index(&self) -> io::Result<()> {
        match fs::remove_file(self.peer_index()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// The error for a receiver whose tree still differs.
    fn first_difference(&self) -> io::Error {
        let found = diff(&self.tree.index(), &self.peer_index(), |change| {
            let path = match &change {
                Change::Put { item, .. } => item.path(),
                Change::Remove(path) => as_path(path),
                _ => Path::new(""),
            };
            Err(named(path, &invalid("its copy differs, or it was modified meanwhile")))
        });
        found.err().unwrap_or_else(|| invalid("the copy differs"))
    }
}

/// A connection to [`receive`](super::receive). Trees are numbered in the receiver's order.
pub struct Sender<'a, S: Write> {
    stream: BufWriter<S>,
    progress: &'a Progress,
    /// The bytes since the last ping.
    unconfirmed: u64,
    open_pings: u64,
}

impl<'a, S: Read + Write> Sender<'a, S> {
    /// A sender that counts its blocks in `progress`.
    pub fn new(stream: S, progress: &'a Progress) -> Self {
        Self {
            stream: BufWriter::with_capacity(BUFFER, stream),
            progress,
            unconfirmed: 0,
            open_pings: 0,
        }
    }

    /// Sends the changes of trees that may be in use, as a base for a later transfer.
    ///
    /// # Errors
    /// A read, the connection or the receiver fails.
    pub fn send_ahead(mut self, trees: &[Outgoing]) -> io::Result<()> {
        for (number, tree) in trees.iter().enumerate() {
            if !self.compare(number, tree)? {
                self.send_changes(tree)?;
                // The receiver indexes the blocks now, and so need not during the last transfer.
                self.compare(number, tree)?;
            }
        }
        self.finish(&Request::End)
    }

    /// Makes the receiver's trees equal to these, and verifies that.
    ///
    /// # Errors
    /// As for [`Self::send_ahead`], or a tree has changed since its index.
    pub fn send(&mut self, trees: &[Outgoing]) -> io::Result<()> {
        for (number, tree) in trees.iter().enumerate() {
            let mut attempts = 0..ATTEMPTS;
            while !self.compare(number, tree)? {
                attempts.next().ok_or_else(|| tree.first_difference())?;
                self.send_changes(tree)?;
            }
        }
        Ok(())
    }

    /// Has the receiver accept the verified trees as those of a time, in nanoseconds since 1970.
    ///
    /// # Errors
    /// The connection or the receiver fails. It may have accepted them.
    pub fn commit(mut self, taken_at: i64) -> io::Result<()> {
        self.finish(&Request::Commit(taken_at))
    }

    fn finish(&mut self, request: &Request) -> io::Result<()> {
        match self.ask(request)? {
            Reply::Done => Ok(()),
            _ => Err(unexpected()),
        }
    }

    fn ask(&mut self, request: &Request) -> io::Result<Reply> {
        frames::write(&mut self.stream, request)?;
        while self.open_pings > 0 {
            self.read_pong()?;
        }
        self.read_reply()
    }

    fn read_pong(&mut self) -> io::Result<()> {
        self.open_pings -= 1;
        match self.read_reply()? {
            Reply::Pong => Ok(()),
            _ => Err(unexpected()),
        }
    }

    fn read_reply(&mut self) -> io::Result<Reply> {
        self.stream.flush()?;
        loop {
            match frames::read(self.stream.get_mut())? {
                Reply::Waiting => {}
                Reply::Failed { message, is_full } => {
                    let kind =
                        if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
                    return Err(io::Error::new(
                        kind,
                        format!("the receiver failed: {message:.MAX_MESSAGE$}"),
                    ));
                }
                reply => return Ok(reply),
            }
        }
    }

    /// Returns whether the receiver's tree is equal. Its index is the peer index afterwards.
    fn compare(&mut self, number: usize, outgoing: &Outgoing) -> io::Result<bool> {
        let known = index::digest(&outgoing.peer_index()).ok();
        match self.ask(&Request::Compare { tree: number, digest: outgoing.digest, known })? {
            Reply::Equal if known == Some(outgoing.digest) => Ok(true),
            Reply::Equal => {
                // An index is replaced, and never modified.
                outgoing.remove_peer_index()?;
                fs::hard_link(outgoing.tree.index(), outgoing.peer_index()).map(|()| true)
            }
            Reply::Known => Ok(false),
            Reply::Index(length) => self.save_peer_index(outgoing, length).map(|()| false),
            _ => Err(unexpected()),
        }
    }

    fn save_peer_index(&mut self, outgoing: &Outgoing, length: u64) -> io::Result<()> {
        outgoing.remove_peer_index()?;
        let file = File::create(outgoing.peer_index())?;
        outgoing.tree.limits.check_space(&file, length)?;

        let mut out = BufWriter::with_capacity(BUFFER, file);
        if io::copy(&mut self.stream.get_mut().take(length), &mut out)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        out.flush()
    }

    fn send_changes(&mut self, outgoing: &Outgoing) -> io::Result<()> {
        let IndexedTree { root, limits, .. } = &outgoing.tree;
        let (new, old) = (outgoing.tree.index(), outgoing.peer_index());
        diff(&new, &old, |change| {
            if let Change::Block { length, .. } = change {
                self.progress.total.fetch_add(length, Ordering::Relaxed);
            }
            limits.check()
        })?;

        diff_with_data(root, (&new, &old), |change, data| {
            limits.check()?;
            self.unconfirmed += frames::write(&mut self.stream, &Request::Change(change))?;
            self.stream.write_all(data)?;
            self.unconfirmed += data.len() as u64;
            self.progress.sent.fetch_add(data.len() as u64, Ordering::Relaxed);
            self.ping_if_due()
        })
    }

    fn ping_if_due(&mut self) -> io::Result<()> {
        if self.unconfirmed < PING_BYTES {
            return Ok(());
        }
        frames::write(&mut self.stream, &Request::Ping)?;
        (self.unconfirmed, self.open_pings) = (0, self.open_pings + 1);
        if self.open_pings < MAX_PINGS { Ok(()) } else { self.read_pong() }
    }
}

fn unexpected() -> io::Error {
    invalid("the receiver sent an unexpected reply")
}
