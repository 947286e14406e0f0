//! Validation of containers: names, images, ports, variables, mounts, resources, probes, hooks.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::formats;
use crate::part::Part;
use crate::security::{self, Users};
use crate::volume::{Volumes, validate_resource_ref};

const MORE_THAN_ONE: &str = "may not have more than one field specified at a time";
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const ONLY_ALWAYS: &str = "may not be set for init containers without restartPolicy=Always";

/// Validates the fields of any container. `volumes` are the Pod's valid volumes.
pub(crate) fn validate_common(
    part: &Part<'_>,
    volumes: &Volumes<'_>,
    users: Users,
    out: &mut Vec<Cause>,
) {
    part.get("name").require_valid(names::dns1123_label, out);
    part.get("image").require(out);
    part.get("terminationMessagePolicy").one_of(&["File", "FallbackToLogsOnError"], out);
    validate_ports(&part.get("ports"), out);
    part.get("env").items().for_each(|variable| validate_env(&variable, out));
    validate_env_from(&part.get("envFrom"), out);
    validate_mounts(part, volumes, out);
    validate_devices(part, volumes, out);
    part.get("imagePullPolicy").one_of(&["Always", "IfNotPresent", "Never"], out);
    validate_resources(&part.get("resources"), out);
    security::validate_container(&part.get("securityContext"), users, out);
}

/// Validates the hooks and probes of a long-running container.
pub(crate) fn validate_lifecycle_and_probes(part: &Part<'_>, out: &mut Vec<Cause>) {
    let hooks = part.get("lifecycle");
    for hook in ["postStart", "preStop"].map(|name| hooks.get(name)) {
        if hook.is_set() {
            validate_handler(&hook, out);
        }
    }

    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let probe = part.get(name);
        if !probe.is_set() {
            continue;
        }
        validate_probe(&probe, out);

        let grace = probe.get("terminationGracePeriodSeconds");
        if name == "readinessProbe" && grace.is_set() {
            grace.invalid("must not be set for readinessProbes", out);
        }
        let successes = probe.get("successThreshold");
        if name != "readinessProbe" && successes.int() != Some(1) {
            successes.invalid("must be 1", out);
        }
    }
}

/// Validates a container's restart policy, and the rules that require one.
pub(crate) fn validate_restart_policy(part: &Part<'_>, out: &mut Vec<Cause>) {
    let policy = part.get("restartPolicy");
    let rules = part.get("restartPolicyRules");
    let count = rules.items().count();
    if policy.is_set() {
        policy.one_of(&["Always", "Never", "OnFailure"], out);
    } else if count > 0 {
        policy.required("must specify restartPolicy when restart rules are used", out);
    }
    if count > MAX_RULES {
        rules.too_many(count, MAX_RULES, out);
    }

    for rule in rules.items() {
        rule.get("action").one_of(&["Restart", "RestartAllContainers"], out);
        let codes = rule.get("exitCodes");
        if !codes.is_set() {
            codes.required("must be specified", out);
            continue;
        }

        codes.get("operator").one_of(&["In", "NotIn"], out);
        let code_count = codes.get("values").items().count();
        if code_count > MAX_EXIT_CODES {
            codes.get("values").too_many(code_count, MAX_EXIT_CODES, out);
        }
    }
}

/// Forbids hooks and probes on an init container that is not a sidecar.
pub(crate) fn forbid_hooks_and_probes(part: &Part<'_>, out: &mut Vec<Cause>) {
    let fields = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];
    let set = fields.map(|name| part.get(name)).into_iter().filter(Part::is_set);
    set.for_each(|field| field.forbidden(ONLY_ALWAYS, out));
}

/// Forbids the fields that an ephemeral container may not have.
pub(crate) fn validate_ephemeral(part: &Part<'_>, out: &mut Vec<Cause>) {
    const WHY: &str = "cannot be set for an Ephemeral Container";
    let fields = [
        "ports",
        "resources",
        "resizePolicy",
        "restartPolicy",
        "restartPolicyRules",
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle",
    ];

    let mut refuse = |field: Part<'_>| {
        // These are pointers in Go, so even an empty value counts as set.
        let is_pointer = ["lifecycle", "restartPolicy"].iter().any(|n| field.path().ends_with(n));
        if !field.is_empty() || is_pointer && field.is_set() {
            field.forbidden(WHY, out);
        }
    };

    fields.into_iter().for_each(|name| refuse(part.get(name)));
    for mount in part.get("volumeMounts").items() {
        ["subPath", "subPathExpr"].into_iter().for_each(|name| refuse(mount.get(name)));
    }
}

/// Validates the resize policy. With `restartPolicy: Never`, a resize may not restart the
/// container.
pub(crate) fn validate_resize_policy(part: &Part<'_>, restart_policy: &str, out: &mut Vec<Cause>) {
    let list = part.get("resizePolicy");
    let mut seen = BTreeSet::new();
    for policy in list.items() {
        let names = ["resourceName", "restartPolicy"];
        // Upstream names the list, not the entry, here.
        let [resource, restart] = names.map(|name| policy.get(name).shown_at(list.path()));
        if !seen.insert(resource.text()) {
            policy.duplicate(resource.value, out);
        }

        resource.one_of(&["cpu", "memory"], out);
        restart.one_of(&["NotRequired", "RestartContainer"], out);
        if restart_policy == "Never" && restart.text() != "NotRequired" {
            restart.invalid("must be 'NotRequired' when pod `restartPolicy` is 'Never'", out);
        }
    }
}

fn validate_ports(list: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for port in list.items() {
        let name = port.get("name");
        let has_valid_name = !name.is_empty() && formats::validate_port_name(&name, out);
        if has_valid_name && !seen.insert(name.text()) {
            name.duplicate(name.value, out);
        }

        match port.get("containerPort").int() {
            None | Some(0) => port.get("containerPort").required("", out),
            Some(_) => port.get("containerPort").within(1, 65_535, out),
        }
        if port.get("hostPort").int().is_some_and(|number| number != 0) {
            port.get("hostPort").within(1, 65_535, out);
        }
        port.get("protocol").one_of(&["SCTP", "TCP", "UDP"], out);
    }
}

/// Rejects duplicate host ports among these containers.
pub(crate) fn validate_host_ports<'v>(
    containers: impl Iterator<Item = Part<'v>>,
    out: &mut Vec<Cause>,
) {
    let mut taken = BTreeSet::new();
    for port in containers.flat_map(|c| c.get("ports").items().collect::<Vec<_>>()) {
        let number = port.get("hostPort").int().unwrap_or_default();
        let protocol = port.get("protocol").text();
        let ip = port.get("hostIP").text();
        let key = format!("{protocol}/{ip}/{number}");
        if number != 0 && !taken.insert(key.clone()) {
            port.get("hostPort").duplicate(&key.into(), out);
        }
    }
}

fn validate_env(variable: &Part<'_>, out: &mut Vec<Cause>) {
    variable.get("name").require_valid(formats::variable, out);
    let from = variable.get("valueFrom");
    if !from.is_set() {
        return;
    }

    let names = ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"];
    let sources: Vec<Part<'_>> =
        names.map(|n| from.get(n)).into_iter().filter(Part::is_set).collect();
    validate_field_ref(&from.get("fieldRef"), &FIELDS, out);
    if from.get("resourceFieldRef").is_set() {
        validate_resource_ref(&from.get("resourceFieldRef"), out);
    }
    for name in ["configMapKeyRef", "secretKeyRef"] {
        validate_key_ref(&from.get(name), out);
    }

    let file = from.get("fileKeyRef");
    if file.is_set() {
        file.get("key").require_valid(formats::variable, out);
        file.get("volumeName").require_valid(names::dns1123_label, out);
        file.get("path").require(out);
        formats::validate_no_backsteps(&file.get("path"), out);
    }

    let mut report = |detail: &str| from.invalid_as(&"".into(), detail, out);
    match sources.len() {
        0 => report(
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`",
        ),
        _ if !variable.get("value").is_empty() => {
            report("may not be specified when `value` is not empty");
        }
        1 => {}
        _ => report(MORE_THAN_ONE),
    }
}

const FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// Valid Pod fields that cannot be used in environment variables.
const KNOWN: [&str; 4] = ["metadata.labels", "metadata.annotations", "spec.host", "status.phase"];

/// Validates a `fieldRef`: one of `allowed`, or a label or annotation.
pub(crate) fn validate_field_ref(part: &Part<'_>, allowed: &[&str], out: &mut Vec<Cause>) {
    let path = part.get("fieldPath");
    if !part.is_set() || !part.get("apiVersion").require(out) || !path.require(out) {
        return;
    }

    let version = part.get("apiVersion").text();
    if version != "v1" {
        let detail = format!("error converting fieldPath: unsupported pod version: {version}");
        return path.invalid(&detail, out);
    }

    let subscript = path.text().strip_suffix("']").and_then(|text| text.split_once("['"));
    let verdict = match (subscript, path.text()) {
        (Some(("metadata.labels", key)), _) => names::qualified_name(key),
        (Some(("metadata.annotations", key)), _) => {
            names::qualified_name(&key.to_ascii_lowercase())
        }
        // The old name of `spec.nodeName`.
        (_, "spec.host") if allowed.contains(&"spec.nodeName") => Ok(()),
        (_, field) if allowed.contains(&field) => Ok(()),
        (_, field) if FIELDS.contains(&field) || KNOWN.contains(&field) => {
            return path.not_supported(allowed, out);
        }
        (_, unknown) => {
            let detail =
                format!("error converting fieldPath: field label not supported: {unknown}");
            return path.invalid(&detail, out);
        }
    };

    if let (Err(detail), Some((_, key))) = (verdict, subscript) {
        part.invalid_as(&key.into(), &detail, out);
    }
}

fn validate_key_ref(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.is_set() {
        part.get("name").validate_with(names::dns1123_subdomain, out);
        part.get("key").require_valid(names::config_key, out);
    }
}

fn validate_env_from(list: &Part<'_>, out: &mut Vec<Cause>) {
    for source in list.items() {
        source.get("prefix").validate_unless_empty(formats::variable, out);
        let refs = ["configMapRef", "secretRef"].map(|name| source.get(name));
        let set: Vec<&Part<'_>> = refs.iter().filter(|part| part.is_set()).collect();
        set.iter().for_each(|part| part.get("name").require_valid(names::dns1123_subdomain, out));

        match set.len() {
            0 => list.invalid_as(
                &"".into(),
                "must specify one of: `configMapRef` or `secretRef`",
                out,
            ),
            1 => {}
            _ => list.invalid_as(&"".into(), MORE_THAN_ONE, out),
        }
    }
}

fn validate_mounts(container: &Part<'_>, volumes: &Volumes<'_>, out: &mut Vec<Cause>) {
    let list = container.get("volumeMounts");
    let [device_names, device_paths] =
        texts(&container.get("volumeDevices"), ["name", "devicePath"]);

    let mut seen_paths = BTreeSet::new();
    for mount in list.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        name.require(out);
        if !volumes.contains_key(name.text()) {
            name.not_found(out);
        }

        path.require(out);
        if !seen_paths.insert(path.text()) {
            path.invalid("must be unique", out);
        }

        if device_names.contains(name.text()) {
            name.invalid("must not already exist in volumeDevices", out);
        }
        if device_paths.contains(path.text()) {
            path.invalid("must not already exist as a path in volumeDevices", out);
        }

        // Upstream names the list, not the mount, here.
        let sub_path = mount.get("subPath");
        let expression = mount.get("subPathExpr");
        validate_sub_path(&sub_path, &list, "subPath", out);
        if !expression.is_empty() && !sub_path.is_empty() {
            expression.invalid("subPathExpr and subPath are mutually exclusive", out);
        }
        validate_sub_path(&expression, &list, "subPathExpr", out);

        validate_propagation(container, &mount, out);
        validate_recursive_read_only(container, &mount, out);
    }
}

fn validate_sub_path(field: &Part<'_>, list: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    let first_new = out.len();
    formats::validate_local_path(field, out);
    for cause in &mut out[first_new..] {
        cause.field = list.get(name).path();
    }
}

/// The values of two fields across a list's items.
fn texts<'v>(list: &Part<'v>, fields: [&str; 2]) -> [BTreeSet<&'v str>; 2] {
    fields.map(|field| list.items().map(|item| item.get(field).text()).collect())
}

fn validate_devices(container: &Part<'_>, volumes: &Volumes<'_>, out: &mut Vec<Cause>) {
    let mut names = BTreeSet::new();
    let mut paths = BTreeSet::new();
    let [mount_names, mount_paths] = texts(&container.get("volumeMounts"), ["name", "mountPath"]);

    for device in container.get("volumeDevices").items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        name.require(out);
        if names.contains(name.text()) {
            name.invalid("must be unique", out);
        }

        match volumes.get(name.text()) {
            None => name.not_found(out),
            Some(volume) if is_claim(volume) => {}
            Some(_) => {
                let detail = "can only use volume source type of PersistentVolumeClaim or \
                              Ephemeral for block mode";
                name.invalid(detail, out);
            }
        }

        path.require(out);
        if paths.contains(path.text()) {
            path.invalid("must be unique", out);
        }
        if path.text().split('/').any(|step| step == "..") {
            path.invalid("can not contain backsteps ('..')", out);
        } else {
            paths.insert(path.text());
        }

        if mount_names.contains(name.text()) {
            name.invalid("must not already exist in volumeMounts", out);
        }
        if mount_paths.contains(path.text()) {
            path.invalid("must not already exist as a path in volumeMounts", out);
        }
        if !name.is_empty() {
            names.insert(name.text());
        }
    }
}

fn is_claim(volume: &Value) -> bool {
    volume["persistentVolumeClaim"].is_object() || volume["ephemeral"].is_object()
}

fn validate_propagation(container: &Part<'_>, mount: &Part<'_>, out: &mut Vec<Cause>) {
    let part = of_list(container, mount, "mountPropagation");
    if !part.is_set() {
        return;
    }
    part.one_of(&["Bidirectional", "HostToContainer", "None"], out);
    let privileged = container.get("securityContext").get("privileged").value == true;
    if part.text() == "Bidirectional" && !privileged {
        let why = "Bidirectional mount propagation is available only to privileged containers";
        part.forbidden(why, out);
    }
}

/// A mount's field under upstream's path, which has no index here.
fn of_list<'v>(container: &Part<'_>, mount: &Part<'v>, field: &str) -> Part<'v> {
    mount.get(field).shown_at(format!("{}.{field}", container.get("volumeMounts").path()))
}

fn validate_recursive_read_only(container: &Part<'_>, mount: &Part<'_>, out: &mut Vec<Cause>) {
    let part = of_list(container, mount, "recursiveReadOnly");
    if !part.is_set() {
        return;
    }

    part.one_of(&["Disabled", "Enabled", "IfPossible"], out);
    if !["Enabled", "IfPossible"].contains(&part.text()) {
        return;
    }

    if mount.get("readOnly").value != true {
        part.forbidden("may only be specified when readOnly is true", out);
    }
    if !["", "None"].contains(&mount.get("mountPropagation").text()) {
        let detail = "may only be specified when mountPropagation is None or not specified";
        part.forbidden(detail, out);
    }
}

/// Requests and limits of a container.
pub(crate) fn validate_resources(part: &Part<'_>, out: &mut Vec<Cause>) {
    validate_requirements(part, formats::validate_resource_name, out);
}

/// Validates a resource name.
type NameRule = fn(&Part<'_>, &str, &mut Vec<Cause>);

/// Validates requests and limits.
pub(crate) fn validate_requirements(
    part: &Part<'_>,
    validate_name: NameRule,
    out: &mut Vec<Cause>,
) {
    let limits = part.get("limits");
    let requests = part.get("requests");
    let quantity_of = |part: &Part<'_>| part.text().parse::<Quantity>().unwrap_or_default();

    for (name, amount) in limits.entries() {
        validate_name(&amount, name, out);
        validate_quantity(&amount, name, &quantity_of(&amount), out);
        validate_whole_pages(&amount, name, out);
    }

    for (name, amount) in requests.entries() {
        let requested = quantity_of(&amount);
        validate_name(&amount, name, out);
        validate_quantity(&amount, name, &requested, out);

        let limit = limits.key(name);
        let allows_overcommit = formats::is_overcommitted(name);
        if !limit.is_set() {
            if !allows_overcommit {
                limits.required("Limit must be set for non overcommitable resources", out);
            }
        } else if requested != quantity_of(&limit) && !allows_overcommit {
            let detail = format!("must be equal to {name} limit of {}", limit.text());
            requests.invalid_as(amount.value, &detail, out);
        } else if requested > quantity_of(&limit) {
            let detail = format!("must be less than or equal to {name} limit of {}", limit.text());
            requests.invalid_as(amount.value, &detail, out);
        }
        validate_whole_pages(&amount, name, out);
    }

    validate_beside_huge_pages(part, out);
}

/// The amount must be a multiple of the page size.
fn validate_whole_pages(amount: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    let Some(size) = name.strip_prefix("hugepages-") else { return };
    let size = size.parse::<Quantity>().ok().filter(|size| size.milli_value() % 1000 == 0);
    let size = size.map(|size| size.value()).filter(|size| *size > 0);
    let asked = amount.text().parse::<Quantity>().unwrap_or_default().value();
    if size.is_none_or(|size| asked % size != 0) {
        let why = format!("{} is not positive integer multiple of {name}", amount.text());
        amount.invalid(&why, out);
    }
}

/// Huge pages require a CPU or memory amount too.
fn validate_beside_huge_pages(part: &Part<'_>, out: &mut Vec<Cause>) {
    let lists = ["limits", "requests"].map(|list| part.get(list));
    let has = |wanted: fn(&str) -> bool| {
        lists.iter().flat_map(Part::entries).any(|(name, _)| wanted(name))
    };
    let has_huge = has(|name| name.starts_with("hugepages-"));
    if has_huge && !has(|name| ["cpu", "memory"].contains(&name)) {
        part.forbidden("HugePages require cpu or memory", out);
    }
}

fn validate_quantity(part: &Part<'_>, name: &str, value: &Quantity, out: &mut Vec<Cause>) {
    if value.signum() < 0 {
        part.invalid("must be greater than or equal to 0", out);
    }
    if formats::is_extended(name) && value.milli_value() % 1000 != 0 {
        part.invalid("must be an integer", out);
    }
}

fn validate_probe(part: &Part<'_>, out: &mut Vec<Cause>) {
    validate_handler(part, out);
    for name in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        part.get(name).nonnegative(out);
    }

    let grace = part.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds <= 0) {
        grace.invalid("must be greater than 0", out);
    }
}

/// A probe or hook must have exactly one action.
fn validate_handler(part: &Part<'_>, out: &mut Vec<Cause>) {
    let kinds =
        ["exec", "httpGet", "tcpSocket", "grpc", "sleep"].map(|name| (name, part.get(name)));
    let mut actions = kinds.into_iter().filter(|(_, action)| action.is_set());

    match actions.next() {
        None => part.required("must specify a handler type", out),
        Some(("exec", action)) if action.get("command").is_empty() => {
            action.get("command").required("", out);
        }
        Some(("httpGet", action)) => validate_http_get(&action, out),
        Some(("tcpSocket" | "grpc", action)) => formats::validate_port(&action.get("port"), out),
        Some(_) => {}
    }

    actions
        .for_each(|(_, action)| action.forbidden("may not specify more than 1 handler type", out));
}

fn validate_http_get(action: &Part<'_>, out: &mut Vec<Cause>) {
    action.get("path").require(out);
    formats::validate_port(&action.get("port"), out);
    if !matches!(action.get("scheme").text(), "HTTP" | "HTTPS") {
        action.get("scheme").not_supported(&["HTTP", "HTTPS"], out);
    }

    for header in action.get("httpHeaders").items() {
        let name = header.get("name");
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
        if name.is_empty() || !name.text().chars().all(is_allowed) {
            action.get("httpHeaders").invalid_as(
                name.value,
                "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. \
                 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')",
                out,
            );
        }
    }
}
