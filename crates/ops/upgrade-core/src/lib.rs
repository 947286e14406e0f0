//! The decisions of `knarr upgrade`: which files are acceptable, whether an upgrade may start, and
//! whether a restarted service is ready.
//!
//! The installed release performs the upgrade, so every later release must keep what is read here:
//! the layout of a release, the keys of `knarr version -o json`, and [`plan::Record`].
#![no_std]

extern crate alloc;

pub mod archive;
pub mod defaults;
pub mod group;
pub mod plan;
pub mod release;
pub mod service;

use alloc::string::String;

pub use semver::Version;

/// A failed or refused step, with its cause and remedy. No caller retries one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);
