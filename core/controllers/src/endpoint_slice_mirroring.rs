//! The EndpointSlice mirroring controller: mirrors the user-managed Endpoints of Services without a
//! selector (KEP-752).

use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::{BY_CONTROLLER, Service, controlled_by};
use crate::fields::{ENDPOINT_SLICES, ENDPOINTS, SERVICES, items, text};
use crate::slices::{Group, Owned, limit_size, reconcile as settle, truncated};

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
            Watch::new(ENDPOINT_SLICES, Wake::Controller(ENDPOINTS, "Endpoints"))
                .with_indexes(&[BY_CONTROLLER]),
        ]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    // The garbage collector deletes the slices of deleted Endpoints.
    let Some(row) = view.get(ENDPOINTS, &key.object) else { return Plan::none() };
    let existing: Vec<&CachedObject> =
        controlled_by(view, ENDPOINT_SLICES, &row.meta.uid).collect();
    let tree = row.tree();
    let service = view.get(SERVICES, &key.object);
    let wanted = service.is_some_and(|service| Service::of(service).selector.is_none())
        && row.meta.labels.get(SKIP).is_none_or(|skip| skip != "true")
        && tree["metadata"]["annotations"].get(ELECTION).is_none();
    if !wanted {
        let gone = existing.iter().map(|row| Write::delete(ENDPOINT_SLICES, row));
        return Plan::writes(gone.collect());
    }
    let mut labels = json!(*row.meta.labels);
    labels["kubernetes.io/service-name"] = row.key.name.as_str().into();
    labels["endpointslice.kubernetes.io/managed-by"] = MANAGER.into();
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
    events.into_iter().fold(settle(&owned, &[], &existing, groups), Plan::with_event)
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
