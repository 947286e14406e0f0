//! Records Events on an Ingress if the gateway rejects it, ignores some of its annotations, or
//! cannot find its class. This controller only reports; the gateway enforces the decision.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_ingress_annotations_core::{
    INGRESS_CLASSES, INGRESSES, Review, class, effective_class, is_served, missing_class,
};
use knarr_json_core::Value;
use knarr_reconcile_core::{
    Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Wake, Watch,
};
use knarr_views_core as api;

const BY_CLASS: Index =
    Index { name: "class", values: |ingress| [class(&ingress.tree()).to_string()].into() };

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "ingress-annotations-controller",
        user: "system:serviceaccount:kube-system:ingress-annotations-controller",
        watches: Vec::from([
            Watch::new(INGRESSES, Wake::With(changed)).with_indexes(&[BY_CLASS]),
            Watch::new(INGRESS_CLASSES, Wake::With(keys_of_class)),
        ]),
        reconcile,
    }
}

/// The key of a changed Ingress, unless only its status changed.
fn changed(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let input = |tree: Value| (Review::of(&tree), class(&tree).to_string());
    match delta.differs(|ingress| (&ingress.meta.uid, input(ingress.tree()))) {
        true => Wake::Itself.keys(cache, delta),
        false => Vec::new(),
    }
}

/// The Ingresses of a changed class, and those without a class, whose default may have changed.
fn keys_of_class(cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let named = cache.by_index(INGRESSES, &BY_CLASS, &delta.latest().key.name);
    let ingresses = named.chain(cache.by_index(INGRESSES, &BY_CLASS, ""));
    ingresses.map(|ingress| Key::new(INGRESSES, ingress.key.clone())).collect()
}

fn reconcile(cache: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(ingress) = cache.get(INGRESSES, &key.object) else { return Plan::none() };
    let events = warnings(cache, &ingress.tree()).into_iter().map(|(reason, message)| {
        Event::about(ingress, INGRESSES.api_version, "Ingress", EventKind::Warning, reason, message)
    });
    events.fold(Plan::none(), Plan::with_event)
}

fn warnings(cache: &InformerCache, ingress: &Value) -> Vec<(&'static str, String)> {
    let classes: Vec<Value> = cache.all(INGRESS_CLASSES).map(|class| class.tree()).collect();
    let name = effective_class(ingress, &classes);
    let Some(class) = cache.get(INGRESS_CLASSES, &ObjectKey::new("", name)) else {
        // Older controllers serve Ingresses without an IngressClass object.
        let has_address = !api::Ingress(ingress).status().load_balancer().ingress().is_empty();
        if has_address {
            return Vec::new();
        }
        let message = format!("knarr does not serve the Ingress: {}", missing_class(name));
        return Vec::from([("IngressClassNotFound", message)]);
    };
    if !is_served(&class.tree()) {
        return Vec::new();
    }

    let review = Review::of(ingress);
    let refused = review.refusal().map(|why| ("NotServed", format!("Not served: {why}")));
    refused.into_iter().chain(review.warning().map(|text| ("AnnotationsIgnored", text))).collect()
}
