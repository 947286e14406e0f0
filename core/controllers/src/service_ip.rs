//! The ServiceCIDR and IPAddress repair controllers (KEP-1880): protect a ServiceCIDR from deletion
//! while its addresses are in use, and repair IPAddresses that do not match their Services after a
//! write or an import.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use jiff::SignedDuration;
use knarr_api_core::ip::{Cidr, Family};
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::facts::Service;
use crate::fields::{SERVICES, items, stamp, text};
use crate::live_read::unless_confirmed;

pub(crate) const RANGES: Resource = Resource::new("networking.k8s.io/v1", "servicecidrs");
const ADDRESSES: Resource = Resource::new("networking.k8s.io/v1", "ipaddresses");
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// How long an IPAddress may exist without its Service, which may still be being created.
const GRACE: SignedDuration = SignedDuration::from_secs(60);
/// How long a deleted ServiceCIDR is kept, so that the cache shows the last addresses from it.
const DELETION_GRACE: SignedDuration = SignedDuration::from_secs(10);
/// Finds Services by their cluster addresses.
const BY_ADDRESS: Index = Index {
    name: "address",
    values: |row| Service::of(row).cluster_ips.iter().map(ToString::to_string).collect(),
};

/// Finds IPAddresses in numeric order.
const BY_NUMBER: Index =
    Index { name: "number", values: |row| row.key.name.parse().map(number).into_iter().collect() };

/// The ServiceCIDR controller.
pub fn range_controller() -> Controller {
    let every = Wake::With(|view, _| view.all(RANGES).map(key_of_range).collect());
    Controller {
        name: "service-cidr-controller",
        user: "system:serviceaccount:kube-system:service-cidrs-controller",
        watches: Vec::from([
            Watch::new(RANGES, every),
            Watch::new(ADDRESSES, Wake::With(terminating_cidrs)).with_indexes(&[BY_NUMBER]),
        ]),
        reconcile: reconcile_range,
    }
}

/// Formats an address so that it sorts numerically.
fn number(address: IpAddr) -> String {
    let address = match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    };
    format!("{:032x}", address.to_bits())
}

fn key_of_range(range: &CachedObject) -> Key {
    Key::new(RANGES, range.key.clone())
}

/// The keys of the terminating ServiceCIDRs that contain this address.
fn terminating_cidrs(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let Ok(address) = delta.latest().key.name.parse::<IpAddr>() else { return Vec::new() };
    let waiting = view.all(RANGES).filter(|row| row.meta.deleting());
    let waiting = waiting.filter(|row| cidrs(&row.tree()).iter().any(|c| c.contains(address)));
    waiting.map(key_of_range).collect()
}

fn cidrs(range: &Value) -> Vec<Cidr> {
    let texts = items(range, "/spec/cidrs").filter_map(Value::as_str);
    texts.filter_map(|text| text.parse().ok()).collect()
}

fn reconcile_range(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(RANGES, &key.object) else { return Plan::none() };
    let tree = row.tree();
    let held = row.meta.finalizers.iter().any(|finalizer| finalizer == FINALIZER);
    if let Some(deleted) = row.meta.deletion_timestamp {
        let used = in_use(view, row, &cidrs(&tree));
        let ready = condition(
            ctx,
            "False",
            "Terminating",
            "There are still IPAddresses \
            referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
        );
        return match (used, held) {
            (true, _) => report(row, &tree, ready),
            (false, true) => {
                let left = Duration::try_from(DELETION_GRACE - ctx.now.duration_since(deleted));
                if let Some(left) = left.ok().filter(|left| !left.is_zero()) {
                    return Plan::none().again_after(left);
                }

                let rest: Vec<&String> =
                    row.meta.finalizers.iter().filter(|name| *name != FINALIZER).collect();
                Plan::writes([finalizers(row, &json!(rest))].into())
            }
            (false, false) => Plan::none(),
        };
    }
    if !held {
        let mut all = row.meta.finalizers.clone();
        all.push(FINALIZER.to_string());
        return Plan::writes([finalizers(row, &json!(all))].into());
    }
    report(row, &tree, condition(ctx, "True", "", "Kubernetes Service CIDR is ready"))
}

/// Whether an allocated address is in this ServiceCIDR and in no other.
fn in_use(view: &InformerCache, row: &CachedObject, own: &[Cidr]) -> bool {
    let others: Vec<Cidr> = view
        .all(RANGES)
        .filter(|other| other.key != row.key && !other.meta.deleting())
        .flat_map(|other| cidrs(&other.tree()))
        .collect();
    let elsewhere = |address| others.iter().any(|other| other.contains(address));
    own.iter().any(|own| {
        let ends = [own.network(), own.last()];
        let replaced = others.iter().any(|other| ends.iter().all(|end| other.contains(*end)));
        let [first, last] = ends.map(number);
        let mut addresses = view.by_index_range(ADDRESSES, &BY_NUMBER, &first..=&last);
        !replaced && addresses.any(|row| row.key.name.parse().is_ok_and(|ip| !elsewhere(ip)))
    })
}

fn finalizers(row: &CachedObject, list: &Value) -> Write {
    Write::patch_exact(RANGES, row, json!({"metadata": {"finalizers": list}}))
}

fn condition(ctx: &Ctx<'_>, status: &str, reason: &str, message: &str) -> Value {
    json!({"type": "Ready", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": stamp(ctx)})
}

fn report(row: &CachedObject, tree: &Value, ready: Value) -> Plan {
    let mut known = items(tree, "/status/conditions");
    if known.any(|c| c["type"] == "Ready" && c["status"] == ready["status"]) {
        return Plan::none();
    }
    let write = Write::status(RANGES, row, &json!({"conditions": [ready]}));
    Plan::writes(write.into_iter().collect())
}

/// The controller that reconciles IPAddresses with Services.
pub fn repair_controller() -> Controller {
    Controller {
        name: "service-ip-repair",
        user: "system:serviceaccount:kube-system:service-ip-repair",
        watches: Vec::from([
            Watch::new(ADDRESSES, Wake::Itself),
            Watch::new(SERVICES, Wake::With(addresses_of)).with_indexes(&[BY_ADDRESS]),
        ]),
        reconcile: reconcile_address,
    }
}

/// The keys of a Service's former addresses, and of its current ones that have no matching
/// IPAddress.
fn addresses_of(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let row = delta.latest();
    let addresses = delta.rows().flat_map(|row| &Service::of(row).cluster_ips);
    let keys = addresses.map(|address| Key::new(ADDRESSES, ObjectKey::new("", &**address)));
    keys.filter(|key| delta.new.is_none() || !is_held(view, key, row)).collect()
}

fn is_held(view: &InformerCache, key: &Key, service: &CachedObject) -> bool {
    view.get(ADDRESSES, &key.object).is_some_and(|row| parent(&row.tree()) == *service.key)
}

fn parent(address: &Value) -> ObjectKey {
    let word = |field: &str| text(&address["spec"]["parentRef"], field).to_string();
    ObjectKey::new(word("/namespace"), word("/name"))
}

fn reconcile_address(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    match view.get(ADDRESSES, &key.object) {
        Some(row) => orphaned(view, row, ctx),
        None => missing(view, key, ctx),
    }
}

/// Deletes an IPAddress that its Service does not use, after the grace period.
fn orphaned(view: &InformerCache, row: &CachedObject, ctx: &Ctx<'_>) -> Plan {
    let tree = row.tree();
    if tree["spec"]["parentRef"]["resource"] != "services" || row.meta.deleting() {
        return Plan::none();
    }
    let parent = parent(&tree);
    let service = view.get(SERVICES, &parent).map(Service::of);
    if service.is_some_and(|service| service.cluster_ips.iter().any(|ip| **ip == *row.key.name)) {
        return Plan::none();
    }
    let age = row.meta.creation_timestamp.map(|made| ctx.now.duration_since(made));
    match age.map(|age| GRACE - age) {
        Some(left) if left > SignedDuration::ZERO => {
            Plan::none().again_after(Duration::try_from(left).unwrap_or_default())
        }
        _ => {
            // Another Service could be given an address that is freed by mistake.
            let is_unused =
                |live: &Value| !items(live, "/spec/clusterIPs").any(|ip| *ip == *row.key.name);
            unless_confirmed(ctx, SERVICES, &parent, is_unused)
                .unwrap_or_else(|| Plan::writes([Write::delete(ADDRESSES, row)].into()))
        }
    }
}

/// Creates the missing IPAddress of a Service, as in data from an older cluster.
fn missing(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Ok(address) = key.object.name.parse::<IpAddr>() else { return Plan::none() };
    let mut services = view.by_index(SERVICES, &BY_ADDRESS, &key.object.name);
    let Some(owner) = services.find(|row| !row.meta.deleting()) else { return Plan::none() };
    // The cache of IPAddresses may be behind that of Services.
    if let Some(plan) = unless_confirmed(ctx, ADDRESSES, &key.object, Value::is_null) {
        return plan;
    }
    let ObjectKey { namespace, name } = &*owner.key;
    let object = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IPAddress",
        "metadata": {"name": key.object.name, "labels": {
            "ipaddress.kubernetes.io/ip-family": Family::of(address).word(),
            "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}},
        "spec": {"parentRef":
            {"group": "", "resource": "services", "namespace": namespace, "name": name}}});
    Plan::writes([Write::create(ADDRESSES, "", object)].into())
}
