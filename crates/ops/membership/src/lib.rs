//! Cluster membership: how servers form and join a Raft group, and how machines authenticate to
//! join a cluster.
//!
//! [`group`] bootstraps or joins a group, runs witnesses, forces a new epoch, and fences a member
//! that a newer epoch has superseded. [`token`] and [`server_token`] are the join tokens.
//! [`socket`] serves admin requests, which [`status`] answers. [`rotation`] keeps the members'
//! keys consistent.

pub mod certificates;
pub mod default_tokens;
mod error;
pub mod group;
pub mod rotation;
pub mod server_token;
pub mod socket;
pub mod status;
pub mod token;
pub mod url;

pub use error::Error;

/// Whether a file is empty or holds only zeros, as a power cut can leave it on a disk that ignores
/// flushes. It has no information to lose.
pub fn is_blank(file: &std::path::Path) -> bool {
    std::fs::read(file).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0))
}
