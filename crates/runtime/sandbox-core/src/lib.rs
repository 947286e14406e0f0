//! Turns CRI requests into the specification of a container, without IO: its user, capabilities,
//! cgroups, seccomp filter, SELinux label and devices. The formats of container logs, cgroup
//! statistics and the runtime's records are here too.
#![no_std]

extern crate alloc;

pub mod capability;
pub mod cdi;
pub mod cgroup;
pub mod cgroup_stats;
pub mod device_filter;
pub mod generate;
pub mod hook;
pub mod inspect;
pub mod log;
pub mod nvidia;
pub mod oci;
pub mod record;
pub mod seccomp;
pub mod seccomp_default;
pub mod selinux;
pub mod signal;
pub mod slice;
pub mod spec;
pub mod user;
