//! Publishes the cluster's CA as the only ClusterTrustBundle of the signer
//! `kubernetes.io/kube-apiserver-serving`.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Feature, ObjectKey, Resource};
use knarr_gostd_core::hex;
use knarr_json_core::json;
use knarr_reconcile_core::{Controller, Ctx, InformerCache, Key, Plan, Wake, Watch, Write};
use sha2::{Digest as _, Sha256};

use crate::api;
use crate::fields::NAMESPACES;

const BUNDLES: Resource = Resource::new(Feature::API_VERSION, "clustertrustbundles");
const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
/// The name prefix that validation requires of this signer's bundles, and forbids for others.
const PREFIX: &str = "kubernetes.io:kube-apiserver-serving:";

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        user: "system:serviceaccount:kube-system:\
               kube-apiserver-serving-clustertrustbundle-publisher",
        watches: Vec::from([
            Watch::new(BUNDLES, Wake::Everything(BUNDLES)),
            // Namespaces always exist, so this watch triggers the first reconcile without a bundle.
            Watch::new(NAMESPACES, Wake::Everything(BUNDLES)),
        ]),
        reconcile,
    }
}

fn reconcile(cache: &InformerCache, _: &Key, ctx: &Ctx<'_>) -> Plan {
    let ca = &ctx.config.root_ca;
    if ca.is_empty() {
        return Plan::none();
    }

    let hash = hex::encode(&Sha256::digest(ca)[..12]);
    let name = format!("{PREFIX}{hash}");
    let spec = json!({"signerName": SIGNER, "trustBundle": ca});

    let Some(cached_bundle) = cache.get(BUNDLES, &ObjectKey::new("", &*name)) else {
        let bundle = json!({"apiVersion": BUNDLES.api_version, "kind": "ClusterTrustBundle",
            "metadata": {"name": name}, "spec": spec});
        return Plan::writes([Write::create(BUNDLES, "", bundle)].into());
    };

    let mut bundle = cached_bundle.tree();
    if *api::ClusterTrustBundle(&bundle).spec().json() != spec {
        bundle["spec"] = spec;
        return Plan::writes([Write::put_exact(BUNDLES, cached_bundle, "", bundle)].into());
    }

    let outdated = cache.all(BUNDLES).filter(|other| {
        other.key.name.starts_with(PREFIX) && other.key.name != name && !other.meta.deleting()
    });
    Plan::writes(outdated.map(|other| Write::delete(BUNDLES, other)).collect())
}
