//! Validation of single values other than names: ports, environment variables, keys, paths.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_api_core::names::{self, Verdict};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;

use crate::part::Part;

/// Validates an environment variable's name.
pub(crate) fn variable(name: &str) -> Verdict {
    let fits = |c: char| matches!(c, ' '..='~') && c != '=';
    match name.chars().all(fits) {
        true => Ok(()),
        false => Err("a valid environment variable name must consist only of printable ASCII \
            characters other than '='"
            .into()),
    }
}

/// Validates a relative path inside a volume.
pub(crate) fn validate_local_path(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.text().starts_with('/') {
        part.invalid("must be a relative path", out);
    }
    validate_no_backsteps(part, out);
}

/// Rejects a path that contains `..`.
pub(crate) fn validate_no_backsteps(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.text().split('/').any(|step| step == "..") {
        part.invalid("must not contain '..'", out);
    }
}

pub(crate) fn validate_file_mode(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.int().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        part.invalid("must be a number between 0 and 0777 (octal), both inclusive", out);
    }
}

/// Validates a port number or name.
pub(crate) fn validate_port(part: &Part<'_>, out: &mut Vec<Cause>) {
    match part.value {
        Value::String(_) => drop(validate_port_name(part, out)),
        _ => part.within(1, 65_535, out),
    }
}

/// Validates a port name (RFC 6335). Returns whether it is valid.
pub(crate) fn validate_port_name(part: &Part<'_>, out: &mut Vec<Cause>) -> bool {
    let before = out.len();
    for why in names::port_name_problems(part.text()) {
        part.invalid(why, out);
    }
    out.len() == before
}

/// Validates a non-negative integer or percentage (`25%`).
pub(crate) fn validate_count_or_percent(part: &Part<'_>, out: &mut Vec<Cause>) {
    match part.value {
        Value::String(text) if percent(text).is_none() => part.invalid(
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. \
             '1%',  or '93%', regex used for validation is '[0-9]+%')",
            out,
        ),
        _ => part.nonnegative(out),
    }
}

/// Parses a percentage: `25%` gives 25.
pub(crate) fn percent(text: &str) -> Option<i64> {
    let digits = text.strip_suffix('%')?;
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(i64::MAX))
}

const STANDARD: &str = " cpu memory ephemeral-storage requests.cpu requests.memory \
requests.ephemeral-storage limits.cpu limits.memory limits.ephemeral-storage pods resourcequotas \
services replicationcontrollers secrets configmaps persistentvolumeclaims storage \
requests.storage services.nodeports services.loadbalancers ";

/// Parses a quantity; `None` if it is invalid.
pub(crate) fn quantity(value: &Value) -> Option<Quantity> {
    value.as_str()?.parse().ok()
}

/// Whether it is a huge page resource name, plain or in its ResourceQuota form.
fn is_huge_page(name: &str) -> bool {
    name.strip_prefix("requests.").unwrap_or(name).starts_with("hugepages-")
}

/// Whether it is a standard ResourceQuota resource name.
pub(crate) fn is_quota_resource_name(name: &str) -> bool {
    is_huge_page(name) || name != "storage" && STANDARD.contains(&format!(" {name} "))
}

/// Validates any resource name.
pub(crate) fn validate_standard_resource_name(at: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    let is_known =
        name.contains('/') || is_huge_page(name) || STANDARD.contains(&format!(" {name} "));
    let why = match names::qualified_name(name) {
        Err(why) => why,
        Ok(()) if is_known => return,
        Ok(()) => "must be a standard resource type or fully qualified".into(),
    };
    at.invalid_as(&name.into(), &why, out);
}

/// Validates the name of a resource that a container may request.
pub(crate) fn validate_resource_name(at: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    validate_standard_resource_name(at, name, out);
    let mut fault = |why: &str| at.invalid_as(&name.into(), why, out);
    let plain = !name.contains('/');
    let huge = name.starts_with("hugepages-");
    if plain && !huge && !matches!(name, "cpu" | "memory" | "ephemeral-storage") {
        fault("must be a standard resource for containers");
    } else if !is_native(name) && !is_extended(name) {
        fault("doesn't follow extended resource name standard");
    }
}

/// Whether it is a native resource, as opposed to an extended one.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether the resource allows overcommit: a request below its limit.
pub(crate) fn is_overcommitted(name: &str) -> bool {
    is_native(name) && !name.starts_with("hugepages-")
}

/// Whether it is an extended resource. These are whole numbers and never overcommitted.
pub fn is_extended(name: &str) -> bool {
    let quota = format!("requests.{name}");
    !is_native(name) && !name.starts_with("requests.") && names::qualified_name(&quota).is_ok()
}

/// Validates a domain-prefixed path such as `acme.io/foo`.
pub(crate) fn validate_domain_prefixed_path(part: &Part<'_>, out: &mut Vec<Cause>) {
    if !part.require(out) {
        return;
    }

    let parts = part.text().split_once('/');
    let Some((domain, path)) = parts.filter(|(a, b)| !a.is_empty() && !b.is_empty()) else {
        return part.invalid("must be a domain-prefixed path (such as \"acme.io/foo\")", out);
    };
    if let Err(detail) = names::dns1123_subdomain(domain) {
        part.invalid_as(&domain.into(), &detail, out);
    }

    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(c);
    if !path.chars().all(is_plain) {
        let detail = "Invalid path (regex used for validation is \
                      '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
        part.invalid_as(&path.into(), detail, out);
    }
}
