//! The integration tests of the crate, as one executable.

mod host;
mod limits;
mod properties;
mod recorded;
mod remote;
mod scale;
