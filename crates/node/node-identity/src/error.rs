//! The crate's error types.

use knarr_api_core::{Reason, node_key};
use knarr_client::ClientError;
use knarr_pki::PkiError;

use crate::is_name_taken;

/// Why a node has no usable certificates.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file is missing, unreadable or invalid. An administrator has to repair it.
    #[error("{0}")]
    File(String),
    /// The join token is missing, malformed or rejected.
    #[error("{0}")]
    Token(String),
    /// The Node of this name belongs to another machine.
    #[error("{}", node_key::name_taken(.0))]
    NameTaken(String),
    /// The cluster published a CA bundle that this node must not adopt.
    #[error("{0}")]
    Untrusted(String),
    /// Key material could not be made, used or written.
    #[error("{0}")]
    Pki(PkiError),
    /// An API request failed.
    #[error("{0}")]
    Api(ClientError),
    /// A certificate request failed.
    #[error("{0}")]
    Request(RequestError),
    /// The request with the current certificate failed, and so did the one with the join token.
    #[error("with the current certificate: {}; with a token: {}", .0.0, .0.1)]
    Renewal(Box<(RequestError, Error)>),
}

impl From<PkiError> for Error {
    fn from(error: PkiError) -> Self {
        Self::Pki(error)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Self::Api(error)
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        Self::Request(error)
    }
}

/// Why a CertificateSigningRequest yielded no certificate.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// Keys could not be made or used.
    #[error("{0}")]
    Pki(PkiError),
    /// The API server refused.
    #[error("failed to request the node's certificates: {0}")]
    Api(ClientError),
    /// A request was denied.
    #[error("failed to request the node's certificates: {0}")]
    NotSigned(String),
    /// The request of this name was not approved in time.
    #[error(
        "failed to request the node's certificates: timed out waiting for certificate request \
         {0} to be signed"
    )]
    TimedOut(String),
}

impl RequestError {
    /// Whether a later request for `node` may succeed, as when an admission webhook is back.
    pub(crate) fn is_retryable(&self, node: &str) -> bool {
        match self {
            Self::Api(error @ ClientError::Refused(_)) => {
                !error.is(Reason::Unauthorized) && !is_name_taken(error, node)
            }
            Self::TimedOut(_) => true,
            _ => false,
        }
    }
}
