//! The integration tests of this crate, linked into one executable.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod expressions;
mod golden;
mod ingress_annotations;
mod matcher;
mod nginx_paths;
mod prediction;
mod registration;
mod response_faults;
mod traefik;
mod world;
