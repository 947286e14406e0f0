//! Rotation of the CA and of encryption keys.

use std::fs;

use knarr_e2e::{Machine, Outcome, Running, alone};
use rustix::process::Signal;

const SERVER: &str = "server @data @kubeconfig --bind-address 127.0.0.1";

fn start(machine: &Machine, args: &str) -> Running {
    let running = machine.start(args);
    running.line("Ready", |line| line.starts_with("Ready"));
    running
}

fn read(machine: &Machine, file: &str) -> String {
    fs::read_to_string(machine.path(file)).unwrap()
}

/// Runs a command without the time limit of [`Machine::knarr`].
pub fn step(machine: &Machine, args: &str) -> Outcome {
    Outcome::of(&mut machine.command(args))
}

mod long {
    use super::*;

    #[test]
    fn ca_is_rotated_while_nodes_and_servers_run() {
        alone(|machine| {
            let rotate = |args: &str| step(machine, &format!("certificate rotate-ca {args} @data"));
            let old = |args: &str| {
                machine
                    .try_kubectl(&format!("--kubeconfig {} {args}", machine.path("old").display()))
            };
            let _server = start(machine, "server @data @kubeconfig --site a");
            let token = read(machine, "data/token");
            let agent = |name: &str, token: &str| {
                let flags = format!("--node-name {name} --root-dir @{name} --token {token}");
                format!(
                    "agent --server https://127.0.0.1:6443 --certificate-check-interval 1s {flags}"
                )
            };
            let mut node = machine.start(&agent("n", &token));
            node.until_output("node registered", 1);
            let server_token = machine.knarr("token create @data --role server").success();
            fs::copy(machine.path("data/admin.kubeconfig"), machine.path("old")).unwrap();
            let old_key = read(machine, "data/pki/ca.key");
            assert!(rotate("switch").failure().contains("rotate-ca prepare"));

            node.end(Signal::TERM);
            rotate("prepare").success();
            old("get nodes").success();
            assert!(rotate("switch --catch-up-timeout 1s").failure().contains("node n"));
            let mut node = machine.start(&agent("n", &token));
            rotate("switch").success();
            assert!(old("get nodes").failure().contains("certificate"));
            old("--insecure-skip-tls-verify get nodes").success();

            let join = "server --data-dir @b --site b --secure-port 6444 --bind-address 127.0.0.2 \
                --join https://127.0.0.1:6443 --follower --listen-peer-urls https://127.0.0.2:2381 \
                --initial-advertise-peer-urls https://127.0.0.2:2381 --token";
            machine.knarr(&format!("{join} {server_token}")).failure();
            let server_token = machine.knarr("token create @data --role server").success();
            start(machine, &format!("{join} {server_token}")).end(Signal::TERM);
            assert_eq!(read(machine, "b/pki/ca.key"), read(machine, "data/pki/ca.key"));
            assert_ne!(read(machine, "b/pki/ca.key"), old_key);
            step(machine, "sites remove b --yes @data").success();

            rotate("finish").success();
            assert!(rotate("finish").success().contains("already finished"));
            old("--insecure-skip-tls-verify get nodes").failure();
            let stored = || read(machine, "n/var/lib/knarr/node/former-cas").lines().count();
            knarr_e2e::eventually(knarr_e2e::PATIENCE, "the node follows", || stored() == 5);
            node.end(Signal::TERM);
            // A node that has joined keeps its old token; a new one needs the new CA's.
            let node = machine.start(&agent("n", &token));
            node.until_output("node registered", 1);
            machine.kubectl("get --raw /api/v1/nodes/n/proxy/healthz");
            assert!(machine.knarr(&agent("m", &token)).failure().contains("CA is not the one"));
            assert_ne!(read(machine, "data/token")[..67], token[..67]);
            let published = machine.value("configmap/kube-root-ca.crt", ".data.ca\\.crt");
            assert_eq!(published.trim(), read(machine, "data/pki/ca.crt").trim());
        });
    }

    #[test]
    fn three_local_servers_rotate_their_ca_and_keys_together() {
        alone(|machine| {
            let flags = "--servers 3 --nodes 2 --secrets-encryption";
            let up = start(machine, &format!("{} {flags}", knarr_e2e::UP));
            machine.kubectl("create secret generic s --from-literal k=v");

            step(machine, "encryption rotate @data").success();
            for (index, name) in ["prepare", "switch", "finish"].into_iter().enumerate() {
                step(machine, &format!("certificate rotate-ca {name} @data")).success();
                up.until_output("Ready: ", index + 2);
            }

            for file in ["ca.crt", "encryption.json"] {
                let expected = read(machine, &format!("data/pki/{file}"));
                assert_eq!(read(machine, &format!("data/servers/server-3/pki/{file}")), expected);
            }
            assert_eq!(machine.value("secret/s", ".data.k"), "dg==");
            machine.kubectl("get --raw /api/v1/nodes/node-1-2/proxy/healthz");
        });
    }

    #[test]
    fn secrets_stay_readable_after_their_old_key_is_deleted() {
        alone(|machine| {
            let mut server = start(machine, &format!("{SERVER} --secrets-encryption"));
            machine.kubectl("create secret generic s --from-literal k=v");
            let keys = || {
                let config = read(machine, "data/pki/encryption.json");
                let config: serde_json::Value = serde_json::from_str(&config).unwrap();
                config["resources"][0]["providers"][0]["secretbox"]["keys"].clone()
            };
            let first = keys()[0].clone();
            let output = step(machine, "encryption rotate @data").success();
            assert!(keys()[1] == first && !output.contains(first["secret"].as_str().unwrap()));
            machine.knarr("encryption prune @data").failure();
            step(machine, "encryption prune --yes @data").success();
            let pruned = keys();
            assert!(pruned[0] != first && pruned[1].is_null());
            server.end(Signal::TERM);
            let mut server = start(machine, SERVER);
            assert_eq!(machine.value("secret/s", ".data.k"), "dg==");
            assert_eq!(keys(), pruned);

            server.end(Signal::TERM);
            fs::remove_file(machine.path("data/pki/encryption.json")).unwrap();
            let refusal = machine.knarr(&format!("{SERVER} --secrets-encryption")).failure();
            assert!(refusal.contains("is missing, but Secrets are encrypted"), "{refusal}");
            let _server = start(machine, &format!("{SERVER} --forget secrets-encryption"));
            assert!(machine.try_kubectl("get secret s").failure().contains("unable to transform"));
        });
    }
}
