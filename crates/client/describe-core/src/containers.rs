//! The containers of a Pod or a Pod template.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::{elements, text};
use knarr_gostd_core::percent;
use knarr_json_core::Value;
use knarr_printers_core::Change;

use crate::fields::{self, host_port, is_set, or, plain, quantity, sorted, string, strings};
use crate::page::Page;

const PROBES: [(&str, &str); 3] =
    [("Liveness", "livenessProbe"), ("Readiness", "readinessProbe"), ("Startup", "startupProbe")];

const PROBE_TIMING: &str =
    "delay={initialDelaySeconds|0}s timeout={timeoutSeconds|0}s period={periodSeconds|0}s";

/// Whether a spec is a Pod's own or a template's, which is indented.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    Pod,
    Template,
}

impl Owner {
    /// The indentation of a section's title.
    pub(crate) fn indent(self) -> &'static str {
        if self == Self::Pod { "" } else { "  " }
    }

    /// The line with the name of a container or a volume.
    pub(crate) fn name_line(self) -> &'static str {
        if self == Self::Pod { "  {name}:" } else { "   {name}:" }
    }
}

/// Title, field of the spec and field of the status.
const GROUPS: [(&str, &str, &str); 3] = [
    ("Init Containers", "initContainers", "initContainerStatuses"),
    ("Containers", "containers", "containerStatuses"),
    ("Ephemeral Containers", "ephemeralContainers", "ephemeralContainerStatuses"),
];

pub(crate) fn write(page: &mut Page<'_>, pod: &Value, owner: Owner) {
    for (title, field, status_field) in GROUPS {
        let containers = &pod["spec"][field];
        if is_set(containers) {
            page.line(format!("{}{title}:", owner.indent()));
        } else if field == "containers" {
            page.line(format!("{}{title}: <none>", owner.indent()));
        }

        for container in elements(containers) {
            let mut statuses = elements(&pod["status"][status_field]);
            let status = statuses.rfind(|status| status["name"] == container["name"]);

            page.lines(container, &[owner.name_line()]);
            write_overview(page, container, status.unwrap_or(&Value::Null));
            write_environment(page, container, (owner == Owner::Pod).then_some(pod));
            write_mounts(page, container);
        }
    }
}

fn write_overview(page: &mut Page<'_>, container: &Value, status: &Value) {
    page.section(status, &["    Container ID:\t{containerID}"]);
    page.lines(container, &["    Image:\t{image}"]);
    page.section(status, &["    Image ID:\t{imageID}"]);
    ports(page, container, "Port", "{containerPort|0}/{protocol}");
    ports(page, container, "Host Port", "{hostPort|0}/{protocol}");
    page.section(
        &container["securityContext"]["seccompProfile"],
        &["    SeccompProfile:\t{type}", "?      LocalhostProfile:\t{localhostProfile}"],
    );

    for (title, field) in [("    Command:", "command"), ("    Args:", "args")] {
        if is_set(&container[field]) {
            page.line(title);
        }
        for line in strings(&container[field]).into_iter().flat_map(|word| word.split('\n')) {
            page.line(format!("      {line}"));
        }
    }

    if !status.is_null() {
        write_state(page, "State", &status["state"]);
        if status["lastState"]["terminated"].is_object() {
            write_state(page, "Last State", &status["lastState"]);
        }
        page.lines(status, &["    Ready:\t{ready:title}", "    Restart Count:\t{restartCount|0}"]);
    }

    resources(page, "    ", &container["resources"]);
    for (title, field) in PROBES {
        let probe = &container[field];
        if probe.is_object() {
            let action = probe_action(page, probe);
            let timing = page.fill(probe, PROBE_TIMING);
            let thresholds = probe_thresholds(page, probe);
            page.line(format!("    {title}:\t{action} {timing} {thresholds}"));
        }
    }
}

fn probe_thresholds(page: &Page<'_>, probe: &Value) -> String {
    let template = if page.has(Change::ProbeThresholdNames) {
        "successThreshold={successThreshold|0} failureThreshold={failureThreshold|0}"
    } else {
        "#success={successThreshold|0} #failure={failureThreshold|0}"
    };
    page.fill(probe, template)
}

pub(crate) fn resources(page: &mut Page<'_>, indent: &str, resources: &Value) {
    page.amounts(indent, "Limits", &resources["limits"]);
    page.amounts(indent, "Requests", &resources["requests"]);
}

fn ports(page: &mut Page<'_>, container: &Value, title: &str, template: &str) {
    let ports = elements(&container["ports"]).map(|port| match string(&port["name"]) {
        "" => page.fill(port, template),
        name => format!("{} ({name})", page.fill(port, template)),
    });
    let ports: Vec<String> = ports.collect();
    let plural = if ports.len() > 1 { "s" } else { "" };
    page.line(format!("    {title}{plural}:\t{}", or(&ports.join(", "), "<none>")));
}

fn write_state(page: &mut Page<'_>, title: &str, state: &Value) {
    let terminated = &state["terminated"];
    if state["running"].is_object() {
        page.line(format!("    {title}:\tRunning"));
        page.lines(state, &["      Started:\t{running.startedAt:date}"]);
    } else if state["waiting"].is_object() || terminated.is_null() {
        page.line(format!("    {title}:\tWaiting"));
        page.lines(state, &["?      Reason:\t{waiting.reason}"]);
    } else {
        page.line(format!("    {title}:\tTerminated"));
        page.lines(
            terminated,
            &[
                "?      Reason:\t{reason}",
                "?      Message:\t{message}",
                "      Exit Code:\t{exitCode|0}",
                "?      Signal:\t{signal}",
                "      Started:\t{startedAt:date}",
                "      Finished:\t{finishedAt:date}",
            ],
        );
    }
}

fn probe_action(page: &Page<'_>, probe: &Value) -> String {
    let template = if probe["exec"].is_object() {
        "exec {exec.command:list}"
    } else if probe["httpGet"].is_object() {
        return format!("http-get {}", url(&probe["httpGet"]));
    } else if probe["tcpSocket"].is_object() {
        "tcp-socket {tcpSocket.host}:{tcpSocket.port|0}"
    } else if probe["grpc"].is_object() {
        "grpc <pod>:{grpc.port|0} {grpc.service}"
    } else {
        "unknown"
    };
    page.fill(probe, template)
}

fn url(get: &Value) -> String {
    let scheme = text(get, "/scheme").to_lowercase();
    let colon = if scheme.is_empty() { "" } else { ":" };
    let authority = host_port(text(get, "/host"), &plain(&get["port"]));
    let path = percent::encode(text(get, "/path"), "$&+,/:;=@");
    let slash = if path.is_empty() || path.starts_with('/') { "" } else { "/" };
    format!("{scheme}{colon}//{authority}{slash}{path}")
}

/// `pod` is absent for a template, whose fields have no values yet.
fn write_environment(page: &mut Page<'_>, container: &Value, pod: Option<&Value>) {
    if is_set(&container["envFrom"]) {
        page.line("    Environment Variables from:");
    }
    for source in elements(&container["envFrom"]) {
        let (kind, reference) = match &source["configMapRef"] {
            Value::Null => ("Secret", &source["secretRef"]),
            reference => ("ConfigMap", reference),
        };
        let prefix = match string(&source["prefix"]) {
            "" => String::new(),
            prefix => format!(" with prefix '{prefix}'"),
        };
        let name = string(&reference["name"]);
        let optional = reference["optional"] == true;

        page.mention(kind, name);
        page.line(format!("      {name}\t{kind}{prefix}\tOptional: {optional}"));
    }

    let none = if is_set(&container["env"]) { "" } else { "\t<none>" };
    page.line(format!("    Environment:{none}"));
    for variable in elements(&container["env"]) {
        if let Some(value) = variable_value(page, variable, container, pod) {
            page.line(format!("      {}:\t{value}", string(&variable["name"])));
        }
    }
}

/// `None` for a source that upstream does not show.
fn variable_value(
    page: &Page<'_>,
    variable: &Value,
    container: &Value,
    pod: Option<&Value>,
) -> Option<String> {
    let value_from = &variable["valueFrom"];
    if value_from.is_null() {
        return Some(string(&variable["value"]).replace('\n', "\n      \t"));
    }

    let (source, reference) = fields::members(value_from).find(|member| member.1.is_object())?;
    let describe_key_ref = |kind: &str, location: &str| {
        page.mention(kind, text(reference, "/name"));
        let key = page.fill(reference, "<set to the key '{key}'");
        format!(
            "{key} {location} {}",
            page.fill(reference, "'{name}'>\tOptional: {optional|false}")
        )
    };

    match source.as_str() {
        "fieldRef" => {
            // Upstream resolves only the Pod's name and namespace.
            let value = match text(reference, "/fieldPath") {
                "metadata.name" => pod.map(fields::name),
                "metadata.namespace" => pod.map(fields::namespace),
                _ => None,
            };
            let field = page.fill(reference, "{apiVersion}:{fieldPath}");
            Some(format!("{} ({field})", value.unwrap_or_default()))
        }
        "resourceFieldRef" => {
            let value = resource_value(reference, container).unwrap_or_default();
            Some(format!("{value} ({})", text(reference, "/resource")))
        }
        "secretKeyRef" => Some(describe_key_ref("Secret", "in secret")),
        "configMapKeyRef" => Some(describe_key_ref("ConfigMap", "of config map")),
        _ => None,
    }
}

fn resource_value(reference: &Value, container: &Value) -> Option<String> {
    let (list, name) = text(reference, "/resource").split_once('.')?;
    let amount = quantity(&container["resources"][list][name]);
    let divisor = Some(quantity(&reference["divisor"])).filter(|divisor| !divisor.is_zero());
    let (amount, divisor) = match name {
        "cpu" => (amount.milli_value(), divisor.map_or(1000, |divisor| divisor.milli_value())),
        _ => (amount.value(), divisor.map_or(1, |divisor| divisor.value())),
    };
    if amount == 0 && list == "limits" && matches!(name, "cpu" | "memory") {
        return Some("node allocatable".to_owned());
    }
    Some(amount.unsigned_abs().div_ceil(divisor.unsigned_abs().max(1)).to_string())
}

fn write_mounts(page: &mut Page<'_>, container: &Value) {
    let mounts = &container["volumeMounts"];
    let devices = &container["volumeDevices"];
    let none = if is_set(mounts) { "" } else { "\t<none>" };
    page.line(format!("    Mounts:{none}"));

    for mount in sorted(mounts, |mount| string(&mount["mountPath"])) {
        let place = page.fill(mount, "      {mountPath} from {name}");
        let mode = if mount["readOnly"] == true { "ro" } else { "rw" };
        let path = if is_set(&mount["subPath"]) { ",path={subPath:quoted}" } else { "" };
        let path = page.fill(mount, path);
        page.line(format!("{place} ({mode}{path})"));
    }

    if is_set(devices) {
        // As upstream, this prints `<none>` if there are no mounts, even though devices follow.
        page.line(format!("    Devices:{none}"));
    }
    for device in sorted(devices, |device| string(&device["devicePath"])) {
        page.lines(device, &["      {devicePath} from {name}"]);
    }
}
