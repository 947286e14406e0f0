//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod engine;
mod events;
mod resync;
mod shared_cache;
