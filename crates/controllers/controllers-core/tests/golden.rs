//! Golden scripts: cluster state in, each controller's writes out.

use knarr_reconcile_core::Controller;

use crate::sim;

pub fn named(name: &str) -> Vec<Controller> {
    let mut controllers =
        knarr_controllers_core::enabled_controllers(&knarr_reconcile_core::Config {
            kinds: sim::kinds(),
            ..Default::default()
        });
    if name != "all" {
        controllers.push(knarr_controllers_core::cluster_trust_bundle_publisher::controller());
        controllers.push(knarr_controllers_core::pod_certificate_request_cleaner::controller());
    }
    controllers.retain(|it| it.name == name || name == "all");
    assert!(!controllers.is_empty(), "no controller {name}");
    controllers
}

#[test]
fn controller_plans_match_golden_scripts() {
    sim::play_all(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"), named);
}
