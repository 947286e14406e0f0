//! Computed table cells.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_apiserver_context_core::object::{strings, text};
use knarr_json_core::Value;

use crate::{field, human_duration, items, joined, names, number, pairs, since};

/// The cell of a column whose function does not exist; a test checks for it.
pub(crate) const UNKNOWN_FUNCTION: &str = "<no such function>";

/// Computes a cell with the named function.
pub(crate) fn cell(function: &str, object: &Value, now: Timestamp) -> Value {
    let content: String = match function {
        "age" => since(text(object, "/metadata/creationTimestamp"), now),
        "none" => "<none>".to_owned(),
        "health" if text(object, "/conditions/0/status") == "True" => "Healthy".to_owned(),
        "health" => "Unhealthy".to_owned(),
        "pod_ready" => pod_cells(object, now).ready,
        "pod_status" => pod_cells(object, now).status,
        "pod_restarts" => pod_cells(object, now).restarts,
        "pod_gates" => pod_gates(object),
        "containers" => names(object, "/spec/template/spec/containers", "/name"),
        "images" => names(object, "/spec/template/spec/containers", "/image"),
        "job_containers" => {
            names(object, "/spec/jobTemplate/spec/template/spec/containers", "/name")
        }
        "job_images" => names(object, "/spec/jobTemplate/spec/template/spec/containers", "/image"),
        "template_containers" => names(object, "/template/spec/containers", "/name"),
        "template_images" => names(object, "/template/spec/containers", "/image"),
        "template_labels" => pairs(&field(object, ".template.metadata.labels")),
        "user_annotations" => pairs(&object["spec"]["unverifiedUserAnnotations"]),
        "selector" => selector(&object["spec"]["selector"]),
        "map_selector" => pairs(&object["spec"]["selector"]),
        "pod_selector" => selector(&object["spec"]["podSelector"]),
        "node_selector" => pairs(&field(object, ".spec.template.spec.nodeSelector")),
        "ready_of_spec" => {
            format!(
                "{}/{}",
                number(object, "/status/readyReplicas"),
                number(object, "/spec/replicas")
            )
        }
        "data" => return data(object).into(),
        "suspend" if object["spec"]["suspend"] == true => "True".to_owned(),
        "suspend" => "False".to_owned(),
        "last_schedule" => match text(object, "/status/lastScheduleTime") {
            "" => "<none>".to_owned(),
            time => since(time, now),
        },
        "claim_state" => claim_state(object),
        "role" => format!("{}/{}", text(object, "/roleRef/kind"), text(object, "/roleRef/name")),
        "owner" => controller(object),
        "hpa_reference" => {
            let target = &object["spec"]["scaleTargetRef"];
            format!("{}/{}", text(target, "/kind"), text(target, "/name"))
        }
        "hpa_targets" => hpa_targets(object),
        "api_service" => match text(object, "/spec/service/name") {
            "" => "Local".to_owned(),
            name => format!("{}/{name}", text(object, "/spec/service/namespace")),
        },
        "available" => available(object),
        "dangling" => condition(object, "Dangling").unwrap_or_default().to_owned(),
        "param_kind" => match &object["spec"]["paramKind"] {
            Value::Null => String::new(),
            kind => format!("{}/{}", text(kind, "/apiVersion"), text(kind, "/kind")),
        },
        "param_ref" => param_ref(&object["spec"]["paramRef"]),
        "certificate_state" => certificate_state(object).to_owned(),
        "event_count" => return event_count(object).into(),
        "established" => return (condition(object, "Established") == Some("True")).into(),
        function => {
            let content = networking_cell(function, object)
                .or_else(|| storage_cell(function, object))
                .or_else(|| extension_cell(function, object, now));
            return content.map_or_else(|| prefixed_cell(function, object, now), Value::from);
        }
    };
    content.into()
}

fn networking_cell(function: &str, object: &Value) -> Option<String> {
    Some(match function {
        "endpoints" => endpoints(object),
        "slice_ports" => more(items(object, "/ports").map(slice_port).collect()),
        "slice_endpoints" => more(slice_endpoints(object)),
        "cidrs" => strings(object, "/spec/cidrs").join(","),
        "parent_ref" => parent_ref(object),
        "hosts" => hosts(object),
        "ingress_ports" if items(object, "/spec/tls").next().is_some() => "80, 443".to_owned(),
        "ingress_ports" => "80".to_owned(),
        "ingress_address" => load_balancer(object),
        "ingress_class_name" => class_name(object, &["ingressclass.kubernetes.io"]),
        "ingress_class_parameters" => match &object["spec"]["parameters"] {
            Value::Null => "<none>".to_owned(),
            parameters => {
                let kind = qualified(text(parameters, "/kind"), text(parameters, "/apiGroup"));
                format!("{kind}/{}", text(parameters, "/name"))
            }
        },
        "external_ip" => external_ip(object),
        "ports" => ports(object),
        _ => return None,
    })
}

fn storage_cell(function: &str, object: &Value) -> Option<String> {
    let is_bound = || !text(object, "/spec/volumeName").is_empty();
    Some(match function {
        "volume_status" if object["metadata"]["deletionTimestamp"].is_string() => {
            "Terminating".to_owned()
        }
        "volume_status" => text(object, "/status/phase").to_owned(),
        "volume_class" => {
            let beta =
                &object["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
            beta.as_str().unwrap_or(text(object, "/spec/storageClassName")).to_owned()
        }
        "volume_modes" => access_modes(&object["spec"]),
        "volume_bound_modes" | "volume_bound_capacity" if !is_bound() => String::new(),
        "volume_bound_modes" => access_modes(&object["status"]),
        "volume_bound_capacity" => {
            object["status"]["capacity"]["storage"].as_str().unwrap_or("0").to_owned()
        }
        "claim" => match text(object, "/spec/claimRef/name") {
            "" => String::new(),
            name => format!("{}/{name}", text(object, "/spec/claimRef/namespace")),
        },
        "storage_class_name" => {
            class_name(object, &["storageclass.kubernetes.io", "storageclass.beta.kubernetes.io"])
        }
        "token_requests" if items(object, "/spec/tokenRequests").next().is_none() => {
            "<unset>".to_owned()
        }
        "token_requests" => names(object, "/spec/tokenRequests", "/audience"),
        "lifecycle_modes" => strings(object, "/spec/volumeLifecycleModes").join(","),
        _ => return None,
    })
}

/// The cells of CustomResourceDefinitions, StorageVersionMigrations and DeviceTaintRules.
fn extension_cell(function: &str, object: &Value, now: Timestamp) -> Option<String> {
    Some(match function {
        "served_versions" => served_versions(object),
        "short_names" => strings(object, "/spec/names/shortNames").join(","),
        "migration_resource" => {
            qualified(text(object, "/spec/resource/resource"), text(object, "/spec/resource/group"))
        }
        "migration_status" => migration_status(object).to_owned(),
        "time_added" => match text(object, "/spec/taint/timeAdded") {
            "" => String::new(),
            time => since(time, now),
        },
        _ => return None,
    })
}

/// A CRD's served versions in alphabetical order, such as `v1(storage),v1beta1`.
fn served_versions(definition: &Value) -> String {
    let served = items(definition, "/spec/versions").filter(|version| version["served"] == true);
    let label = |version: &Value| {
        let mark = if version["storage"] == true { "(storage)" } else { "" };
        format!("{}{mark}", text(version, "/name"))
    };

    let mut labels: Vec<String> = served.map(label).collect();
    labels.sort();
    labels.join(",")
}

fn migration_status(migration: &Value) -> &str {
    let true_ones = items(migration, "/status/conditions").filter(|it| it["status"] == "True");
    let mut types = true_ones.map(|it| text(it, "/type"));
    types.rfind(|it| ["Running", "Succeeded", "Failed"].contains(it)).unwrap_or("Unknown")
}

/// A class's name, marked if it has `is-default-class` with one of these annotation prefixes.
fn class_name(class: &Value, prefixes: &[&str]) -> String {
    let annotations = &class["metadata"]["annotations"];
    let is_default =
        prefixes.iter().any(|it| annotations[format!("{it}/is-default-class")] == "true");
    format!("{}{}", text(class, "/metadata/name"), if is_default { " (default)" } else { "" })
}

/// `name.group`, or the name alone in the core group.
fn qualified(name: &str, group: &str) -> String {
    if group.is_empty() { name.to_owned() } else { format!("{name}.{group}") }
}

/// An object's controller, such as `daemonset.apps/a`.
fn controller(object: &Value) -> String {
    let mut owners = items(object, "/metadata/ownerReferences");
    let Some(owner) = owners.find(|owner| owner["controller"] == true) else {
        return "<none>".to_owned();
    };
    let group = text(owner, "/apiVersion").split_once('/').map_or("", |(group, _)| group);
    let kind = qualified(text(owner, "/kind"), group).to_ascii_lowercase();
    format!("{kind}/{}", text(owner, "/name"))
}

/// An APIService's Available condition, with the reason unless it is True.
fn available(service: &Value) -> String {
    let found = items(service, "/status/conditions").find(|it| it["type"] == "Available");
    match found.map(|it| (text(it, "/status"), text(it, "/reason"))) {
        None => "Unknown".to_owned(),
        Some((status @ "True", _) | (status, "")) => status.to_owned(),
        Some((status, reason)) => format!("{status} ({reason})"),
    }
}

/// A policy binding's parameters. For a selector, upstream prints the Go struct instead.
fn param_ref(reference: &Value) -> String {
    match (text(reference, "/namespace"), text(reference, "/name")) {
        (_, "") if reference["selector"].is_null() => String::new(),
        (_, "") => selector(&reference["selector"]),
        ("", name) => format!("*/{name}"),
        (namespace, name) => format!("{namespace}/{name}"),
    }
}

fn certificate_state(request: &Value) -> &str {
    let mut types = items(request, "/status/conditions").map(|it| text(it, "/type"));
    types.rfind(|it| ["Issued", "Denied", "Failed"].contains(it)).unwrap_or("Pending")
}

/// A ResourceClaim's STATE column.
fn claim_state(claim: &Value) -> String {
    let is_deleted = !text(claim, "/metadata/deletionTimestamp").is_empty();
    let is_allocated = claim["status"]["allocation"].is_object();
    let states = [
        (is_deleted, "deleted"),
        (!is_allocated && !is_deleted, "pending"),
        (is_allocated, "allocated"),
        (is_allocated && items(claim, "/status/reservedFor").next().is_some(), "reserved"),
    ];
    let states: Vec<&str> = states.iter().filter(|(so, _)| *so).map(|(_, state)| *state).collect();
    states.join(",")
}

/// Dispatches the cell functions whose names start with a kind.
fn prefixed_cell(function: &str, object: &Value, now: Timestamp) -> Value {
    let content = match function.split_once('_') {
        Some(("job", rest)) => job_cell(rest, object, now),
        Some(("node", rest)) => node_cell(rest, object),
        Some(("event", rest)) => event_cell(rest, object, now),
        Some(("csr", "duration")) => match object["spec"]["expirationSeconds"].as_i64() {
            Some(seconds) => human_duration(seconds),
            None => "<none>".to_owned(),
        },
        Some(("csr", _)) => csr_condition(object),
        Some(("quota", "requests")) => quota(object, |name| !name.starts_with("limits.")),
        Some(("quota", _)) => quota(object, |name| name.starts_with("limits.")),
        Some(("subjects", kind)) => {
            let subjects = items(object, "/subjects").filter(|s| text(s, "/kind") == kind);
            let shown = subjects.map(|subject| match (kind, text(subject, "/name")) {
                ("ServiceAccount", name) => format!("{}/{name}", text(subject, "/namespace")),
                (_, name) => name.to_owned(),
            });
            shown.collect::<Vec<_>>().join(", ")
        }
        _ => UNKNOWN_FUNCTION.to_owned(),
    };
    content.into()
}

fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a str> {
    let found = items(object, "/status/conditions").find(|c| text(c, "/type") == kind)?;
    Some(text(found, "/status"))
}

/// A Pod's computed columns.
struct PodCells {
    ready: String,
    status: String,
    restarts: String,
}

fn restartable<'a>(pod: &'a Value, name: &str) -> Option<&'a Value> {
    items(pod, "/spec/initContainers")
        .find(|c| text(c, "/name") == name)
        .filter(|c| text(c, "/restartPolicy") == "Always")
}

/// Counts over container statuses.
#[derive(Default)]
struct Tally {
    restarts: i64,
    last: String,
    ready: usize,
}

impl Tally {
    fn add(&mut self, status: &Value) {
        self.restarts += number(status, "/restartCount");
        let at = text(status, "/lastState/terminated/finishedAt");
        if at > self.last.as_str() {
            self.last = at.to_owned();
        }
    }
}

fn terminated(state: &Value, prefix: &str) -> String {
    let ended = &state["terminated"];
    match (text(ended, "/reason"), number(ended, "/signal")) {
        ("", 0) => format!("{prefix}ExitCode:{}", number(ended, "/exitCode")),
        ("", signal) => format!("{prefix}Signal:{signal}"),
        (reason, _) => format!("{prefix}{reason}"),
    }
}

fn pod_cells(pod: &Value, now: Timestamp) -> PodCells {
    let mut status = match text(pod, "/status/reason") {
        "" => text(pod, "/status/phase").to_owned(),
        reason => reason.to_owned(),
    };
    if items(pod, "/status/conditions").any(|c| text(c, "/reason") == "SchedulingGated") {
        status = "SchedulingGated".to_owned();
    }

    let sidecars = items(pod, "/spec/initContainers")
        .filter(|c| text(c, "/restartPolicy") == "Always")
        .count();
    let total = items(pod, "/spec/containers").count() + sidecars;

    let (mut tally, sidecar_tally, initializing) = tally_init_containers(pod);
    if let Some(reason) = &initializing {
        status = reason.clone();
    }
    if initializing.is_none() || condition(pod, "Initialized") == Some("True") {
        // Once the Pod is initialized, only the restarts of sidecars still count.
        let ready = tally.ready;
        tally = Tally { ready, ..sidecar_tally };
        tally_app_containers(pod, &mut tally, &mut status);
    }

    if !text(pod, "/metadata/deletionTimestamp").is_empty() {
        let is_terminal = matches!(text(pod, "/status/phase"), "Succeeded" | "Failed");
        if text(pod, "/status/reason") == "NodeLost" {
            status = "Unknown".to_owned();
        } else if !is_terminal {
            status = "Terminating".to_owned();
        }
    }

    let restarts = match (tally.restarts, tally.last.as_str()) {
        (count, "") | (count @ 0, _) => count.to_string(),
        (count, last) => format!("{count} ({} ago)", since(last, now)),
    };
    PodCells { ready: format!("{}/{total}", tally.ready), status, restarts }
}

/// Tallies of all init containers and of the sidecars, and the status of the first unfinished one.
fn tally_init_containers(pod: &Value) -> (Tally, Tally, Option<String>) {
    let mut total = Tally::default();
    let mut sidecars = Tally::default();
    let count = items(pod, "/spec/initContainers").count();

    for (index, status) in items(pod, "/status/initContainerStatuses").enumerate() {
        let is_sidecar = restartable(pod, text(status, "/name")).is_some();
        total.add(status);
        if is_sidecar {
            sidecars.add(status);
        }

        let state = &status["state"];
        let waiting = text(state, "/waiting/reason");
        if state["terminated"].is_object() && number(state, "/terminated/exitCode") == 0 {
            continue;
        }
        if is_sidecar && status["started"] == true {
            total.ready += usize::from(status["ready"] == true);
            continue;
        }

        let reason = if state["terminated"].is_object() {
            terminated(state, "Init:")
        } else if !waiting.is_empty() && waiting != "PodInitializing" {
            format!("Init:{waiting}")
        } else {
            format!("Init:{index}/{count}")
        };
        return (total, sidecars, Some(reason));
    }
    (total, sidecars, None)
}

fn tally_app_containers(pod: &Value, tally: &mut Tally, status: &mut String) {
    let mut is_running = false;
    let mut error = String::new();

    // In reverse, so that the first container's state wins.
    for container in items(pod, "/status/containerStatuses").rev() {
        tally.add(container);
        let state = &container["state"];
        let waiting = text(state, "/waiting/reason");
        if !waiting.is_empty() {
            *status = waiting.to_owned();
        } else if state["terminated"].is_object() {
            *status = terminated(state, "");
            if number(state, "/terminated/exitCode") != 0 {
                error.clone_from(status);
            }
        } else if container["ready"] == true && state["running"].is_object() {
            is_running = true;
            tally.ready += 1;
        }
    }

    // One completed container does not make the Pod complete.
    if status == "Completed" {
        if is_running && condition(pod, "Ready") == Some("True") {
            *status = "Running".to_owned();
        } else if !error.is_empty() {
            *status = error;
        } else if is_running {
            *status = "NotReady".to_owned();
        }
    }
}

fn pod_gates(pod: &Value) -> String {
    let gates: Vec<_> = items(pod, "/spec/readinessGates").collect();
    if gates.is_empty() {
        return "<none>".to_owned();
    }
    let open = gates.iter().filter(|g| condition(pod, text(g, "/conditionType")) == Some("True"));
    format!("{}/{}", open.count(), gates.len())
}

/// A LabelSelector as text, sorted by key.
fn selector(selector: &Value) -> String {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| {
        (key.as_str(), format!("{key}={}", value.as_str().unwrap_or_default()))
    });

    let expressions = items(selector, "/matchExpressions").map(|expression| {
        let key = text(expression, "/key");
        let mut values = strings(expression, "/values");
        values.sort();
        let shown = match text(expression, "/operator") {
            "Exists" => key.to_owned(),
            "DoesNotExist" => format!("!{key}"),
            operator => format!("{key} {} ({})", operator.to_ascii_lowercase(), values.join(",")),
        };
        (key, shown)
    });

    let mut requirements: Vec<_> = labels.chain(expressions).collect();
    requirements.sort_by_key(|(key, _)| *key);
    joined(requirements.into_iter().map(|(_, shown)| shown))
}

/// The current and target values of an autoscaler's first two metrics.
fn hpa_targets(object: &Value) -> String {
    let mut shown = Vec::new();
    for (index, spec) in items(object, "/spec/metrics").enumerate() {
        let status = items(object, "/status/currentMetrics").nth(index);
        shown.push(hpa_target(spec, status));
    }

    match shown.len() {
        0 => "<none>".to_owned(),
        1 | 2 => shown.join(", "),
        count => format!("{} + {} more...", shown[..2].join(", "), count - 2),
    }
}

/// One metric as `current/target`.
fn hpa_target(spec: &Value, status: Option<&Value>) -> String {
    // The source's field is its type in lower camel case.
    let mut field = text(spec, "/type").to_owned();
    if let Some(initial) = field.get_mut(..1) {
        initial.make_ascii_lowercase();
    }
    let source = &spec[&field];
    let target = &source["target"];
    let current = status.map_or(&Value::Null, |status| &status[&field]["current"]);

    let is_resource = source.get("metric").is_none();
    let (value_field, suffix) = match target.get("averageValue") {
        Some(_) if field == "pods" || is_resource => ("averageValue", ""),
        Some(_) => ("averageValue", " (avg)"),
        None if is_resource => ("averageUtilization", ""),
        None => ("value", ""),
    };

    let show = |value: &Value, missing: &str| match value {
        Value::Null => missing.to_owned(),
        Value::String(amount) => amount.to_string(),
        percent => format!("{percent}%"),
    };
    let name = if is_resource { format!("{}: ", text(source, "/name")) } else { String::new() };
    let current = show(&current[value_field], "<unknown>");
    let target = show(&target[value_field], "<auto>");
    format!("{name}{current}/{target}{suffix}")
}

fn data(object: &Value) -> usize {
    let count = |key: &str| object[key].as_object().map_or(0, knarr_json_core::Map::len);
    count("data") + count("binaryData")
}

/// Lists the first three items and counts the rest.
fn more(items: Vec<String>) -> String {
    match items.len() {
        0 => "<unset>".to_owned(),
        1..=3 => items.join(","),
        count => format!("{} + {} more...", items[..3].join(","), count - 3),
    }
}

fn endpoints(object: &Value) -> String {
    if items(object, "/subsets").next().is_none() {
        return "<none>".to_owned();
    }

    let mut shown = Vec::new();
    for subset in items(object, "/subsets") {
        let ips = || items(subset, "/addresses").map(|address| text(address, "/ip"));
        if items(subset, "/ports").next().is_none() {
            shown.extend(ips().map(str::to_owned));
        }
        for port in items(subset, "/ports").map(|port| number(port, "/port")) {
            shown.extend(ips().map(|ip| match ip.contains(':') {
                true => format!("[{ip}]:{port}"),
                false => format!("{ip}:{port}"),
            }));
        }
    }

    if shown.is_empty() { String::new() } else { more(shown) }
}

fn slice_port(port: &Value) -> String {
    match port["port"].as_i64() {
        Some(number) => number.to_string(),
        None => port["name"].as_str().unwrap_or("*").to_owned(),
    }
}

fn parent_ref(address: &Value) -> String {
    let word = |field: &str| text(address, &format!("/spec/parentRef/{field}"));
    let resource = qualified(word("resource"), word("group")).to_ascii_lowercase();
    let parts = [&resource, word("namespace"), word("name")];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
}

fn slice_endpoints(object: &Value) -> Vec<String> {
    let addresses = items(object, "/endpoints").flat_map(|endpoint| items(endpoint, "/addresses"));
    addresses.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The first three hosts of an Ingress. As upstream, the remainder is counted in rules, not hosts.
fn hosts(object: &Value) -> String {
    let mut rules = items(object, "/spec/rules").map(|rule| text(rule, "/host"));
    let hosts: Vec<_> = rules.by_ref().filter(|host| !host.is_empty()).take(3).collect();
    match rules.next() {
        _ if hosts.is_empty() => "*".to_owned(),
        None => hosts.join(","),
        Some(_) => {
            format!("{} + {} more...", hosts.join(","), items(object, "/spec/rules").count() - 3)
        }
    }
}

fn load_balancer(object: &Value) -> String {
    let ingress = items(object, "/status/loadBalancer/ingress");
    let shown = ingress.map(|point| match text(point, "/ip") {
        "" => text(point, "/hostname"),
        ip => ip,
    });
    let shown: BTreeSet<_> = shown.filter(|address| !address.is_empty()).collect();
    Vec::from_iter(shown).join(",")
}

fn external_ip(service: &Value) -> String {
    let external_ips =
        items(service, "/spec/externalIPs").filter_map(Value::as_str).map(str::to_owned);
    let external_ips: Vec<_> = external_ips.collect();
    match text(service, "/spec/type") {
        "ExternalName" => text(service, "/spec/externalName").to_owned(),
        "LoadBalancer" => {
            let assigned = load_balancer(service);
            let mut addresses = external_ips;
            if !assigned.is_empty() {
                addresses.insert(0, assigned);
            }
            if addresses.is_empty() { "<pending>".to_owned() } else { addresses.join(",") }
        }
        _ => joined(external_ips.into_iter()),
    }
}

fn ports(service: &Value) -> String {
    joined(items(service, "/spec/ports").map(|port| {
        let protocol = text(port, "/protocol");
        match number(port, "/nodePort") {
            0 => format!("{}/{protocol}", port["port"]),
            node => format!("{}:{node}/{protocol}", port["port"]),
        }
    }))
}

/// The `accessModes` of a spec or status, abbreviated.
fn access_modes(part: &Value) -> String {
    let abbreviations = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let listed =
        abbreviations.iter().filter(|(mode, _)| items(part, "/accessModes").any(|it| it == mode));
    listed.map(|(_, short)| *short).collect::<Vec<_>>().join(",")
}

fn job_cell(column: &str, job: &Value, now: Timestamp) -> String {
    let has_condition = |kind: &str| condition(job, kind) == Some("True");
    match column {
        "completions" => match job["spec"]["completions"].as_i64() {
            Some(wanted) => format!("{}/{wanted}", number(job, "/status/succeeded")),
            None => match number(job, "/spec/parallelism") {
                0 | 1 => format!("{}/1", number(job, "/status/succeeded")),
                n => format!("{}/1 of {n}", number(job, "/status/succeeded")),
            },
        },
        "duration" => {
            let time_at = |pointer: &str| text(job, pointer).parse::<Timestamp>().ok();
            let end = time_at("/status/completionTime").unwrap_or(now);
            let start = time_at("/status/startTime");
            start.map_or(String::new(), |start| human_duration(end.as_second() - start.as_second()))
        }
        _ if has_condition("Complete") => "Complete".to_owned(),
        _ if has_condition("Failed") => "Failed".to_owned(),
        _ if !text(job, "/metadata/deletionTimestamp").is_empty() => "Terminating".to_owned(),
        _ if has_condition("Suspended") => "Suspended".to_owned(),
        _ if has_condition("FailureTarget") => "FailureTarget".to_owned(),
        _ if has_condition("SuccessCriteriaMet") => "SuccessCriteriaMet".to_owned(),
        _ => "Running".to_owned(),
    }
}

fn node_cell(column: &str, node: &Value) -> String {
    let address = |kind: &str| {
        let entry = items(node, "/status/addresses").find(|a| text(a, "/type") == kind);
        entry.map_or("<none>", |a| text(a, "/address")).to_owned()
    };

    match column {
        "status" => {
            let ready = match condition(node, "Ready") {
                Some("True") => "Ready",
                Some(_) => "NotReady",
                None => "Unknown",
            };
            let is_cordoned = node["spec"]["unschedulable"] == true;
            format!("{ready}{}", if is_cordoned { ",SchedulingDisabled" } else { "" })
        }
        "roles" => node_role_list(node),
        "kernel" => {
            let info = &node["status"]["nodeInfo"];
            let kernel = Some(text(info, "/kernelVersion")).filter(|kernel| !kernel.is_empty());
            match (kernel.unwrap_or("<unknown>"), text(info, "/architecture")) {
                (kernel, "") => kernel.to_owned(),
                (kernel, architecture) => format!("{kernel} ({architecture})"),
            }
        }
        "internal_ip" => address("InternalIP"),
        _ => address("ExternalIP"),
    }
}

fn node_role_list(node: &Value) -> String {
    let mut roles = BTreeSet::new();
    for (key, value) in node["metadata"]["labels"].as_object().into_iter().flatten() {
        let role = match key.as_str() {
            "kubernetes.io/role" => value.as_str(),
            key => key.strip_prefix("node-role.kubernetes.io/"),
        };
        if let Some(role) = role
            && !role.is_empty()
        {
            roles.insert(role);
        }
    }
    joined(roles.into_iter().map(str::to_owned))
}

fn event_cell(column: &str, event: &Value, now: Timestamp) -> String {
    let first_seen = first_non_empty(event, &["/firstTimestamp", "/eventTime"]);
    let last_seen = match first_non_empty(event, &["/series/lastObservedTime", "/lastTimestamp"]) {
        "" => first_seen,
        time => time,
    };

    match column {
        "last_seen" => since(last_seen, now),
        "first_seen" => since(first_seen, now),
        "object" => {
            let kind = text(event, "/involvedObject/kind").to_ascii_lowercase();
            match text(event, "/involvedObject/name") {
                "" => kind,
                name => format!("{kind}/{name}"),
            }
        }
        "source" => {
            let component = first_non_empty(event, &["/source/component", "/reportingComponent"]);
            match first_non_empty(event, &["/source/host", "/reportingInstance"]) {
                "" => component.to_owned(),
                instance => format!("{component}, {instance}"),
            }
        }
        _ => text(event, "/message").trim().to_owned(),
    }
}

fn first_non_empty<'a>(object: &'a Value, pointers: &[&str]) -> &'a str {
    pointers.iter().map(|pointer| text(object, pointer)).find(|it| !it.is_empty()).unwrap_or("")
}

fn event_count(event: &Value) -> i64 {
    match event["series"].is_object() {
        true => number(event, "/series/count"),
        false => number(event, "/count").max(1),
    }
}

fn csr_condition(csr: &Value) -> String {
    let has = |kind: &&str| condition(csr, kind).is_some();
    let mut shown = Vec::from([["Denied", "Approved"].into_iter().find(has).unwrap_or("Pending")]);
    shown.extend(Some("Failed").filter(has));
    if !text(csr, "/status/certificate").is_empty() {
        shown.push("Issued");
    }
    shown.join(",")
}

fn quota(object: &Value, wanted: impl Fn(&str) -> bool) -> String {
    let hard = object["status"]["hard"].as_object().into_iter().flatten();
    let shown = hard.filter(|(name, _)| wanted(name)).map(|(name, limit)| {
        let used = text(&object["status"]["used"], &format!("/{}", name.replace('/', "~1")));
        let used = if used.is_empty() { "0" } else { used };
        format!("{name}: {used}/{}", limit.as_str().unwrap_or_default())
    });
    shown.collect::<Vec<_>>().join(", ")
}
