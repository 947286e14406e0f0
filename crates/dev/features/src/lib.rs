//! Enables the features of third-party crates that dev-dependencies would add (a "workspace hack").
//!
//! The binary depends on this crate, so it has the same dependency graph with and without the
//! tests, and Cargo compiles each crate once. `cargo xtask tidy` names any feature that is missing.
