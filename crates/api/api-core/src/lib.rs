//! Shared API types: the [`Catalog`] of kinds, [`Status`] responses, selectors and names.
//!
//! Everything here is a plain value and does no IO.
#![no_std]

extern crate alloc;

mod catalog;
mod client;
mod definition;
mod feature;
mod feature_gates;
mod features;
mod field_selector;
mod io_error;
pub mod ip;
mod ip_net;
pub mod json;
mod name_metadata;
pub mod names;
pub mod node_key;
mod optional_resource;
pub mod pem;
pub mod pod_level_defaults;
pub mod quantity;
mod resource;
pub mod resources;
mod selector;
mod status;
mod user;
mod version;
mod versioned_row;

pub use catalog::{Catalog, GroupResource, Kind, ObjectKey, Scope, Subresource};
pub use client::{ApiRequest, ClientError, EventType, Method, PatchType};
pub use definition::{DefinitionVersion, PrinterColumn, ScalePaths, compare_versions};
pub use feature::Feature;
pub use feature_gates::{FeatureGate, GateState};
pub use features::Features;
pub use field_selector::FieldSelector;
pub use io_error::IoError;
pub use name_metadata::NameMetadata;
pub use optional_resource::OptionalResource;
pub use resource::{Resource, encoded};
pub use selector::{LabelSelector, SelectorError};
pub use status::{Cause, Reason, Status};
pub use user::{RequestAttributes, User};
pub use version::{KubernetesVersion, UnsupportedVersion};
pub use versioned_row::VersionedRow;
