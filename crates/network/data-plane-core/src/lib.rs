//! The decisions of the data plane: when its processes outlive knarr, and which endpoints of its
//! last known state must get no traffic.
#![no_std]

extern crate alloc;

mod endpoint_filter;
pub mod lifetime;
mod local_pods;

pub use endpoint_filter::EndpointFilter;
pub use local_pods::{LocalPod, LocalPods};
