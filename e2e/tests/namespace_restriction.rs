//! What a user with the role `edit` in one namespace can reach, with default settings.

use knarr_e2e::{Machine, alone};

use crate::attacker::Attacker;

const REFUSED: &str = "violates NamespaceRestriction";

/// A ServiceAccount with the role `edit` in the namespace `default`.
fn tenant(machine: &Machine) -> Attacker<'_> {
    if !machine
        .value("namespace/kube-system", ".metadata.annotations")
        .contains("record-host-access")
    {
        machine.kubectl("annotate namespace kube-system knarr.io/migrations=record-host-access");
    }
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
