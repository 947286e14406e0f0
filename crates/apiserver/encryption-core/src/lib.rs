//! Encryption at rest: the providers and keys for each resource, from `EncryptionConfiguration`
//! (apiserver.config.k8s.io/v1).
//!
//! An encrypted value starts with its [`Provider::prefix`], so all of a resource's providers can
//! decrypt while only the first encrypts.
#![no_std]

extern crate alloc;

mod configuration;
pub mod rotation;
mod storage;

pub use configuration::{Configuration, Key, Kms, Provider};
pub use storage::{MARK, StorageKeys};
