//! NetworkPolicy enforcement by the node's packet rules, with real connections.

use std::net::Ipv4Addr;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, eventually};

use crate::manifests::busybox;

/// An unprivileged Pod, labelled with its name.
fn pod(name: &str, script: &str) -> String {
    busybox(name, script).replace(
        &format!("  name: {name}\n"),
        &format!("  name: {name}\n  labels: {{app: {name}}}\n"),
    )
}

const SERVER: &str = "mkdir /w && echo hello > /w/index.html && httpd -f -p 80 -h /w";

/// Opens a long-lived connection, with its input and output in files.
const CONNECT: &str = "mkfifo /tmp/in; (sleep 1000 > /tmp/in &) > /dev/null 2>&1; \
                       (nc WEB 80 < /tmp/in > /tmp/out &) > /dev/null 2>&1; \
                       until netstat -tn | grep -q WEB:80.*ESTABLISHED; do sleep 0.1; done";

fn inside(machine: &Machine, pod: &str, script: &str) -> String {
    let mut kubectl = machine.kubectl_command(&format!("exec {pod} -- sh -c"));
    Outcome::of(kubectl.arg(script)).success()
}

/// Only connects: a new policy cuts open connections, and `-w` does not limit their reads.
fn reaches(machine: &Machine, from: &str, address: &str, port: u16) -> bool {
    let ask = format!("exec {from} -- nc -w 1 {address} {port} -e true");
    machine.try_kubectl(&ask).status.success()
}

fn policy(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}}}\n\
         spec: {spec}\n"
    )
}

#[test]
fn network_policies_restrict_ingress_and_egress() {
    alone(|machine| {
        let up = machine.up();
        machine.import("busybox");
        machine.apply(&[pod("web", SERVER), pod("friend", "sleep 1000")].join("---\n"));
        machine.apply(&pod("stranger", "sleep 1000"));
        let pods = ["web", "friend", "stranger"];
        pods.iter().for_each(|pod| machine.wait(&format!("pod/{pod}"), "condition=Ready"));
        let web = machine.value("pod/web", ".status.podIP");
        eventually(PATIENCE, "the server listens", || reaches(machine, "stranger", &web, 80));

        for pod in ["friend", "stranger"] {
            inside(machine, pod, &CONNECT.replace("WEB", &web));
        }
        let friends = "{podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: \
                       {matchLabels: {app: friend}}}], ports: [{port: 80}]}]}";
        machine.apply(&policy("friends", friends));
        eventually(PATIENCE, "the stranger is kept out", || {
            !reaches(machine, "stranger", &web, 80)
        });
        eventually(PATIENCE, "the friend is let in", || reaches(machine, "friend", &web, 80));
        // Established connections continue only if the policy allows them.
        let ask = "printf 'GET /index.html HTTP/1.0\\r\\n\\r\\n' > /tmp/in";
        ["friend", "stranger"].iter().for_each(|pod| drop(inside(machine, pod, ask)));
        eventually(PATIENCE, "the friend is answered", || {
            inside(machine, "friend", "cat /tmp/out").contains("hello")
        });
        assert_eq!(inside(machine, "stranger", "cat /tmp/out"), "");
        // The node is always allowed, for its probes.
        assert!(machine.page(&web).ends_with("hello\n"));

        // The usual egress rule for cluster DNS allows queries and nothing else.
        let dns = "{podSelector: {matchLabels: {app: friend}}, policyTypes: [Egress], egress: \
                   [{to: [{namespaceSelector: {}, podSelector: {matchLabels: \
                   {k8s-app: kube-dns}}}]}]}";
        machine.apply(&policy("dns", dns));
        eventually(PATIENCE, "the friend goes nowhere", || !reaches(machine, "friend", &web, 80));
        eventually(PATIENCE, "the friend asks DNS", || {
            reaches(machine, "friend", "10.43.0.10", 53)
        });

        // A new Pod is isolated from its first packet on.
        let deny = "{podSelector: {matchLabels: {app: new}}, policyTypes: [Egress]}";
        machine.apply(&policy("deny", deny));
        let first = "ping -c 1 -W 1 10.43.0.10 && echo reached; sleep 1000";
        machine.apply(&pod("free", first));
        machine.wait("pod/free", "condition=Ready");
        eventually(PATIENCE, "who is free gets an answer", || {
            machine.kubectl("logs free").contains("reached")
        });
        machine.apply(&pod("new", first));
        machine.wait("pod/new", "condition=Ready");
        assert!(!reaches(machine, "new", "10.43.0.10", 53));
        assert!(!machine.kubectl("logs new").contains("reached"));

        machine.kubectl("delete networkpolicies --all");
        eventually(PATIENCE, "everybody is let in", || reaches(machine, "stranger", &web, 80));
        machine.kubectl("delete pods --all --now");
        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: web}\n\
                       spec: {selector: {app: web}, ports: [{port: 8080, targetPort: 80}]}\n";

#[test]
fn trace_verdicts_match_real_connections() {
    alone(|machine| {
        let up = machine.up();
        machine.import("busybox");
        machine.apply(&[&pod("web", SERVER), SERVICE, &pod("friend", "sleep 1000")].join("---\n"));
        machine.apply(&pod("stranger", "sleep 1000"));
        let pods = ["web", "friend", "stranger"];
        pods.iter().for_each(|pod| machine.wait(&format!("pod/{pod}"), "condition=Ready"));

        let trace = |from: &str, to: &str| {
            machine.knarr(&format!("trace pod/{from} {to} --kubeconfig @admin.kubeconfig"))
        };
        eventually(PATIENCE, "the Service has its endpoint", || {
            reaches(machine, "stranger", "web", 8080)
        });
        let output = trace("stranger", "service/web:8080").success();
        assert!(output.contains("egress    no network policy restricts"), "{output}");

        let friends = "{podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: \
                       {matchLabels: {app: friend}}}], ports: [{port: 80}]}]}";
        machine.apply(&policy("friends", friends));
        eventually(PATIENCE, "the stranger is kept out", || {
            !reaches(machine, "stranger", "web", 8080)
        });
        eventually(PATIENCE, "the friend is let in", || reaches(machine, "friend", "web", 8080));

        let output = trace("friend", "service/web:8080").success();
        assert!(output.contains("ingress   networkpolicy/friends allows it"), "{output}");
        let refused = trace("stranger", "service/web:8080");
        assert!(!refused.status.success());
        let end =
            "ingress   ends here: pod/web has its ingress restricted by networkpolicy/friends";
        assert!(refused.out.contains(end), "{}", refused.out);

        for (from, verdict) in
            [("friend", "can connect to"), ("stranger", "restricted by networkpolicy/friends")]
        {
            let output =
                machine.knarr(&format!("why connection {from} web:80 @kubeconfig")).success();
            assert!(output.contains(verdict), "{output}");
        }

        machine.kubectl("delete networkpolicies --all");
        machine.kubectl("delete service web");
        machine.kubectl("delete pods --all --now");
        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

fn cluster_policy(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: policy.networking.k8s.io/v1alpha2\nkind: ClusterNetworkPolicy\n\
         metadata: {{name: {name}}}\nspec: {spec}\n"
    )
}

#[test]
fn cluster_policy_tiers_apply_before_and_after_network_policies() {
    alone(|machine| {
        let up = machine.up();
        machine.import("busybox");
        machine.apply(&[pod("web", SERVER), pod("friend", "sleep 1000")].join("---\n"));
        machine.apply(&pod("stranger", "sleep 1000"));
        let pods = ["web", "friend", "stranger"];
        pods.iter().for_each(|pod| machine.wait(&format!("pod/{pod}"), "condition=Ready"));
        let web = machine.value("pod/web", ".status.podIP");
        assert!(reaches(machine, "stranger", &web, 80));

        // An Admin-tier deny overrides the namespace's NetworkPolicies.
        let pods_named =
            |name: &str| format!("{{pods: {{podSelector: {{matchLabels: {{app: {name}}}}}}}}}");
        let deny = format!(
            "{{tier: Admin, priority: 1, subject: {}, ingress: [{{action: Deny, from: [{}]}}]}}",
            pods_named("web"),
            pods_named("stranger")
        );
        machine.apply(&policy("all", "{podSelector: {}, ingress: [{}]}"));
        machine.apply(&cluster_policy("no-strangers", &deny));

        eventually(PATIENCE, "the stranger is kept out", || {
            !reaches(machine, "stranger", &web, 80)
        });
        assert!(reaches(machine, "friend", &web, 80));
        let trace = "trace pod/stranger pod/web:80 --kubeconfig @admin.kubeconfig";
        let output = machine.knarr(trace).out;
        assert!(
            output.contains("ingress restricted by clusternetworkpolicy/no-strangers"),
            "{output}"
        );

        // The Baseline tier applies where no NetworkPolicy does, from a new Pod's first packet.
        let baseline = "{tier: Baseline, priority: 1, subject: {namespaces: {}}, \
                        egress: [{action: Deny, to: [{networks: [0.0.0.0/0]}]}]}";
        machine.apply(&cluster_policy("nowhere", baseline));
        eventually(PATIENCE, "the friend goes nowhere", || !reaches(machine, "friend", &web, 80));

        machine.apply(&pod("new", "ping -c 1 -W 1 10.43.0.10 && echo reached; sleep 1000"));
        machine.wait("pod/new", "condition=Ready");
        assert!(!reaches(machine, "new", "10.43.0.10", 53));
        assert!(!machine.kubectl("logs new").contains("reached"));

        let allow =
            "{podSelector: {matchLabels: {app: friend}}, policyTypes: [Egress], egress: [{}]}";
        machine.apply(&policy("friend", allow));
        eventually(PATIENCE, "the friend is let out", || reaches(machine, "friend", &web, 80));

        machine.kubectl("delete clusternetworkpolicies --all");
        eventually(PATIENCE, "everybody is let in", || reaches(machine, "stranger", &web, 80));
        let slices = "get endpointslices -n kube-system -l networkpolicy.knarr.io/peers -o name";
        eventually(PATIENCE, "nothing is left of them", || machine.kubectl(slices).is_empty());

        machine.kubectl("delete networkpolicies --all");
        machine.kubectl("delete pods --all --now");
        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

/// A policy that allows one address to `web` on port 80, among `count` other ports and CIDRs.
fn among(count: u32, friend: &str) -> String {
    let ports: Vec<String> = (0..count).map(|at| format!("{{port: {}}}", 2 * at + 1)).collect();
    let block = |address| format!("{{ipBlock: {{cidr: {address}/32}}}}");
    let blocks = (0..count).map(|at| block(Ipv4Addr::from(0x0b00_0000 + 2 * at).to_string()));
    let blocks: Vec<String> = blocks.chain([block(friend.to_owned())]).collect();
    let rule =
        format!("{{ports: [{}, {{port: 80}}], from: [{}]}}", ports.join(", "), blocks.join(", "));
    policy("large", &format!("{{podSelector: {{matchLabels: {{app: web}}}}, ingress: [{rule}]}}"))
}

#[test]
fn large_policy_is_enforced_and_an_oversized_one_allows_nothing() {
    alone(|machine| {
        let up = machine.up();
        machine.import("busybox");
        machine.apply(&[pod("web", SERVER), pod("friend", "sleep 1000")].join("---\n"));
        machine.apply(&pod("stranger", "sleep 1000"));
        let pods = ["web", "friend", "stranger"];
        pods.iter().for_each(|pod| machine.wait(&format!("pod/{pod}"), "condition=Ready"));
        let [web, friend] =
            ["web", "friend"].map(|pod| machine.value(&format!("pod/{pod}"), ".status.podIP"));

        machine.kubectl_with("create -f -", &among(1000, &friend));
        eventually(PATIENCE, "the stranger is kept out", || {
            !reaches(machine, "stranger", &web, 80)
        });
        assert!(reaches(machine, "friend", &web, 80));

        machine.kubectl_with("replace -f -", &among(10_000, &friend));
        eventually(PATIENCE, "the friend is kept out", || !reaches(machine, "friend", &web, 80));
        let events = "get events --field-selector reason=NetworkPolicyTooLarge -o name";
        eventually(PATIENCE, "people are told", || !machine.kubectl(events).is_empty());

        machine.kubectl("delete networkpolicies --all");
        eventually(PATIENCE, "everybody is let in", || reaches(machine, "stranger", &web, 80));

        machine.kubectl("delete pods --all --now");
        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}
