//! The ServiceAccount controller: creates `default` in every namespace that is not terminating.

use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_json_core::json;
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, Delta, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::fields::{NAMESPACES, SERVICE_ACCOUNTS, text};

const NAME: &str = "default";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "serviceaccount-controller",
        user: "system:serviceaccount:kube-system:service-account-controller",
        watches: Vec::from([
            Watch::new(NAMESPACES, Wake::Itself),
            Watch::new(SERVICE_ACCOUNTS, Wake::With(|_, delta| named(delta, NAME))),
        ]),
        reconcile,
    }
}

/// The key of the namespace that an object is in.
pub(crate) fn namespace_of(row: &CachedObject) -> Key {
    Key::new(NAMESPACES, ObjectKey::new("", row.key.namespace.as_str()))
}

/// The key of a changed object's namespace, but only if the object has this name.
pub(crate) fn named(delta: &Delta<'_>, name: &str) -> Vec<Key> {
    let row = delta.latest();
    if row.key.name == name { Vec::from([namespace_of(row)]) } else { Vec::new() }
}

/// Whether a namespace exists and is not terminating.
pub(crate) fn active(view: &InformerCache, key: &Key) -> bool {
    let row = view.get(NAMESPACES, &key.object);
    row.is_some_and(|row| {
        !row.meta.deleting() && text(&row.tree(), "/status/phase") != "Terminating"
    })
}

fn reconcile(view: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
    let namespace = &key.object.name;
    if !active(view, key) || view.get(SERVICE_ACCOUNTS, &ObjectKey::new(namespace, NAME)).is_some()
    {
        return Plan::none();
    }
    let object = json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": NAME, "namespace": namespace}});
    Plan::writes([Write::create(SERVICE_ACCOUNTS, namespace, object)].into())
}
