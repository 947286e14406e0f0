//! The receiver's side of a transfer.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use super::apply::Applier;
use super::delta::Change;
use super::{
    BLOCK_SIZE, Digest, IndexedTree, MAX_PINGS, PING_BYTES, Reply, Request, frames, invalid,
};

const BUFFER: usize = 256 << 10;
/// The interval of [`Reply::Waiting`].
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The location of a tree that is equal to the sender's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received {
    /// The last commit has it already.
    Unchanged,
    /// It is in the tree of [`Destination::open`], with this digest.
    Written(Digest),
}

/// The storage of the trees that a transfer delivers.
#[allow(clippy::missing_errors_doc, reason = "they are the implementation's")]
pub trait Destination: Sync {
    /// The number of trees.
    fn count(&self) -> usize;

    /// The digest of a tree's last commit.
    fn committed(&self, tree: usize) -> io::Result<Option<Digest>>;

    /// The directory to which a tree's changes are written. It must not be the committed one.
    fn open(&self, tree: usize) -> io::Result<IndexedTree>;

    /// Accepts all trees at once, as those of a time in nanoseconds since 1970. They are durable.
    fn commit(&self, trees: &[Received], taken_at: i64) -> io::Result<()>;
}

/// Serves one [`Sender`](super::Sender).
///
/// # Errors
/// The connection or the destination fails, or the sender breaks the protocol. The last commit is
/// untouched.
pub fn receive(stream: impl Read + Write, destination: &impl Destination) -> io::Result<()> {
    let mut receiver = Receiver {
        stream: BufReader::with_capacity(BUFFER, stream),
        destination,
        received: vec![None; destination.count()],
        selected: None,
    };
    let Err(error) = receiver.run() else { return Ok(()) };

    // A connection that is closed with unread data may drop the reply.
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    if receiver.reply(&Reply::Failed { message: error.to_string(), is_full }).is_ok() {
        let mut in_flight = receiver.stream.take((MAX_PINGS + 1) * PING_BYTES);
        io::copy(&mut in_flight, &mut io::sink()).ok();
    }
    Err(error)
}

struct Receiver<'a, S, D> {
    stream: BufReader<S>,
    destination: &'a D,
    /// Each tree that has been verified, and has not been modified since.
    received: Vec<Option<Received>>,
    /// The tree that differs, and to which changes apply.
    selected: Option<Applier>,
}

impl<S: Read + Write, D: Destination> Receiver<'_, S, D> {
    fn run(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; BLOCK_SIZE as usize];
        loop {
            match frames::read(&mut self.stream)? {
                Request::Compare { tree, digest, known } => self.compare(tree, digest, known)?,
                Request::Change(change) => self.apply(change, &mut buffer)?,
                Request::Ping => self.reply(&Reply::Pong)?,
                Request::End => return self.reply(&Reply::Done),
                Request::Commit(taken_at) => return self.commit(taken_at),
            }
        }
    }

    fn reply(&mut self, reply: &Reply) -> io::Result<()> {
        frames::write(self.stream.get_mut(), reply)?;
        self.stream.get_mut().flush()
    }

    fn apply(&mut self, change: Change, buffer: &mut [u8]) -> io::Result<()> {
        let length = if let Change::Block { length, .. } = change { length } else { 0 };
        let data = usize::try_from(length).ok().and_then(|length| buffer.get_mut(..length));
        let data = data.ok_or_else(|| invalid("a block is too large"))?;
        self.stream.read_exact(data)?;

        let applier = self.selected.as_mut().ok_or_else(|| invalid("a change has no tree"))?;
        applier.apply(change, data)
    }

    fn compare(&mut self, number: usize, digest: Digest, known: Option<Digest>) -> io::Result<()> {
        *self.received.get_mut(number).ok_or_else(|| invalid("there is no such tree"))? = None;
        self.selected.take().map_or(Ok(()), |mut applier| applier.close_file())?;

        let destination = self.destination;
        if destination.committed(number)? == Some(digest) {
            self.received[number] = Some(Received::Unchanged);
            return self.reply(&Reply::Equal);
        }

        let (tree, found) = self.while_waiting(|| {
            let tree = destination.open(number)?;
            tree.refresh().map(|found| (tree, found))
        })?;
        if found == digest {
            self.received[number] = Some(Received::Written(digest));
            return self.reply(&Reply::Equal);
        }

        self.selected = Some(Applier::open(&tree)?);
        if known == Some(found) {
            return self.reply(&Reply::Known);
        }
        let mut index = File::open(tree.index())?;
        self.reply(&Reply::Index(index.metadata()?.len()))?;
        io::copy(&mut index, self.stream.get_mut())?;
        self.stream.get_mut().flush()
    }

    fn commit(&mut self, taken_at: i64) -> io::Result<()> {
        let trees: Option<Vec<Received>> = self.received.iter().copied().collect();
        let trees = trees.ok_or_else(|| invalid("a tree has not been verified"))?;

        let destination = self.destination;
        self.while_waiting(|| destination.commit(&trees, taken_at))?;
        self.reply(&Reply::Done)
    }

    /// Runs slow work, and shows the sender that this side is alive.
    fn while_waiting<T: Send>(
        &mut self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let (done, result) = channel();
        std::thread::scope(|scope| {
            scope.spawn(move || done.send(work()).ok());
            loop {
                match result.recv_timeout(KEEPALIVE) {
                    Ok(result) => return result,
                    Err(RecvTimeoutError::Timeout) => self.reply(&Reply::Waiting)?,
                    Err(RecvTimeoutError::Disconnected) => {
                        return Err(io::Error::other("it panicked"));
                    }
                }
            }
        })
    }
}
