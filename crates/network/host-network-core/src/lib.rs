//! Decides how to repair what other programs on the host change, without IO: network interfaces,
//! knarr's nftables tables, and the rules that let Pod traffic through a host firewall. Also
//! decides what other machines may reach.
#![no_std]

extern crate alloc;

pub mod drift;
pub mod exposure;
pub mod host_firewall;
pub mod links;
