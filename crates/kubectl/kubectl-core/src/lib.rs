//! kubectl without its IO: the command line, the choice of objects, patches, and the objects that
//! commands generate or edit.
//!
//! The caller runs a command in these steps:
//!
//! 1. [`cli::dispatch`] turns the arguments into an [`cli::Action`], usually an
//!    [`cli::Invocation`] of one command of `data/commands.txt`.
//! 2. [`cli::Invocation::overrides`] and `knarr-kubeconfig-core` give the connection.
//! 3. [`resource::Query`] and a [`resource::Mapper`] over discovery say which objects to read.
//! 4. [`generate`] makes new objects, and [`edit`] changes those that were read. [`patch`] turns
//!    the change into a request body.
//!
//! Objects are JSON trees, because kubectl handles every kind of every server. Files and
//! environment variables are read through [`knarr_kubeconfig_core::Host`].

#![no_std]

extern crate alloc;

pub mod cli;
pub mod copy;
pub mod detach;
pub mod drain;
pub mod edit;
mod error;
pub mod generate;
pub mod go_json;
pub mod patch;
pub mod pods;
pub mod proxy;
pub mod prune;
pub mod report;
pub mod resource;
mod server_error;
mod syntax;
pub mod tree;
pub mod wait;

pub use error::{ConnectionErrorKind, Error, Result};
pub use server_error::ServerError;
