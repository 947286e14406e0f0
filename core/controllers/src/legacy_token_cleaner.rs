//! The legacy service account token cleaner: marks auto-generated tokens (from before v1.24)
//! invalid after a year without use, and deletes them a year later.
//!
//! Such a token is a Secret that its ServiceAccount lists. Migrated clusters may have some; their
//! API server recorded when it began to track usage.

use alloc::string::ToString;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::civil::Date;
use jiff::tz::Offset;
use jiff::{SignedDuration, ToSpan};
use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    CachedObject, Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::fields::{CONFIG_MAPS, PODS, SERVICE_ACCOUNTS, items, text};
use crate::service_account_tokens::{SECRETS, token};

const TRACKING: [&str; 2] = ["kube-system", "kube-apiserver-legacy-service-account-token-tracking"];
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "legacy-serviceaccount-token-cleaner-controller",
        user: "system:serviceaccount:kube-system:legacy-service-account-token-cleaner",
        watches: Vec::from([
            Watch::new(SECRETS, Wake::With(token)),
            Watch::new(CONFIG_MAPS, Wake::Nobody),
            Watch::new(SERVICE_ACCOUNTS, Wake::Nobody),
            Watch::new(PODS, Wake::Nobody),
        ]),
        reconcile,
    }
}

/// Checks each token once a day.
fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(SECRETS, &key.object).filter(|row| !row.meta.deleting()) else {
        return Plan::none();
    };
    let today = Offset::UTC.to_datetime(ctx.now).date();
    let year_ago = today.saturating_sub(365.days());
    let secret = row.tree();
    let is_young = row.meta.creation_timestamp.is_none_or(|created| {
        ctx.now.duration_since(created) <= SignedDuration::from_hours(365 * 24)
    });
    let label = |name: &str| secret["metadata"]["labels"][name].as_str();
    // An unparsable date counts as today.
    let used = label(LAST_USED).map(|used| date(used).unwrap_or(today));
    let is_unused = !is_young
        && tracked_since(view).is_some_and(|since| since < year_ago)
        && used.is_none_or(|used| used < year_ago)
        && is_listed(view, row, &secret)
        && !is_mentioned(view, row);
    let write = match label(INVALID_SINCE).and_then(date) {
        _ if !is_unused => None,
        None => {
            let labels = json!({INVALID_SINCE: today.to_string()});
            Some(
                Write::patch(SECRETS, row, "", json!({"metadata": {"labels": labels}}))
                    .if_unchanged(row),
            )
        }
        Some(since) => (since < year_ago).then(|| delete(row)),
    };
    Plan::writes(write.into_iter().collect()).again_after(DAY)
}

fn date(text: &str) -> Option<Date> {
    text.parse().ok()
}

/// Since when the use of legacy tokens is tracked.
fn tracked_since(view: &InformerCache) -> Option<Date> {
    let [namespace, name] = TRACKING;
    let tracking = view.get(CONFIG_MAPS, &ObjectKey::new(namespace, name))?;
    date(text(&tracking.tree(), "/data/since"))
}

/// Whether the ServiceAccount lists the Secret. User-created tokens are not listed, and are kept.
fn is_listed(view: &InformerCache, row: &CachedObject, secret: &Value) -> bool {
    let of = |name: &str| {
        let annotation = &secret["metadata"]["annotations"][name];
        annotation.as_str().unwrap_or_default()
    };
    let account = of("kubernetes.io/service-account.name");
    let account = view.get(SERVICE_ACCOUNTS, &ObjectKey::new(&*row.key.namespace, account));
    let uid = of("kubernetes.io/service-account.uid");
    account.is_some_and(|account| {
        let is_same = uid.is_empty() || *account.meta.uid == *uid;
        is_same && items(&account.tree(), "/secrets").any(|one| one["name"] == *row.key.name)
    })
}

/// Whether the Secret's name occurs anywhere in a Pod's spec.
fn is_mentioned(view: &InformerCache, row: &CachedObject) -> bool {
    let mut pods = view.in_namespace(PODS, &row.key.namespace);
    pods.any(|pod| has_text(&pod.tree()["spec"], &row.key.name))
}

fn has_text(tree: &Value, wanted: &str) -> bool {
    match tree {
        Value::String(text) => text == wanted,
        Value::Array(items) => items.iter().any(|item| has_text(item, wanted)),
        Value::Object(fields) => fields.values().any(|field| has_text(field, wanted)),
        _ => false,
    }
}

/// Deletes with a resourceVersion precondition, because a use of the token updates it.
fn delete(row: &CachedObject) -> Write {
    Write::delete_with(SECRETS, row, json!({})).if_unchanged(row)
}
