//! Records Events on an Ingress if the gateway rejects it, ignores some of its annotations, or
//! cannot find its class. This controller only reports; the gateway enforces the decision.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_ingress_annotations_core::{
    INGRESS_CLASSES, INGRESSES, Review, class, is_served, missing_class,
};
use knarr_json_core::Value;
use knarr_reconcile_core::{
    Controller, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Wake, Watch,
};

const BY_CLASS: Index =
    Index { name: "class", values: |row| [class(&row.tree()).to_string()].into() };

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "ingress-annotations-controller",
        user: "system:serviceaccount:kube-system:ingress-annotations-controller",
        watches: Vec::from([
            Watch::new(INGRESSES, Wake::With(changed)).with_indexes(&[BY_CLASS]),
            Watch::new(INGRESS_CLASSES, Wake::With(of_class)),
        ]),
        reconcile,
    }
}

/// The key of a changed Ingress, unless only its status changed.
fn changed(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let input = |tree: Value| (Review::of(&tree), class(&tree).to_string());
    match delta.differs(|row| (&row.meta.uid, input(row.tree()))) {
        true => Wake::Itself.keys(view, delta),
        false => Vec::new(),
    }
}

fn of_class(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let ingresses = view.by_index(INGRESSES, &BY_CLASS, &delta.latest().key.name);
    ingresses.map(|row| Key::new(INGRESSES, row.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(INGRESSES, &key.object) else { return Plan::none() };
    let events = warnings(view, &row.tree()).into_iter().map(|(reason, message)| {
        Event::about(row, INGRESSES.api_version, "Ingress", EventKind::Warning, reason, message)
    });
    events.fold(Plan::none(), Plan::with_event)
}

fn warnings(view: &InformerCache, ingress: &Value) -> Vec<(&'static str, String)> {
    let name = class(ingress);
    let Some(class) = view.get(INGRESS_CLASSES, &ObjectKey::new("", name)) else {
        // Older controllers serve Ingresses without an IngressClass object.
        let has_address = !ingress["status"]["loadBalancer"]["ingress"][0].is_null();
        let message = format!("knarr does not serve the Ingress: {}", missing_class(name));
        return (!has_address).then_some(("IngressClassNotFound", message)).into_iter().collect();
    };
    if !is_served(&class.tree()) {
        return Vec::new();
    }
    let review = Review::of(ingress);
    let refused = review.refusal().map(|why| ("NotServed", format!("Not served: {why}")));
    refused.into_iter().chain(review.warning().map(|text| ("AnnotationsIgnored", text))).collect()
}
