//! The CSR cleaner: deletes CertificateSigningRequests an hour after the decision, or after a day
//! if they are still pending.

use alloc::vec::Vec;
use core::time::Duration;

use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_json_core::Value;
use knarr_reconcile_core::{Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write};

use crate::fields::{items, text, time};

const CSRS: Resource = Resource::new("certificates.k8s.io/v1", "certificatesigningrequests");
const ANSWERED: Duration = Duration::from_secs(3600);
const PENDING: Duration = Duration::from_secs(24 * 3600);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "certificate-cleaner-controller",
        user: "system:serviceaccount:kube-system:certificate-controller",
        watches: Vec::from([Watch::new(CSRS, Wake::Itself)]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(CSRS, &key.object).filter(|row| !row.meta.deleting()) else {
        return Plan::none();
    };
    let Some(end) = deletion_time(&row.tree()) else { return Plan::none() };
    match Duration::try_from(end.duration_since(ctx.now)) {
        Ok(left) if !left.is_zero() => Plan::none().again_after(left),
        _ => Plan::writes([Write::delete(CSRS, row).if_unchanged(row)].into()),
    }
}

/// When a CertificateSigningRequest is due for deletion.
fn deletion_time(request: &Value) -> Option<Timestamp> {
    let issued = !text(request, "/status/certificate").is_empty();
    let after = |condition: &Value| {
        let life = match text(condition, "/type") {
            "Denied" | "Failed" => ANSWERED,
            "Approved" if issued => ANSWERED,
            "Approved" => PENDING,
            _ => return None,
        };
        time(text(condition, "/lastUpdateTime"))?.checked_add(life).ok()
    };
    if items(request, "/status/conditions").next().is_some() {
        return items(request, "/status/conditions").filter_map(after).min();
    }
    time(text(request, "/metadata/creationTimestamp"))?.checked_add(PENDING).ok()
}
