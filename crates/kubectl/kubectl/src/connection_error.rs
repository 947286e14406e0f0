//! Classifies the failure of a request that got no response.

use knarr_kubeconfig::CredentialError;
use knarr_kubectl_core::{ConnectionErrorKind, Error};

use crate::api::root_cause;

/// Parts of rustls's messages for a rejected certificate, and for a server without TLS.
const PERMANENT_TLS_CAUSES: [&str; 5] = [
    "invalid peer certificate",
    "alert: BadCertificate",
    "alert: Certificate",
    "alert: UnknownCA",
    "received corrupt message",
];

pub(crate) fn from_transport(host: &str, error: &(dyn std::error::Error + 'static)) -> Error {
    // These texts are the system's and the libraries'. h2 and the proxy layer drop their types.
    let cause = root_cause(error);
    let kind = if cause.contains("connection refused") {
        ConnectionErrorKind::Refused
    } else if PERMANENT_TLS_CAUSES.iter().any(|it| cause.contains(it)) {
        ConnectionErrorKind::Permanent
    } else {
        ConnectionErrorKind::Other
    };

    Error::Connection { host: host.to_owned(), cause, kind }
}

pub(crate) fn from_credentials(host: &str, error: &CredentialError) -> Error {
    let kind = match error {
        // A token file or a plugin may supply other credentials later.
        CredentialError::Unusable(_) => ConnectionErrorKind::Other,
        _ => ConnectionErrorKind::Permanent,
    };

    Error::Connection { host: host.to_owned(), cause: error.to_string(), kind }
}
