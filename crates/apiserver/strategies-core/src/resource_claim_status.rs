//! Validation of a ResourceClaim's status: allocation, reservations and device status. Each part
//! has a different writer and is authorized separately.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::json::items;
use knarr_api_core::{Cause, GroupResource, ObjectKey, Status, names};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::{Attributes, Context, authz, rbac};
use knarr_json_core::Value;

use crate::device_claim::{
    self, RequestNames, itself, validate_configuration, validate_driver_name, validate_json_object,
    validate_list, validate_pool_name, validate_set,
};
use crate::part::Part;
use crate::resource_slice::{validate_binding_conditions, validate_node_selector};

const MAX_RESERVED_FOR: usize = 256;
const MAX_RESULTS: usize = 32;
/// The limit for class and claim configurations together.
const MAX_CONFIG: usize = 64;
const MAX_CONDITIONS: usize = 8;
const MAX_REASON: usize = 1024;
const MAX_MESSAGE: usize = 32 * 1024;
const MAX_IPS: usize = 16;
const MAX_INTERFACE_NAME: usize = 256;
const MAX_HARDWARE_ADDRESS: usize = 128;
const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const REASON: &str = "a condition reason must start with alphabetic character, optionally followed \
                      by a string of alphanumeric characters or '_,:', and must end with an \
                      alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', \
                      \u{20}or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation \
                      is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";

/// The identity of a device or a share of it.
fn device_of(entry: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|field| entry[field].as_str().unwrap_or_default())
}

fn shown(device: [&str; 4]) -> String {
    let [driver, pool, device, share] = device;
    format!(r#"{{"Driver":{driver:?},"Pool":{pool:?},"Device":{device:?},"ShareID":{share:?}}}"#)
}

fn allocated(claim: &Value) -> impl Iterator<Item = &Value> {
    items(claim, "/status/allocation/devices/results")
}

/// Drops the status of deallocated devices, so that the deallocating client need not.
pub(crate) fn prepare(tree: &mut Value, live: Option<&Value>) {
    let Some(live) = live else { return };
    let still_allocated: Vec<[String; 4]> =
        allocated(tree).map(|it| device_of(it).map(String::from)).collect();
    let is_deallocated = |entry: &Value| {
        let device = device_of(entry);
        allocated(live).any(|it| device_of(it) == device)
            && !still_allocated.iter().any(|it| *it == device)
    };

    let Some(devices) = tree["status"]["devices"].as_array_mut() else { return };
    devices.retain(|entry| !is_deallocated(entry));
    if devices.is_empty()
        && let Some(status) = tree["status"].as_object_mut()
    {
        status.remove("devices");
    }
}

/// Checks the permissions for admin access, allocation and device status.
pub(crate) fn authorize(
    ctx: &Context,
    attributes: &Attributes<'_>,
    tree: &Value,
) -> Result<(), Status> {
    let mut causes = Vec::new();
    match attributes.old {
        None => authorize_admin_access(ctx, attributes, "spec", tree, &mut causes),
        Some(live) if attributes.subresource == "status" => {
            if !allocated(live).any(|result| result["adminAccess"] == true) {
                authorize_admin_access(ctx, attributes, "status", tree, &mut causes);
            }
            authorize_binding(ctx, attributes, (tree, live), &mut causes);
            if tree["status"]["allocation"].is_object() {
                authorize_device_status(ctx, attributes, (tree, live), &mut causes);
            }
        }
        Some(_) => {}
    }

    match causes.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(attributes.kind, attributes.name, &causes)),
    }
}

/// Admin access requires a namespace with the admin label.
fn authorize_admin_access(
    ctx: &Context,
    attributes: &Attributes<'_>,
    section: &str,
    tree: &Value,
    out: &mut Vec<Cause>,
) {
    let requests = match attributes.resource.resource {
        "resourceclaimtemplates" => "/spec/spec/devices/requests",
        _ => "/spec/devices/requests",
    };
    let path = match section {
        "status" => allocated(tree)
            .position(|result| result["adminAccess"] == true)
            .map(|index| format!("status.allocation.devices.results[{index}].adminAccess")),
        _ => items(tree, requests)
            .position(|request| request["exactly"]["adminAccess"] == true)
            .map(|index| format!("spec.devices.requests[{index}].adminAccess")),
    };
    let Some(path) = path else { return };

    let kind = ctx.catalog().preferred(GroupResource { group: "", resource: "namespaces" });
    let key = ObjectKey::new("", attributes.namespace);
    let namespace = kind.and_then(|kind| ctx.snapshot.tree(kind, &key)).unwrap_or_default();
    if namespace["metadata"]["labels"][ADMIN_ACCESS] != "true" {
        let detail = format!(
            "admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing \
             namespace"
        );
        out.push(Cause::forbidden(path, &detail));
    }
}

/// The request's verb: `update` or `patch`.
fn verb(attributes: &Attributes<'_>) -> &'static str {
    if attributes.options["kind"] == "PatchOptions" { "patch" } else { "update" }
}

fn allows(
    ctx: &Context,
    attributes: &Attributes<'_>,
    (verb, subresource): (&str, &str),
    object: &ObjectKey,
) -> Result<(), String> {
    let wanted = rbac::Attributes::on(verb, (attributes.resource, subresource), object);
    authz::check(ctx, attributes.user, &wanted).map_err(|status| status.message)
}

fn authorize_binding(
    ctx: &Context,
    attributes: &Attributes<'_>,
    (tree, live): (&Value, &Value),
    out: &mut Vec<Cause>,
) {
    let is_unchanged = |field: &str| tree["status"][field] == live["status"][field];
    if is_unchanged("allocation") && is_unchanged("reservedFor") {
        return;
    }

    let verb = verb(attributes);
    if let Err(detail) = allows(ctx, attributes, (verb, "binding"), &ObjectKey::new("", "")) {
        let detail = format!(
            "changing status.allocation or status.reservedFor requires \
             resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {detail}"
        );
        out.push(Cause::forbidden("status.allocation", &detail));
    }
}

/// Writing a device's status needs a permission for its driver; there is a separate one for the
/// claim's own node.
fn authorize_device_status(
    ctx: &Context,
    attributes: &Attributes<'_>,
    (tree, live): (&Value, &Value),
    out: &mut Vec<Cause>,
) {
    let mut drivers = drivers_of_added_statuses(tree, live);
    // With the arguments swapped, these are the removed statuses.
    drivers.extend(drivers_of_added_statuses(live, tree));
    drivers.sort_unstable();
    drivers.dedup();

    let request = verb(attributes);
    let mut verbs = Vec::from([format!("arbitrary-node:{request}")]);
    if is_on_node(attributes, tree) {
        verbs.insert(0, format!("associated-node:{request}"));
    }

    for driver in drivers {
        let object = ObjectKey::new(attributes.namespace, &*driver);
        let authorize = |verb: &String| allows(ctx, attributes, (verb, "driver"), &object);
        let decisions: Vec<_> = verbs.iter().map(authorize).collect();
        if decisions.iter().all(Result::is_err)
            && let Some(Err(denial)) = decisions.first()
        {
            let verbs = verbs.join(" ");
            let detail = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", \
                         verb=\"[{verbs}]\" permission: {denial}"
            );
            out.push(Cause::forbidden("status.devices", &detail));
        }
    }
}

/// The drivers of the device statuses that `claim` has and `base` lacks.
fn drivers_of_added_statuses(claim: &Value, base: &Value) -> Vec<String> {
    let mut drivers = Vec::new();
    for device in items(claim, "/status/devices") {
        if !items(base, "/status/devices").any(|other| other == device) {
            drivers.push(text(device, "/driver").to_owned());
        }
    }
    drivers
}

/// Whether the user is a service account on the only node that the devices are on.
fn is_on_node(attributes: &Attributes<'_>, tree: &Value) -> bool {
    let terms = &tree["status"]["allocation"]["nodeSelector"]["nodeSelectorTerms"];
    let nodes = attributes.user.extra.get(NODE_NAME);
    let Some([node]) = nodes.map(Vec::as_slice) else { return false };
    let alone = knarr_json_core::json!([{"matchFields": [
        {"key": "metadata.name", "operator": "In", "values": [node]},
    ]}]);
    attributes.user.service_account().is_some() && *terms == alone
}

pub(crate) fn validate(tree: &Value, live: &Value, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let status = root.get("status");
    let allocation = status.get("allocation");
    let reserved = status.get("reservedFor");

    let uid = |part: &Part<'_>| part.get("uid").text().into();
    validate_set(&reserved, MAX_RESERVED_FOR, uid, out, &mut |consumer, out| {
        for field in ["resource", "name", "uid"] {
            consumer.get(field).require(out);
        }
    });
    validate_devices(&status.get("devices"), tree, out);

    if !reserved.is_empty() && !allocation.is_set() {
        reserved.forbidden("may not be specified when `allocated` is not set", out);
    } else if tree["metadata"]["deletionTimestamp"].is_string() {
        let was_reserved = |consumer: Part<'_>| {
            items(live, "/status/reservedFor").any(|old| old == consumer.value)
        };
        if !reserved.items().all(was_reserved) {
            let detail = "new entries may not be added while `deallocationRequested` or \
                          `deletionTimestamp` are set";
            reserved.forbidden(detail, out);
        }
    }

    match &live["status"]["allocation"] {
        _ if !allocation.is_set() => {}
        Value::Null => {
            let names = RequestNames::of(&root.get("spec").get("devices"));
            validate_allocation_result(&allocation, &names, out);
        }
        old => allocation.immutable(old, out),
    }
}

fn validate_allocation_result(
    allocation: &Part<'_>,
    names: &RequestNames<'_>,
    out: &mut Vec<Cause>,
) {
    let devices = allocation.get("devices");
    validate_list(&devices.get("results"), MAX_RESULTS, out, &mut |result, out| {
        names.check(&result.get("request"), out);
        validate_device_names(result, out);
        validate_binding_conditions(result, out);
        validate_share_id(&result.get("shareID"), out);
    });

    validate_list(&devices.get("config"), MAX_CONFIG, out, &mut |config, out| {
        config.get("source").one_of(&["FromClaim", "FromClass"], out);
        names.check_all(&config.get("requests"), out);
        validate_configuration(config, out);
    });

    if allocation.get("nodeSelector").is_set() {
        validate_node_selector(&allocation.get("nodeSelector"), out);
    }
}

fn validate_device_names(part: &Part<'_>, out: &mut Vec<Cause>) {
    validate_driver_name(&part.get("driver"), out);
    validate_pool_name(&part.get("pool"), out);
    part.get("device").validate_with(names::dns1123_label, out);
}

fn validate_share_id(part: &Part<'_>, out: &mut Vec<Cause>) {
    if !part.is_set() {
        return;
    }

    let uid = part.text();
    let detail = match uid.len() {
        36 if !is_hyphenated_uuid(uid) => "error validating uid: invalid UUID format".to_string(),
        36 if !uid.contains(|c: char| c.is_ascii_uppercase()) => return,
        // The lengths of a UUID without hyphens, in upper case, in braces, and as a URN.
        32 | 36 | 38 | 45 => "uid must be in RFC 4122 normalized form, \
                              `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal \
                              characters"
            .to_string(),
        length => format!("error validating uid: invalid UUID length: {length}"),
    };
    part.invalid(&detail, out);
}

fn is_hyphenated_uuid(text: &str) -> bool {
    let lengths = text.split('-').map(str::len);
    lengths.eq([8, 4, 4, 4, 12]) && text.bytes().all(|c| c == b'-' || c.is_ascii_hexdigit())
}

fn validate_devices(part: &Part<'_>, claim: &Value, out: &mut Vec<Cause>) {
    let statuses: Vec<Part<'_>> = part.items().collect();
    for device in &statuses {
        validate_device_names(device, out);
        validate_share_id(&device.get("shareID"), out);
        let id = device_of(device.value);
        if !allocated(claim).any(|result| device_of(result) == id) {
            device.invalid_struct(&shown(id), "must be an allocated device in the claim", out);
        }

        validate_conditions(&device.get("conditions"), out);
        validate_json_object(&device.get("data"), out);
        validate_network(&device.get("networkData"), out);
    }

    for (index, device) in statuses.iter().enumerate() {
        let id = device_of(device.value);
        if statuses[..index].iter().any(|other| device_of(other.value) == id) {
            device.duplicate_struct(&shown(id), out);
        }
    }
}

fn validate_conditions(part: &Part<'_>, out: &mut Vec<Cause>) {
    let entries: Vec<Part<'_>> = part.items().collect();
    if entries.len() > MAX_CONDITIONS {
        part.too_many(entries.len(), MAX_CONDITIONS, out);
    }

    for (index, condition) in entries.iter().enumerate() {
        let [kind, status, reason, message] =
            ["type", "status", "reason", "message"].map(|field| condition.get(field));
        if entries[..index].iter().any(|other| other.get("type").text() == kind.text()) {
            kind.duplicate(&kind.text().into(), out);
        }
        kind.validate_with(names::qualified_name, out);

        if !["False", "True", "Unknown"].contains(&status.text()) {
            status.not_supported(&["False", "True", "Unknown"], out);
        }
        if condition.get("observedGeneration").int().is_some_and(|generation| generation < 0) {
            let detail = "must be greater than or equal to zero";
            condition.get("observedGeneration").invalid(detail, out);
        }
        condition.get("lastTransitionTime").require(out);

        if reason.require(out) {
            if !is_reason(reason.text()) {
                reason.invalid(REASON, out);
            }
            if reason.text().len() > MAX_REASON {
                reason.too_long(MAX_REASON, out);
            }
        }
        if message.text().len() > MAX_MESSAGE {
            message.too_long(MAX_MESSAGE, out);
        }
    }
}

fn is_reason(text: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ',' | ':');
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(fits)
        && !text.ends_with([',', ':'])
}

fn validate_network(part: &Part<'_>, out: &mut Vec<Cause>) {
    for (field, max) in
        [("interfaceName", MAX_INTERFACE_NAME), ("hardwareAddress", MAX_HARDWARE_ADDRESS)]
    {
        if part.get(field).text().len() > max {
            part.get(field).too_long(max, out);
        }
    }

    validate_set(&part.get("ips"), MAX_IPS, itself, out, &mut validate_interface_address);
}

fn validate_interface_address(address: &Part<'_>, out: &mut Vec<Cause>) {
    let Some(canonical) = canonical(address.text()) else {
        let detail = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
        return address.invalid(detail, out);
    };
    if canonical != address.text() {
        address.invalid(&format!("must be in canonical form ({canonical:?})"), out);
    }
}

/// The canonical form of an address with a prefix. Leading zeros are accepted.
fn canonical(text: &str) -> Option<String> {
    let (address, prefix) = text.split_once('/')?;
    let address: IpAddr = if address.contains(':') {
        address.parse().ok()?
    } else {
        let octets: Vec<&str> = address.split('.').map(trim_leading_zeros).collect();
        octets.join(".").parse().ok()?
    };

    let mut prefix = prefix.parse::<u8>().ok()?;
    let max_prefix = if address.is_ipv4() { 32 } else { 128 };
    if prefix > max_prefix {
        return None;
    }

    // An IPv4-mapped address becomes IPv4, and its prefix loses the 96 bits of the mapping.
    let unmapped = address.to_canonical();
    if unmapped != address {
        prefix = prefix.saturating_sub(96);
    }
    Some(format!("{unmapped}/{prefix}"))
}

fn trim_leading_zeros(number: &str) -> &str {
    match number.trim_start_matches('0') {
        "" if !number.is_empty() => "0",
        digits => digits,
    }
}

/// Validates a claim or its status.
pub(crate) fn validate_claim(attributes: &Attributes<'_>, tree: &Value, out: &mut Vec<Cause>) {
    match attributes.old {
        Some(live) if attributes.subresource == "status" => validate(tree, live, out),
        live => device_claim::validate_claim(tree, live, out),
    }
}
