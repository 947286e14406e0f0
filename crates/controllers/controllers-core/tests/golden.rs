//! Golden scripts: cluster state in, each controller's writes out.

use knarr_api_core::{Features, OptionalResource};
use knarr_reconcile_core::{Config, Controller};

use crate::sim;

pub fn named(name: &str) -> Vec<Controller> {
    named_with(name, Features::default())
}

/// Every API version is served that the features allow.
fn named_with(name: &str, mut features: Features) -> Vec<Controller> {
    for optional in OptionalResource::all() {
        features = features.with_resource(optional, true);
    }

    let config = Config { kinds: sim::kinds(), features, ..Config::default() };
    let mut controllers = knarr_controllers_core::enabled_controllers(&config);
    controllers.retain(|it| it.name == name || name == "all");
    assert!(!controllers.is_empty(), "no controller {name}");
    controllers
}

#[test]
fn controller_plans_match_golden_scripts() {
    sim::play_all(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"), named_with);
}
