//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod contract;
mod damage;
mod external;
mod group;
mod history;
mod items;
mod linearizable;
mod simulation;
mod slow;
mod store;
