//! The EndpointSlice mirroring controller: mirrors the user-managed Endpoints of Services without a
//! selector (KEP-752).

use alloc::format;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Event, EventKind, InformerCache, Key, Plan, Wake, Watch,
};

use crate::facts::Service;
use crate::fields::{ENDPOINT_SLICES, ENDPOINTS, SERVICES, items, text};
use crate::slices::{
    BY_SERVICE, Group, MANAGED_BY, Owned, SERVICE_NAME, delete_slice, keys_of_slice, limit_size,
    managed_slices, reconcile as settle, truncated,
};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
const ELECTION: &str = "control-plane.alpha.kubernetes.io/leader";
/// The most addresses of a subset that are mirrored (`--mirroring-max-endpoints-per-subset`).
const MAX_MIRRORED: usize = 1000;
const MAX_SUBSETS: usize = 1000;

/// The controller's definition. Its keys are Endpoints.
pub fn controller() -> Controller {
    let same_name =
        Wake::With(|_, delta| Vec::from([Key::new(ENDPOINTS, delta.latest().key.clone())]));
    Controller {
        name: "endpointslice-mirroring-controller",
        user: "system:serviceaccount:kube-system:endpointslicemirroring-controller",
        watches: Vec::from([
            Watch::new(ENDPOINTS, Wake::Itself),
            Watch::new(SERVICES, same_name),
            Watch::new(
                ENDPOINT_SLICES,
                Wake::With(|_, delta| keys_of_slice(delta, MANAGER, ENDPOINTS)),
            )
            .with_indexes(&[BY_SERVICE]),
        ]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let existing = managed_slices(view, &key.object, MANAGER);
    let Some(row) = view.get(ENDPOINTS, &key.object) else {
        // The garbage collector deletes the slices that had an owner.
        let orphans = existing.into_iter().filter(|slice| slice.meta.owner_references.is_empty());
        return Plan::writes(orphans.map(delete_slice).collect());
    };

    let tree = row.tree();
    let service = view.get(SERVICES, &key.object);
    let wanted = service.is_some_and(|service| Service::of(service).selector.is_none())
        && row.meta.labels.get(SKIP).is_none_or(|skip| skip != "true")
        && tree["metadata"]["annotations"].get(ELECTION).is_none();
    if !wanted {
        return Plan::writes(existing.into_iter().map(delete_slice).collect());
    }
    let mut labels = json!(*row.meta.labels);
    labels[SERVICE_NAME] = row.key.name.as_str().into();
    labels[MANAGED_BY] = MANAGER.into();
    let mut annotations = tree["metadata"]["annotations"].clone();
    if let Some(annotations) = annotations.as_object_mut() {
        annotations.remove(crate::slices::LAST_CHANGE_TRIGGER_TIME);
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    let owned = Owned {
        owner: row,
        namespace: &row.key.namespace,
        resource: ENDPOINTS,
        kind: "Endpoints",
        labels,
        annotations,
        pods: None,
        seed: ctx.seed,
    };
    let mut groups = groups(&tree);
    let excess = items(&tree, "/subsets").nth(MAX_SUBSETS);
    let excess = excess.map(|_| truncated(row, "Endpoints", "there are over 1000 subsets"));
    let events = limit_size(&owned, &mut groups).or(excess);
    let events = events.into_iter().chain(too_many_addresses(row, &tree));
    events.fold(settle(&owned, &[], &existing, groups), Plan::with_event)
}

/// The Event for subsets with more than [`MAX_MIRRORED`] addresses.
fn too_many_addresses(endpoints: &CachedObject, tree: &Value) -> Option<Event> {
    let excess = |subset: &Value| {
        let addresses = items(subset, "/addresses").chain(items(subset, "/notReadyAddresses"));
        addresses.count().saturating_sub(MAX_MIRRORED)
    };
    let skipped: usize = items(tree, "/subsets").map(excess).sum();

    let message = format!(
        "A max of {MAX_MIRRORED} addresses can be mirrored to EndpointSlices per Endpoints \
         subset. {skipped} addresses were skipped"
    );
    let reason = "TooManyAddressesToMirror";
    (skipped > 0)
        .then(|| Event::about(endpoints, "v1", "Endpoints", EventKind::Warning, reason, message))
}

fn groups(endpoints: &Value) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for subset in items(endpoints, "/subsets").take(MAX_SUBSETS) {
        let ports: Value = items(subset, "/ports").map(port).collect();
        let ready = items(subset, "/addresses").map(|address| (address, true));
        let others = items(subset, "/notReadyAddresses").map(|address| (address, false));
        for (address, ready) in ready.chain(others).take(MAX_MIRRORED) {
            let Ok(ip) = text(address, "/ip").parse::<IpAddr>() else { continue };
            let (family, endpoint) = (Family::of(ip), endpoint(address, ip, ready));
            let same = |group: &&mut Group| group.family == family && group.ports == ports;
            match groups.iter_mut().find(same) {
                Some(group) => group.endpoints.push(endpoint),
                None => groups.push(Group {
                    family,
                    ports: ports.clone(),
                    endpoints: Vec::from([endpoint]),
                }),
            }
        }
    }
    groups
}

fn port(port: &Value) -> Value {
    let mut port = port.clone();
    if port["name"].is_null() {
        port["name"] = "".into();
    }
    port
}

fn endpoint(address: &Value, ip: IpAddr, ready: bool) -> Value {
    use alloc::string::ToString;
    let mut endpoint = json!({"addresses": [ip.to_string()], "conditions": {"ready": ready}});
    for field in ["targetRef", "nodeName", "hostname"] {
        if !address[field].is_null() && address[field] != "" {
            endpoint[field] = address[field].clone();
        }
    }
    endpoint
}
