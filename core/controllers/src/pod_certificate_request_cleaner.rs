//! The PodCertificateRequest cleaner: deletes a request 15 minutes after its creation, whatever its
//! state. The kubelet has read the certificate by then, or asks again.

use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{Feature, Resource};
use knarr_reconcile_core::{Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write};

use crate::fields::{text, time};

const REQUESTS: Resource = Resource::new(Feature::API_VERSION, "podcertificaterequests");
const LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "podcertificaterequest-cleaner-controller",
        user: "system:serviceaccount:kube-system:podcertificaterequestcleaner",
        watches: Vec::from([Watch::new(REQUESTS, Wake::Itself)]),
        reconcile,
    }
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(REQUESTS, &key.object) else { return Plan::none() };
    let request = row.tree();
    let created = time(text(&request, "/metadata/creationTimestamp"));
    let is_deleted = !text(&request, "/metadata/deletionTimestamp").is_empty();
    let end = created.filter(|_| !is_deleted).and_then(|at| at.checked_add(LIFETIME).ok());
    let Some(end) = end else { return Plan::none() };
    match Duration::try_from(end.duration_since(ctx.now)) {
        Ok(left) if !left.is_zero() => Plan::none().again_after(left),
        _ => Plan::writes([Write::delete(REQUESTS, row)].into()),
    }
}
