//! The sysctl allowlist: safe sysctls, which affect no other Pod, and the unsafe ones that the
//! administrator allows.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Features;
use knarr_pod_api_core::sysctl::{self, Namespace};
use knarr_typed_core::Pod;

use crate::error::ConfigError;
use crate::pod::Rejection;

/// The sysctls that a node allows beside the safe ones, by name or prefix (`net.ipv4.*`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowlist(Vec<Allowed>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Allowed {
    name: String,
    is_prefix: bool,
    namespace: Namespace,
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
    pub fn reject(&self, pod: &Pod, features: Features) -> Option<Rejection> {
        // A running Pod keeps its safe sysctls when the cluster goes back to an earlier version.
        let is_running = pod.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running");
        let features = if is_running { Features::ALL } else { features };

        let spec = pod.spec.as_ref()?;
        let is_host_namespace = |namespace| {
            let flag = if namespace == Namespace::Net { spec.host_network } else { spec.host_ipc };
            flag.unwrap_or(false)
        };

        for requested in spec.security_context.as_ref()?.sysctls.iter().flatten() {
            let name = sysctl::normalized(&requested.name);
            let cause = match self.allowed_namespace(&name, features) {
                None => format!("{name:?} not allowlisted"),
                Some(namespace) if is_host_namespace(namespace) => {
                    format!("{name:?} not allowed with host {namespace} enabled")
                }
                Some(_) => continue,
            };

            let message = format!("forbidden sysctl: {cause}");
            return Some(Rejection { reason: "SysctlForbidden".into(), message });
        }
        None
    }

    /// The namespace of a sysctl; `None` if it is not allowed.
    fn allowed_namespace(&self, name: &str, features: Features) -> Option<Namespace> {
        if sysctl::is_safe(name, features) {
            return sysctl::namespace(name);
        }
        self.0.iter().find(|allowed| allowed.covers(name)).map(|allowed| allowed.namespace)
    }
}

impl Allowed {
    fn covers(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { name == self.name }
    }
}

#[cfg(test)]
mod tests {
    use knarr_api_core::KubernetesVersion::{V1_36, V1_37};
    use knarr_json_core::json;
    use knarr_typed_core::Typed;

    use super::*;

    #[test]
    fn tcp_send_sysctls_are_safe_from_1_37_and_stay_so_for_a_running_pod() {
        for (version, phase, is_allowed) in
            [(V1_36, "Pending", false), (V1_37, "Pending", true), (V1_36, "Running", true)]
        {
            for name in ["net.ipv4.tcp_slow_start_after_idle", "net.ipv4.tcp_notsent_lowat"] {
                let context = json!({"sysctls": [{"name": name, "value": "1"}]});
                let pod = json!({"spec": {"containers": [], "securityContext": context},
                    "status": {"phase": phase}});
                let pod = Pod::decode(pod.to_string().as_bytes()).unwrap();

                let rejection = Allowlist::default().reject(&pod, Features::of(version));
                assert_eq!(rejection.is_none(), is_allowed, "{name} {version} {phase}");
            }
        }
    }
}
