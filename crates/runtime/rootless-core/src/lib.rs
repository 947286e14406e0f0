//! The decisions of a rootless cluster: its user and group [`ids`], where its [`network`] leads,
//! the [`syn`] packets that open connections, and the [`limitations`] that its users are told of.
#![no_std]

extern crate alloc;

pub mod ids;
pub mod limitations;
pub mod network;
pub mod syn;
