//! The node's images: garbage collection, archives, peers and credential providers.

pub mod credential_provider;
pub mod image_archives;
pub mod image_gc;
pub mod image_peers;
