//! Resolves the ResourceClaims of a Pod (upstream's package `resourceclaim`).

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

/// Names the entry of `spec.resourceClaims` that a claim was made for.
pub const POD_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";

/// Stands for a name in `spec.resourceClaims`, which has no entry for extended resources.
pub const EXTENDED_CLAIM: &str = "<extended-resources>";

/// The claim behind an entry of a Pod's `spec.resourceClaims`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimName<'a> {
    /// An existing claim, referenced by name.
    Given(&'a str),
    /// One that was made for the Pod.
    Generated(&'a str),
    /// None is needed.
    Nothing,
    /// The claim has yet to be created from its template.
    Pending,
}

/// Each entry of `spec.resourceClaims` by its name, with its claim.
pub fn claim_names(pod: &Value) -> impl Iterator<Item = (&str, ClaimName<'_>)> {
    let claims = pod["spec"]["resourceClaims"].as_array().into_iter().flatten();
    claims.map(|claim| {
        let name = claim["name"].as_str().unwrap_or_default();
        if let Some(given) = claim["resourceClaimName"].as_str() {
            return (name, ClaimName::Given(given));
        }

        let mut statuses = pod["status"]["resourceClaimStatuses"].as_array().into_iter().flatten();
        let status = statuses.find(|status| status["name"] == claim["name"]);
        let claim_name = match status.map(|status| status["resourceClaimName"].as_str()) {
            Some(Some(generated)) => ClaimName::Generated(generated),
            Some(None) => ClaimName::Nothing,
            None => ClaimName::Pending,
        };
        (name, claim_name)
    })
}

/// The claim that was made for a Pod's extended resources, as if `spec.resourceClaims` had it.
pub fn extended_claim_name(pod: &Value) -> Option<(&'static str, ClaimName<'_>)> {
    let status = &pod["status"]["extendedResourceClaimStatus"];
    Some((EXTENDED_CLAIM, ClaimName::Generated(status["resourceClaimName"].as_str()?)))
}

/// Whether a claim belongs to the Pod of this uid.
///
/// # Errors
/// It does not, with upstream's message.
pub fn is_for_pod(
    (namespace, pod, uid): (&str, &str, &str),
    (claim, controller): (&str, Option<&str>),
) -> Result<(), String> {
    match controller == Some(uid) {
        true => Ok(()),
        false => Err(format!(
            "ResourceClaim {namespace}/{claim} was not created for Pod {namespace}/{pod} (Pod is \
             not owner)"
        )),
    }
}

/// The drivers that have to prepare a claim's devices before a Pod can start on its node.
/// `is_generated`: the claim was made for the Pod.
///
/// # Errors
/// If the claim is not allocated or the Pod may not use it, with upstream's message.
pub fn drivers_to_prepare(
    pod: &Value,
    claim: &Value,
    is_generated: bool,
) -> Result<BTreeSet<String>, String> {
    let metadata = |object: &Value, key: &str| -> String {
        object["metadata"][key].as_str().unwrap_or_default().to_owned()
    };
    let claim_name = metadata(claim, "name");
    let pod_uid = metadata(pod, "uid");

    if is_generated {
        let mut owners = claim["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        let controller = owners.find(|owner| owner["controller"] == true);
        let controller = controller.and_then(|owner| owner["uid"].as_str());
        is_for_pod(
            (&metadata(pod, "namespace"), &metadata(pod, "name"), &pod_uid),
            (&claim_name, controller),
        )?;
    }

    let mut consumers = claim["status"]["reservedFor"].as_array().into_iter().flatten();
    if !consumers.any(|consumer| consumer["uid"] == *pod_uid) {
        return Err(format!(
            "pod {} ({pod_uid}) is not allowed to use ResourceClaim {claim_name} ({})",
            metadata(pod, "name"),
            metadata(claim, "uid")
        ));
    }

    let allocation = &claim["status"]["allocation"];
    if allocation.is_null() {
        return Err(format!("ResourceClaim {claim_name}: not allocated"));
    }
    let results = allocation["devices"]["results"].as_array().into_iter().flatten();
    Ok(results.filter_map(|result| result["driver"].as_str()).map(ToOwned::to_owned).collect())
}

/// A device that its driver has made ready for a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreparedDevice {
    /// The requests that it was allocated for; empty means all.
    pub requests: Vec<String>,
    /// The CDI device names for the container runtime.
    pub cdi_devices: Vec<String>,
    /// The driver's name.
    pub driver: String,
    /// The pool that it is in.
    pub pool: String,
    /// Its name there.
    pub device: String,
    /// Identifies the share, if the device is shared.
    pub share_id: Option<String>,
}

impl PreparedDevice {
    /// Whether the device was allocated for a request. An empty name matches any request.
    pub(crate) fn is_for(&self, request: &str) -> bool {
        let requests = &self.requests;
        request.is_empty() || requests.is_empty() || requests.iter().any(|it| it == request)
    }
}

/// The CDI devices that a container sees. `uses` are its `resources.claims`, each with the name of
/// a claim and of a request, or an empty one.
pub fn cdi_devices<'a>(
    prepared: &BTreeMap<String, Vec<PreparedDevice>>,
    uses: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Vec<String> {
    let mut found = Vec::new();
    for (claim, request) in uses {
        let devices = prepared.get(claim).into_iter().flatten();
        let devices = devices.filter(|device| device.is_for(request));
        found.extend(devices.flat_map(|device| device.cdi_devices.iter().cloned()));
    }
    found
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use knarr_json_core::json;

    use super::*;

    #[test]
    fn devices_are_prepared_only_for_pods_the_claim_is_reserved_for() {
        let pod = json!({"metadata": {"name": "train", "namespace": "ml", "uid": "u1"}});
        let mut claim = json!({
            "metadata": {"name": "gpu", "uid": "c1"},
            "status": {
                "allocation": {"devices": {"results": [{"driver": "b"}, {"driver": "a"}]}},
                "reservedFor": [{"uid": "u1"}]
            }
        });

        let drivers = drivers_to_prepare(&pod, &claim, false).unwrap();
        assert_eq!(drivers.into_iter().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(
            drivers_to_prepare(&pod, &claim, true).unwrap_err(),
            "ResourceClaim ml/gpu was not created for Pod ml/train (Pod is not owner)"
        );

        claim["status"]["reservedFor"][0]["uid"] = "u2".into();
        assert_eq!(
            drivers_to_prepare(&pod, &claim, false).unwrap_err(),
            "pod train (u1) is not allowed to use ResourceClaim gpu (c1)"
        );
    }

    #[test]
    fn container_gets_the_cdi_devices_of_its_requests() {
        let device = |requests: &[&str], cdi: &str| PreparedDevice {
            requests: requests.iter().map(|&name| name.into()).collect(),
            cdi_devices: vec![cdi.into()],
            ..PreparedDevice::default()
        };
        let devices =
            vec![device(&["big"], "x/y=1"), device(&["small"], "x/y=2"), device(&[], "x/y=3")];
        let prepared = BTreeMap::from([("gpus".to_owned(), devices)]);
        assert_eq!(cdi_devices(&prepared, [("gpus", "small")]), ["x/y=2", "x/y=3"]);
        assert_eq!(cdi_devices(&prepared, [("gpus", "")]), ["x/y=1", "x/y=2", "x/y=3"]);
        assert!(cdi_devices(&prepared, [("other", "")]).is_empty());
    }
}
