//! The effects of `knarr upgrade`: fetches and verifies a release, replaces the installed files so
//! that they can be restored, and drives systemd.
//!
//! A release's own `install.sh` defines its files. It runs with `DESTDIR`, so that it touches
//! nothing, and each file of the result is then put in place by a rename.

mod download;
mod files;
mod installation;
mod package;
pub mod program;
mod source;
pub mod systemd;

use std::fmt::Display;
use std::path::Path;

pub use installation::{Installation, Staging};
use knarr_upgrade_core::Error;
pub use package::Package;
pub use source::{Source, Trust};

/// Describes the failure of an operation on a file.
fn failed<E: Display>(verb: &str, path: &Path) -> impl Fn(E) -> Error {
    let what = format!("failed to {verb} {}", path.display());
    move |error| Error(format!("{what}: {error}"))
}
