//! The legacy load balancer source ranges annotation, used if `spec.loadBalancerSourceRanges` is
//! empty.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use knarr_api_core::ip::{Cidr, NoCidr};

/// The annotation's key.
pub const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The entries of the annotation's value; none if it is blank, which allows every client.
pub fn entries(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|_| !value.trim().is_empty())
}

/// Parses the annotation's value.
///
/// # Errors
/// If an entry is not a CIDR.
pub fn parse(value: &str) -> Result<Vec<Cidr>, NoCidr> {
    entries(value).map(str::parse).collect()
}

/// Why a Service's load balancer accepts no client. Earlier releases stored any value.
pub fn problem(service: &Value) -> Option<String> {
    let value = service["metadata"]["annotations"][ANNOTATION].as_str()?;
    let spec = &service["spec"];
    let applies = spec["type"] == "LoadBalancer" && spec["loadBalancerSourceRanges"][0].is_null();
    (applies && parse(value).is_err()).then(|| {
        format!(
            "{ANNOTATION} is not a comma-separated list of CIDRs; the load balancer accepts no \
             client until it is corrected"
        )
    })
}
