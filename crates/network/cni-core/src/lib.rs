//! The runtime side of CNI: network configurations, plugin input and plugin results.
//!
//! Follows the CNI specification 0.3.0 to 1.1.0. A plugin is a program that reads its environment
//! and standard input and writes to standard output; `knarr-cni` executes it.
//!
//! For ADD, the caller must run the plugins in list order and pass each the previous result. For
//! DEL, it runs them in reverse and passes each the final result. DEL also follows a failed ADD,
//! and may be repeated.
#![no_std]

extern crate alloc;

mod answer;
mod built_in;
mod call;
mod list;
mod networks;
mod pod;
mod selection;

pub use answer::{addresses, failure, result};
pub use built_in::{
    BUILT_IN, BUILT_IN_CONFIG, BUILT_IN_FILE, BuiltInLink, delegates_to_built_in, is_built_in,
};
pub use call::{AttachRequest, Attachment, Bandwidth, PortMapping, Verb};
pub use list::{List, Plugin, Refused};
pub use networks::{NETWORK_STATUS, NETWORKS, attachments, status};
pub use pod::port_mappings;
pub use selection::{candidates, container_engine};
