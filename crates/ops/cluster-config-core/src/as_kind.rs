//! The names and defaults of a cluster that is created through a link named `kind`.

use alloc::format;
use alloc::string::String;

use crate::{Context, Translation};

/// kind's name for a cluster without one.
pub const DEFAULT_NAME: &str = "kind";
/// Precedes kind's name in the kubeconfig context, which is also the cluster's name in knarr.
pub const PREFIX: &str = "kind-";
/// The cluster file without `--config`.
pub const DEFAULT_FILE: &str = "apiVersion: kind.x-k8s.io/v1alpha4\nkind: Cluster\n";
/// kind has none of these add-ons, so its users install their own.
const DISABLED: [&str; 3] = ["gateway", "load-balancer", "metrics"];
const CONTROL_PLANE_TAINT: &str = "node-role.kubernetes.io/control-plane=:NoSchedule";
/// A node's name is also a label value, of at most 63 bytes.
const MAX_NAME: usize = 63 - "-control-plane".len();

/// Refuses a cluster name from which no node name can be made.
pub fn check_name(name: &str) -> Result<(), String> {
    if name.len() <= MAX_NAME && knarr_api_core::names::dns1123_subdomain(name).is_ok() {
        return Ok(());
    }
    Err(format!(
        "'{name}' is not a valid cluster name, cluster names must match `^[a-z0-9.-]+$` and be DNS \
         names of at most {MAX_NAME} characters"
    ))
}

/// The name of the `number`th node, counted from 1 with the control planes first.
pub fn node_name(cluster: &str, control_planes: u16, number: u16) -> String {
    let (role, index) = match number <= control_planes {
        true => ("control-plane", number),
        false => ("worker", number - control_planes),
    };
    if index == 1 { format!("{cluster}-{role}") } else { format!("{cluster}-{role}{index}") }
}

/// As [`crate::translate`], with kind's defaults for the cluster `name`.
pub fn translate(bytes: &[u8], context: Context<'_>, name: &str) -> Translation {
    let mut out = Translation { kind_name: Some(name.into()), ..Translation::default() };
    if let Err(why) = out.translate_file(bytes, context) {
        out.errors.push(why);
    }
    out
}

impl Translation {
    pub(crate) fn add_kind_defaults(&mut self, control_planes: usize, nodes: usize) {
        let Some(name) = self.kind_name.clone() else { return };
        self.set("node-name", node_name(&name, 1, 1));
        self.set("kind-control-planes", control_planes);

        self.host_only_network();
        self.set("private-host-paths", true);
        for add_on in DISABLED {
            self.set("disable", add_on);
        }

        // The command exports the kubeconfig itself, by kind's rules.
        self.leaves_kubeconfig = true;

        for number in 1..=control_planes {
            if nodes > 1 && !self.nodes_with_taints.contains(&number) {
                self.per_node(number, "register-with-taints", CONTROL_PLANE_TAINT);
            }
        }
    }
}
