//! ClusterTrustBundles and Pod certificates, with a signer in the test.

use std::fs;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::jiff::Timestamp;
use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SubjectPublicKeyInfo,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const FLAGS: &str = "--runtime-config certificates.k8s.io/v1beta1=true --feature-gates \
    ClusterTrustBundle=true,ClusterTrustBundleProjection=true,PodCertificateRequest=true";
const KEY_TYPES: [&str; 5] = ["ED25519", "ECDSAP256", "ECDSAP384", "ECDSAP521", "RSA3072"];
const REQUESTS: &str = "podcertificaterequests";

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Authority::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Sets the cluster's wall clock this many seconds ahead.
fn set_clock(machine: &Machine, seconds: i64) {
    fs::write(machine.path("clock.new"), format!("{seconds:+}\n")).unwrap();
    fs::rename(machine.path("clock.new"), machine.path("clock")).unwrap();
}

fn start(machine: &Machine) -> Running {
    set_clock(machine, 0);
    let mut command = machine.command(&format!("-v 1 {UP} {FLAGS}"));
    command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
    command.env("FAKETIME_TIMESTAMP_FILE", machine.path("clock"));
    command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let up = Running::start("up", command.env("NO_FAKE_STAT", "1"));
    up.line("Ready", |line| line.starts_with("Ready"));
    machine.import("busybox");
    up
}

fn publish(machine: &Machine, ca: &Authority) {
    let bundle = json!({"apiVersion": "certificates.k8s.io/v1beta1", "kind": "ClusterTrustBundle",
        "metadata": {"name": "example.com:test:ca"},
        "spec": {"signerName": "example.com/test", "trustBundle": ca.pem()}});
    machine.apply(&bundle.to_string());
}

fn create_pod(machine: &Machine, name: &str, key_types: &[&str]) {
    let certificates = key_types.iter().map(|key_type| {
        json!({"podCertificate": {"signerName": "example.com/test", "keyType": key_type,
            "credentialBundlePath": key_type}})
    });
    let bundles = [("example.com/test", "ca"), ("kubernetes.io/kube-apiserver-serving", "cluster")];
    let bundles = bundles.map(|(signer, path)| {
        json!({"clusterTrustBundle": {"signerName": signer, "labelSelector": {}, "path": path}})
    });
    let sources: Vec<Value> = certificates.chain(bundles).collect();

    let container = json!({"name": "c", "image": "busybox:1", "imagePullPolicy": "Never",
        "command": ["sleep", "1000"],
        "volumeMounts": [{"name": "v", "mountPath": "/v"}, {"name": "w", "mountPath": "/w"}]});
    let labels =
        json!({"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"containers": [container],
            "volumes": [{"name": "v", "projected": {"sources": sources}},
                {"name": "w", "downwardAPI": labels}]}});
    machine.apply(&pod.to_string());
}

/// Waits for a number of requests without an answer.
fn pending(machine: &Machine, pod: &str, count: usize) -> Vec<Value> {
    let mut requests = Vec::new();
    eventually(PATIENCE, "the kubelet's requests", || {
        let list = machine.json(&format!("get {REQUESTS} --field-selector spec.podName={pod}"));
        requests = list["items"].as_array().unwrap().clone();
        requests.retain(|request| request["status"]["conditions"].is_null());
        requests.len() == count
    });
    requests
}

fn answer(machine: &Machine, mut request: Value, outcome: &str, status: Value) {
    request["status"] = status;
    request["status"]["conditions"] = json!([{"type": outcome, "status": "True", "reason": "Test",
        "message": "by the test", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
    machine.kubectl_with("replace --subresource status -f -", &request.to_string());
}

/// Issues a certificate that is due for refresh seven minutes after the request.
fn issue(machine: &Machine, ca: &Authority, request: Value) {
    let stub = STANDARD.decode(request["spec"]["stubPKCS10Request"].as_str().unwrap()).unwrap();
    let created = request["metadata"]["creationTimestamp"].as_str().unwrap();
    let start = created.parse::<Timestamp>().unwrap().as_second() - 180;
    let time = |after: i64| Timestamp::from_second(start + after).unwrap().to_string();

    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(start as u64);
    params.not_after = params.not_before + Duration::from_secs(3600);
    let public_key = openssl(machine, "req -inform der -verify -pubkey -noout", &stub);
    let public_key = SubjectPublicKeyInfo::from_pem(&public_key).unwrap();
    let chain = params.signed_by(&public_key, ca).unwrap().pem();

    let status = json!({"certificateChain": chain, "notBefore": time(0),
        "beginRefreshAt": time(600), "notAfter": time(3600)});
    answer(machine, request, "Issued", status);
}

fn read(machine: &Machine, file: &str) -> String {
    machine.kubectl(&format!("exec p -- cat /v/{file}"))
}

fn openssl(machine: &Machine, args: &str, input: &[u8]) -> String {
    let file = machine.path("openssl.in");
    fs::write(&file, input).unwrap();
    Outcome::of(Command::new("openssl").args(args.split(' ')).arg("-in").arg(file)).success()
}

/// OpenSSL reads the key and the certificate of a bundle, and they belong together.
fn check_bundle(machine: &Machine, bundle: &str) {
    let public_key = |args| openssl(machine, args, bundle.as_bytes());
    assert_eq!(public_key("pkey -pubout"), public_key("x509 -pubkey -noout"));
}

#[test]
fn pod_certificates_and_trust_bundles_are_projected_and_refreshed() {
    alone(|machine| {
        let up = start(machine);
        let ca = authority();
        publish(machine, &ca);
        create_pod(machine, "p", &KEY_TYPES);
        pending(machine, "p", KEY_TYPES.len()).into_iter().for_each(|it| issue(machine, &ca, it));
        machine.wait("pod/p", "condition=Ready");
        assert_eq!(read(machine, "ca"), ca.pem());
        let cluster_ca = fs::read_to_string(machine.path("data/pki/ca.crt")).unwrap();
        assert_eq!(read(machine, "cluster"), cluster_ca);
        let first = KEY_TYPES.map(|file| read(machine, file));
        first.iter().for_each(|bundle| check_bundle(machine, bundle));

        create_pod(machine, "denied", &["ED25519"]);
        answer(machine, pending(machine, "denied", 1).remove(0), "Denied", json!({}));
        eventually(PATIENCE, "the Event of the denial", || {
            machine.kubectl("get events --field-selector reason=Denied").contains("by the test")
        });

        // A volume that lost its source stays as it is, and holds up no other.
        machine.kubectl("delete clustertrustbundle example.com:test:ca");
        eventually(PATIENCE, "the Event of the missing bundle", || {
            machine.kubectl("get events --field-selector involvedObject.name=p").contains("zero")
        });
        machine.kubectl("label pod p stage=next");
        eventually(PATIENCE, "the new label", || read(machine, "../w/labels").contains("next"));
        assert_eq!(read(machine, "ca"), ca.pem());

        let ca = authority();
        publish(machine, &ca);
        eventually(PATIENCE, "the new trust anchor", || read(machine, "ca") == ca.pem());

        set_clock(machine, 730);
        let requests = pending(machine, "p", KEY_TYPES.len());
        assert_eq!(read(machine, KEY_TYPES[0]), first[0], "the old certificate stays meanwhile");
        requests.into_iter().for_each(|request| issue(machine, &ca, request));
        for (file, old) in KEY_TYPES.iter().zip(&first) {
            let key = old.lines().nth(1).unwrap();
            eventually(PATIENCE, "a new key", || !read(machine, file).contains(key));
            check_bundle(machine, &read(machine, file));
            assert!(!up.output().contains(key), "a private key is in the log");
        }
    });
}

#[test]
fn pod_keeps_running_while_a_restarted_kubelet_awaits_the_signer() {
    alone(|machine| {
        let mut up = start(machine);
        let ca = authority();
        publish(machine, &ca);
        create_pod(machine, "p", &["ED25519"]);
        issue(machine, &ca, pending(machine, "p", 1).remove(0));
        machine.wait("pod/p", "condition=Ready");

        let container = || machine.value("pod/p", ".status.containerStatuses[0].containerID");
        let first = read(machine, "ED25519");
        let id = container();

        up.end(Signal::TERM);
        let _up = start(machine);
        let request = pending(machine, "p", 1).remove(0);
        eventually(PATIENCE, "the Event of the wait", || {
            machine.kubectl("get events").contains("waiting for the signer")
        });
        assert_eq!(read(machine, "ED25519"), first);
        assert_eq!(machine.value("pod/p", ".status.containerStatuses[0].ready"), "true");

        issue(machine, &ca, request);
        eventually(PATIENCE, "a new certificate", || read(machine, "ED25519") != first);
        assert_eq!(container(), id);
    });
}

#[test]
fn node_without_the_feature_gate_does_not_start_the_pod() {
    alone(|machine| {
        let server =
            machine.start(&format!("server @data @kubeconfig --bind-address 127.0.0.1 {FLAGS}"));
        server.line("Ready", |line| line.starts_with("Ready"));
        let token = machine.path("data/token").display().to_string();
        let _agent = machine
            .start(&format!("agent @root --server https://127.0.0.1:6443 --token-file {token}"));
        create_pod(machine, "p", &["ED25519"]);
        eventually(PATIENCE, "the Event of the refusal", || {
            machine.kubectl("get events").contains("PodCertificateRequest is disabled on this node")
        });
    });
}

#[test]
fn separate_controller_manager_publishes_the_cluster_trust_bundle() {
    alone(|machine| {
        let server = machine
            .start(&format!("kube-apiserver @data @kubeconfig --bind-address 127.0.0.1 {FLAGS}"));
        server.line("Ready", |line| line.starts_with("Ready"));

        let data = machine.path("data").display().to_string();
        let _manager = machine.start(&format!(
            "kube-controller-manager @kubeconfig --pki-dir {data}/pki \
             --feature-gates ClusterTrustBundle=true"
        ));
        eventually(PATIENCE, "the bundle", || {
            machine
                .kubectl("get clustertrustbundles")
                .contains("kubernetes.io/kube-apiserver-serving")
        });
    });
}
