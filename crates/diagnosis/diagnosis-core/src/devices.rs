//! Explains why a ResourceClaim has no devices.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::Resource;
use knarr_json_core::Value;

use crate::references::dangling;
use crate::{Code, Finding, Object, PODS, Snapshot, items, text};

const DRA: &str = "resource.k8s.io/v1";
const CLAIMS: Resource = Resource::new(DRA, "resourceclaims");
const CLASSES: Resource = Resource::new(DRA, "deviceclasses");
const SLICES: Resource = Resource::new(DRA, "resourceslices");
const TEMPLATES: Resource = Resource::new(DRA, "resourceclaimtemplates");

/// Why the requests of a claim's spec can never be met.
fn requests(spec: &Value, cluster: &Snapshot) -> Vec<Finding> {
    let classes = items(spec, "/devices/requests").flat_map(|request| {
        let user = format!("request {}", text(request, "/name"));
        let choices = items(request, "/firstAvailable").chain([&request["exactly"]]);
        choices.filter_map(move |it| {
            dangling(&user, CLASSES, "", text(it, "/deviceClassName"), cluster)
        })
    });
    let no_driver = cluster.listed(SLICES, "").is_some_and(|slices| slices.is_empty()).then(|| {
        Finding::new(Code::DriverMissing, "no driver has published a ResourceSlice")
            .remedy("install the DRA driver")
    });
    classes.chain(no_driver).collect()
}

pub(crate) fn claim(claim: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    if claim.at("/status/allocation").is_object() {
        return None;
    }

    let finding = claim
        .finding(Code::ClaimNotAllocated, "is not allocated")
        .because(requests(claim.at("/spec"), cluster));
    if !finding.causes.is_empty() {
        return Some(finding);
    }

    for pod in cluster.objects(PODS, claim.namespace()) {
        if uses_claim(&pod, claim.name())
            && let Some(message) = pod.condition_is("PodScheduled", "False")
        {
            let unscheduled = pod
                .finding(Code::PodNotScheduled, "is not scheduled")
                .because([Finding::detail(message)]);
            return Some(finding.because([unscheduled]));
        }
    }
    finding.because([Finding::detail("it is allocated once a Pod uses it").suspicion()]).if_caused()
}

fn uses_claim(pod: &Object<'_>, name: &str) -> bool {
    let mut claims =
        pod.list("/spec/resourceClaims").chain(pod.list("/status/resourceClaimStatuses"));
    claims.any(|claim| claim["resourceClaimName"] == name)
}

pub(crate) fn template(template: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let causes = requests(template.at("/spec/spec"), cluster);
    template
        .finding(Code::ClaimNotAllocated, "makes claims that cannot be allocated")
        .because(causes)
        .if_caused()
}

/// The claims and templates of a Pod that are missing or can never be allocated.
pub(crate) fn of_pod(pod: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let kinds = [
        ("/resourceClaimName", CLAIMS, "/spec"),
        ("/resourceClaimTemplateName", TEMPLATES, "/spec/spec"),
    ];
    let mut findings = Vec::new();
    for claim in pod.list("/spec/resourceClaims") {
        for (field, resource, spec) in kinds {
            let name = text(claim, field);
            findings.extend(match cluster.find(resource, pod.namespace(), name) {
                Some(object) => object
                    .finding(Code::ClaimNotAllocated, "cannot be allocated")
                    .because(requests(object.at(spec), cluster))
                    .if_caused(),
                None => dangling("resourceClaims", resource, pod.namespace(), name, cluster),
            });
        }
    }
    findings
}
