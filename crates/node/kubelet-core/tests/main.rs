//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod certificates;
mod eviction;
mod golden;
mod layers;
mod limits;
mod security_context;
mod topology;
mod values;
mod volume_use;
