//! The file mode creation mask of the processes that create files for Pods.
//!
//! Pods must see the same modes whoever starts knarr, and hardened hosts use a mask of 027 or 077.
//! So these processes must give private files an explicit mode. Commands that write files for the
//! user keep the caller's mask.

use rustix::fs::Mode;

/// Replaces the caller's mask with 022, for this process and its children.
pub fn reset() {
    rustix::process::umask(Mode::from_raw_mode(0o022));
}
