//! Validation of updates to a Pod's status.
//!
//! Unlike upstream, a terminated container may always leave that state: knarr's kubelet reports
//! init containers as waiting when it runs them again in a new sandbox.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::{self, Family};
use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::networking;
use crate::part::Part;

const MAX_HEALTH_MESSAGE: usize = 1024;

pub(crate) fn validate(status: &Part<'_>, live: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(live).get("spec");
    for condition in status.get("conditions").items() {
        validate_generation(&condition, out);
        // Upstream capitalizes the field in this error's path.
        let kind = condition.get("type").shown_at(condition.get("Type").path());
        kind.validate_with(names::qualified_name, out);
    }

    let nominated = status.get("nominatedNodeName");
    if !nominated.is_empty() && *nominated.value != live["status"]["nominatedNodeName"] {
        nominated.validate_with(names::dns1123_subdomain, out);
        if !spec.get("nodeName").is_empty() {
            nominated.forbidden("may not be set on pods that are already bound to a node", out);
        }
    }

    validate_generation(status, out);
    if !live["status"]["qosClass"].is_null() {
        status.get("qosClass").immutable(&live["status"]["qosClass"], out);
    }

    validate_claims(&status.get("resourceClaimStatuses"), &spec, out);
    validate_extended_claim(&status.get("extendedResourceClaimStatus"), &spec, out);

    validate_addresses(&status.get("podIPs"), out);
    let first = status.get("hostIPs").items().next().map(|first| first.get("ip"));
    if let Some(first) = first.filter(|first| first.text() != status.get("hostIP").text()) {
        first.invalid("must be equal to `hostIP`", out);
    }
    validate_addresses(&status.get("hostIPs"), out);

    validate_containers(status, &spec, out);
}

fn validate_generation(owner: &Part<'_>, out: &mut Vec<Cause>) {
    let generation = owner.get("observedGeneration");
    if generation.int().is_some_and(|number| number < 0) {
        generation.invalid("must be a non-negative integer", out);
    }
}

/// Validates a list of IPs: at most one per family.
fn validate_addresses(list: &Part<'_>, out: &mut Vec<Cause>) {
    let mut families = BTreeSet::new();
    for entry in list.items() {
        let address = entry.get("ip").shown_at(entry.path());
        networking::validate_address(&address, out);
        families.extend(ip::parse(address.text()).map(Family::of));
    }

    if list.items().count() > families.len().max(1) {
        let entries = list.items().map(|entry| entry.go_struct(&[("IP", "ip")]));
        let shown = format!("[{}]", entries.collect::<Vec<_>>().join(","));
        list.invalid_struct(&shown, "may specify no more than one IP for each IP family", out);
    }
}

fn named<'v>(list: &Part<'v>, name: &str) -> Option<Part<'v>> {
    list.items().find(|item| item.get("name").text() == name)
}

fn validate_claims(list: &Part<'_>, spec: &Part<'_>, out: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for claim in list.items() {
        let name = claim.get("name");
        if named(&spec.get("resourceClaims"), name.text()).is_none() {
            name.invalid("must match the name of an entry in `spec.resourceClaims`", out);
        }
        if !seen.insert(name.text()) {
            name.duplicate(name.value, out);
        }
        claim.get("resourceClaimName").validate_if_set(names::dns1123_subdomain, out);
    }
}

fn validate_extended_claim(claim: &Part<'_>, spec: &Part<'_>, out: &mut Vec<Cause>) {
    if !claim.is_set() {
        return;
    }
    let mappings = claim.get("requestMappings");
    if mappings.is_empty() {
        mappings.required("at least one request mapping is required", out);
    }

    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let fields = ["containerName", "resourceName", "requestName"].map(|name| mapping.get(name));
        let [name, resource, request] = &fields;

        let mut lists = ["containers", "initContainers"].into_iter();
        match lists.find_map(|list| named(&spec.get(list), name.text())) {
            Some(container) if requests(&container, resource.text()) => {}
            Some(_) => resource.invalid(
                "must match the extended resource name of an entry in \
                 spec.initContainers.resources.requests or spec.containers.resources.requests",
                out,
            ),
            None => name.invalid(
                "must match the name of an entry in spec.initContainers.name or \
                 spec.containers.name",
                out,
            ),
        }

        request.shown_at(claim.get("requestName").path()).validate_with(names::dns1123_label, out);
        if !seen.insert(fields.each_ref().map(Part::text)) {
            fields.iter().for_each(|field| field.duplicate(field.value, out));
        }
    }

    claim.get("resourceClaimName").require_valid(names::dns1123_subdomain, out);
}

fn requests(container: &Part<'_>, resource: &str) -> bool {
    container.value["resources"]["requests"].get(resource).is_some()
}

fn validate_containers(status: &Part<'_>, spec: &Part<'_>, out: &mut Vec<Cause>) {
    for (statuses, list) in [
        ("containerStatuses", "containers"),
        ("initContainerStatuses", "initContainers"),
        ("ephemeralContainerStatuses", "ephemeralContainers"),
    ] {
        for container_status in status.get(statuses).items() {
            validate_user(&container_status.get("user").get("linux"), spec, out);
            let allocated = container_status.get("allocatedResourcesStatus");
            if list == "ephemeralContainers" && !allocated.is_empty() {
                allocated.forbidden("must not be specified in container status", out);
                continue;
            }

            for resource in allocated.items() {
                if let Some(container) = named(&spec.get(list), container_status.get("name").text())
                {
                    validate_resource_name(&resource.get("name"), &container, out);
                }
                validate_health(&resource.get("resources"), out);
            }
        }
    }
}

fn validate_user(linux: &Part<'_>, spec: &Part<'_>, out: &mut Vec<Cause>) {
    if !linux.is_set() {
        return;
    }
    if spec.value["os"]["name"] == "windows" {
        return linux.forbidden("cannot be set for a windows pod", out);
    }
    let ids = ["uid", "gid"].map(|name| linux.get(name)).into_iter();
    let ids = ids.chain(linux.get("supplementalGroups").items());
    ids.for_each(|id| id.within(0, i32::MAX.into(), out));
}

fn validate_resource_name(name: &Part<'_>, container: &Part<'_>, out: &mut Vec<Cause>) {
    let full_name = |claim: Part<'_>| match claim.get("request").text() {
        "" => String::from(claim.get("name").text()),
        request => format!("{}/{request}", claim.get("name").text()),
    };
    let mut claims = container.get("resources").get("claims").items().map(full_name);

    match name.text().strip_prefix("claim:") {
        Some(wanted) if claims.any(|claim| claim == wanted) => {}
        Some(_) => name.invalid(
            "must match one of the container's resource claims in a format \
             'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty",
            out,
        ),
        None if requests(container, name.text()) => {}
        None => name.invalid("must match one of the container's resource requests", out),
    }
}

fn validate_health(devices: &Part<'_>, out: &mut Vec<Cause>) {
    const STATES: [&str; 3] = ["Healthy", "Unhealthy", "Unknown"];

    let mut seen = BTreeSet::new();
    for device in devices.items() {
        let [id, state, message] =
            ["resourceID", "health", "message"].map(|field| device.get(field));
        if !STATES.contains(&state.text()) {
            state.not_supported(&STATES, out);
        }
        if message.is_set() && message.is_empty() {
            message.required("must be non-empty if specified", out);
        }
        message.at_most(MAX_HEALTH_MESSAGE, out);

        if !seen.insert(id.text()) {
            id.duplicate(id.value, out);
        }
    }
}
