//! The CRI configuration of sandboxes and containers, their handlers, logs and termination
//! messages.

pub mod apparmor;
pub mod config;
pub(crate) mod container_hash;
pub mod dns_config;
pub mod handlers;
pub mod log_rotation;
pub mod log_tails;
pub mod logs;
pub mod mounts;
mod oom;
pub mod running_pods;
pub mod start_error;
pub mod swap;
pub mod sysctls;
pub mod termination;
