//! The archives in which a node sends its local volumes to a backup, and receives one from it.
//!
//! An archive is a tar stream. A volume's members are below its name, between the notes
//! [`Note::Begin`] and [`Note::End`].

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// The kubelet's path for a POST of [`Export`], which it answers with an archive.
pub const EXPORT_PATH: &str = "/local-volumes/export";
/// The socket in a node's state directory that takes an [`Export`] as one line, from its own user.
pub const EXPORT_SOCKET: &str = "volumes.sock";
/// The kubelet's path for a POST of a `CreateVolume` as one line, followed by that volume's
/// members. The answer is a `Creation`.
pub const IMPORT_PATH: &str = "/local-volumes/import";
/// The path of a member whose data is a [`Note`].
pub const NOTE: &str = "note";
/// The most bytes of a note, or of an [`Export`].
pub const MAX_MESSAGE: usize = 1 << 20;

/// A request for an archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Export {
    /// The names of the volumes.
    pub volumes: Vec<String>,
    /// Asks only for [`Note::Size`].
    pub only_size: bool,
}

/// What a node says between the members of an archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "note", content = "detail")]
pub enum Note {
    /// It is working. A node says that every few seconds while it has no member to send.
    Waiting,
    /// About how many bytes the volumes take.
    Size(u64),
    /// The members of a volume follow.
    Begin {
        /// Its name.
        volume: String,
        /// Why it is read while Pods write to it, if it is.
        torn: Option<String>,
    },
    /// An entry of the current volume is missing or may be inconsistent.
    Warning {
        /// A reason of a backup's warnings.
        reason: String,
        /// Relative to the volume.
        path: String,
    },
    /// The current volume is complete.
    End,
    /// The node has no directory for this volume.
    Absent(String),
    /// A volume cannot be read.
    Failed {
        /// Its name.
        volume: String,
        /// The cause.
        why: String,
    },
}
