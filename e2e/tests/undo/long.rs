//! The undo of a namespace with a Helm release.

use std::fs;

use knarr_e2e::{Machine, alone};

use super::{Node, UNDO_SHOP, delete_and_undo};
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

#[test]
fn suggested_moment_restores_an_uninstalled_release() {
    alone(|machine| {
        let _server = machine.server();
        let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings}\n";
        machine.kubectl("create namespace shop");
        install(machine, manifest);
        helm(machine, "uninstall shop -n shop");
        machine.kubectl("delete namespace shop");

        let preview = machine.knarr(&format!("{UNDO_SHOP} --dry-run")).success();
        let (hint, _) = preview.split_once(" includes them").expect(&preview);
        let moment = hint.rsplit(' ').next().unwrap();
        machine.knarr(&format!("{UNDO_SHOP} --at {moment} --yes")).success();

        machine.kubectl("get configmap settings -n shop");
        let status = helm(machine, "status shop -n shop");
        assert!(status.contains("STATUS: deployed"), "{status}");
    });
}
