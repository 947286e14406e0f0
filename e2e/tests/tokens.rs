//! Join tokens, node identity and certificate renewal.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, Running, alone};
use rustix::process::Signal;

const AGENT: &str = "-v 1 agent --server https://127.0.0.1:6443 --node-name n";

fn server(machine: &Machine, flags: &str) -> Running {
    let server = machine.start(&format!("server {flags}"));
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

fn agent(machine: &Machine, flags: &str) -> Running {
    let agent = machine.start(&format!("{AGENT} {flags}"));
    agent.until_output("node registered", 1);
    agent
}

/// Copies a token to a file of the test, and returns its ID.
fn save(machine: &Machine, file: &str, token: &str) -> String {
    fs::write(machine.path(file), token).unwrap();
    token.split("::").nth(1).unwrap()[..6].to_owned()
}

fn read(machine: &Machine, file: &str) -> String {
    fs::read_to_string(machine.path(file)).unwrap()
}

#[test]
fn node_renews_and_restarts_after_its_join_token_is_revoked() {
    alone(|machine| {
        let start = || server(machine, "@data @kubeconfig --bind-address 127.0.0.1");
        let mut plane = start();
        let token = read(machine, "data/token");
        let id = save(machine, "old", &token);
        let flags = format!("@root --certificate-check-interval 1s --token {token}");
        let mut node = agent(machine, &flags);
        machine.kubectl(&format!("delete secret -n kube-system bootstrap-token-{id}"));
        let ip = machine.value("node/n", ".status.addresses[0].address");
        let script = &format!("openssl s_client -connect {ip}:10250 </dev/null | openssl x509");
        let served = || Outcome::of(Command::new("sh").args(["-c", script])).success();
        let before = served();
        fs::remove_file(machine.path("root/var/lib/knarr/node/serving.crt")).unwrap();
        node.until_output("renewed the node's certificates", 1);
        assert_ne!(served(), before);
        machine.kubectl("get --raw /api/v1/nodes/n/proxy/healthz");
        node.end(Signal::TERM);
        assert_eq!(node.output().matches("node registered").count(), 1, "it was restarted");

        plane.end(Signal::TERM);
        let _plane = start();
        assert_ne!(read(machine, "data/token"), token);
        let error =
            machine.knarr(&format!("{AGENT} --root-dir @other --token-file @old")).failure();
        assert!(error.contains(&format!("token {id} is wrong, expired or revoked")), "{error}");
        agent(machine, "@root");
    });
}

#[test]
fn node_name_is_bound_to_its_machine_until_the_node_is_deleted() {
    alone(|machine| {
        let _plane = server(machine, "@data @kubeconfig --bind-address 127.0.0.1");
        let token = read(machine, "data/token");
        let [first, second] =
            ["first", "second"].map(|it| format!("--root-dir @{it} --token {token}"));
        let refused = |flags: &str| {
            let error = machine.knarr(&format!("{AGENT} {flags}")).failure();
            assert!(error.contains("belongs to another machine"), "{error}");
            error
        };
        agent(machine, &first).end(Signal::TERM);
        assert!(refused(&second).contains("forbidden"), "the API server did not refuse");
        // Without certificates, as after they expired, the machine is recognised by its key.
        fs::remove_file(machine.path("first/var/lib/knarr/node/kubeconfig")).unwrap();
        agent(machine, &first).end(Signal::TERM);
        // Release 0.3.0 renews for a new key, which the Node refuses after another upgrade.
        let script = r#"openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                -subj /O=system:nodes/CN=system:node:n -keyout key |
            openssl x509 -req -CA data/pki/ca.crt -CAkey data/pki/ca.key -out certificate \
                -extfile <(echo extendedKeyUsage=clientAuth)
            for file in key certificate; do
                sed -i -E "s|(client-$file-data\"?: ?\"?)[^\"]*|\1$(base64 -w0 $file)|" \
                    first/var/lib/knarr/node/kubeconfig
            done"#;
        let mut shell = Command::new("bash");
        Outcome::of(shell.args(["-ec", script]).current_dir(machine.path(""))).success();
        let mut upgraded = agent(machine, &first);
        upgraded.until_output("joining again", 1);
        upgraded.end(Signal::TERM);
        // A Node of an earlier release has no key yet.
        machine.kubectl("annotate node n knarr.io/node-key-");
        refused(&second);
        agent(machine, &first).end(Signal::TERM);
        machine.kubectl("delete node n");
        let as_first = "--kubeconfig @first/var/lib/knarr/node/kubeconfig";
        let mut watch = machine.start(&format!("kubectl {as_first} get services -w -o name"));
        watch.line("the watch", |line| line == "service/kubernetes");

        agent(machine, &second).end(Signal::TERM);
        refused(&first);

        // The certificate of the first machine is refused, and its open watch ends.
        let error = machine.knarr(&format!("kubectl {as_first} get services")).failure();
        assert!(error.contains("belongs to another machine"), "{error}");
        machine.kubectl("create service clusterip later --tcp 80");
        watch.wait();
        assert!(!watch.output().contains("later"));
    });
}

#[test]
fn server_tokens_are_created_rotated_and_revoked_for_the_whole_group() {
    alone(|machine| {
        let flags = |n: u8| format!("--bind-address 127.0.0.{n} --data-dir @s{n} --site s{n}");
        let join = |n: u8, by: u8| format!("{} --join https://127.0.0.{by}:6443", flags(n));
        let mut first = server(machine, &flags(1));
        let token = machine.knarr("token create --data-dir @s1 --role server --ttl 1h").success();
        let created = save(machine, "created", &token);
        let _second = server(machine, &format!("{} --token-file @created", join(2, 1)));
        let default = save(machine, "default", &read(machine, "s1/server-token"));
        let rotated = save(machine, "rotated", &read(machine, "s2/server-token"));
        let list = || machine.knarr("token list --data-dir @s2").success();
        let ids = [&created, &default, &rotated];
        assert!(ids.iter().all(|id| list().contains(&format!("{id}  server"))), "{}", list());

        machine.knarr(&format!("token revoke --data-dir @s2 {created} {default}")).success();
        machine.knarr("token rotate --data-dir @s2 --role server").success();
        first.end(Signal::TERM);
        let _first = server(machine, &flags(1));
        assert!(!ids.iter().any(|id| list().contains(*id)), "{}", list());
        for (file, by) in [("created", 1), ("default", 1), ("default", 2), ("rotated", 1)] {
            let error = machine.knarr(&format!("server {} --token-file @{file}", join(3, by)));
            assert!(error.failure().contains("expired or revoked"), "{file}");
        }
        server(machine, &format!("{} --token-file @s2/server-token", join(3, 1)));
    });
}

#[test]
fn agent_reports_that_its_node_is_gone() {
    alone(|machine| {
        let flags = "@data @kubeconfig";
        let mut plane = server(machine, flags);
        machine.knarr("backup @a.knarr @data").success();
        let join = "@root --token-file @data/token";
        let mut node = agent(machine, join);
        machine.kubectl("delete node n");
        node.until_output("the Node was deleted", 1);
        node.end(Signal::TERM);

        // After a restore, as after a long partition, the agent sees no deletion but relists.
        let node = agent(machine, join);
        plane.end(Signal::TERM);
        fs::remove_dir_all(machine.path("data")).unwrap();
        assert!(!node.output().contains("the Node was deleted"), "{}", node.output());
        machine.knarr("restore @a.knarr @data").success();
        let _plane = server(machine, flags);
        node.until_output("the Node was deleted", 1);
    });
}
