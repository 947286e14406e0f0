//! Golden scripts: cluster state in, each controller's writes out.

use knarr_api_core::Resource;
use knarr_controllers_core::{cluster_trust_bundle_publisher, pod_certificate_request_cleaner};
use knarr_reconcile_core::Controller;

use crate::sim;

pub fn named(name: &str) -> Vec<Controller> {
    let mut controllers =
        knarr_controllers_core::enabled_controllers(&knarr_reconcile_core::Config {
            kinds: sim::kinds(),
            ..Default::default()
        });
    if name != "all" {
        let beta = |plural| Resource::new("certificates.k8s.io/v1beta1", plural);
        controllers.push(cluster_trust_bundle_publisher::controller(beta("clustertrustbundles")));
        controllers
            .push(pod_certificate_request_cleaner::controller(beta("podcertificaterequests")));
    }
    controllers.retain(|it| it.name == name || name == "all");
    assert!(!controllers.is_empty(), "no controller {name}");
    controllers
}

#[test]
fn controller_plans_match_golden_scripts() {
    sim::play_all(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"), named);
}
