//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod advisories;
mod apparmor;
mod containers;
mod deaths;
mod guest;
mod hooks;
mod hostile;
mod injected_deaths;
mod netns;
mod overlay;
mod parity;
mod probes;
mod propagation;
mod rootfs;
mod selinux;
mod support;
