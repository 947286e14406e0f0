//! Parses a plugin's output: a result with addresses, or an error.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::{Value, json};

use crate::list::Refused;

/// Parses an ADD result and converts it to `version`, for the next plugin.
///
/// # Errors
/// If it is not a JSON object.
pub fn result(version: &str, stdout: &[u8]) -> Result<Value, Refused> {
    let read: Result<Value, _> = serde_json::from_slice(stdout);
    match read {
        Ok(result) if result.is_object() => Ok(in_version(version, result)),
        Ok(_) => Err(Refused::unread("not a JSON object")),
        Err(error) => Err(Refused::unread(&error.to_string())),
    }
}

/// Converts a result, which is a JSON object, to a CNI version.
pub(crate) fn in_version(version: &str, mut result: Value) -> Value {
    result["cniVersion"] = version.into();
    for ip in result["ips"].as_array_mut().into_iter().flatten() {
        let is_ipv6 = ip["address"].as_str().is_some_and(|address| address.contains(':'));
        let Value::Object(ip) = ip else { continue };
        // Only versions before 1.0 have a `version` field in each address.
        if version.starts_with("0.") {
            ip.insert("version", json!(if is_ipv6 { "6" } else { "4" }));
        } else {
            ip.remove("version");
        }
    }

    // Mutable indexing has inserted a null if there were no `ips`.
    if result["ips"].is_null()
        && let Some(fields) = result.as_object_mut()
    {
        fields.remove("ips");
    }
    result
}

impl Refused {
    fn unread(why: &str) -> Self {
        Self::from(format!("the plugin's result cannot be read: {why}"))
    }
}

/// The Pod's addresses in a result: the first of each family on its interface.
pub fn addresses(result: &Value, interface: &str) -> Vec<IpAddr> {
    let mut found: Vec<IpAddr> = Vec::new();
    for ip in result["ips"].as_array().into_iter().flatten() {
        let of = ip["interface"].as_u64().and_then(|at| usize::try_from(at).ok());
        if of.is_some_and(|at| result["interfaces"][at]["name"] != interface) {
            continue;
        }
        let text = ip["address"].as_str().unwrap_or_default();
        let address: Option<IpAddr> = text.split('/').next().and_then(|ip| ip.parse().ok());
        found.extend(address.filter(|ip| found.iter().all(|o| o.is_ipv4() != ip.is_ipv4())));
    }
    found
}

/// The gateways of default routes in a result.
pub(crate) fn default_gateways(result: &Value) -> Vec<&str> {
    let routes = result["routes"].as_array().into_iter().flatten();
    let default = routes.filter(|route| route["dst"] == "0.0.0.0/0" || route["dst"] == "::/0");
    default.filter_map(|route| route["gw"].as_str()).collect()
}

/// The error message of a plugin that exited with `exit`, formatted as in libcni.
pub fn failure(stdout: &[u8], stderr: &[u8], exit: &str) -> String {
    if stdout.is_empty() && stderr.is_empty() {
        return format!("netplugin failed with no error message: {exit}");
    }
    if stdout.is_empty() {
        return format!("netplugin failed: {:?}", String::from_utf8_lossy(stderr));
    }

    let error: Value = match serde_json::from_slice(stdout) {
        Ok(error) => error,
        Err(error) => {
            let output = String::from_utf8_lossy(stdout);
            return format!(
                "netplugin failed but error parsing its diagnostic message {output:?}: {error}"
            );
        }
    };

    let field = |key: &str| error[key].as_str().unwrap_or_default();
    match (field("msg"), field("details")) {
        (message, "") => message.to_string(),
        (message, details) => format!("{message}; {details}"),
    }
}
