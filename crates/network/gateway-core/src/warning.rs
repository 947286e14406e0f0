//! Warnings about an Ingress, by their effect on its traffic.

use alloc::string::String;
use core::fmt;

/// The cause of a Warning Event. It is displayed as the Event's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The Ingress gets no traffic.
    NotServed(String),
    /// A host, a path or a setting has no effect.
    PartlyServed(String),
    /// A host has no certificate.
    SelfSigned(String),
    /// A Middleware or one of its options is not implemented.
    IgnoredMiddleware(String),
}

impl Warning {
    /// The Event's reason.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::NotServed(_) => "NotServed",
            Self::SelfSigned(_) => "SelfSignedCertificate",
            Self::PartlyServed(_) | Self::IgnoredMiddleware(_) => "PartlyServed",
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotServed(cause) => write!(f, "Not served: {cause}"),
            Self::SelfSigned(cause) => write!(f, "Self-signed certificate: {cause}"),
            Self::PartlyServed(message) | Self::IgnoredMiddleware(message) => f.write_str(message),
        }
    }
}
