//! `knarr undo`: takes back an edit, a deletion or a whole change through the API, with the
//! caller's permissions.
//!
//! [`prepare`] and [`prepare_selection`] read the history and make a [`Plan`], which is the
//! preview. [`execute`] carries it out, and compares the cluster with the past. Like the request
//! pipeline, they are `async fn`s whose IO the caller does: see [`Api`].
//!
//! Invariants:
//! - Each write is decided from a fresh read and has a precondition, and a recreated object carries
//!   a marker. So a plan can be repeated, or run twice at once, without any other state.
//! - Dependents are created before their owners, and linked afterwards. So the garbage collector
//!   sees no dangling reference, and no controller replaces a Secret or claim with an empty one.
//! - Nothing is deleted, and no newer object is overwritten, unless the [`Options`] say so.
//! - No write makes a built-in controller delete an older claim, or the data of a volume.
//! - No Pod is started on another volume or version than it had, unless the [`Options`] say so.
#![no_std]

extern crate alloc;

mod api;
mod backup;
mod change;
mod deleted_volume;
mod earlier_deletions;
mod execute;
mod filter;
mod finished;
mod held_rollout;
mod kinds;
mod list_keys;
mod managers;
mod marker;
mod merge;
mod mounts;
mod namespace;
mod order;
mod outcome;
mod owned_claims;
mod ownership;
mod plan;
mod planner;
mod prepare;
mod preview;
mod selection;
mod service;
mod side_effects;
mod snapshot;
mod stale_pods;
mod task;
mod versions;
mod volume;
mod workload;

pub use api::Api;
pub use backup::{Backup, BackupTarget, FromBackup, NewVolume, Restore};
pub use change::USER_AGENT;
pub use execute::{execute, execute_writes};
pub use filter::Filter;
pub use outcome::Outcome;
pub use plan::{Options, Plan};
pub use prepare::{Point, UndoError, prepare};
pub use selection::{Selection, prepare_selection};
pub use stale_pods::StalePod;
