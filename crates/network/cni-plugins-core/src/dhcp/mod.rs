//! A DHCP client (RFC 2131) for container interfaces: configuration, messages and retries.
//!
//! It handles raw frames, because the kernel delivers no datagrams on a link without an address.

mod config;
mod frame;
mod lease;

pub use config::{DhcpConfig, client_id};
pub use lease::{DhcpEvent, DhcpExchange, Lease, PAUSES};
