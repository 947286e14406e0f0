//! The node's allocatable resources, and exclusive CPUs, memory and devices (upstream's `cm`).

pub mod cpu_manager;
pub mod devices;
pub mod memory_manager;
pub mod node_resources;
pub mod nvidia;
pub mod topology_manager;
