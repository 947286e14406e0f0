//! Loads and writes kubeconfig files, and obtains the credentials that they describe.
//!
//! The rules are in `knarr-kubeconfig-core`. This crate reads the files, runs credential plugins
//! and replaces files atomically.

mod authenticator;
mod kubeconfig;
mod system;
mod write;

pub use authenticator::{Authenticator, Credentials};
pub use knarr_kubeconfig_core::{CredentialError, Error, Host, Sources, TransportOptions};
pub use kubeconfig::Kubeconfig;
pub use system::System;
pub use write::{Lock, Mode, modify, replace};
