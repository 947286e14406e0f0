//! Validation of the fields of a PodSpec that depend on its operating system. knarr runs no Windows
//! containers, but a Windows node with upstream's kubelet may join.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};

use crate::part::Part;
use crate::pod_spec::all_containers;

/// Linux-only fields of a PodSpec, of its security context, and of a container's.
const LINUX_SPEC: [&str; 4] = ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"];
const LINUX_POD: &str = "appArmorProfile seLinuxOptions seccompProfile fsGroup \
fsGroupChangePolicy sysctls runAsUser runAsGroup supplementalGroups supplementalGroupsPolicy \
seLinuxChangePolicy";
const LINUX_CONTAINER: &str = "appArmorProfile seLinuxOptions seccompProfile capabilities \
readOnlyRootFilesystem privileged allowPrivilegeEscalation procMount runAsUser runAsGroup";
const MAX_CREDENTIAL_SPEC: usize = 64 * 1024;
const MAX_DOMAIN: usize = 255;
const MAX_NETBIOS_NAME: usize = 15;
const MAX_USER: usize = 104;

pub(crate) fn validate(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let pod_context = spec.get("securityContext");
    let contexts: Vec<Part<'_>> = all_containers(spec).map(|c| c.get("securityContext")).collect();

    let options =
        contexts.iter().chain([&pod_context]).map(|context| context.get("windowsOptions"));
    let options: Vec<Part<'_>> = options.filter(Part::is_set).collect();
    options.iter().for_each(|options| validate_windows_options(options, out));
    if !options.is_empty() {
        validate_host_processes(spec, &contexts, out);
    }

    match spec.get("os").get("name").text() {
        "linux" => {
            let detail = "windows options cannot be set for a linux pod";
            options.iter().for_each(|options| options.forbidden(detail, out));
        }
        "windows" => {
            let of_containers = contexts
                .iter()
                .flat_map(|context| LINUX_CONTAINER.split(' ').map(|name| context.get(name)));
            let fields = LINUX_POD.split(' ').map(|name| pod_context.get(name));
            let fields = fields.chain(LINUX_SPEC.map(|name| spec.get(name))).chain(of_containers);
            for field in fields.filter(Part::is_set) {
                field.forbidden("cannot be set for a windows pod", out);
            }
        }
        _ => {}
    }
}

fn validate_windows_options(options: &Part<'_>, out: &mut Vec<Cause>) {
    options.get("gmsaCredentialSpecName").validate_if_set(names::dns1123_subdomain, out);

    let credential = options.get("gmsaCredentialSpec");
    if credential.is_set() && credential.is_empty() {
        credential.invalid("gmsaCredentialSpec cannot be an empty string", out);
    } else if credential.text().len() > MAX_CREDENTIAL_SPEC {
        credential.invalid("gmsaCredentialSpec size must be under 64 KiB", out);
    }

    let name = options.get("runAsUserName");
    if name.is_set() {
        for problem in user_name_problems(name.text()) {
            name.invalid(&format!("runAsUserName{problem}"), out);
        }
    }
}

/// The problems of a Windows user name, `USER` or `DOMAIN\USER`. Each message follows the field's
/// name.
fn user_name_problems(name: &str) -> Vec<&'static str> {
    let (domain, user) = name.split_once('\\').map_or((None, name), |(a, b)| (Some(a), b));
    let name_rules = [
        (name.is_empty(), " cannot be an empty string"),
        (name.contains(|c: char| c.is_ascii_control()), " cannot contain control characters"),
        (user.contains('\\'), " cannot contain more than one backslash"),
    ];
    if let Some((_, problem)) = name_rules.into_iter().find(|(applies, _)| *applies) {
        return [problem].into();
    }

    let part_rules = [
        (
            domain.is_some_and(|domain| domain.len() > MAX_DOMAIN),
            "'s Domain length must be under 256 characters",
        ),
        (!domain.is_none_or(is_domain), "'s Domain doesn't match the NetBios nor the DNS format"),
        (user.is_empty(), "'s User cannot be empty"),
        (user.len() > MAX_USER, "'s User length must not be longer than 104 characters"),
        (
            !user.is_empty() && user.trim_matches(['.', ' ']).is_empty(),
            "'s User cannot contain only periods or spaces",
        ),
        (
            user.contains(|c| r#""/\:;|=,+*?<>@[]"#.contains(c)),
            r#"'s User cannot contain the following characters: "/\:;|=,+*?<>@[]"#,
        ),
    ];
    part_rules.into_iter().filter_map(|(applies, problem)| applies.then_some(problem)).collect()
}

fn is_domain(domain: &str) -> bool {
    let is_netbios = (1..=MAX_NETBIOS_NAME).contains(&domain.chars().count())
        && !domain.starts_with('.')
        && !domain.contains(|c| r#"\/:*?"<>|"#.contains(c));
    let is_label = |label: &str| names::dns1123_label(&label.to_ascii_lowercase()).is_ok();
    is_netbios || domain.split('.').all(is_label)
}

/// Either all containers are HostProcess containers, on the host's network, or none.
fn validate_host_processes(spec: &Part<'_>, contexts: &[Part<'_>], out: &mut Vec<Cause>) {
    let pod_flag = spec.value["securityContext"]["windowsOptions"]["hostProcess"].as_bool();
    let mut host_process_count = 0;
    for flag in contexts.iter().map(|context| context.get("windowsOptions").get("hostProcess")) {
        let container_flag = flag.value.as_bool();
        if let (Some(pod_flag), Some(container_flag)) = (pod_flag, container_flag)
            && container_flag != pod_flag
        {
            let detail = "pod hostProcess value must be identical if both are specified, was";
            flag.invalid(&format!("{detail} {pod_flag}"), out);
        }
        host_process_count += usize::from(container_flag.or(pod_flag) == Some(true));
    }

    if host_process_count > 0 && host_process_count < contexts.len() {
        let detail = "If pod contains any hostProcess containers then all containers must be \
                      HostProcess containers";
        spec.invalid_as(&"".into(), detail, out);
    }
    if host_process_count > 0 && spec.value["hostNetwork"] != true {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.get("hostNetwork").invalid_as(&false.into(), detail, out);
    }
}
