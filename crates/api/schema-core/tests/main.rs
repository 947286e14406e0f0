//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod custom;
mod fuzz;
mod golden;
mod grow;
mod laws;
mod protobuf;
mod versions;
