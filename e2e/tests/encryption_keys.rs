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

/// Each command fails with all of these words, and leaves the file as it is.
#[track_caller]
fn assert_encryption_commands_refuse(machine: &Machine, file: &str, words: &[&str]) {
    let read = || fs::read(machine.path(file)).unwrap();
    let before = read();

    for command in ["status", "rotate", "rewrite", "prune --yes"] {
        let args = format!("encryption {command} @data --encryption-provider-config @{file}");
        let error = machine.knarr(&args).failure();
        assert!(words.iter().all(|it| error.contains(it)), "{command}: {error}");
        assert!(!error.contains("copy"), "{command}: {error}");
    }
    assert_eq!(read(), before);
}

/// Starts a server with these keys, which it does not reload.
fn serve(machine: &Machine, keys: &[&str], flags: &[&str]) -> Running {
    write_keys(machine, "keys.yaml", keys);
    let args = "server @data @kubeconfig --bind-address 127.0.0.1 \
                --encryption-provider-config @keys.yaml";
    let server = Running::start("server", machine.command(args).args(flags));
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

/// Stores the Secret `t`, and no other, with the key `new`. Returns a server that has that key.
fn store_one_secret_with_a_new_key(machine: &Machine) -> Running {
    serve(machine, &["old"], &[]).end(Signal::TERM);
    let server = serve(machine, &["new", "old"], &[]);
    machine.wait("namespace/default", "create");
    machine.kubectl("create secret generic t --from-literal k=v");
    server
}

#[test]
fn undecryptable_object_fails_why_and_the_encryption_commands() {
    alone(|machine| {
        let mut server = store_one_secret_with_a_new_key(machine);
        let status = "encryption status @data --encryption-provider-config @keys.yaml";
        machine.knarr(status).success();

        write_keys(machine, "keys.yaml", &["old"]);
        assert_encryption_commands_refuse(machine, "keys.yaml", &["is outdated", "the key new"]);

        server.end(Signal::TERM);
        let _server = serve(machine, &["old"], &[]);
        let words = ["/registry/secrets/default/t", "no ready server has the key new", "manual"];
        assert_encryption_commands_refuse(machine, "keys.yaml", &words);
        let why = machine.knarr("why -A --fail-on problem @kubeconfig");
        assert!(why.out.contains("(ObjectUndecryptable)"), "{why}");
        why.failure();

        let force = "ignoreStoreReadErrorWithClusterBreakingPotential=true";
        machine.kubectl(&format!("delete --raw /api/v1/namespaces/default/secrets/t?{force}"));
        machine.knarr(status).success();
    });
}

#[test]
fn backup_without_the_key_of_an_object_is_incomplete() {
    alone(|machine| {
        store_one_secret_with_a_new_key(machine).end(Signal::TERM);
        let schedule = ["--backup-schedule=@every 2s", "--backup-retention=1"];
        let mut server = serve(machine, &["new", "old"], &schedule);
        server.until_output("made a scheduled backup", 1);
        machine.knarr("backup @complete.knarr @data").success();
        server.end(Signal::TERM);

        let server = serve(machine, &["old"], &schedule);
        let lack = "lacks the encryption key new, so objects cannot be decrypted (1)";
        for command in ["backup @a.knarr @data", "restore --check @a.knarr"] {
            let error = machine.knarr(command).failure();
            assert!(error.contains(lack), "{command}: {error}");
        }
        machine.knarr("backup --allow-incomplete @b.knarr @data").success();
        machine.knarr("restore --check --allow-incomplete @b.knarr").success();

        // By the second, the retention has been applied after the first.
        server.until_output("made an incomplete scheduled backup", 2);
        let metrics = machine.kubectl("get --raw /metrics");
        assert!(metrics.contains("knarr_backup_last_warnings{reason=\"undecryptable\"} 1\n"));
        eventually(PATIENCE, "`why` names the key", || {
            machine.knarr("why -A @kubeconfig").out.contains(lack)
        });
        let mut scheduled = fs::read_dir(machine.path("data/backups")).unwrap();
        assert!(scheduled.any(|file| {
            let check = format!("restore --check {}", file.unwrap().path().display());
            machine.knarr(&check).out.contains("is intact")
        }));
    });
}

mod long {
    use std::process::Command;

    use super::*;
    use crate::kubeadm::cluster::upstream;

    const UPSTREAM: u16 = 6445;

    #[test]
    fn outdated_file_of_a_local_server_is_not_to_be_copied() {
        alone(|machine| {
            let up = machine.start(&format!("{} --servers 3 --secrets-encryption", knarr_e2e::UP));
            up.line("Ready", |line| line.starts_with("Ready"));
            let file = "data/pki/encryption.json";
            let old = fs::read(machine.path(file)).unwrap();
            crate::rotation::step(machine, "encryption rotate @data").success();

            // The commands use the virtual IP, and would lose their connection while it moves.
            let acquired = "acquired the virtual IP";
            let count = up.output().matches(acquired).count();
            fs::write(machine.path(file), old).unwrap();
            up.until_output(acquired, count + 1);
            eventually(PATIENCE, "another server answers", || {
                machine.try_kubectl("get secrets -A --request-timeout=2s").status.success()
            });

            assert_encryption_commands_refuse(machine, file, &["is outdated"]);
            let error = machine.knarr("backup @a.knarr @data").failure();
            assert!(error.contains("lacks the encryption key key-"), "{error}");
        });
    }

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
