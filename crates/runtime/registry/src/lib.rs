//! The built-in registry of `knarr up --registry`: the OCI distribution API on the host's loopback.
//!
//! It has its own storage, apart from the nodes' image stores, so it serves only what was pushed.
//! Requests are handled on blocking threads.

mod api;
mod client;
mod server;
mod storage;
mod uploads;

pub use knarr_registry_core::access::Writers;
pub use server::Registry;

use knarr_registry_core::{Code, Error};

/// Reports a failure of the disk, to the log and to the client.
fn storage_error(error: std::io::Error) -> Error {
    tracing::warn!(%error, "failed to access the registry's storage");
    Code::Storage.with(format!("failed to access the registry's storage: {error}"))
}
