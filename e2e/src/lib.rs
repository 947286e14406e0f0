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
pub use knarr_test_runner::wait::{PATIENCE, eventually, eventually_some};
pub use kubectl::Follow;
pub use lan::Neighbour;
pub use loop_device::LoopDevice;
pub use machine::{Machine, UP, binary, cached};
pub use plugin::Plugin;
pub use process::{Outcome, Running};
pub use relay::relay;
pub use snapshot::Snapshot;
