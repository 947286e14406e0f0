//! Makes trees on another machine equal to local ones, over any byte stream.
//!
//! Each side keeps an index of its tree, with a hash of each block. The sender compares the two
//! indexes and sends the differences. The receiver then indexes what it has written, and the trees
//! are equal if the digests of the indexes are. So the receiver's actual contents are the base, and
//! an interrupted transfer resumes by itself.
//!
//! Neither side trusts the other. The sender opens only the paths of its own index, the receiver
//! writes only below its tree, and both keep their disk's reserve.

mod apply;
mod delta;
mod frames;
mod index;
mod indexer;
mod receive;
mod send;

use std::io;

use serde::{Deserialize, Serialize};

use self::delta::Change;
pub use self::indexer::{IndexedTree, Writers};
pub use self::receive::{Destination, Received, receive};
pub use self::send::{Outgoing, Progress, Sender};

/// The BLAKE3 hash of an index. Trees with the same digest are equal.
pub type Digest = [u8; 32];

/// The unit in which files are compared and sent.
const BLOCK_SIZE: u64 = 32 << 10;
/// The bytes after which the sender asks whether the receiver has failed.
const PING_BYTES: u64 = 4 << 20;
/// The most pings without an answer.
const MAX_PINGS: u64 = 4;

#[derive(Deserialize, Serialize)]
enum Request {
    /// Selects a tree, and asks how it differs from the sender's.
    Compare {
        tree: usize,
        digest: Digest,
        /// The digest of the receiver's index as the sender last saw it.
        known: Option<Digest>,
    },
    /// Modifies the selected tree. The data of a block follows the frame.
    Change(Change),
    Ping,
    /// Accepts all trees as those of this time, in nanoseconds since 1970.
    Commit(i64),
    /// Ends the transfer without a commit.
    End,
}

#[derive(Deserialize, Serialize)]
enum Reply {
    /// The receiver is busy, and its answer follows.
    Waiting,
    Equal,
    /// The tree has the digest that the sender knows.
    Known,
    /// This many bytes of the tree's index follow the frame.
    Index(u64),
    Pong,
    Done,
    Failed {
        message: String,
        is_full: bool,
    },
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
