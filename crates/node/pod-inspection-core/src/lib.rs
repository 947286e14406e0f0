//! The parsers and decisions with which a node collects a Pod's facts (`knarr_pod_facts_core`).
//!
//! All input comes from containers and is untrusted. The caller reads files, sockets and objects,
//! and must pass the result through [`redaction::Redactor`] before it leaves the node.
#![no_std]

extern crate alloc;

pub mod binfmt;
pub mod candidates;
mod executable;
pub mod files;
pub mod host_ports;
mod log_paths;
pub mod peers;
pub mod redaction;
pub mod root;
pub mod secrets;
mod shell_words;
pub mod sockets;

use knarr_api_core::json::elements;
use knarr_json_core::Value;

/// The longest path or name that is examined or reported, in bytes.
pub const MAX_PATH: usize = 512;

/// A JSON string; empty for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The init, regular and ephemeral containers in a Pod's spec.
pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    lists.into_iter().flat_map(|list| elements(&pod["spec"][list]))
}

/// The components of a path, without the empty ones and `.`.
fn components(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}
