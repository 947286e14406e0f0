//! What a user with the role `edit` in one namespace can reach, with default settings.

use knarr_e2e::{Machine, PATIENCE, alone, eventually};

use crate::attacker::Attacker;

const REFUSED: &str = "violates NamespaceRestriction";
const ROUTE: &str = "\
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: knarr, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: bank}
spec: {parentRefs: [{name: web}], hostnames: [bank.test]}
";

/// A ServiceAccount with the role `edit` in the namespace `default`.
fn tenant(machine: &Machine) -> Attacker<'_> {
    machine.kubectl("create rolebinding team --clusterrole=edit --serviceaccount=default:team");
    Attacker::account(machine, "team")
}

#[test]
fn role_edit_does_not_reach_beyond_its_namespace() {
    alone(|machine| {
        let _server = machine.server();
        machine.wait("serviceaccount/default", "create");
        let tenant = tenant(machine);

        let critical = r#"{"spec":{"priorityClassName":"system-node-critical"}}"#;
        let privileged = "run root --image=busybox:1 --privileged";
        for command in [
            privileged,
            &format!("run first --image=busybox:1 --overrides={critical}"),
            "create service loadbalancer tls --tcp 443",
            "create ingress all --rule *.example.test/*=web:80",
        ] {
            tenant.may_not(command, REFUSED);
        }

        // An administrator's workload gets its Pods, and the tenant cannot enter them.
        machine.apply(
            &crate::manifests::nginx(1).replace("containers:", "hostPID: true\n      containers:"),
        );
        machine.wait("deployment/web", "jsonpath={.status.replicas}=1");
        tenant.may_not("expose deployment web --external-ip 192.0.2.9", REFUSED);
        tenant.may_not("set image deployment/web nginx=busybox:1", REFUSED);
        tenant.may_not("exec deployment/web -- true", REFUSED);
        tenant.may("rollout restart deployment/web");

        let refusal = tenant.tries(privileged, "").failure();
        let (_, remedy) = refusal.trim().split_once("can allow it with: kubectl ").unwrap();
        machine.kubectl(remedy);
        tenant.may(privileged);
    });
}

#[test]
fn standalone_api_server_keeps_the_behaviour_of_upstream() {
    alone(|machine| {
        let server = machine.start("kube-apiserver @data @kubeconfig");
        server.line("Ready", |line| line.starts_with("Ready"));
        tenant(machine).may("create ingress all --rule *.example.test/*=web:80");
    });
}

#[test]
fn released_host_is_held_for_its_namespace_and_a_waiting_route_says_so() {
    alone(|machine| {
        let _server = machine.server();
        let tenant = tenant(machine);
        let has_gateways = || machine.try_kubectl("get gatewayclass knarr").status.success();
        eventually(PATIENCE, "the Gateway API", has_gateways);
        let until_recorded = |line: &str| {
            let record =
                "get configmap gateway-hostnames -n kube-system -o jsonpath={.data.claims}";
            eventually(PATIENCE, line, || machine.try_kubectl(record).out.starts_with(line));
        };

        let create = "create ingress bank -n bank --rule bank.test/*=web:80";
        machine.kubectl("create namespace bank");
        machine.kubectl(create);
        until_recorded("bank.test bank\n");
        tenant.may("create ingress bank --rule bank.test/*=web:80");
        until_recorded("bank.test bank\nbank.test default\n");

        machine.kubectl("delete ingress bank -n bank");
        until_recorded("bank.test bank 2");
        let report = machine.knarr("why ingress/bank @kubeconfig").out;
        assert!(report.contains("host bank.test is held for namespace bank until"), "{report}");
        machine.kubectl(create);
        until_recorded("bank.test bank\nbank.test default\n");

        machine.apply(ROUTE);
        let reason = "{.status.parents[0].conditions[?(@.type==\"Accepted\")].reason}";
        machine.wait("httproute/bank", &format!("jsonpath={reason}=HostnameConflict"));
        let report = machine.knarr("why httproute/bank @kubeconfig").out;
        assert!(report.contains("another namespace owns it"), "{report}");
    });
}
