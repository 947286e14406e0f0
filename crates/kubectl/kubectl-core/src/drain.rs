//! Selects the Pods that `kubectl drain` removes from a node.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_printers_core::cells::timestamp;

use crate::cli::Invocation;
use crate::pods::is_finished;
use crate::tree::name;
use crate::{Error, Result};

/// The Pods to remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The Pods.
    pub pods: Vec<Value>,
    /// One line about the Pods that a flag lets through; may be empty.
    pub warning: String,
}

/// Looks up the DaemonSet of this namespace and name.
pub type FindDaemonSet<'a> = &'a dyn Fn(&str, &str) -> Result<()>;

enum Verdict {
    Remove(Option<String>),
    Keep(Option<String>),
    Refuse(String),
}

/// Decides on each Pod of a node, and fails if one needs a flag that is not set.
pub fn plan(
    flags: &Invocation<'_>,
    pods: Vec<Value>,
    now: Timestamp,
    find: FindDaemonSet<'_>,
) -> Result<Plan> {
    let mut plan = Plan::default();
    let mut warnings = BTreeMap::<String, Vec<String>>::new();
    let mut refusals = BTreeMap::<String, Vec<String>>::new();

    for pod in pods.into_iter().filter(|pod| !is_overdue(flags, pod, now)) {
        let key = format!("{}/{}", text(&pod, "/metadata/namespace"), name(&pod));
        let (pods_by_message, message) = match verdict(flags, &pod, find) {
            Verdict::Remove(message) => {
                plan.pods.push(pod);
                (&mut warnings, message)
            }
            Verdict::Keep(message) => (&mut warnings, message),
            Verdict::Refuse(reason) => (&mut refusals, Some(format!("cannot delete {reason}"))),
        };
        if let Some(message) = message {
            pods_by_message.entry(message).or_default().push(key);
        }
    }

    let line = |(message, pods): (String, Vec<String>)| format!("{message}: {}", pods.join(", "));
    Error::all(refusals.into_iter().map(line).map(Error::from))?;
    plan.warning = warnings.into_iter().map(line).collect::<Vec<_>>().join("; ");
    Ok(plan)
}

/// Whether a Pod has been terminating for longer than `--skip-wait-for-delete-timeout`.
pub fn is_overdue(flags: &Invocation<'_>, pod: &Value, now: Timestamp) -> bool {
    let limit = flags.integer("skip-wait-for-delete-timeout");
    let since = timestamp(&pod["metadata"]["deletionTimestamp"]);
    limit > 0 && since.is_some_and(|since| now.as_second() - since.as_second() > limit)
}

fn verdict(flags: &Invocation<'_>, pod: &Value, find: FindDaemonSet<'_>) -> Verdict {
    let owner = items(pod, "/metadata/ownerReferences").find(|it| it["controller"] == true);
    let daemon_set = owner.filter(|it| it["kind"] == "DaemonSet" && it["apiVersion"] == "apps/v1");
    let is_live = !is_finished(pod);

    let mut warning = None;
    if is_live && let Some(owner) = daemon_set {
        match find(text(pod, "/metadata/namespace"), text(owner, "/name")) {
            Err(error) if error.is_not_found() && flags.is_on("force") => {
                warning = Some(error.text())
            }
            Err(error) => return Verdict::Refuse(error.text()),
            Ok(()) if flags.is_on("ignore-daemonsets") => {
                return Verdict::Keep(Some("ignoring DaemonSet-managed Pods".into()));
            }
            Ok(()) => {
                let reason = "DaemonSet-managed Pods (use --ignore-daemonsets to ignore)";
                return Verdict::Refuse(reason.into());
            }
        }
    }

    if pod["metadata"]["annotations"].get("kubernetes.io/config.mirror").is_some() {
        return Verdict::Keep(None);
    }

    let has_local_data = items(pod, "/spec/volumes").any(|it| it["emptyDir"].is_object());
    let risks = [
        (has_local_data, "delete-emptydir-data", "Pods with local storage"),
        (owner.is_none(), "force", "Pods that declare no controller"),
    ];
    for (applies, flag, description) in risks {
        if !applies || !is_live {
            continue;
        }
        if !flags.is_on(flag) {
            return Verdict::Refuse(format!("{description} (use --{flag} to override)"));
        }
        warning = Some(format!("deleting {description}"));
    }
    Verdict::Remove(warning)
}
