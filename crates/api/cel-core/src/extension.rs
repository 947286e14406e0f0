//! CEL values of the extension types from the Kubernetes libraries.

use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;
use core::net::IpAddr;

use knarr_api_core::ip::IpNet;
use knarr_api_core::quantity::Quantity;

use crate::authorizer::{Attributes, Decision};
use crate::semver::Semver;
use crate::url::Url;

/// A value of a library's type.
#[derive(Clone, Debug, PartialEq)]
pub enum Extension {
    /// `quantity("1Gi")`
    Quantity(Quantity),
    /// `url("https://example.com/")`
    Url(Url),
    /// `ip("10.0.0.1")`
    Ip(IpAddr),
    /// `cidr("10.0.0.1/8")`
    Cidr(IpNet),
    /// `semver("1.2.3")`
    Semver(Semver),
    /// `format.dns1123Label()`
    Format(&'static Format),
    /// `authorizer`, with the check built so far.
    Authorizer(Scope, Arc<Attributes>),
    /// An authorizer's decision.
    Decision(Decision),
}

/// How much of an authorization request is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The authorizer for a user.
    Authorizer,
    /// A check of a non-resource path.
    Path,
    /// An API group.
    Group,
    /// A resource.
    Resource,
}

/// A format that a text can be checked against.
pub struct Format {
    pub(crate) name: &'static str,
    pub(crate) validate: fn(&str) -> Result<(), String>,
    /// The length of the format's pattern, for the cost model.
    pub(crate) max_pattern: u64,
}

impl fmt::Debug for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Format {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Extension {
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Authorizer(Scope::Authorizer, _) => "kubernetes.authorization.Authorizer",
            Self::Authorizer(Scope::Path, _) => "kubernetes.authorization.PathCheck",
            Self::Authorizer(Scope::Group, _) => "kubernetes.authorization.GroupCheck",
            Self::Authorizer(Scope::Resource, _) => "kubernetes.authorization.ResourceCheck",
            Self::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Ip(IpAddr::V4(_)) => 4,
            Self::Ip(IpAddr::V6(_)) => 16,
            Self::Cidr(cidr) => u64::from(cidr.prefix).div_ceil(8),
            _ => 1,
        }
    }
}

impl fmt::Display for Extension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Quantity(quantity) => write!(f, "{quantity}"),
            Self::Ip(address) => write!(f, "{address}"),
            Self::Cidr(cidr) => write!(f, "{}/{}", cidr.address, cidr.prefix),
            _ => f.write_str(self.type_name()),
        }
    }
}
