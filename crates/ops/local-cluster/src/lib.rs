//! Runs a whole cluster on one machine, as kind does: child nodes and servers, and detached mode.
#![allow(missing_docs, reason = "a layer of the binary, not a library")]
#![allow(clippy::print_stdout, reason = "commands print their results")]

pub mod detach;
pub mod first_node;
pub mod host_access;
pub mod imported_images;
pub mod instance;
pub mod nodes;
pub mod ports;
pub mod readiness;
pub mod rootless;
pub mod servers;
pub mod started;
