//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod formats;
mod import;
mod peers;
mod pull;
mod registries;
mod repair;
mod support;
