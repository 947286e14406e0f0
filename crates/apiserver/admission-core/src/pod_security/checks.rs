//! The table of Pod Security Standards checks, with the minor version that introduced each revision
//! of a check.
//!
//! Upstream: `staging/src/k8s.io/pod-security-admission/policy`. Reasons and details are its texts.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::KubernetesVersion;
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::pod_security::{Level, LevelVersion};
use knarr_json_core::{Str, Value};
use knarr_pod_api_core::sysctl::SAFE;

/// A Pod or a Pod template.
#[derive(Clone, Copy)]
pub(super) struct PodLike<'a> {
    metadata: &'a Value,
    spec: &'a Value,
}

/// A failed check: a short reason and the details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) reason: String,
    pub(super) detail: String,
}

type CheckPod = fn(PodLike<'_>) -> Option<Violation>;

struct Check {
    id: &'static str,
    level: Level,
    /// The revisions of the check, each with the minor version that introduced it, oldest first.
    revisions: &'static [(u32, CheckPod)],
    /// The baseline check that this one replaces.
    overrides: &'static str,
}

const fn baseline(id: &'static str, revisions: &'static [(u32, CheckPod)]) -> Check {
    Check { id, level: Level::Baseline, revisions, overrides: "" }
}

const fn restricted(
    id: &'static str,
    revisions: &'static [(u32, CheckPod)],
    overrides: &'static str,
) -> Check {
    Check { id, level: Level::Restricted, revisions, overrides }
}

/// In reporting order: by level, then by ID.
const CHECKS: &[Check] = &[
    baseline("appArmorProfile", &[(0, app_armor_profile)]),
    baseline("capabilities_baseline", &[(0, capabilities_baseline)]),
    baseline("hostNamespaces", &[(0, host_namespaces)]),
    baseline("hostPathVolumes", &[(0, host_path_volumes)]),
    baseline("hostPorts", &[(0, host_ports)]),
    baseline("hostProbesAndHostLifecycle", &[(34, host_probes_and_lifecycle)]),
    baseline("privileged", &[(0, privileged)]),
    baseline("procMount", &[(0, proc_mount), (35, |pod| outside_user_namespace(pod, proc_mount))]),
    baseline(
        "seLinuxOptions",
        &[(0, |pod| selinux(pod, &[])), (31, |pod| selinux(pod, SELINUX_31))],
    ),
    baseline("seccompProfile_baseline", &[(0, seccomp_annotations), (19, seccomp_baseline)]),
    baseline(
        "sysctls",
        &[
            (0, |pod| sysctls(pod, 5)),
            (27, |pod| sysctls(pod, 6)),
            (29, |pod| sysctls(pod, 10)),
            (32, |pod| sysctls(pod, 12)),
            (37, |pod| sysctls(pod, 14)),
        ],
    ),
    baseline("windowsHostProcess", &[(0, windows_host_process)]),
    restricted(
        "allowPrivilegeEscalation",
        &[(8, privilege_escalation), (25, |pod| not_on_windows(pod, privilege_escalation))],
        "",
    ),
    restricted(
        "capabilities_restricted",
        &[(22, capabilities_restricted), (25, |pod| not_on_windows(pod, capabilities_restricted))],
        "capabilities_baseline",
    ),
    restricted("procMount_restricted", &[(35, proc_mount)], "procMount"),
    restricted("restrictedVolumes", &[(0, restricted_volumes)], "hostPathVolumes"),
    restricted(
        "runAsNonRoot",
        &[(0, run_as_non_root), (35, |pod| outside_user_namespace(pod, run_as_non_root))],
        "",
    ),
    restricted(
        "runAsUser",
        &[(23, run_as_user), (35, |pod| outside_user_namespace(pod, run_as_user))],
        "",
    ),
    restricted(
        "seccompProfile_restricted",
        &[(19, seccomp_restricted), (25, |pod| not_on_windows(pod, seccomp_restricted))],
        "seccompProfile_baseline",
    ),
];

/// All violations of a policy in a Pod. `latest`, and any later policy version, mean the cluster's.
pub(super) fn evaluate(
    policy: LevelVersion,
    cluster: KubernetesVersion,
    pod: PodLike<'_>,
) -> Vec<Violation> {
    let minor = policy.version.0.unwrap_or(u32::MAX).min(cluster.minor());
    let applies = |check: &&Check| {
        check.level <= policy.level && check.revisions.first().is_some_and(|(min, _)| *min <= minor)
    };
    let in_force: Vec<&Check> = CHECKS.iter().filter(applies).collect();
    let overridden = |id: &str| in_force.iter().any(|check| check.overrides == id);
    let run = |check: &&Check| {
        let revision = check.revisions.iter().rev().find(|(min, _)| *min <= minor);
        revision.and_then(|(_, check_pod)| check_pod(pod))
    };
    in_force.iter().filter(|check| !overridden(check.id)).filter_map(run).collect()
}

impl<'a> PodLike<'a> {
    pub(super) fn of(pod: &'a Value) -> Self {
        Self { metadata: &pod["metadata"], spec: &pod["spec"] }
    }

    fn containers(self) -> impl Iterator<Item = &'a Value> {
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        lists.into_iter().flat_map(move |list| self.spec[list].as_array().into_iter().flatten())
    }

    /// The names of the containers for which the predicate `holds` is true.
    fn containers_where(self, mut holds: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        let which = self.containers().filter(|container| holds(container));
        which.map(|container| text(container, "/name")).collect()
    }

    fn volumes(self) -> impl Iterator<Item = &'a Value> {
        self.spec["volumes"].as_array().into_iter().flatten()
    }

    fn annotations(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let annotations = self.metadata["annotations"].as_object().into_iter().flatten();
        annotations.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
    }
}

type Words = BTreeSet<String>;

fn violation(reason: &str, detail: String) -> Option<Violation> {
    Some(Violation { reason: reason.into(), detail })
}

/// `container "a"`, `containers "a", "b"`.
fn named<T: AsRef<str>>(one: &str, items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<T> = items.into_iter().collect();
    format!("{} {}", plural(one, items.len()), quoted(&items))
}

fn plural(one: &str, count: usize) -> String {
    if count == 1 { one.into() } else { format!("{one}s") }
}

fn uses(count: usize) -> &'static str {
    if count == 1 { "uses" } else { "use" }
}

fn quoted<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> =
        items.into_iter().map(|item| format!("\"{}\"", item.as_ref())).collect();
    items.join(", ")
}

/// Describes who sets a field, such as `pod and container "a"`; `None` if nothing does.
fn setters(pod: bool, containers: &[&str]) -> Option<String> {
    let pod = pod.then(|| "pod".to_string());
    let containers = (!containers.is_empty()).then(|| named("container", containers));
    let parts: Vec<String> = pod.into_iter().chain(containers).collect();
    (!parts.is_empty()).then(|| parts.join(" and "))
}

fn outside_user_namespace(pod: PodLike<'_>, check: CheckPod) -> Option<Violation> {
    if pod.spec["hostUsers"] == false { None } else { check(pod) }
}

fn not_on_windows(pod: PodLike<'_>, check: CheckPod) -> Option<Violation> {
    if text(pod.spec, "/os/name") == "windows" { None } else { check(pod) }
}

fn app_armor_profile(pod: PodLike<'_>) -> Option<Violation> {
    let on_pod = forbidden_app_armor_type(pod.spec).is_some();
    let containers = pod.containers_where(|it| forbidden_app_armor_type(it).is_some());
    let holders = pod.containers().chain([pod.spec]);
    let values: Words = holders.filter_map(forbidden_app_armor_type).map(String::from).collect();

    let annotations = forbidden_app_armor_annotations(&pod);

    let mut setters: Vec<String> = setters(on_pod, &containers).into_iter().collect();
    if !annotations.is_empty() {
        setters.push(plural("annotation", annotations.len()));
    }
    if setters.is_empty() {
        return None;
    }

    let values: Vec<String> = values.into_iter().chain(annotations).collect();
    violation(
        &plural("forbidden AppArmor profile", values.len()),
        format!(
            "{} must not set AppArmor profile type to {}",
            setters.join(" and "),
            quoted(values)
        ),
    )
}

/// The AppArmor profile type of a Pod spec or a container, unless it is allowed.
fn forbidden_app_armor_type(holder: &Value) -> Option<&str> {
    let kind = text(holder.pointer("/securityContext/appArmorProfile")?, "/type");
    (!["RuntimeDefault", "Localhost"].contains(&kind)).then_some(kind)
}

fn forbidden_app_armor_annotations(pod: &PodLike<'_>) -> Words {
    const PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

    let is_allowed =
        |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    pod.annotations()
        .filter(|(key, value)| key.starts_with(PREFIX) && !is_allowed(value))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect()
}

const DEFAULT_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

fn capabilities<'a>(container: &'a Value, list: &str) -> impl Iterator<Item = &'a str> {
    let names = container["securityContext"]["capabilities"][list].as_array();
    names.into_iter().flatten().filter_map(Value::as_str)
}

/// The containers that add capabilities outside `allowed`, and those capabilities.
fn adding<'a>(pod: PodLike<'a>, allowed: &[&str]) -> (Vec<&'a str>, Words) {
    let mut beyond = Words::new();
    let containers = pod.containers_where(|container| {
        let bad: Vec<&str> =
            capabilities(container, "add").filter(|added| !allowed.contains(added)).collect();
        beyond.extend(bad.iter().map(ToString::to_string));
        !bad.is_empty()
    });
    (containers, beyond)
}

fn must_not_add((containers, added): &(Vec<&str>, Words)) -> Option<String> {
    (!containers.is_empty()).then(|| {
        let containers = named("container", containers);
        let added = quoted(added);
        format!("{containers} must not include {added} in securityContext.capabilities.add")
    })
}

fn capabilities_baseline(pod: PodLike<'_>) -> Option<Violation> {
    let detail = must_not_add(&adding(pod, &DEFAULT_CAPABILITIES))?;
    violation("non-default capabilities", detail)
}

fn capabilities_restricted(pod: PodLike<'_>) -> Option<Violation> {
    let keeping =
        pod.containers_where(|container| !capabilities(container, "drop").any(|c| c == "ALL"));
    let keeping = (!keeping.is_empty()).then(|| {
        let containers = named("container", keeping);
        format!("{containers} must set securityContext.capabilities.drop=[\"ALL\"]")
    });
    let adding = must_not_add(&adding(pod, &["NET_BIND_SERVICE"]));
    let details: Vec<String> = keeping.into_iter().chain(adding).collect();
    if details.is_empty() {
        return None;
    }
    violation("unrestricted capabilities", details.join("; "))
}

fn host_namespaces(pod: PodLike<'_>) -> Option<Violation> {
    let fields = ["hostNetwork", "hostPID", "hostIPC"].iter();
    let set: Vec<String> = fields
        .filter(|field| pod.spec[**field] == true)
        .map(|field| format!("{field}=true"))
        .collect();
    if set.is_empty() { None } else { violation("host namespaces", set.join(", ")) }
}

fn host_path_volumes(pod: PodLike<'_>) -> Option<Violation> {
    let of_host = pod.volumes().filter(|volume| volume["hostPath"].is_object());
    let names: Vec<&str> = of_host.map(|volume| text(volume, "/name")).collect();
    if names.is_empty() { None } else { violation("hostPath volumes", named("volume", names)) }
}

fn host_ports(pod: PodLike<'_>) -> Option<Violation> {
    let containers = pod.containers_where(|it| declared_host_ports(it).next().is_some());
    if containers.is_empty() {
        return None;
    }

    let ports = pod.containers().flat_map(declared_host_ports);
    let distinct_ports: Words = ports.map(|port| port.to_string()).collect();
    let ports = Vec::from_iter(distinct_ports);

    let uses = uses(containers.len());
    let noun = plural("hostPort", ports.len());
    let detail = format!("{} {uses} {noun} {}", named("container", containers), ports.join(", "));
    violation("hostPort", detail)
}

fn declared_host_ports(container: &Value) -> impl Iterator<Item = i64> {
    let ports = container["ports"].as_array().into_iter().flatten();
    ports.filter_map(|port| port["hostPort"].as_i64()).filter(|port| *port != 0)
}

fn host_probes_and_lifecycle(pod: PodLike<'_>) -> Option<Violation> {
    let violators = pod.containers_where(|it| handler_hosts(it).next().is_some());
    if violators.is_empty() {
        return None;
    }

    let containers: Words = violators.into_iter().map(String::from).collect();
    let hosts: Words = pod.containers().flat_map(handler_hosts).map(String::from).collect();

    let uses = uses(containers.len());
    let reason = "probe or lifecycle host";
    let detail = format!("{} {uses} {}", named("container", &containers), named(reason, &hosts));
    violation(reason, detail)
}

/// The hosts that a container's probes and lifecycle hooks name.
fn handler_hosts(container: &Value) -> impl Iterator<Item = &str> {
    const HANDLERS: [&str; 5] = [
        "/livenessProbe",
        "/readinessProbe",
        "/startupProbe",
        "/lifecycle/postStart",
        "/lifecycle/preStop",
    ];

    let handlers = HANDLERS.into_iter().filter_map(move |handler| container.pointer(handler));
    handlers
        .flat_map(|handler| [text(handler, "/httpGet/host"), text(handler, "/tcpSocket/host")])
        .filter(|host| !host.is_empty())
}

fn privileged(pod: PodLike<'_>) -> Option<Violation> {
    let which =
        pod.containers_where(|container| container["securityContext"]["privileged"] == true);
    let who = setters(false, &which)?;
    violation("privileged", format!("{who} must not set securityContext.privileged=true"))
}

fn proc_mount(pod: PodLike<'_>) -> Option<Violation> {
    let mut kinds = Words::new();
    let which = pod.containers_where(|container| {
        let kind = text(container, "/securityContext/procMount");
        let bad = !matches!(kind, "" | "Default");
        if bad {
            kinds.insert(kind.into());
        }
        bad
    });
    let who = setters(false, &which)?;
    let detail = format!("{who} must not set securityContext.procMount to {}", quoted(kinds));
    violation("procMount", detail)
}

const SELINUX: [&str; 4] = ["", "container_t", "container_init_t", "container_kvm_t"];
const SELINUX_31: &[&str] = &["container_engine_t"];

fn selinux(pod: PodLike<'_>, extra_types: &[&str]) -> Option<Violation> {
    let is_allowed_type = |kind: &str| SELINUX.contains(&kind) || extra_types.contains(&kind);
    let sets_user = |options: &Value| !text(options, "/user").is_empty();
    let sets_role = |options: &Value| !text(options, "/role").is_empty();
    let is_forbidden = |holder: &Value| {
        selinux_options(holder).is_some_and(|options| {
            !is_allowed_type(text(options, "/type")) || sets_user(options) || sets_role(options)
        })
    };
    let who = setters(is_forbidden(pod.spec), &pod.containers_where(is_forbidden))?;

    let all_options = || pod.containers().chain([pod.spec]).filter_map(selinux_options);
    let types = all_options().map(|options| text(options, "/type"));
    let forbidden_types: Words =
        types.filter(|kind| !is_allowed_type(kind)).map(String::from).collect();

    let mut problems: Vec<String> = Vec::new();
    if !forbidden_types.is_empty() {
        problems.push(named("type", forbidden_types));
    }
    if all_options().any(sets_user) {
        problems.push("user may not be set".into());
    }
    if all_options().any(sets_role) {
        problems.push("role may not be set".into());
    }

    let problems = problems.join("; ");
    violation(
        "seLinuxOptions",
        format!("{who} set forbidden securityContext.seLinuxOptions: {problems}"),
    )
}

/// The SELinux options of a Pod spec or a container.
fn selinux_options(holder: &Value) -> Option<&Value> {
    holder.pointer("/securityContext/seLinuxOptions")
}

/// Checks the legacy seccomp annotations, which preceded `seccompProfile`.
fn seccomp_annotations(pod: PodLike<'_>) -> Option<Violation> {
    const POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
    const CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";

    let is_allowed = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let names = pod.containers_where(|_| true);
    let is_seccomp_key = |key: &str| {
        key == POD || key.strip_prefix(CONTAINER).is_some_and(|name| names.contains(&name))
    };

    let forbidden =
        pod.annotations().filter(|(key, value)| is_seccomp_key(key) && !is_allowed(value));
    let forbidden: Words = forbidden.map(|(key, value)| format!("{key}={value:?}")).collect();
    if forbidden.is_empty() {
        return None;
    }

    let noun = plural("annotation", forbidden.len());
    let list = Vec::from_iter(forbidden).join(", ");
    violation("seccompProfile", format!("forbidden {noun} {list}"))
}

fn seccomp_type(holder: &Value) -> Option<&str> {
    holder.pointer("/securityContext/seccompProfile").map(|profile| text(profile, "/type"))
}

fn is_confined(kind: &str) -> bool {
    ["Localhost", "RuntimeDefault"].contains(&kind)
}

fn seccomp_baseline(pod: PodLike<'_>) -> Option<Violation> {
    let mut kinds = Words::new();
    let mut unconfined = |holder: &Value| {
        let bad = seccomp_type(holder).filter(|kind| !is_confined(kind));
        kinds.extend(bad.map(Into::into));
        bad.is_some()
    };
    let on_pod = unconfined(pod.spec);
    let containers = pod.containers_where(unconfined);
    let who = setters(on_pod, &containers)?;
    let kinds = quoted(kinds);
    let detail = format!("{who} must not set securityContext.seccompProfile.type to {kinds}");
    violation("seccompProfile", detail)
}

fn seccomp_restricted(pod: PodLike<'_>) -> Option<Violation> {
    if let Some(explicit) = seccomp_baseline(pod) {
        return Some(explicit);
    }
    if seccomp_type(pod.spec).is_some() {
        return None;
    }
    let unset = pod.containers_where(|container| seccomp_type(container).is_none());
    let who = setters(false, &unset)?;
    let what =
        "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    violation("seccompProfile", format!("pod or {who} {what}"))
}

fn sysctls(pod: PodLike<'_>, allowed: usize) -> Option<Violation> {
    let set = pod.spec["securityContext"]["sysctls"].as_array().into_iter().flatten();
    let names = set.map(|sysctl| text(sysctl, "/name"));
    let bad: Vec<&str> = names.filter(|name| !SAFE[..allowed].contains(name)).collect();
    if bad.is_empty() { None } else { violation("forbidden sysctls", bad.join(", ")) }
}

fn windows_host_process(pod: PodLike<'_>) -> Option<Violation> {
    let set = |holder: &Value| holder["securityContext"]["windowsOptions"]["hostProcess"] == true;
    let who = setters(set(pod.spec), &pod.containers_where(set))?;
    let what = "must not set securityContext.windowsOptions.hostProcess=true";
    violation("hostProcess", format!("{who} {what}"))
}

fn privilege_escalation(pod: PodLike<'_>) -> Option<Violation> {
    let may = pod.containers_where(|container| {
        container["securityContext"]["allowPrivilegeEscalation"] != false
    });
    let who = setters(false, &may)?;
    let detail = format!("{who} must set securityContext.allowPrivilegeEscalation=false");
    violation("allowPrivilegeEscalation != false", detail)
}

fn restricted_volumes(pod: PodLike<'_>) -> Option<Violation> {
    const ALLOWED: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];

    let mut names = Vec::new();
    let mut types = Words::new();
    for volume in pod.volumes() {
        let sources = volume.as_object().into_iter().flatten();
        let mut sources =
            sources.filter(|(key, value)| *key != "name" && !value.is_null()).map(|(key, _)| key);
        let source = sources.next().map_or("unknown", Str::as_str);
        if !ALLOWED.contains(&source) {
            names.push(text(volume, "/name"));
            types.insert(source.into());
        }
    }

    if names.is_empty() {
        return None;
    }

    let uses = uses(names.len());
    let types = named("restricted volume type", types);
    violation("restricted volume types", format!("{} {uses} {types}", named("volume", names)))
}

fn run_as_non_root(pod: PodLike<'_>) -> Option<Violation> {
    let reason = "runAsNonRoot != true";
    let asked = |holder: &Value| holder["securityContext"]["runAsNonRoot"].as_bool();
    let refusing = pod.containers_where(|container| asked(container) == Some(false));
    if let Some(who) = setters(asked(pod.spec) == Some(false), &refusing) {
        return violation(reason, format!("{who} must not set securityContext.runAsNonRoot=false"));
    }
    if asked(pod.spec) == Some(true) {
        return None;
    }
    let who = setters(false, &pod.containers_where(|container| asked(container).is_none()))?;
    violation(reason, format!("pod or {who} must set securityContext.runAsNonRoot=true"))
}

fn run_as_user(pod: PodLike<'_>) -> Option<Violation> {
    let root = |holder: &Value| holder["securityContext"]["runAsUser"] == 0;
    let who = setters(root(pod.spec), &pod.containers_where(root))?;
    violation("runAsUser=0", format!("{who} must not set runAsUser=0"))
}
