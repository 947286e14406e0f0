//! Builds a kustomization with the output of `kubectl kustomize` (kustomize v5.8.1).
//!
//! [`build`] accumulates each directory depth first: resources, generators, components, then
//! transformers. At the root it appends name hashes, updates name references, expands vars and
//! sorts. Files, HTTP, git and helm are reached through a [`Host`].
//!
//! Objects are YAML nodes and not JSON values, because the output depends on how a scalar was
//! written: a patched field keeps the quotes of its old value. The strategic merge is not the API
//! server's, which orders lists differently and knows more kinds and directives.
//!
//! # Refused
//! - Plugins that are not built in: exec, container and Go plugins.
//! - A replacement inside an embedded YAML document that has comments, anchors, tags or folded
//!   scalars, because they would be lost.
//! - A name hash on a kind other than ConfigMap and Secret.
//! - A chart name or release name that starts with `-`.
//! - Input beyond the [`limits`].
//!
//! # Other differences
//! - YAML syntax errors have the texts of another parser. It refuses `[-]`, and a comment without a
//!   space after a quote or bracket. It accepts some tabs, anchors and escapes that go-yaml does
//!   not.
//! - A JSON patch that replaces a missing key adds it, as the `kustomize` program v5.8.1 does.
//!   kubectl 1.36.4 fails.
//! - Unused vars are listed by name. Upstream's order is random.
//! - Error texts omit upstream's dumps of Go values and addresses.
//! - Schemas in YAML comments (`# {"$ref": …}`) do not affect merging.

#![no_std]

extern crate alloc;

mod build;
mod context;
mod error;
mod field_config;
mod field_path;
mod field_spec;
mod generators;
mod go;
mod hash;
mod helm;
mod host;
mod id;
mod keyed_list;
mod kustomization;
pub mod limits;
mod loader;
mod merge;
mod name_reference;
mod openapi;
mod origin;
mod output;
mod record;
mod repository;
mod resource;
mod resources;
mod selector;
mod transformers;
mod vars;
mod yaml;

pub use build::build;
pub use error::Error;
pub use host::{Entry, FetchError, HelmOptions, Host, LoadRestrictor, Options, Reorder, Warning};
pub use output::{Object, Output};
pub use repository::Repository;
