//! The undo of a namespace with a Helm release.

use std::fs;

use knarr_e2e::{Machine, alone};

use super::{Node, delete_and_undo};
use crate::helm::long::helm;

fn install(machine: &Machine, manifest: &str) {
    let chart = machine.path("chart");
    let verb = if chart.exists() { "upgrade" } else { "install" };

    fs::create_dir_all(chart.join("templates")).unwrap();
    fs::write(chart.join("Chart.yaml"), "apiVersion: v2\nname: shop\nversion: 1.0.0\n").unwrap();
    fs::write(chart.join("templates/shop.yaml"), manifest).unwrap();
    helm(machine, &format!("{verb} shop ./chart -n shop"));
}

#[test]
fn helm_upgrades_a_restored_release() {
    alone(|machine| delete_and_undo(machine, install, Node::On));
}

#[test]
fn helm_upgrades_a_release_that_was_restored_while_its_node_was_off() {
    alone(|machine| delete_and_undo(machine, install, Node::Off));
}
