//! The crate's error types.

use std::fmt;

use knarr_api_core::{Reason, node_key};
use knarr_client::ClientError;
use knarr_pki::PkiError;

use crate::is_name_taken;

/// Why a node has no usable certificates.
#[derive(Debug)]
pub enum Error {
    /// A file is missing, unreadable or invalid. An administrator has to repair it.
    File(String),
    /// The join token is missing, malformed or rejected.
    Token(String),
    /// The Node of this name belongs to another machine.
    NameTaken(String),
    /// The cluster published a CA bundle that this node must not adopt.
    Untrusted(String),
    /// Key material could not be made, used or written.
    Pki(PkiError),
    /// An API request failed.
    Api(ClientError),
    /// A certificate request failed.
    Request(RequestError),
    /// The request with the current certificate failed, and so did the one with the join token.
    Renewal(Box<(RequestError, Error)>),
}

impl std::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(why) | Self::Token(why) | Self::Untrusted(why) => f.write_str(why),
            Self::NameTaken(name) => f.write_str(&node_key::name_taken(name)),
            Self::Pki(error) => error.fmt(f),
            Self::Api(error) => error.fmt(f),
            Self::Request(error) => error.fmt(f),
            Self::Renewal(both) => {
                write!(f, "with the current certificate: {}; with a token: {}", both.0, both.1)
            }
        }
    }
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
#[derive(Debug)]
pub enum RequestError {
    /// Keys could not be made or used.
    Pki(PkiError),
    /// The API server refused.
    Api(ClientError),
    /// A request was denied.
    NotSigned(String),
    /// The request of this name was not approved in time.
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

impl std::error::Error for RequestError {}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pki(error) => error.fmt(f),
            Self::Api(error) => write!(f, "failed to request the node's certificates: {error}"),
            Self::NotSigned(why) => write!(f, "failed to request the node's certificates: {why}"),
            Self::TimedOut(name) => write!(
                f,
                "failed to request the node's certificates: timed out waiting for certificate \
                 request {name} to be signed"
            ),
        }
    }
}
