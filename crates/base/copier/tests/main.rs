//! The copier's tests. They need root.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod archives;
mod copies;
mod snapshots;
mod transfers;
mod trees;
