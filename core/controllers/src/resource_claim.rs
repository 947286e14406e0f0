//! The ResourceClaim controller: creates claims from a Pod's templates and releases those of
//! finished Pods, so that unused devices are deallocated.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_dra_core::{ClaimName, FINALIZER, POD_CLAIM_ANNOTATION, claim_names};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan,
    Wake, Watch, Write,
};

use crate::facts::{BY_CONTROLLER, Pod, controlled_by};
use crate::fields::{
    PODS, RESOURCE_CLAIM_TEMPLATES as TEMPLATES, RESOURCE_CLAIMS as CLAIMS, items, text,
};
use crate::pods::{BURST_BYTES, created_bytes};

/// The longest `generateName` of a claim.
const MAX_BASE_NAME: usize = 57;

/// Finds Pods by their ResourceClaims, `NAMESPACE/NAME`.
const BY_RESOURCE_CLAIM: Index =
    Index { name: "resource claim", values: |row| qualified(row, &Pod::of(row).resource_claims) };
/// Finds Pods by their ResourceClaimTemplates, `NAMESPACE/NAME`.
const BY_TEMPLATE: Index = Index {
    name: "resource claim template",
    values: |row| qualified(row, &Pod::of(row).claim_templates),
};

fn qualified(row: &CachedObject, names: &[alloc::boxed::Box<str>]) -> Vec<String> {
    names.iter().map(|name| format!("{}/{name}", row.key.namespace)).collect()
}

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "resourceclaim-controller",
        user: "system:serviceaccount:kube-system:resource-claim-controller",
        watches: Vec::from([
            Watch::new(PODS, Wake::With(keys_of_pod))
                .with_indexes(&[BY_RESOURCE_CLAIM, BY_TEMPLATE]),
            Watch::new(CLAIMS, Wake::With(keys_of_claim)).with_indexes(&[BY_CONTROLLER]),
            Watch::new(TEMPLATES, Wake::With(keys_of_template)),
        ]),
        reconcile: |view, key, ctx| match key.resource {
            PODS => pod(view, key),
            _ => claim(view, key, ctx),
        },
    }
}

/// Whether a Pod will not run any more.
fn is_done(row: &CachedObject) -> bool {
    let pod = Pod::of(row);
    pod.finished() || row.meta.deleting() && pod.node.is_empty()
}

/// The Pod's key, and those of its claims once it no longer needs them.
fn keys_of_pod(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let row = delta.latest();
    let pod = Pod::of(row);
    if pod.resource_claims.is_empty() && pod.claim_templates.is_empty() {
        return Vec::new();
    }
    let mut keys = Vec::from([Key::new(PODS, row.key.clone())]);
    if delta.new.is_none_or(is_done) {
        let known = pod.resource_claims.iter();
        let known = known.map(|name| ObjectKey::new(&*row.key.namespace, &**name));
        let own = controlled_by(view, CLAIMS, &row.meta.uid).map(|claim| (*claim.key).clone());
        keys.extend(known.chain(own).map(|claim| Key::new(CLAIMS, claim)));
    }
    keys
}

/// The keys of the claim, of the Pod that owns it, and of the Pods that use it.
fn keys_of_claim(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let row = delta.latest();
    let ObjectKey { namespace, name } = &*row.key;
    let owner = row.meta.controller().map(|owner| ObjectKey::new(&**namespace, &*owner.name));
    let users = view.by_index(PODS, &BY_RESOURCE_CLAIM, &format!("{namespace}/{name}"));
    let pods = owner.into_iter().chain(users.map(|pod| (*pod.key).clone()));
    let pods = pods.map(|pod| Key::new(PODS, pod));
    [Key::new(CLAIMS, row.key.clone())].into_iter().chain(pods).collect()
}

fn keys_of_template(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let ObjectKey { namespace, name } = &*delta.latest().key;
    let pods = view.by_index(PODS, &BY_TEMPLATE, &format!("{namespace}/{name}"));
    pods.map(|pod| Key::new(PODS, pod.key.clone())).collect()
}

/// The most entries in a Pod's `resourceClaims` for which claims are created.
const MAX_POD_CLAIMS: usize = 256;

/// Creates a Pod's claims from their templates, and records their names in its status.
fn pod(view: &InformerCache, key: &Key) -> Plan {
    let Some(row) = view.get(PODS, &key.object).filter(|row| !row.meta.deleting()) else {
        return Plan::none();
    };
    if is_done(row) {
        return Plan::none();
    }
    let (tree, namespace) = (row.tree(), &*row.key.namespace);
    let event = |claim: &str, why: &str| {
        let message = format!("PodResourceClaim {claim}: {why}");
        let reason = "FailedResourceClaimCreation";
        Event::about(row, "v1", "Pod", EventKind::Warning, reason, message)
    };
    if let Some(excess) = items(&tree, "/spec/resourceClaims").nth(MAX_POD_CLAIMS) {
        let why = format!("a Pod may have at most {MAX_POD_CLAIMS} resourceClaims");
        return Plan::none().with_event(event(text(excess, "/name"), &why));
    }
    let is_own =
        |claim: &&CachedObject| claim.meta.controller().is_some_and(|o| *o.uid == *row.meta.uid);
    let (mut writes, mut named, mut refusal, mut bytes) = (Vec::new(), Vec::new(), None, 0);
    for (entry, name) in claim_names(&tree) {
        let found = match name {
            ClaimName::Given(_) | ClaimName::Nothing => continue,
            ClaimName::Generated(name) => view.get(CLAIMS, &ObjectKey::new(namespace, name)),
            ClaimName::Pending => None,
        };
        if found.filter(is_own).is_some() {
            continue;
        }
        // The claim may exist although its name is not recorded yet.
        let own = |claim: &&CachedObject| claim.field(&ANNOTATION) == entry;
        if let Some(claim) = controlled_by(view, CLAIMS, &row.meta.uid).find(own) {
            named.push(json!({"name": entry, "resourceClaimName": claim.key.name}));
            continue;
        }
        let template = items(&tree, "/spec/resourceClaims").find(|one| one["name"] == entry);
        let template = template.map_or("", |one| text(one, "/resourceClaimTemplateName"));
        let Some(found) = view.get(TEMPLATES, &ObjectKey::new(namespace, template)) else {
            return Plan::none().with_event(event(
                entry,
                &format!(
                    "resource claim template {template:?}: resourceclaimtemplate.resource.k8s.io \
                 {template:?} not found"
                ),
            ));
        };
        let write = new_claim(row, entry, &found.tree());
        bytes += created_bytes(&write);
        writes.push(write);
        refusal.get_or_insert_with(|| event(entry, "create ResourceClaim : "));
        if bytes >= BURST_BYTES {
            break;
        }
    }
    if !named.is_empty() {
        let status = json!({"status": {"resourceClaimStatuses": named}});
        writes.push(Write::patch(PODS, row, "status", status));
    }
    writes.extend(reservations(view, row));
    Plan { on_refusal: refusal, ..Plan::writes(writes) }
}

const ANNOTATION: [&str; 3] = ["metadata", "annotations", POD_CLAIM_ANNOTATION];

fn new_claim(pod: &CachedObject, entry: &str, template: &Value) -> Write {
    let ObjectKey { namespace, name } = &*pod.key;
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": pod.meta.uid,
        "controller": true});
    let mut metadata = json!({"generateName": base_name(name, entry), "namespace": namespace,
        "ownerReferences": [owner]});
    let template = &template["spec"];
    for part in ["labels", "annotations"] {
        if let Some(value) = template["metadata"].get(part) {
            metadata[part] = value.clone();
        }
    }
    metadata["annotations"][POD_CLAIM_ANNOTATION] = entry.into();
    let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
        "metadata": metadata, "spec": template["spec"]});
    Write::create(CLAIMS, namespace, object)
}

/// The claim's `generateName`, `POD-ENTRY-`. If it is too long, both parts shrink proportionally.
fn base_name(pod: &str, entry: &str) -> String {
    let whole = format!("{pod}-{entry}-");
    if whole.len() <= MAX_BASE_NAME {
        return whole;
    }
    let part = |name: &str, length: usize| name[..name.len() * MAX_BASE_NAME / length].to_string();
    format!("{}-{}", part(pod, whole.len()), part(entry, whole.len()))
}

/// Reserves allocated claims for a Pod that bypassed the scheduler.
fn reservations<'a>(
    view: &'a InformerCache,
    pod: &'a CachedObject,
) -> impl Iterator<Item = Write> + use<'a> {
    let facts = Pod::of(pod);
    let names = facts.resource_claims.iter().filter(|_| !facts.node.is_empty());
    names.filter_map(|name| {
        let row = view.get(CLAIMS, &ObjectKey::new(&*pod.key.namespace, &**name))?;
        let claim = row.tree();
        let mut users = items(&claim, "/status/reservedFor");
        let is_reserved = users.any(|user| text(user, "/uid") == &*pod.meta.uid);
        if is_reserved || !claim["status"]["allocation"].is_object() {
            return None;
        }
        let user = json!({"resource": "pods", "name": pod.key.name, "uid": pod.meta.uid});
        let users = items(&claim, "/status/reservedFor").cloned().chain([user]);
        Write::status(CLAIMS, row, &json!({"reservedFor": users.collect::<Value>()}))
    })
}

/// Looks up Pods by name and uid, and collects the live reads that this needs.
struct PodLookup<'a> {
    cache: &'a InformerCache,
    ctx: &'a Ctx<'a>,
    asks: Vec<Ask>,
}

impl PodLookup<'_> {
    /// Whether a Pod may still run. The cache may not have it yet, or have an earlier one of its
    /// name, so only a live read shows that it is gone.
    fn may_run(&mut self, key: ObjectKey, uid: &str) -> bool {
        if let Some(pod) = self.cache.get(PODS, &key).filter(|pod| *pod.meta.uid == *uid) {
            return !is_done(pod);
        }

        let ask = Ask::get(PODS, key);
        let live = self.ctx.answer(&ask);
        if !self.asks.contains(&ask) {
            self.asks.push(ask);
        }
        live.is_none_or(|pod| text(pod, "/metadata/uid") == uid)
    }
}

/// Removes the reservations of finished and deleted Pods. A claim that loses its last one is
/// deallocated if it has the scheduler's finalizer. An unreserved claim is deleted if the Pod that
/// owns it is done or was replaced.
fn claim(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CLAIMS, &key.object) else { return Plan::none() };
    let (tree, namespace) = (row.tree(), &*row.key.namespace);
    let mut pods = PodLookup { cache: view, ctx, asks: Vec::new() };

    let count = items(&tree, "/status/reservedFor").count();
    let users = items(&tree, "/status/reservedFor").filter(|user| {
        let is_pod = text(user, "/apiGroup").is_empty() && text(user, "/resource") == "pods";
        !is_pod || pods.may_run(ObjectKey::new(namespace, text(user, "/name")), text(user, "/uid"))
    });
    let users: Vec<Value> = users.cloned().collect();

    // The garbage collector deletes the claims of a Pod that no longer exists.
    let owner = row.meta.controller().filter(|owner| *owner.kind == *"Pod");
    let is_obsolete =
        owner.filter(|_| users.is_empty() && !row.meta.deleting()).is_some_and(|owner| {
            let key = ObjectKey::new(namespace, &*owner.name);
            view.get(PODS, &key).is_some() && !pods.may_run(key, &owner.uid)
        });
    if ctx.answers_to(&pods.asks).is_none() {
        return Plan::ask(pods.asks);
    }

    let mut stages = Vec::new();
    let is_over = row.meta.deleting() && row.meta.has_finalizer(FINALIZER) && users.is_empty();
    if users.len() < count || is_over && tree["status"]["allocation"].is_object() {
        let is_ours = row.meta.has_finalizer(FINALIZER) && users.is_empty();
        let mut change = json!({"reservedFor": users});
        if users.is_empty() {
            change["reservedFor"] = Value::Null;
        }
        if is_ours {
            change["allocation"] = Value::Null;
        }
        stages.extend(Write::status(CLAIMS, row, &change).map(|write| Vec::from([write])));
    }
    if is_over && stages.is_empty() {
        let others = row.meta.finalizers.iter().filter(|own| ***own != *FINALIZER);
        let mut tree = tree.clone();
        tree["metadata"]["finalizers"] = others.map(ToString::to_string).collect();
        return Plan::writes([Write::put_exact(CLAIMS, row, "", tree)].into());
    }
    if is_obsolete {
        stages.push(Vec::from([Write::delete(CLAIMS, row)]));
    }
    Plan { stages, ..Plan::none() }
}
