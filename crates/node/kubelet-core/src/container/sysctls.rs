//! The sysctl allowlist: safe sysctls, which affect no other Pod, and the unsafe ones that the
//! administrator allows.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_pod_api_core::sysctl::{self, Namespace};
use knarr_typed_core::Pod;

use crate::error::ConfigError;
use crate::pod::Rejection;

/// The sysctls that a node allows, by name or prefix (`net.ipv4.*`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowlist(Vec<Allowed>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Allowed {
    name: String,
    is_prefix: bool,
    namespace: Namespace,
}

impl Default for Allowlist {
    fn default() -> Self {
        Allowlist(sysctl::SAFE.iter().filter_map(|name| allowed(name).ok()).collect())
    }
}

fn allowed(pattern: &str) -> Result<Allowed, String> {
    let normal = sysctl::normalized(pattern);
    let (name, is_prefix) = match normal.strip_suffix('*') {
        Some(start) => (start, true),
        None => (normal.as_str(), false),
    };
    // Validate a prefix pattern with a letter in place of its `*`.
    if !sysctl::is_name(&if is_prefix { format!("{name}x") } else { name.to_string() }) {
        return Err(format!("{pattern:?} is not a sysctl name or a prefix followed by *"));
    }
    let namespace = sysctl::namespace(name)
        .ok_or_else(|| format!("the sysctls {name:?} are not known to be namespaced"))?;
    Ok(Allowed { name: name.to_string(), is_prefix, namespace })
}

impl Allowlist {
    /// The safe parameters and some more.
    ///
    /// # Errors
    /// If a pattern is invalid or names a sysctl that is not namespaced.
    pub fn with(unsafe_ones: &[String]) -> Result<Self, ConfigError> {
        let mut list = Self::default();
        for pattern in unsafe_ones {
            list.0.push(allowed(pattern)?);
        }
        Ok(list)
    }

    /// Rejects a Pod that sets a forbidden sysctl.
    #[must_use]
    pub fn reject(&self, pod: &Pod) -> Option<Rejection> {
        let spec = pod.spec.as_ref()?;
        let is_host_namespace = |namespace| {
            let flag = if namespace == Namespace::Net { spec.host_network } else { spec.host_ipc };
            flag.unwrap_or(false)
        };

        for requested in spec.security_context.as_ref()?.sysctls.iter().flatten() {
            let name = sysctl::normalized(&requested.name);
            let cause = match self.0.iter().find(|allowed| allowed.covers(&name)) {
                None => format!("{name:?} not allowlisted"),
                Some(Allowed { namespace, .. }) if is_host_namespace(*namespace) => {
                    format!("{name:?} not allowed with host {namespace} enabled")
                }
                Some(_) => continue,
            };

            let message = format!("forbidden sysctl: {cause}");
            return Some(Rejection { reason: "SysctlForbidden".into(), message });
        }
        None
    }
}

impl Allowed {
    fn covers(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { name == self.name }
    }
}
