//! A kubelet's certificates: TLS bootstrap, storage and rotation.
//!
//! There are two layouts on disk. An [`Identity`] is a node of `knarr up` or `knarr agent`, which
//! joins with a token and follows the cluster's CA. [`Credentials`] are those of `knarr kubelet`,
//! in upstream's files. Both get certificates through `request.rs` and renew them in the loop of
//! `rotation.rs`.

mod error;
mod identity;
mod node_name;
mod request;
mod rotation;
mod standalone;
mod trust;

use knarr_api_core::Resource;

pub use error::{Error, RequestError};
pub use identity::{BootstrapToken, Identity, NO_TOKEN, ReadToken, file, stored_ca, stored_name};
pub use node_name::{claim_name, is_name_taken};
pub use request::Certificates;
pub use standalone::{CredentialSettings, Credentials};
pub use trust::{ISSUER, TRUSTED, hashes, is_own_cluster};

const NODES: Resource = Resource::new("v1", "nodes");
