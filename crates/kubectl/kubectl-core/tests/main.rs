//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod command_line;
mod copy;
mod manifests;
mod patches;
mod proxy;
mod recorded;
mod reports;
