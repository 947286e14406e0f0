//! Pods as Linux processes: namespaces, cgroups, mounts, seccomp, and the shim that holds them.
//!
//! The life of a Pod, as the kubelet drives it:
//!
//! 1. [`Runtime::run_pod_sandbox`] creates the Pod's cgroup, starts its shim, and pins the shim's
//!    network namespace;
//! 2. networking connects that namespace, by its path ([`Runtime::config_and_netns`]);
//! 3. for each container [`Runtime::create_container`] (with layers and configuration from the
//!    image store), then [`Runtime::start_container`];
//! 4. exits arrive as [`Event`]s; [`Runtime::stop_container`] stops one gracefully; meanwhile
//!    [`Runtime::exec`] and [`Runtime::attach`] open a [`Session`], [`Runtime::connect`] a socket;
//! 5. networking disconnects it; [`Runtime::remove_container`], [`Runtime::stop_pod_sandbox`],
//!    [`Runtime::remove_pod_sandbox`].
//!
//! The cgroups above the Pod's (`/kubepods/…`) belong to the kubelet: see [`Hierarchies`]. When run
//! as `pod-shim`, the program must call [`shim_main`] before it starts a thread. Rejected
//! alternative: one shim per container, which costs memory per container.
//!
//! Invariant: the Pod's shim forks its containers and outlives the kubelet. No thread waits for a
//! container or command to exit, and a sandbox that cannot be removed does not block a start.

mod apparmor;
mod cgroup;
mod cleanup;
mod confinement;
mod hook;
mod netns;
mod overlay;
mod poststop;
mod probe;
mod propagation;
mod protocol;
mod runtime;
mod selinux;
mod session;
mod shim;
mod shutdown;
mod state;
mod sys;
mod watch;

pub use apparmor::has_apparmor;
pub use cgroup::{Hierarchies, remove_cgroup};
pub use cleanup::cleanup;
pub use confinement::confine;
pub use probe::{Evacuation, probe_cgroups, probe_overlay};
pub use propagation::{is_on_shared_mount, prepare_propagation};
pub use runtime::{Config, CreateContainer, Event, Events, Runtime};
pub use session::{Session, StreamOptions};
pub use shim::shim_main;
pub use shutdown::{LiveContainer, end_shims};
pub use state::{OomRecord, check_records, layers_in_use};
pub use sys::unacknowledged_bytes;

/// A sandbox runtime error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no sandbox or container of this id.
    #[error("{0} not found")]
    NotFound(String),
    /// The request does not fit the state; the text says why.
    #[error("{0}")]
    Invalid(String),
    /// The container's process could not be started; the text is for the user.
    #[error("{0}")]
    Start(String),
    /// An exec ran longer than allowed.
    #[error("the command timed out")]
    Timeout,
    /// A system call failed.
    #[error("{0}: {1}")]
    Io(String, std::io::Error),
}

/// Adds the path to an error about it.
fn named(path: &std::path::Path, error: std::io::Error) -> std::io::Error {
    std::io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
