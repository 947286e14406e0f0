//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cluster_policies;
mod golden;
mod host;
mod host_ports;
mod limits;
mod model;
mod paths;
mod policies;
mod routes;
