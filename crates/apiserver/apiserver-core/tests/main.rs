//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod advisories;
mod bindings;
mod cluster;
mod deleted_data;
mod device_quotas;
mod embedded_crds;
mod expansion;
mod field_index;
mod golden;
mod growth;
mod namespace_history;
mod namespace_restriction;
mod operations;
mod operators;
mod paging;
mod promoted_kinds;
mod query_parameters;
mod replaced_node;
mod stored_by_releases;
mod takeover;
mod timeline;
mod tunnel;
mod unauthenticated;
mod updates;
mod upstream_storage;
mod watch_compression;
mod webhook_endpoints;
mod write_cost;
