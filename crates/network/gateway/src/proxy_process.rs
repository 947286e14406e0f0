//! The proxy as a process of its own, without privileges, files or access to the API.
//!
//! Its standard input carries the controller's requests, and their end tells it to drain. Its
//! standard output carries its name lookups. Both processes are of one build, and the proxy never
//! outlives the controller. The controller trusts nothing that the proxy sends.

mod child;
pub(crate) mod lookups;
mod parent;

use std::collections::BTreeSet;
use std::net::IpAddr;

use knarr_gateway_core::{Key, LocalPort, Topic};
use serde::{Deserialize, Serialize};

pub use self::child::run_proxy;
pub use self::parent::{ProxyProcess, ProxyProgram};
use crate::Settings;

/// The first message.
#[derive(Serialize, Deserialize)]
struct Start {
    settings: Settings,
    descriptors: u64,
    memory_bytes: u64,
}

/// `Commit` and `Check` are answered with the rejections since the last answer.
#[derive(Serialize, Deserialize)]
enum Request {
    /// The object is the payload.
    Put(Topic),
    Delete(Topic),
    /// Comes with the port's socket.
    Listen(LocalPort),
    /// Switches to the routes of all objects so far.
    Commit(Commit),
    /// The answer comes once each worker has run. Its payload has the metrics, if they are wanted.
    Check {
        wants_metrics: bool,
    },
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Commit {
    bound: BTreeSet<LocalPort>,
    taken: BTreeSet<LocalPort>,
    dedicated_addresses: Vec<(Key, IpAddr)>,
    thumbprint: String,
}
