//! Validation of Pod and container security contexts, in upstream's order.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_pod_api_core::sysctl::{Namespace, is_name, namespace};

use crate::formats;
use crate::part::Part;

type Causes = Vec<Cause>;

const SYSCTL_RULE: &str = "must have at most 253 characters and match regex \
^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
/// `PATH_MAX` without the terminating NUL.
const MAX_PATH: usize = 4095;
/// The fields of a container's SecurityContext, in Go's order.
const CONTEXT: [(&str, &str); 12] = [
    ("Capabilities", "capabilities"),
    ("Privileged", "privileged"),
    ("SELinuxOptions", "seLinuxOptions"),
    ("WindowsOptions", "windowsOptions"),
    ("RunAsUser", "runAsUser"),
    ("RunAsGroup", "runAsGroup"),
    ("RunAsNonRoot", "runAsNonRoot"),
    ("ReadOnlyRootFilesystem", "readOnlyRootFilesystem"),
    ("AllowPrivilegeEscalation", "allowPrivilegeEscalation"),
    ("ProcMount", "procMount"),
    ("SeccompProfile", "seccompProfile"),
    ("AppArmorProfile", "appArmorProfile"),
];

/// The user namespace that a Pod's containers live in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Users {
    /// The node's (`hostUsers` is true, which it is by default).
    Host,
    /// The Pod's own.
    Own,
}

impl Users {
    pub(crate) fn of(spec: &Part<'_>) -> Users {
        if spec.get("hostUsers").value == false { Users::Own } else { Users::Host }
    }
}

/// Validates a container's `securityContext`.
pub(crate) fn validate_container(part: &Part<'_>, users: Users, out: &mut Causes) {
    validate_ids(part, &["runAsUser", "runAsGroup"], out);

    let proc_mount = part.get("procMount");
    if proc_mount.is_set() {
        proc_mount.if_given_one_of(&["Default", "Unmasked"], out);
        if users == Users::Host && proc_mount.text() == "Unmasked" {
            proc_mount.invalid("`hostUsers` must be false to use `Unmasked`", out);
        }
    }
    validate_seccomp(&part.get("seccompProfile"), out);

    let denies_escalation = part.get("allowPrivilegeEscalation").value == false;
    if denies_escalation && part.get("privileged").value == true {
        let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
        part.invalid_struct(&part.go_struct(&CONTEXT), detail, out);
    }
    let added = part.get("capabilities").get("add").texts();
    if denies_escalation && added.iter().any(|capability| capability == "CAP_SYS_ADMIN") {
        let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` \
                      CAP_SYS_ADMIN";
        part.invalid_struct(&part.go_struct(&CONTEXT), detail, out);
    }

    validate_app_armor(&part.get("appArmorProfile"), out);
}

/// Validates a PodSpec's `securityContext`.
pub(crate) fn validate_pod(spec: &Part<'_>, out: &mut Causes) {
    let part = spec.get("securityContext");
    validate_ids(&part, &["fsGroup", "runAsUser", "runAsGroup"], out);
    part.get("supplementalGroups").items().for_each(|group| validate_id(&group, out));

    let shared = spec.get("shareProcessNamespace");
    if shared.value == true && spec.get("hostPID").value == true {
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        shared.shown_at(part.get("shareProcessNamespace").path()).invalid(detail, out);
    }

    validate_sysctls(spec, &part.get("sysctls"), out);
    part.get("fsGroupChangePolicy").if_given_one_of(&["Always", "OnRootMismatch"], out);
    validate_seccomp(&part.get("seccompProfile"), out);
    validate_app_armor(&part.get("appArmorProfile"), out);
    part.get("supplementalGroupsPolicy").if_given_one_of(&["Merge", "Strict"], out);
    part.get("seLinuxChangePolicy").if_given_one_of(&["Recursive"], out);
}

/// Forbids the host namespaces that a Pod with its own user namespace may not share.
pub(crate) fn validate_host_users(spec: &Part<'_>, out: &mut Causes) {
    if Users::of(spec) == Users::Host {
        return;
    }

    const WHY: &str = "when `hostUsers` is false";
    // Upstream's spelling of the paths.
    for (field, shown) in
        [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")]
    {
        if spec.get(field).value == true {
            spec.get(shown).forbidden(WHY, out);
        }
    }

    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let devices = container.get("volumeDevices");
            if !devices.is_empty() {
                devices.forbidden(WHY, out);
            }
        }
    }
}

fn validate_ids(part: &Part<'_>, names: &[&str], out: &mut Causes) {
    let set = names.iter().map(|name| part.get(name)).filter(Part::is_set);
    set.for_each(|number| validate_id(&number, out));
}

/// Validates a user or group id.
fn validate_id(part: &Part<'_>, out: &mut Causes) {
    part.within(0, i64::from(i32::MAX), out);
}

/// Validates a Pod's sysctls. Names must be well-formed, and may not belong to a namespace that the
/// Pod shares with the node.
fn validate_sysctls(spec: &Part<'_>, list: &Part<'_>, out: &mut Causes) {
    let mut seen = BTreeSet::new();
    for sysctl in list.items() {
        let name = sysctl.get("name");
        if name.require(out) && !is_name(name.text()) {
            name.invalid(SYSCTL_RULE, out);
        } else if !name.is_empty() && seen.contains(name.text()) {
            name.duplicate(name.value, out);
        }

        let is_shared = |field: &str| spec.get(field).value == true;
        match namespace(name.text()) {
            Some(Namespace::Net) if is_shared("hostNetwork") => {
                name.invalid("may not be specified when 'hostNetwork' is true", out);
            }
            Some(Namespace::Ipc) if is_shared("hostIPC") => {
                name.invalid("may not be specified when 'hostIPC' is true", out);
            }
            _ => {}
        }
        seen.insert(name.text());
    }
}

fn validate_seccomp(part: &Part<'_>, out: &mut Causes) {
    if !part.is_set() {
        return;
    }

    let kind = part.get("type");
    let path = part.get("localhostProfile");
    match kind.text() {
        "" => kind.required("type is required when seccompProfile is set", out),
        _ => kind.if_given_one_of(&["Localhost", "RuntimeDefault", "Unconfined"], out),
    }

    match (kind.text(), path.is_set()) {
        ("Localhost", false) => path.required("must be set when seccomp type is Localhost", out),
        ("Localhost", true) => formats::validate_local_path(&path, out),
        (_, true) => {
            let shown =
                part.go_struct(&[("Type", "type"), ("LocalhostProfile", "localhostProfile")]);
            let detail = "can only be set when seccomp type is Localhost";
            path.invalid_struct(&shown, detail, out);
        }
        (_, false) => {}
    }
}

fn validate_app_armor(part: &Part<'_>, out: &mut Causes) {
    const NEEDED: &str = "must be set when AppArmor type is Localhost";
    if !part.is_set() {
        return;
    }

    let kind = part.get("type");
    let profile = part.get("localhostProfile");
    match kind.text() {
        "Localhost" => {
            let trimmed = profile.text().trim();
            if trimmed != profile.text() {
                profile.invalid("must not be padded with whitespace", out);
            } else if trimmed.is_empty() {
                profile.required(NEEDED, out);
            }
            if profile.text().len() > MAX_PATH {
                profile.too_long(MAX_PATH, out);
            }
        }
        "RuntimeDefault" | "Unconfined" if profile.is_set() => {
            profile.invalid("can only be set when AppArmor type is Localhost", out);
        }
        "" => kind.required("type is required when appArmorProfile is set", out),
        _ => kind.if_given_one_of(&["Localhost", "RuntimeDefault", "Unconfined"], out),
    }
}
