//! Certificates and keys from files: a control plane on a PKI that `openssl` made, with kubeadm's
//! flags, and a cluster of knarr's with an own serving certificate and token issuer.

use std::fs;
use std::process::Command;

use knarr_e2e::{Etcd, Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Shell functions. Keys are RSA in PKCS #1, as kubeadm writes them.
const FUNCTIONS: &str = r#"
    key() { openssl genrsa -traditional -out $1.key 2048; }
    ca() { key $1; openssl req -x509 -key $1.key -subj /CN=$1 -out $1.crt; }
    issue() {
        key $1
        openssl req -new -key $1.key -subj $3 -addext subjectAltName=${4:-DNS:client} |
            openssl x509 -req -CA $2.crt -CAkey $2.key -copy_extensions copy -out $1.crt
    }
    base64url() { basenc --base64url -w0 | tr -d =; }
    decode() { tr _- /+ | sed 's/$/==/' | base64 -d 2>/dev/null || true; }
"#;
const PKI: &str = "ca ca; ca front-proxy-ca; key sa; openssl rsa -in sa.key -pubout -out sa.pub
    issue apiserver ca /CN=kube-apiserver IP:127.0.0.1
    issue admin ca /O=system:masters/CN=admin
    issue manager ca /CN=system:kube-controller-manager
    issue scheduler ca /CN=system:kube-scheduler
    issue proxy front-proxy-ca /O=system:masters/CN=front-proxy-client";
const API_SERVER: &str = "kube-apiserver @data --allow-privileged=true \
    --authorization-mode=Node,RBAC --client-ca-file @ca.crt \
    --enable-admission-plugins=NodeRestriction --proxy-client-cert-file @proxy.crt \
    --proxy-client-key-file @proxy.key --requestheader-allowed-names=front-proxy-client \
    --requestheader-client-ca-file @front-proxy-ca.crt \
    --requestheader-extra-headers-prefix=X-Remote-Extra- \
    --requestheader-group-headers=X-Remote-Group --requestheader-username-headers=X-Remote-User \
    --service-account-issuer=https://issuer.example --service-account-key-file @sa.pub \
    --service-account-signing-key-file @sa.key --service-cluster-ip-range=10.96.0.0/12 \
    --tls-cert-file @apiserver.crt --tls-private-key-file @apiserver.key";
const CONTROLLER_MANAGER: &str = "kube-controller-manager --kubeconfig @manager.conf \
    --authentication-kubeconfig @manager.conf --authorization-kubeconfig @manager.conf \
    --client-ca-file @ca.crt --cluster-name=kubernetes --cluster-signing-cert-file @ca.crt \
    --cluster-signing-key-file @ca.key --controllers=*,bootstrapsigner,tokencleaner \
    --leader-elect=true --root-ca-file @ca.crt --service-account-private-key-file @sa.key \
    --use-service-account-credentials=true";
const SERVER: &str = "https://127.0.0.1:6443";

fn try_shell(machine: &Machine, script: &str) -> Outcome {
    let script = format!("{FUNCTIONS}\n{script}");
    Outcome::of(Command::new("sh").args(["-ec", &script]).current_dir(machine.path("")))
}

fn shell(machine: &Machine, script: &str) -> String {
    try_shell(machine, script).success()
}

fn start(machine: &Machine, args: &str) -> Running {
    let server = machine.start(args);
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

/// Makes the PKI and the kubeconfigs, and starts etcd and the API server.
fn api_server(machine: &Machine) -> (Running, Etcd<'_>) {
    shell(machine, PKI);
    for name in ["admin", "manager", "scheduler"] {
        let file = |name: &str, end: &str| machine.path(&format!("{name}.{end}"));
        let cluster = json!({"server": SERVER, "certificate-authority": file("ca", "crt")});
        let user =
            json!({"client-certificate": file(name, "crt"), "client-key": file(name, "key")});
        let config = json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "c", "user": user}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]});
        fs::write(file(name, "conf"), config.to_string()).unwrap();
    }

    fs::copy(machine.path("admin.conf"), machine.kubeconfig()).unwrap();
    let etcd = Etcd::start(machine, 1, "http", "");
    (start(machine, &format!("{API_SERVER} --etcd-servers {}", etcd.servers())), etcd)
}

/// The user of a request with these options of curl; null if it is refused.
fn user_of(machine: &Machine, options: &str) -> Value {
    let url = format!("{SERVER}/apis/authentication.k8s.io/v1/selfsubjectreviews");
    let body = r#"{"apiVersion":"authentication.k8s.io/v1","kind":"SelfSubjectReview"}"#;
    let review = shell(machine, &format!("curl -ksS {options} --json '{body}' {url}"));
    serde_json::from_str::<Value>(&review).unwrap()["status"]["userInfo"].clone()
}

fn bearer(machine: &Machine, token: &str) -> Value {
    user_of(machine, &format!("-H 'Authorization: Bearer {}'", token.trim()))["username"].take()
}

/// The header (1) or the claims (2) of a JWT.
fn part(machine: &Machine, token: &str, part: u8) -> Value {
    serde_json::from_str(&shell(machine, &format!("echo {token} | cut -d. -f{part} | decode")))
        .unwrap()
}

#[test]
fn api_server_trusts_only_the_given_pki() {
    alone(|machine| {
        let _running = api_server(machine);
        assert!(!machine.path("data/pki").exists() && !machine.path("data/token").exists());
        let add_ons = "get crd,storageclass,ingressclass,secrets,services -A -o name";
        assert_eq!(machine.kubectl(add_ons), "service/kubernetes\n");
        assert!(!machine.kubectl("get clusterrolebindings,rolebindings -A").contains("knarr"));

        let headers =
            "-H 'X-Remote-User: jane' -H 'X-Remote-Group: a' -H 'X-Remote-Extra-b%2Fc: d'";
        let as_holder = |name: &str, headers: &str| {
            user_of(machine, &format!("--cert {name}.crt --key {name}.key {headers}"))
        };
        let jane = json!({"username": "jane", "groups": ["a", "system:authenticated"],
            "extra": {"b/c": ["d"]}});
        assert_eq!(as_holder("proxy", headers), jane);
        assert_eq!(as_holder("scheduler", headers)["username"], "system:kube-scheduler");
        // A front proxy's certificate is not a user's, whatever its subject says.
        assert_eq!(as_holder("proxy", ""), Value::Null);
        shell(machine, "issue other front-proxy-ca /O=system:masters/CN=other");
        assert_eq!(as_holder("other", headers), Value::Null);

        // As upstream, bootstrap tokens need --enable-bootstrap-token-auth.
        machine.kubectl(
            "-n kube-system create secret generic bootstrap-token-abcdef \
             --type bootstrap.kubernetes.io/token --from-literal token-id=abcdef \
             --from-literal token-secret=0123456789abcdef \
             --from-literal usage-bootstrap-authentication=true",
        );
        assert_eq!(bearer(machine, "abcdef.0123456789abcdef"), Value::Null);

        shell(machine, "issue apiserver ca /CN=renewed IP:127.0.0.1");
        let served = || shell(machine, &format!("curl -kv {SERVER}/livez 2>&1"));
        eventually(PATIENCE, "the new certificate is served", || served().contains("CN=renewed"));
    });
}

#[test]
fn service_account_tokens_are_compatible_with_upstream() {
    alone(|machine| {
        let _running = api_server(machine);
        machine.kubectl("create serviceaccount robot");
        let robot = "system:serviceaccount:default:robot";
        let token = machine.kubectl("create token robot").trim().to_owned();
        assert_eq!(bearer(machine, &token), robot);
        let id = "openssl rsa -in sa.key -pubout -outform DER | openssl sha256 -binary | base64url";
        let header = part(machine, &token, 1);
        assert_eq!((&header["alg"], &header["kid"]), (&json!("RS256"), &json!(shell(machine, id))));
        let sign = |text: &str| {
            let sign = "openssl sha256 -sign sa.key | base64url";
            format!("{text}.{}", shell(machine, &format!("printf %s {text} | {sign}")))
        };
        assert_eq!(sign(token.rsplit_once('.').unwrap().0), token);

        // A legacy token, as upstream's controller manager writes it into a Secret.
        let claim = |name: &str| format!("kubernetes.io/serviceaccount/{name}");
        let claims = json!({"iss": "kubernetes/serviceaccount", "sub": robot,
            claim("namespace"): "default", claim("secret.name"): "robot",
            claim("service-account.name"): "robot",
            claim("service-account.uid"): machine.value("serviceaccount/robot", ".metadata.uid")});
        let encode = |part: Value| shell(machine, &format!("printf %s '{part}' | base64url"));
        let legacy = sign(&[json!({"alg": "RS256"}), claims].map(encode).join("."));
        let store = |token: &str| {
            machine.apply(
                &json!({"apiVersion": "v1", "kind": "Secret",
                "metadata": {"name": "robot"}, "stringData": {"token": token}})
                .to_string(),
            )
        };
        assert_eq!(bearer(machine, &legacy), Value::Null);
        store("another");
        assert_eq!(bearer(machine, &legacy), Value::Null);
        store(&legacy);
        assert_eq!(bearer(machine, &legacy), robot);
        machine.kubectl("label secret robot kubernetes.io/legacy-token-invalid-since=2026-01-01");
        assert_eq!(bearer(machine, &legacy), Value::Null);
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "spec": {"token": legacy}});
        machine.kubectl_with("create -f -", &review.to_string());
        let label = r"jsonpath={.metadata.labels.kubernetes\.io/legacy-token-last-used}";
        machine.wait("secret/robot", label);
    });
}

#[test]
fn controller_manager_and_scheduler_accept_upstream_flags() {
    alone(|machine| {
        let _running = api_server(machine);
        // Upstream's controller manager leaves the finalizer of CRDs to the API server.
        machine.apply(
            "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: \
             {name: as.a.example}, spec: {group: a.example, scope: Cluster, names: {kind: A, \
             plural: as}, versions: [{name: v1, served: true, storage: true, schema: \
             {openAPIV3Schema: {type: object}}}]}}",
        );
        machine.kubectl("delete crd as.a.example --timeout 60s");

        let _manager = machine.start(CONTROLLER_MANAGER);
        machine.wait("configmap/kube-root-ca.crt", "create");
        let ca = fs::read_to_string(machine.path("ca.crt")).unwrap();
        assert_eq!(machine.json("get configmap kube-root-ca.crt")["data"]["ca.crt"], ca);
        assert!(!machine.kubectl("-n kube-system get serviceaccounts").contains("csi"));
        try_shell(machine, "curl -fsS http://127.0.0.1:10257/metrics").failure();
        shell(
            machine,
            "curl -fksS --cert admin.crt --key admin.key https://127.0.0.1:10257/metrics",
        );
        serving_certificates_need_approval(machine);

        // A candidate uses the holder's lease duration, not its own.
        machine.apply(
            "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: second, \
             namespace: default}, spec: {holderIdentity: gone, leaseDurationSeconds: 1}}",
        );
        let config = json!({"apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": machine.path("admin.conf")},
            "leaderElection": {"resourceName": "second", "resourceNamespace": "default",
                "leaseDuration": "1h"}});
        fs::write(machine.path("scheduler.yaml"), config.to_string()).unwrap();
        let _scheduler =
            machine.start("kube-scheduler --config @scheduler.yaml --secure-port=10260");
        machine.wait("lease/second", "jsonpath={.spec.leaseDurationSeconds}=3600");
        shell(machine, "curl -fksS https://127.0.0.1:10260/livez");
    });
}

/// With an existing CA, a kubelet's serving certificate would also be trusted by users and Pods.
fn serving_certificates_need_approval(machine: &Machine) {
    let node = "--as system:node:n --as-group system:nodes";
    machine.kubectl("create clusterrolebinding n --clusterrole system:node --user system:node:n");
    let request = shell(
        machine,
        "key n; openssl req -new -key n.key -subj /O=system:nodes/CN=system:node:n \
         -addext subjectAltName=DNS:n | base64 -w0",
    );

    for name in ["first", "second"] {
        let csr = json!({"apiVersion": "certificates.k8s.io/v1", "metadata": {"name": name},
            "kind": "CertificateSigningRequest", "spec": {"request": request,
            "signerName": "kubernetes.io/kubelet-serving",
            "usages": ["digital signature", "server auth"]}});
        machine.kubectl_with(&format!("create -f - {node}"), &csr.to_string());
    }

    machine.kubectl("certificate approve second");
    machine.wait("csr/second", "jsonpath={.status.certificate}");
    let certificate = machine.value("csr/second", ".status.certificate");
    shell(machine, &format!("echo {certificate} | base64 -d | openssl verify -CAfile ca.crt"));
    assert_eq!(machine.json("get csr first")["status"], json!({}));
}

#[test]
fn server_accepts_a_custom_serving_certificate_and_token_issuer() {
    alone(|machine| {
        let server = "server @data @kubeconfig --bind-address 127.0.0.1";
        let mut first = start(machine, server);
        machine.kubectl("create serviceaccount robot");
        let old = machine.kubectl("create token robot");
        first.end(Signal::TERM);

        shell(
            machine,
            "ca public; issue api public /CN=api 'DNS:*.example.com,DNS:localhost'; key sa",
        );
        let flags = "--tls-cert-file @api.crt --tls-private-key-file @api.key \
            --service-account-signing-key-file @sa.key --service-account-issuer https://id.example \
            --service-account-issuer https://kubernetes.default.svc.cluster.local";
        let _second = start(machine, &format!("{server} {flags}"));

        for (ca, name) in [("public", "api.example.com"), ("data/pki/ca", "localhost")] {
            let target = format!("--resolve {name}:6443:127.0.0.1 https://{name}:6443/livez");
            assert_eq!(shell(machine, &format!("curl -fsS --cacert {ca}.crt {target}")), "ok");
        }

        let new = machine.kubectl("create token robot");
        assert_eq!(part(machine, new.trim(), 2)["iss"], "https://id.example");
        for token in [old, new] {
            assert_eq!(bearer(machine, &token), "system:serviceaccount:default:robot");
        }

        let discovery = machine.kubectl("get --raw /.well-known/openid-configuration");
        let discovery: Value = serde_json::from_str(&discovery).unwrap();
        assert_eq!(discovery["jwks_uri"], "https://id.example/openid/v1/jwks");
        assert_eq!(discovery["id_token_signing_alg_values_supported"], json!(["ES256", "RS256"]));
    });
}
