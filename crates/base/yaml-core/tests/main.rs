//! The tests of the YAML reader.
#![allow(clippy::unwrap_used)] // a test fails by panicking

mod decoder;
mod fuzz;
mod properties;
mod reader;
