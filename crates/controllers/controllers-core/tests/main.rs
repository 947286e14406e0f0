//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod attachments;
mod cron_job;
mod golden;
mod growth;
mod kept_volumes;
mod local_snapshots;
mod local_transfers;
mod network_policy;
mod node_heartbeat;
mod plan_size;
mod pools;
mod races;
mod rollout;
#[path = "../../../client/reconcile-core/tests/sim/mod.rs"]
mod sim;
mod simulation;
mod stale_volumes;
mod timeouts;
mod unlisted;
mod unreachable;
mod upstream;
mod versions;
mod zones;
