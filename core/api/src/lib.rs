//! Shared API types: the [`Catalog`] of kinds, [`Status`] responses, selectors and names.
//!
//! Everything here is a plain value and does no IO.
#![no_std]

extern crate alloc;

pub mod bgp_peer;
mod catalog;
mod client;
pub mod cluster_network_policy;
mod definition;
mod der;
mod features;
mod field_selector;
pub mod ingress_annotations;
pub mod ip;
pub mod ip_pool;
pub mod json;
pub mod names;
pub mod network_policy;
pub mod node_key;
pub mod pem;
pub mod pkcs10;
pub mod placement;
pub mod quantity;
pub mod reserved_ports;
mod resource;
pub mod resources;
mod selector;
pub mod source_ranges;
mod status;
pub mod storage;
pub mod sysctl;
mod user;
pub mod x509;

pub use catalog::{Catalog, GroupResource, Kind, ObjectKey, Scope, Subresource};
pub use client::{ApiRequest, ClientError, EventType, Method, PatchType};
pub use definition::{DefinitionVersion, PrinterColumn, ScalePaths, compare_versions};
pub use features::{Feature, Features};
pub use field_selector::FieldSelector;
pub use resource::{Resource, encoded};
pub use selector::{LabelSelector, SelectorError};
pub use status::{Cause, Reason, Status};
pub use user::{RequestAttributes, User};
