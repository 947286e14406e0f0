//! Backup, restore and history queries for a control plane's state.
//!
//! [`format`](mod@format) defines the file, [`volumes`] adds local volumes to it, [`encryption`]
//! wraps it, and [`s3`] stores it. [`history`] reads a data directory as of a point in time, and
//! [`in_place`] rolls a running store back to such a state. [`series`] lists and prunes
//! scheduled backups.

pub mod encryption;
mod error;
pub mod format;
pub mod history;
pub mod in_place;
pub mod nodes;
pub mod objects;
pub mod original;
pub mod s3;
pub mod series;
pub mod volumes;

pub use error::Error;
pub use knarr_backup_core::{flags, keys, reclaim, retention, room, timetable, warnings};
