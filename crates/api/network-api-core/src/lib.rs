//! Network policies, address pools, BGP peers, source ranges, reserved ports and the gateways'
//! traffic, as the API server, the controllers and the nodes all read them.
#![no_std]

extern crate alloc;

pub mod autoscaling;
pub mod bgp_peer;
pub mod cluster_network_policy;
pub mod ip_pool;
pub mod load_balancer;
pub mod network_policy;
pub mod reserved_ports;
pub mod source_ranges;
pub mod traffic;
