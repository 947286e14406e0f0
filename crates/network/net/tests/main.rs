//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod guest;
mod input_rules;
#[path = "../../kube-proxy/tests/namespaces/mod.rs"]
mod namespaces;
mod near;
mod nft;
mod routes;
mod table_watch;
mod veth;
mod wireguard;
