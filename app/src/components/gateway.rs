//! Configures the gateway's identity and the source addresses of its connections to Pods.

use std::net::IpAddr;
use std::sync::Arc;

use knarr_api_core::ip::{Cidr, Family};

use crate::base::address::default_source;

/// The gateway's RBAC identity.
pub(crate) const USER: &str = "system:serviceaccount:kube-system:gateway";
/// The identity that stores automatic certificates. The gateway's own cannot write Secrets.
pub(crate) const ACME_USER: &str = "system:serviceaccount:kube-system:acme";

/// For each Pod CIDR, the first of the machine's `own` addresses in its family, or else that of the
/// default route: the address that a node on this machine has.
pub(crate) fn sources(pods: &[Cidr], own: &[IpAddr]) -> Arc<[(Cidr, IpAddr)]> {
    let source = |range: &Cidr| {
        let mut all = own.iter().copied().chain(default_source(range.family()));
        Some((*range, all.find(|ip| Family::of(*ip) == range.family() && !ip.is_loopback())?))
    };
    pods.iter().filter_map(source).collect()
}
