//! A server that cannot decrypt what another has written, with kube-apiserver as the control.

use std::fs;

use knarr_e2e::{Etcd, Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::Value;

use crate::external_etcd::two_servers;

const ADDRESSES: [&str; 2] = ["198.51.100.10", "198.51.100.11"];
/// The ports of the server that gets the new key, and of the other.
const ONE: u16 = 6443;
const OTHER: u16 = 6444;
const ENDPOINTS: &str = "get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}";
const BY_NAME: &str = "fieldSelector=metadata.name%3Dt";

/// An `EncryptionConfiguration` for Secrets, whose first key encrypts.
pub(crate) fn write_keys(machine: &Machine, file: &str, names: &[&str]) {
    let secret = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
    let keys = Vec::from_iter(names.iter().map(|it| format!("{{name: {it}, secret: {secret}}}")));
    let text = format!(
        "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{{resources: [secrets], providers: [{{secretbox: {{keys: [{}]}}}}]}}]
",
        keys.join(", ")
    );
    fs::write(machine.path(file), text).unwrap();
}

fn at(machine: &Machine, port: u16, args: &str) -> Outcome {
    machine.try_kubectl(&format!("-s https://127.0.0.1:{port} {args}"))
}

#[track_caller]
fn wait_for(machine: &Machine, port: u16, args: &str, expected: &str) {
    eventually(PATIENCE, expected, || at(machine, port, args).out.trim() == expected);
}

fn start_with_the_old_key(machine: &Machine, etcd: &Etcd<'_>) -> [Running; 2] {
    let flags = [("one.yaml", ADDRESSES[0]), ("other.yaml", ADDRESSES[1])].map(|(file, ip)| {
        write_keys(machine, file, &["old"]);
        format!(
            "--advertise-address {ip} --encryption-provider-config @{file} \
             --encryption-provider-config-automatic-reload"
        )
    });
    let servers = two_servers(machine, etcd, &flags);
    wait_for(machine, ONE, ENDPOINTS, &ADDRESSES.join(" "));
    servers
}

/// Creates the Secret `t`, and changes it with a new key. Returns the query to watch that change.
fn write_with_a_new_key(machine: &Machine, one: &Running) -> String {
    let create = "create secret generic t --from-literal k=v -o jsonpath=";
    let before = at(machine, ONE, &format!("{create}{{.metadata.resourceVersion}}")).success();
    write_keys(machine, "one.yaml", &["new", "old"]);
    one.line("the new key", |line| line.contains("reloaded the encryption"));
    at(machine, ONE, "label secret t a=b").success();
    format!("resourceVersion={}", before.trim())
}

/// The only event of a watch.
fn watch(machine: &Machine, port: u16, query: &str) -> Value {
    let path = "/api/v1/namespaces/default/secrets?watch=true&timeoutSeconds=1";
    let events = at(machine, port, &format!("get --raw {path}&{query}")).success();
    serde_json::from_str(&events).unwrap_or_else(|_| panic!("{query}: {events}"))
}

/// Reads fail, and so do watches from before the change and with initial events.
fn assert_secret_is_an_error(machine: &Machine, port: u16, resumed: &str) {
    assert!(at(machine, port, "get secret t").failure().contains("InternalError"));
    for query in [&format!("{resumed}&{BY_NAME}"), resumed, BY_NAME, "resourceVersion=0"] {
        let event = watch(machine, port, query);
        assert!(event["type"] == "ERROR" && event["object"]["code"] == 500, "{query}: {event}");
    }
}

#[test]
fn server_without_the_current_key_fails_watches_and_is_unready_until_it_has_it() {
    alone(|machine| {
        let etcd = Etcd::start(machine, 1, "http", "");
        let [one, _other] = start_with_the_old_key(machine, &etcd);
        let resumed = write_with_a_new_key(machine, &one);
        assert_secret_is_an_error(machine, OTHER, &resumed);

        wait_for(machine, ONE, ENDPOINTS, ADDRESSES[0]);
        assert!(at(machine, OTHER, "get --raw /readyz").failure().contains("encryption-keys"));
        at(machine, OTHER, "get --raw /livez").success();
        assert!(at(machine, OTHER, "create secret generic outdated").failure().contains("lacks"));
        let status = "-n kube-system get configmap knarr-server-status -o jsonpath={.data.*}";
        wait_for(machine, ONE, status, "/registry/secrets/default/t");

        let kubeconfig = fs::read_to_string(machine.kubeconfig()).unwrap();
        fs::write(machine.kubeconfig(), kubeconfig.replace(ADDRESSES[0], "127.0.0.1")).unwrap();
        let why = machine.knarr("why -A @kubeconfig");
        assert!(why.out.contains("lacks the key that encrypts /registry/secrets/"), "{why}");

        write_keys(machine, "other.yaml", &["new", "old"]);
        wait_for(machine, OTHER, "get --raw /readyz", "ok");
        assert_eq!(watch(machine, OTHER, &format!("{resumed}&{BY_NAME}"))["type"], "MODIFIED");
        wait_for(machine, ONE, ENDPOINTS, &ADDRESSES.join(" "));
        wait_for(machine, ONE, status, "");

        // No new write is needed to notice an outdated file.
        write_keys(machine, "other.yaml", &["old"]);
        wait_for(machine, ONE, status, "/registry/secrets/default/t");
        wait_for(machine, ONE, ENDPOINTS, ADDRESSES[0]);
        assert!(at(machine, OTHER, "create secret generic outdated").failure().contains("lacks"));
    });
}

#[test]
fn server_without_the_current_key_leads_and_serves_only_when_no_other_does() {
    alone(|machine| {
        let etcd = Etcd::start(machine, 1, "http", "");
        let [mut one, other] = start_with_the_old_key(machine, &etcd);
        write_with_a_new_key(machine, &one);
        wait_for(machine, ONE, ENDPOINTS, ADDRESSES[0]);

        one.end(Signal::TERM);
        wait_for(machine, OTHER, "get --raw /readyz", "ok");
        wait_for(machine, OTHER, ENDPOINTS, ADDRESSES[1]);
        let is_manager = |line: &str| line.contains("kube-controller-manager");
        other.line("the lease", |line| is_manager(line) && line.contains("acquired"));
        assert!(at(machine, OTHER, "create secret generic outdated").failure().contains("lacks"));

        let flags = "server --bind-address 127.0.0.1 @data @kubeconfig";
        let _one = machine.start(&format!("{flags} --etcd-servers {}", etcd.servers()));
        other.line("the handover", |line| is_manager(line) && line.contains("giving up"));
        wait_for(machine, ONE, ENDPOINTS, ADDRESSES[0]);
        assert!(at(machine, OTHER, "get --raw /readyz").failure().contains("encryption-keys"));
    });
}

#[test]
fn only_server_is_unhealthy_but_ready_while_its_kms_is_down() {
    alone(|machine| {
        let kms = format!(
            "{{apiVersion: v2, name: a, endpoint: 'unix://{}'}}",
            machine.path("kms").display()
        );
        let text = format!(
            "{{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration,
              resources: [{{resources: [limitranges], providers: [{{kms: {kms}}}]}}]}}"
        );
        fs::write(machine.path("keys.yaml"), text).unwrap();
        let flags = "--bind-address 127.0.0.1 --encryption-provider-config @keys.yaml";
        let server = machine.start(&format!("kube-apiserver @data @kubeconfig {flags}"));
        server.line("Ready", |line| line.starts_with("Ready"));

        assert!(at(machine, ONE, "get --raw /healthz").failure().contains("kms-providers"));
        at(machine, ONE, "get --raw /readyz").success();
    });
}

mod long {
    use std::process::Command;

    use super::*;
    use crate::kubeadm::cluster::upstream;

    const UPSTREAM: u16 = 6445;

    /// Without its watch cache, which sends no event at all, and then retries its list for ever.
    #[test]
    fn kube_apiserver_without_the_key_fails_the_same_requests() {
        alone(|machine| {
            let etcd = Etcd::start(machine, 1, "http", "");
            let [one, _other] = start_with_the_old_key(machine, &etcd);

            let flags = format!(
                "--etcd-servers {} --secure-port {UPSTREAM} --advertise-address {} \
                 --endpoint-reconciler-type none --watch-cache=false \
                 --service-cluster-ip-range 10.43.0.0/16 --client-ca-file ca.crt \
                 --tls-cert-file apiserver.crt --tls-private-key-file apiserver.key \
                 --service-account-issuer https://issuer.example \
                 --service-account-key-file apiserver.crt \
                 --service-account-signing-key-file apiserver.key \
                 --encryption-provider-config ../../other.yaml",
                etcd.servers(),
                ADDRESSES[0],
            );
            let mut command = Command::new(upstream("kube-apiserver"));
            command.args(flags.split(' ')).current_dir(machine.path("data/pki"));
            let _upstream = Running::start("kube-apiserver", &mut command);
            wait_for(machine, UPSTREAM, "get --raw /livez", "ok");

            let resumed = write_with_a_new_key(machine, &one);
            for port in [UPSTREAM, OTHER] {
                assert_secret_is_an_error(machine, port, &resumed);
            }
        });
    }
}
