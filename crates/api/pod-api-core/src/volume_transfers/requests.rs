//! The controller's requests to nodes, and the connection between two nodes.
//!
//! Each request is idempotent, and is repeated until its answer is not [`TransferState::Pending`].

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Time;

/// The kubelet's path for a POST of [`TransferRequest`].
pub const TRANSFER_PATH: &str = "/local-volumes/transfers";
/// The API server's path at which a node connects to another: `?to=NODE&volumes=NAME,…`.
pub const RELAY_PATH: &str = "/volume-transfer";
/// The kubelet's path to which the API server relays that: `?volumes=NAME:EPOCH,…`.
pub const RECEIVE_PATH: &str = "/local-volumes/receive";
/// The value of that connection's `Upgrade` header.
pub const PROTOCOL: &str = "knarr-volume-transfer/1";

/// A request about the copies of volumes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum TransferRequest {
    /// Assigns volumes to a receiver, which answers with its [`Holding`]s.
    Prepare(Vec<Incoming>),
    /// Has the owner send volumes.
    Send(Sending),
    /// Makes the receiver's copies its volumes.
    Activate {
        /// The new epoch of each.
        epochs: BTreeMap<String, u64>,
        /// No copy may be older.
        copied_at: Time,
    },
    /// Has a former owner set its directory aside.
    Demote(Demotion),
    /// Removes a node's copies of a volume.
    Discard {
        /// The volume.
        volume: String,
        /// Its PersistentVolume's revision. A later assignment stays.
        revision: u64,
    },
}

/// A volume that a node is to receive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incoming {
    /// Its name.
    pub name: String,
    /// The sender's epoch.
    pub epoch: u64,
    /// Its capacity, in bytes.
    pub size: u64,
    /// The parent directory; `None` for the node's default.
    pub node_path: Option<String>,
    /// Its PersistentVolume's revision.
    pub revision: u64,
    /// Whether the node holds its standby copy.
    pub is_standby: bool,
}

/// Volumes that are sent together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sending {
    /// The volumes.
    pub volumes: Vec<Outgoing>,
    /// The receiving Node.
    pub to: String,
    /// The kind of transfer.
    pub mode: Mode,
}

/// A volume that its owner is to send.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outgoing {
    /// Its name.
    pub name: String,
    /// Its PersistentVolume's epoch.
    pub epoch: u64,
    /// Whether no Pod has run on it, so that it may have no directory yet.
    pub is_unused: bool,
}

/// The kind of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Mode {
    /// Sends the volumes while they are in use, for the move of this ID. Commits nothing.
    Ahead(i64),
    /// Refuses further mounts until that move has failed, and sends the rest.
    Final(i64),
    /// Sends a snapshot.
    Standby {
        /// The longest pause of the Pods.
        max_pause_ms: u64,
        /// The bandwidth limit.
        bytes_per_second: Option<u64>,
    },
}

/// The end of a node's ownership.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Demotion {
    /// The former owner.
    pub node: String,
    /// The volume.
    pub volume: String,
    /// The new name of its directory, which is that of a KeptVolume.
    pub kept_as: String,
    /// The new owner.
    pub successor: String,
    /// The new epoch.
    pub epoch: u64,
}

/// A node's state of one volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Holding {
    /// The volume's directory there, now or after an activation.
    pub path: String,
    /// The node's epoch, if it is the owner by a later one than the request's.
    pub later_epoch: Option<u64>,
    /// The time of its complete copy.
    pub copied_at: Option<Time>,
}

/// The answer to a [`TransferRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum TransferState {
    /// The node is at work.
    Pending {
        /// The bytes sent so far.
        sent_bytes: u64,
        /// The bytes that are known to differ.
        total_bytes: u64,
    },
    /// The request is carried out.
    Done {
        /// The time of the copies that a transfer has committed.
        copied_at: Option<Time>,
        /// The bytes that it has sent.
        sent_bytes: u64,
    },
    /// The state of each volume: the answer of a receiver, or of a sender with a later epoch.
    Holdings(BTreeMap<String, Holding>),
    /// The attempt has failed.
    Failed {
        /// The cause.
        message: String,
        /// Whether another attempt would fail too, until an administrator acts.
        is_lasting: bool,
    },
}
