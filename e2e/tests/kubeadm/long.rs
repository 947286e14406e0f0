//! The replacement test, once for each component. Only `scripts/test --all` runs it.

mod kubelet;

use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};

use super::cluster::Implementation::{self, Knarr, Upstream};
use super::cluster::{
    API_SERVER, CONTROLLER_MANAGER, Cluster, KUBELET, PROXY, SCHEDULER, upstream,
};
use super::host;
use super::workload::Workload;
use crate::dashboard::{Dashboard, assert_has};

/// Every component takes part in these checks, so the same ones serve for all.
fn replace_and_restore(machine: &Machine, component: &'static str) {
    let mut cluster = Cluster::start(machine);
    // Upstream's components exit when they lose their lease, and nothing here would restart them.
    for elected in [CONTROLLER_MANAGER, SCHEDULER].into_iter().filter(|_| component == API_SERVER) {
        cluster.arguments.get_mut(elected).unwrap().push("--leader-elect=false".to_owned());
        cluster.run(elected, Upstream);
    }

    let web = Workload::create(machine, "web");
    let containers = web.containers();
    let client = web.poll();
    let mut previous = Workload::create(machine, "before");

    for (implementation, name) in [(Knarr, "replaced"), (Upstream, "restored")] {
        let inherited = previous.containers();
        cluster.run(component, implementation);
        let new = Workload::create(machine, name);
        new.scale(2);
        if component == PROXY {
            hand_over_rules(machine, implementation);
        }

        web.check_pod(name);
        previous.check_pod(name);
        assert_eq!(web.containers(), containers, "{component} of {implementation:?}");
        assert_eq!(previous.containers(), inherited, "{component} of {implementation:?}");
        if component == KUBELET {
            assert_eq!(
                machine.kubectl("get events -o name --field-selector reason=ResizeStarted"),
                ""
            );
            previous.check_restart();
        }
        std::mem::replace(&mut previous, new).delete();
    }
    client.assert_no_request_failed();
}

/// knarr removes upstream's rules, while upstream does not know of knarr's.
fn hand_over_rules(machine: &Machine, new: Implementation) {
    let output = |program: &str| Outcome::of(Command::new("sh").args(["-c", program])).success();
    match new {
        Knarr => eventually(PATIENCE, "upstream's rules are gone", || {
            !output("iptables-save").contains("KUBE-SEP-")
        }),
        Upstream => {
            assert!(output("nft list tables").contains("knarr"));
            machine.knarr("kube-proxy --cleanup").success();
            assert!(!output("nft list tables").contains("knarr"));
        }
    }
}

#[test]
fn kube_apiserver_is_replaced() {
    alone(|machine| replace_and_restore(machine, API_SERVER));
}

#[test]
fn kube_controller_manager_is_replaced() {
    alone(|machine| replace_and_restore(machine, CONTROLLER_MANAGER));
}

#[test]
fn kube_scheduler_is_replaced() {
    alone(|machine| replace_and_restore(machine, SCHEDULER));
}

#[test]
fn kubelet_is_replaced() {
    alone(|machine| replace_and_restore(machine, KUBELET));
}

#[test]
fn kube_proxy_is_replaced() {
    alone(|machine| replace_and_restore(machine, PROXY));
}

#[test]
fn dashboard_works_against_an_upstream_cluster() {
    alone(|machine| {
        let _cluster = Cluster::start(machine);
        Workload::create(machine, "web");
        machine.kubectl("create deployment big --image none --replicas 0");
        machine.kubectl("set resources deployment big --requests cpu=1000");
        machine.kubectl("scale deployment big --replicas 3");
        let dashboard = Dashboard::start(machine, "@kubeconfig");
        let browser = &mut dashboard.browser(machine);
        crate::dashboard::open_cause(browser, "No node has enough resources", "cpu short");
        assert_has(
            &browser.text("[data-part=causes]"),
            &["only knarr's current nodes report them"],
        );
        browser.wait_for("[data-part=warnings]", "FailedScheduling");
        assert_has(&browser.text("[data-part=capacity]"), &["1 of 1 node Ready", "Requested"]);
        assert_eq!(browser.eval("document.getElementById('at').disabled"), true);
        let trace = "/trace?from=deploy/web&to=service/web";
        assert_has(&dashboard.visit(browser, trace), &["has no service/kube-dns"]);
        machine.kubectl("create service clusterip kube-dns -n kube-system --tcp 53");
        for (path, expected) in [
            ("/objects", "ResourceSlice"),
            ("/objects/pods?fields=status.phase%3DPending", "3 rows"),
            ("/objects/deployments.apps/default/web", "pod/web-"),
            ("/objects/deployments.apps/default/web?tab=revisions", "keeps no history"),
            ("/objects/pods?at=-1m", "keeps no history"),
            (trace, "Reached"),
        ] {
            assert_has(&dashboard.visit(browser, path), &[expected]);
        }

        // Later pages are live with upstream's continue tokens too.
        let map = |n| format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: m{n:03}}}}}");
        machine.apply(&Vec::from_iter((0..110).map(map)).join("\n---\n"));
        dashboard.visit(browser, "/objects/configmaps?namespace=default");
        browser.follow("Next page");
        browser.wait_for("tbody th", "m107\nm108\nm109");
        machine.kubectl("delete configmap m108");
        browser.wait_for("tbody th", "m107\nm109");
        assert_eq!(browser.errors, [""; 0]);
    });
}

#[test]
fn kubeadm_join_discovers_a_knarr_cluster() {
    alone(|machine| {
        host::isolate(machine);
        let server = machine.start("server @data @kubeconfig");
        server.line("Ready", |line| line.starts_with("Ready"));

        let kubeadm = |args: &str| {
            let mut command = Command::new(upstream("kubeadm"));
            Outcome::of(
                command.args(args.split_whitespace()).env("KUBECONFIG", machine.kubeconfig()),
            )
        };

        let join = kubeadm("token create --print-join-command").success();
        let join = join.replace("kubeadm join", "join phase kubelet-start -v 1");
        // It fails later, for lack of the ConfigMap kubeadm-config.
        let log = kubeadm(&join).failure();
        assert!(
            log.contains("signature and contents are valid and TLS certificate validates"),
            "{log}"
        );
    });
}

#[test]
fn nftables_mode_serves_node_ports_only_on_the_primary_address() {
    alone(|machine| {
        let mut cluster = Cluster::start(machine);
        Workload::create(machine, "web");
        machine.kubectl("expose deployment web --name outside --type NodePort --port 80");
        let port = machine.value("service/outside", ".spec.ports[0].nodePort");
        Outcome::of(Command::new("ip").args("address add 192.0.2.7/32 dev lo".split(' ')))
            .success();

        let answers = |address: &str| {
            let url = format!("http://{address}:{port}");
            Outcome::of(Command::new("curl").args(["--noproxy", "*", "-m", "5", &url]))
                .status
                .success()
        };
        eventually(PATIENCE, "upstream's iptables mode serves all", || answers("192.0.2.7"));

        let file = "/var/lib/kube-proxy/config.conf";
        let config = std::fs::read_to_string(file).unwrap();
        host::write(file, &config.replace("mode: \"\"", "mode: nftables"));
        cluster.run(PROXY, Knarr);
        hand_over_rules(machine, Knarr);
        assert!(answers("198.51.100.10") && !answers("192.0.2.7"));
    });
}
