//! Undos against the real request pipeline. Outside `simulation`, the tests do the controllers'
//! part.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod changes;
#[allow(dead_code, reason = "the pipeline's own tests use the rest")]
#[path = "../../../apiserver/apiserver-core/tests/cluster/mod.rs"]
mod cluster;
mod deletions;
mod edits;
mod server;
mod side_effects;
mod simulation;
mod snapshots;
