//! The harness of the end-to-end tests in `tests/`: the real binary, real Linux, upstream's
//! kubectl.
//!
//! Each test has its own [`Machine`]: private mount, network and PID namespaces and a private
//! directory, all removed however the test ends. Tests can therefore use fixed ports, see exactly
//! the processes, mounts, interfaces and packet rules that they created, and never interfere.
#![allow(clippy::unwrap_used)] // a test fails by panicking

mod alone;
mod browser;
mod cases;
mod containerd;
mod etcd;
mod kubectl;
mod lan;
mod loop_device;
mod machine;
mod plugin;
mod process;
mod python;
mod relay;
mod snapshot;

pub use alone::{alone, alone_within};
pub use browser::Browser;
pub use cases::Case;
pub use containerd::Containerd;
pub use etcd::{Etcd, Members};
pub use kubectl::Follow;
pub use lan::Neighbour;
pub use loop_device::LoopDevice;
pub use machine::{Machine, UP, cached};
pub use plugin::Plugin;
pub use process::{Outcome, Running};
pub use relay::relay;
pub use snapshot::Snapshot;

/// How long anything may take before a test gives up; generous, as the machine may be busy.
pub const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);

/// Waits until `is_true` holds.
///
/// # Panics
/// It does not within `limit`.
#[track_caller]
pub fn eventually(limit: std::time::Duration, what: &str, mut is_true: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !is_true() {
        assert!(began.elapsed() < limit, "timed out waiting until {what}");
        std::thread::sleep(limit / 600);
    }
}
