//! The table of Pod Security Standards checks, with the minor version that introduced each revision
//! of a check.
//!
//! Upstream: `staging/src/k8s.io/pod-security-admission/policy`. Reasons and details are its texts.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::KubernetesVersion;
use knarr_apiserver_context_core::pod_security::{Level, LevelVersion};
use knarr_json_core::Str;
use knarr_pod_api_core::sysctl::SAFE;
use knarr_views_core::{
    AppArmorProfile, AppArmorProfileType, Capabilities, Container, Pod, ProcMountType,
    SELinuxOptions, SeccompProfile, SeccompProfileType,
};

/// A failed check: a short reason and the details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(super) reason: String,
    pub(super) detail: String,
}

type CheckPod = fn(Pod<'_>) -> Option<Violation>;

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
pub(crate) fn evaluate(
    policy: LevelVersion,
    cluster: KubernetesVersion,
    pod: Pod<'_>,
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

/// The names of the containers for which the predicate `holds` is true.
fn containers_where<'a>(
    pod: Pod<'a>,
    mut holds: impl FnMut(Container<'a>) -> bool,
) -> Vec<&'a str> {
    let which = pod.spec().all_containers().filter(|container| holds(*container));
    which.map(Container::name).collect()
}

fn annotations(pod: Pod<'_>) -> impl Iterator<Item = (&str, &str)> {
    let annotations = pod.metadata().annotations().as_object().into_iter().flatten();
    annotations.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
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

fn outside_user_namespace(pod: Pod<'_>, check: CheckPod) -> Option<Violation> {
    if pod.spec().host_users() == Some(false) { None } else { check(pod) }
}

fn not_on_windows(pod: Pod<'_>, check: CheckPod) -> Option<Violation> {
    if pod.spec().os().name() == "windows" { None } else { check(pod) }
}

fn app_armor_profile<'a>(pod: Pod<'a>) -> Option<Violation> {
    let of_pod = forbidden_app_armor_type(pod.spec().security_context().app_armor_profile());
    let of_container =
        |it: Container<'a>| forbidden_app_armor_type(it.security_context().app_armor_profile());
    let containers = containers_where(pod, |it| of_container(it).is_some());
    let types = pod.spec().all_containers().filter_map(of_container).chain(of_pod);
    let values: Words = types.map(String::from).collect();

    let annotations = forbidden_app_armor_annotations(pod);

    let mut setters: Vec<String> = setters(of_pod.is_some(), &containers).into_iter().collect();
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

/// An AppArmor profile's type, unless it is allowed.
fn forbidden_app_armor_type(profile: AppArmorProfile<'_>) -> Option<&str> {
    let kind = profile.type_();
    let is_allowed =
        matches!(kind, AppArmorProfileType::RuntimeDefault | AppArmorProfileType::Localhost);
    (profile.is_set() && !is_allowed).then(|| kind.as_str())
}

fn forbidden_app_armor_annotations(pod: Pod<'_>) -> Words {
    const PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

    let is_allowed =
        |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    annotations(pod)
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

fn capabilities(container: Container<'_>) -> Capabilities<'_> {
    container.security_context().capabilities()
}

/// The containers that add capabilities outside `allowed`, and those capabilities.
fn adding<'a>(pod: Pod<'a>, allowed: &[&str]) -> (Vec<&'a str>, Words) {
    let mut beyond = Words::new();
    let containers = containers_where(pod, |container| {
        let bad: Vec<&str> =
            capabilities(container).add().filter(|added| !allowed.contains(added)).collect();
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

fn capabilities_baseline(pod: Pod<'_>) -> Option<Violation> {
    let detail = must_not_add(&adding(pod, &DEFAULT_CAPABILITIES))?;
    violation("non-default capabilities", detail)
}

fn capabilities_restricted(pod: Pod<'_>) -> Option<Violation> {
    let keeping =
        containers_where(pod, |container| !capabilities(container).drop().any(|c| c == "ALL"));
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

fn host_namespaces(pod: Pod<'_>) -> Option<Violation> {
    let spec = pod.spec();
    let fields = [
        ("hostNetwork=true", spec.host_network()),
        ("hostPID=true", spec.host_pid()),
        ("hostIPC=true", spec.host_ipc()),
    ];
    let set =
        Vec::from_iter(fields.into_iter().filter_map(|(text, is_set)| is_set.then_some(text)));
    if set.is_empty() { None } else { violation("host namespaces", set.join(", ")) }
}

fn host_path_volumes(pod: Pod<'_>) -> Option<Violation> {
    let of_host = pod.spec().volumes().filter(|volume| volume.host_path().is_set());
    let names: Vec<&str> = of_host.map(|volume| volume.name()).collect();
    if names.is_empty() { None } else { violation("hostPath volumes", named("volume", names)) }
}

fn host_ports(pod: Pod<'_>) -> Option<Violation> {
    let containers = containers_where(pod, |it| declared_host_ports(it).next().is_some());
    if containers.is_empty() {
        return None;
    }

    let ports = pod.spec().all_containers().flat_map(declared_host_ports);
    let distinct_ports: Words = ports.map(|port| port.to_string()).collect();
    let ports = Vec::from_iter(distinct_ports);

    let uses = uses(containers.len());
    let noun = plural("hostPort", ports.len());
    let detail = format!("{} {uses} {noun} {}", named("container", containers), ports.join(", "));
    violation("hostPort", detail)
}

fn declared_host_ports(container: Container<'_>) -> impl Iterator<Item = i64> {
    container.ports().map(|port| port.host_port()).filter(|port| *port != 0)
}

fn host_probes_and_lifecycle(pod: Pod<'_>) -> Option<Violation> {
    let violators = containers_where(pod, |it| handler_hosts(it).next().is_some());
    if violators.is_empty() {
        return None;
    }

    let containers: Words = violators.into_iter().map(String::from).collect();
    let hosts: Words =
        pod.spec().all_containers().flat_map(handler_hosts).map(String::from).collect();

    let uses = uses(containers.len());
    let reason = "probe or lifecycle host";
    let detail = format!("{} {uses} {}", named("container", &containers), named(reason, &hosts));
    violation(reason, detail)
}

/// The hosts that a container's probes and lifecycle hooks name.
fn handler_hosts(container: Container<'_>) -> impl Iterator<Item = &str> {
    let probes =
        [container.liveness_probe(), container.readiness_probe(), container.startup_probe()];
    let hooks = [container.lifecycle().post_start(), container.lifecycle().pre_stop()];

    let of_probes =
        probes.into_iter().flat_map(|it| [it.http_get().host(), it.tcp_socket().host()]);
    let of_hooks = hooks.into_iter().flat_map(|it| [it.http_get().host(), it.tcp_socket().host()]);
    of_probes.chain(of_hooks).filter(|host| !host.is_empty())
}

fn privileged(pod: Pod<'_>) -> Option<Violation> {
    let which =
        containers_where(pod, |container| container.security_context().privileged() == Some(true));
    let who = setters(false, &which)?;
    violation("privileged", format!("{who} must not set securityContext.privileged=true"))
}

fn proc_mount(pod: Pod<'_>) -> Option<Violation> {
    let mut kinds = Words::new();
    let which = containers_where(pod, |container| {
        let kind = container.security_context().proc_mount();
        let bad = !matches!(kind, ProcMountType::Default | ProcMountType::Other(""));
        if bad {
            kinds.insert(kind.to_string());
        }
        bad
    });
    let who = setters(false, &which)?;
    let detail = format!("{who} must not set securityContext.procMount to {}", quoted(kinds));
    violation("procMount", detail)
}

const SELINUX: [&str; 4] = ["", "container_t", "container_init_t", "container_kvm_t"];
const SELINUX_31: &[&str] = &["container_engine_t"];

fn selinux(pod: Pod<'_>, extra_types: &[&str]) -> Option<Violation> {
    let is_allowed_type = |kind: &str| SELINUX.contains(&kind) || extra_types.contains(&kind);
    let sets_user = |options: SELinuxOptions<'_>| !options.user().is_empty();
    let sets_role = |options: SELinuxOptions<'_>| !options.role().is_empty();
    let is_forbidden = |options: SELinuxOptions<'_>| {
        !is_allowed_type(options.type_()) || sets_user(options) || sets_role(options)
    };

    let of_pod = pod.spec().security_context().se_linux_options();
    let containers =
        containers_where(pod, |it| is_forbidden(it.security_context().se_linux_options()));
    let who = setters(is_forbidden(of_pod), &containers)?;

    let all_options = || {
        pod.spec()
            .all_containers()
            .map(|it| it.security_context().se_linux_options())
            .chain([of_pod])
    };
    let types = all_options().map(SELinuxOptions::type_);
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

/// Checks the legacy seccomp annotations, which preceded `seccompProfile`.
fn seccomp_annotations(pod: Pod<'_>) -> Option<Violation> {
    const POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
    const CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";

    let is_allowed = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let names = containers_where(pod, |_| true);
    let is_seccomp_key = |key: &str| {
        key == POD || key.strip_prefix(CONTAINER).is_some_and(|name| names.contains(&name))
    };

    let forbidden =
        annotations(pod).filter(|(key, value)| is_seccomp_key(key) && !is_allowed(value));
    let forbidden: Words = forbidden.map(|(key, value)| format!("{key}={value:?}")).collect();
    if forbidden.is_empty() {
        return None;
    }

    let noun = plural("annotation", forbidden.len());
    let list = Vec::from_iter(forbidden).join(", ");
    violation("seccompProfile", format!("forbidden {noun} {list}"))
}

fn is_confined(profile: SeccompProfile<'_>) -> bool {
    matches!(profile.type_(), SeccompProfileType::Localhost | SeccompProfileType::RuntimeDefault)
}

fn seccomp_baseline(pod: Pod<'_>) -> Option<Violation> {
    let mut kinds = Words::new();
    let mut unconfined = |profile: SeccompProfile<'_>| {
        let bad = profile.is_set() && !is_confined(profile);
        if bad {
            kinds.insert(profile.type_().to_string());
        }
        bad
    };
    let on_pod = unconfined(pod.spec().security_context().seccomp_profile());
    let containers =
        containers_where(pod, |it| unconfined(it.security_context().seccomp_profile()));
    let who = setters(on_pod, &containers)?;
    let kinds = quoted(kinds);
    let detail = format!("{who} must not set securityContext.seccompProfile.type to {kinds}");
    violation("seccompProfile", detail)
}

fn seccomp_restricted(pod: Pod<'_>) -> Option<Violation> {
    if let Some(explicit) = seccomp_baseline(pod) {
        return Some(explicit);
    }
    if pod.spec().security_context().seccomp_profile().is_set() {
        return None;
    }
    let unset = containers_where(pod, |it| !it.security_context().seccomp_profile().is_set());
    let who = setters(false, &unset)?;
    let what =
        "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    violation("seccompProfile", format!("pod or {who} {what}"))
}

fn sysctls(pod: Pod<'_>, allowed: usize) -> Option<Violation> {
    let names = pod.spec().security_context().sysctls().map(|sysctl| sysctl.name());
    let bad: Vec<&str> = names.filter(|name| !SAFE[..allowed].contains(name)).collect();
    if bad.is_empty() { None } else { violation("forbidden sysctls", bad.join(", ")) }
}

fn windows_host_process(pod: Pod<'_>) -> Option<Violation> {
    let on_pod = pod.spec().security_context().windows_options().host_process();
    let containers =
        containers_where(pod, |it| it.security_context().windows_options().host_process());
    let who = setters(on_pod, &containers)?;
    let what = "must not set securityContext.windowsOptions.hostProcess=true";
    violation("hostProcess", format!("{who} {what}"))
}

fn privilege_escalation(pod: Pod<'_>) -> Option<Violation> {
    let may = containers_where(pod, |container| {
        container.security_context().allow_privilege_escalation() != Some(false)
    });
    let who = setters(false, &may)?;
    let detail = format!("{who} must set securityContext.allowPrivilegeEscalation=false");
    violation("allowPrivilegeEscalation != false", detail)
}

fn restricted_volumes(pod: Pod<'_>) -> Option<Violation> {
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
    for volume in pod.spec().volumes() {
        let sources = volume.json().as_object().into_iter().flatten();
        let mut sources =
            sources.filter(|(key, value)| *key != "name" && !value.is_null()).map(|(key, _)| key);
        let source = sources.next().map_or("unknown", Str::as_str);
        if !ALLOWED.contains(&source) {
            names.push(volume.name());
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

fn run_as_non_root(pod: Pod<'_>) -> Option<Violation> {
    let reason = "runAsNonRoot != true";
    let of_pod = pod.spec().security_context().run_as_non_root();
    let asked = |container: Container<'_>| container.security_context().run_as_non_root();
    let refusing = containers_where(pod, |container| asked(container) == Some(false));
    if let Some(who) = setters(of_pod == Some(false), &refusing) {
        return violation(reason, format!("{who} must not set securityContext.runAsNonRoot=false"));
    }
    if of_pod == Some(true) {
        return None;
    }
    let who = setters(false, &containers_where(pod, |container| asked(container).is_none()))?;
    violation(reason, format!("pod or {who} must set securityContext.runAsNonRoot=true"))
}

fn run_as_user(pod: Pod<'_>) -> Option<Violation> {
    let on_pod = pod.spec().security_context().run_as_user() == Some(0);
    let containers = containers_where(pod, |it| it.security_context().run_as_user() == Some(0));
    let who = setters(on_pod, &containers)?;
    violation("runAsUser=0", format!("{who} must not set runAsUser=0"))
}
