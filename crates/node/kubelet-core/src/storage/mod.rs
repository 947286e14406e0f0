//! A Pod's volumes and environment variables, and the API objects that they are built from.

pub mod env;
pub mod env_file;
pub mod ephemeral_storage;
pub mod fstab;
pub mod kept_volumes;
pub mod mount_checks;
pub mod node_mounts;
pub mod overgrown_volumes;
pub mod pod_certificates;
pub mod services;
mod sources;
pub mod tokens;
pub mod trust_bundles;
pub mod volume_plugins;
pub mod volumes;
