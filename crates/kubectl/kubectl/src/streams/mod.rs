//! Upgraded connections to containers: WebSocket, or SPDY where that is refused.

mod link;
pub(crate) mod remote_command;
pub(crate) mod spdy;
pub(crate) mod terminal;

pub(crate) use link::Link;
