//! `knarr undo`: takes back one edit or deletion through the API, with the caller's permissions.
//!
//! [`prepare`] reads the history and makes a [`Plan`], which is the preview. [`execute`] carries it
//! out. Like the request pipeline, both are `async fn`s whose IO the caller does: see [`Api`].
//!
//! Invariants:
//! - Each write is decided from a fresh read and has a precondition, and a recreated object carries
//!   a marker. So a plan can be repeated, or run twice at once, without any other state.
//! - Dependents are created before their owners, and linked afterwards. So the garbage collector
//!   sees no dangling reference, and no controller replaces a Secret or claim with an empty one.
//! - Nothing is deleted, and no newer object is overwritten, unless the [`Options`] say so.
//! - No write makes a built-in controller delete an older claim, or the data of a volume.
#![no_std]

extern crate alloc;

mod api;
mod earlier_deletions;
mod execute;
mod kinds;
mod marker;
mod merge;
mod namespace;
mod owned_claims;
mod ownership;
mod plan;
mod prepare;
mod preview;
mod service;
mod side_effects;
mod task;
mod volume;

pub use api::Api;
pub use execute::execute;
pub use plan::{Options, Plan};
pub use prepare::{Point, UndoError, prepare};
