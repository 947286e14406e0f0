//! The credentials that a request can present.

use alloc::string::String;
use alloc::vec::Vec;

use crate::request::User;

/// The credential of a request. The shell verifies signatures; this crate checks that the bearer
/// still exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// No credential.
    None,
    /// A client certificate that the cluster's CA signed.
    Certificate {
        /// The subject's common name: the user.
        name: String,
        /// The subject's organizations: the groups.
        groups: Vec<String>,
        /// The subject's UID attribute; empty without one.
        uid: String,
        /// The public key, as in a Node's key annotation.
        public_key: String,
    },
    /// A client certificate that the cluster's CA signed, with a subject that names no valid user.
    Invalid,
    /// A bearer token that is not one of this server's service account tokens.
    Token(String),
    /// A service account token with a valid signature, audience and lifetime.
    ServiceAccount(Claims),
    /// A user that the shell authenticated: an in-process component, or the bearer of an externally
    /// verified token.
    Component(User),
    /// The user that an authenticated front proxy names in request headers.
    Proxied(User),
}

/// The private claims of a service account token (`kubernetes.io`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// Namespace of the account.
    pub namespace: String,
    /// Name of the account.
    pub name: String,
    /// The account's uid, which distinguishes it from a later account of the same name.
    pub uid: String,
    /// Name and uid of the Pod the token is bound to.
    pub pod: Option<(String, String)>,
    /// Name and uid of the Secret the token is bound to.
    pub secret: Option<(String, String)>,
    /// Name and uid of the node that the Pod runs on, or that the token is bound to.
    pub node: Option<(String, String)>,
    /// For a legacy token, the name of the Secret that must hold it, and the token's SHA-256.
    pub legacy: Option<(String, [u8; 32])>,
    /// The token's own id.
    pub id: String,
}
