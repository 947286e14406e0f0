//! Audit logging, encryption at rest, and external authentication and authorization.

use std::fs;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually, eventually_some};
use serde_json::Value;

/// Starts only an API server.
fn serve(machine: &Machine, flags: &str) -> Running {
    let line = format!("kube-apiserver @data @kubeconfig --bind-address 127.0.0.1 {flags}");
    let server = machine.start(&line);
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

fn write(machine: &Machine, name: &str, text: &str) {
    fs::write(machine.path(name), text).unwrap();
}

const POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: None, userGroups: ['system:masters'], users: ['system:apiserver']}
- {level: Metadata, resources: [{resources: [secrets]}]}
- {level: RequestResponse, resources: [{resources: [configmaps]}]}
";

/// A server that appends each POST body to a file as a line.
const TAKER: &str = r#"
import http.server, ssl, sys

class Taker(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        with open(sys.argv[1] + "/taken", "ab") as taken:
            taken.write(body + b"\n")
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

server = http.server.ThreadingHTTPServer(("127.0.0.1", 8443), Taker)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

/// A kubeconfig that names a webhook.
fn webhook(ca: &str) -> String {
    format!(
        "apiVersion: v1
kind: Config
current-context: it
clusters: [{{name: it, cluster: {{server: 'https://127.0.0.1:8443/events', \
         certificate-authority-data: {ca}}}}}]
users: [{{name: it, user: {{}}}}]
contexts: [{{name: it, context: {{cluster: it, user: it}}}}]
"
    )
}

/// The audit events for a resource in a log.
fn events(text: &str, resource: &str) -> Vec<Value> {
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    events.filter(|event| event["objectRef"]["resource"] == resource).collect()
}

#[test]
fn audit_log_and_webhook_follow_the_audit_policy() {
    alone(|machine| {
        let (_taker, ca) = machine.serve("taker", TAKER, "IP:127.0.0.1");
        write(machine, "policy.yaml", POLICY);
        write(machine, "webhook.yaml", &webhook(&ca));
        let mut server = serve(
            machine,
            "--audit-policy-file @policy.yaml --audit-log-path @audit/audit.log \
             --audit-webhook-config-file @webhook.yaml --audit-webhook-batch-max-wait 100ms",
        );

        machine.kubectl("create secret generic s --from-literal=password=hidden");
        machine.kubectl("create configmap c --from-literal=a=b");
        machine.kubectl("get configmap c");
        let watch = machine.follow("get configmaps --watch -o name");
        // The first line comes from the list, before the watch starts.
        watch.line("the object", |line| line == "configmap/c");
        machine.kubectl("label configmap c of=a");
        watch.line("its change", |line| line == "configmap/c");
        drop(watch);

        let log = || fs::read_to_string(machine.path("audit/audit.log")).unwrap_or_default();
        let watches = || {
            let events = events(&log(), "configmaps").into_iter();
            let stages: Vec<Value> =
                events.filter(|e| e["verb"] == "watch").map(|e| e["stage"].clone()).collect();
            (stages == ["ResponseStarted", "ResponseComplete"]).then_some(())
        };
        eventually_some(PATIENCE, "a watch has a beginning and an end", watches);

        let log = log();
        assert!(!log.contains("hidden") && !log.contains("aGlkZGVu"), "a secret is told: {log}");
        let secret = &events(&log, "secrets")[0];
        for (pointer, expected) in [
            ("/kind", "Event"),
            ("/apiVersion", "audit.k8s.io/v1"),
            ("/level", "Metadata"),
            ("/stage", "ResponseComplete"),
            ("/verb", "create"),
            ("/objectRef/name", "s"),
            ("/sourceIPs/0", "127.0.0.1"),
            ("/annotations/authorization.k8s.io~1decision", "allow"),
        ] {
            assert_eq!(secret.pointer(pointer).unwrap(), expected, "{pointer}: {secret}");
        }

        let created = events(&log, "configmaps");
        let created = created.iter().find(|event| event["verb"] == "create").unwrap();
        assert_eq!(created["requestObject"]["data"]["a"], "b");
        assert_eq!(created["responseObject"]["metadata"]["name"], "c");

        // The webhook gets the same events, and the rest is flushed at shutdown.
        machine.kubectl("delete configmap c");
        server.end(rustix::process::Signal::TERM);
        let taken = fs::read_to_string(machine.path("taken")).unwrap();
        let lists = taken.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let items = lists.flat_map(|list| {
            assert_eq!(list["kind"], "EventList");
            list["items"].as_array().unwrap().clone()
        });
        let deleted = |event: &Value| {
            event["objectRef"]["resource"] == "configmaps" && event["verb"] == "delete"
        };
        assert!(items.into_iter().any(|event| deleted(&event)), "{taken}");
    });
}

/// An `EncryptionConfiguration` for Secrets.
fn encryption(providers: &str) -> String {
    let keys = "keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]";
    format!(
        "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{{resources: [secrets], providers: [{}]}}]
",
        providers.replace("KEYS", keys)
    )
}

/// The first bytes of the stored value of a key.
fn stored(machine: &Machine, key: &str) -> String {
    let mut etcdctl = Command::new("etcdctl");
    etcdctl.env("ETCDCTL_API", "3").args(["--endpoints", "https://127.0.0.1:2379"]);
    for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")]
    {
        etcdctl.arg(flag).arg(machine.path("data/pki/etcd").join(file));
    }
    etcdctl.args(["get", "--print-value-only", key]);
    let value = etcdctl.output().unwrap().stdout;
    String::from_utf8_lossy(&value[..value.len().min(30)]).into_owned()
}

#[test]
fn secrets_are_encrypted_at_rest_and_reencrypted_on_write() {
    alone(|machine| {
        write(machine, "encryption.yaml", &encryption("{secretbox: {KEYS}}, {identity: {}}"));
        let flags = "--etcd-listen-client-urls https://127.0.0.1:2379";
        let mut server = serve(machine, flags);
        machine.kubectl("create secret generic old --from-literal=a=plain-text");
        assert!(stored(machine, "/registry/secrets/default/old").starts_with('{'));
        machine.knarr("backup @clear.knarr @data").success();
        server.end(rustix::process::Signal::TERM);

        let flags = format!(
            "{flags} --encryption-provider-config @encryption.yaml \
             --encryption-provider-config-automatic-reload"
        );
        let mut server = serve(machine, &flags);
        machine.kubectl("create secret generic new --from-literal=a=other-text");

        let assert_prefix = |name: &str, prefix: &str| {
            let value = stored(machine, &format!("/registry/secrets/default/{name}"));
            assert!(value.starts_with(prefix), "{name}: {value}");
        };
        assert_prefix("new", "k8s:enc:secretbox:v1:a:");
        assert_prefix("old", "{");

        // An in-place restore encrypts objects that are plaintext in the backup.
        machine.kubectl("delete secret old");
        machine.knarr("restore --in-place --yes @clear.knarr @data").success();
        assert_prefix("old", "k8s:enc:secretbox:v1:a:");
        machine.kubectl("create secret generic new --from-literal=a=other-text");
        let value_of = |name: &str| machine.value(&format!("secret/{name}"), ".data.a");
        assert_eq!(
            (&*value_of("old"), &*value_of("new")),
            ("cGxhaW4tdGV4dA==", "b3RoZXItdGV4dA==")
        );

        machine.knarr("backup @secretbox.knarr @data").success();
        // An unchanged write re-encrypts with the current first provider.
        write(
            machine,
            "encryption.yaml",
            &encryption("{aesgcm: {KEYS}}, {secretbox: {KEYS}}, {identity: {}}"),
        );
        server.line("the new configuration", |line| line.contains("reloaded the encryption"));
        let secrets = machine.kubectl("get secrets -A -o json");
        machine.kubectl_with("replace -f -", &secrets);
        assert_prefix("new", "k8s:enc:aesgcm:v1:a:");
        assert_prefix("old", "k8s:enc:aesgcm:v1:a:");
        assert_eq!(value_of("old"), "cGxhaW4tdGV4dA==");
        let watched = machine.kubectl("get secret old -o json --watch --request-timeout=1s");
        assert!(watched.contains("cGxhaW4tdGV4dA=="), "{watched}");

        machine.knarr("backup @encrypted.knarr @data").success();

        // Without the key, reads fail.
        server.end(rustix::process::Signal::TERM);
        write(machine, "encryption.yaml", &encryption("{aescbc: {KEYS}}"));
        let mut server = serve(machine, &flags);
        for what in ["secret old", "secrets"] {
            let refused = machine.try_kubectl(&format!("get {what}")).failure();
            assert!(refused.contains("unable to transform key"), "{refused}");
        }

        let refused = machine.knarr("restore --in-place --yes @secretbox.knarr @data").failure();
        assert!(refused.contains("cannot be decrypted"), "{refused}");

        // A backup has the keys.
        server.end(rustix::process::Signal::TERM);
        std::fs::remove_dir_all(machine.path("data")).unwrap();
        let output = machine.knarr("restore @encrypted.knarr @data").success();
        let (restored, _) = output.lines().find_map(|line| line.split_once(" was /")).unwrap();
        std::fs::rename(restored, machine.path("encryption.yaml")).unwrap();
        let _server = serve(machine, &flags);
        assert_eq!(value_of("old"), "cGxhaW4tdGV4dA==");
    });
}

/// An OIDC issuer, an authentication webhook and an authorization webhook. The issuer needs a
/// User-Agent, redirects its `jwks_uri` and pads its modulus, which kube-apiserver 1.34 accepts.
const OTHERS: &str = r#"
import base64, http.server, json, ssl, subprocess, sys

folder = sys.argv[1]
issuer = "https://127.0.0.1:8443"

def key():
    openssl = ["openssl", "rsa", "-in", folder + "/issuer.pem", "-noout", "-modulus"]
    modulus = subprocess.run(openssl, capture_output=True, check=True).stdout.decode().strip()
    modulus = bytes.fromhex("00" + modulus.split("=")[1])
    modulus = base64.urlsafe_b64encode(modulus).decode().rstrip("=")
    return {"kty": "RSA", "kid": "1", "use": "sig", "alg": "RS256", "n": modulus, "e": "AQAB"}

class Others(http.server.BaseHTTPRequestHandler):
    def answer(self, body):
        self.send(200, json.dumps(body).encode())

    def send(self, code, body):
        self.send_response(code)
        self.send_header("content-length", str(len(body)))
        self.send_header("location", issuer + ("/keys" if self.path == "/jwks" else "/claims"))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if not self.headers["user-agent"]:
            return self.send(403, b"")
        if self.path == "/jwks":
            return self.send(302, b"")
        if self.path == "/claims" and self.headers["authorization"] == "Bearer open":
            return self.send(200, open(folder + "/claims", "rb").read())
        if self.path in ("/claims", "/moved"):
            return self.send(302 if self.path == "/moved" else 401, b"")
        keys = self.path == "/keys"
        self.answer({"keys": [key()]} if keys else {"issuer": issuer, "jwks_uri": issuer + "/jwks"})

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        spec = review["spec"]
        if review["kind"] == "TokenReview":
            eve = {"authenticated": True, "user": {"username": "eve", "groups": ["eaves"]}}
            review["status"] = eve if spec["token"] == "sesame" else {"authenticated": False}
        else:
            about = spec.get("resourceAttributes", {})
            eve = spec["user"] == "eve" and about.get("verb") in ("get", "create")
            review["status"] = {"allowed": eve, "denied": about.get("resource") == "secrets",
                                "reason": "so it is"}
        self.answer(review)

server = http.server.ThreadingHTTPServer(("127.0.0.1", 8443), Others)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(folder + "/cert.pem", folder + "/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

/// A token that the issuer has signed.
fn token(machine: &Machine, claims: &Value) -> String {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let head = encode(br#"{"alg":"RS256","kid":"1","typ":"JWT"}"#);
    let signed = format!("{head}.{}", encode(claims.to_string().as_bytes()));
    write(machine, "signed", &signed);
    let mut openssl = Command::new("openssl");
    openssl.args(["dgst", "-sha256", "-sign"]).arg(machine.path("issuer.pem"));
    let signature = openssl.arg(machine.path("signed")).output().unwrap().stdout;
    format!("{signed}.{}", encode(&signature))
}

/// Runs kubectl with a bearer token.
fn bearer(machine: &Machine, token: &str, args: &str) -> Outcome {
    let mut kubectl = machine.kubectl_command(args);
    kubectl.env("KUBECONFIG", "/dev/null").args([
        "--server=https://127.0.0.1:6443",
        "--token",
        token,
    ]);
    Outcome::of(kubectl.arg("--certificate-authority").arg(machine.path("data/pki/ca.crt")))
}

/// Gives the issuer another key.
fn renew_issuer(machine: &Machine) {
    let mut openssl = Command::new("openssl");
    openssl.args(["genrsa", "-out"]).arg(machine.path("issuer.pem"));
    Outcome::of(&mut openssl).success();
}

#[test]
fn oidc_and_webhooks_authenticate_and_authorize_requests() {
    alone(|machine| {
        renew_issuer(machine);
        let (_others, ca) = machine.serve("others", OTHERS, "IP:127.0.0.1");
        write(machine, "webhook.yaml", &webhook(&ca));
        let server = serve(
            machine,
            "--oidc-issuer-url https://127.0.0.1:8443 --oidc-client-id knarr \
             --oidc-groups-claim groups --oidc-ca-file @cert.pem \
             --authentication-token-webhook-config-file @webhook.yaml \
             --authorization-mode Webhook,Node,RBAC \
             --authorization-webhook-config-file @webhook.yaml",
        );
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let claims = |audience: &str, end: u64| {
            serde_json::json!({"iss": "https://127.0.0.1:8443", "aud": audience, "sub": "ann",
                "groups": ["staff"], "exp": end})
        };
        let ann = token(machine, &claims("knarr", now + 600));
        let who = bearer(machine, &ann, "auth whoami").success();
        assert!(who.contains("https://127.0.0.1:8443#ann") && who.contains("staff"), "{who}");
        let late = claims("knarr", now - 5);
        let elsewhere = claims("else", now + 600);
        for other in [token(machine, &late), token(machine, &elsewhere), format!("{ann}x")] {
            let refused = bearer(machine, &other, "get configmaps").failure();
            assert!(refused.contains("You must be logged in"), "{refused}");
        }
        server.line("the reason", |line| line.contains("ExpiredSignature"));

        // Distributed claims are fetched only from the source that the token names.
        let mut far = claims("knarr", now + 600);
        far["groups"] = serde_json::json!(["far"]);
        write(machine, "claims", &token(machine, &far));
        far.as_object_mut().unwrap().remove("groups");
        far["_claim_names"] = serde_json::json!({"groups": "s"});
        let mut whoami = |path: &str, access: &str| {
            let endpoint = format!("https://127.0.0.1:8443/{path}");
            let source = serde_json::json!({"endpoint": endpoint, "access_token": access});
            far["_claim_sources"] = serde_json::json!({"s": source});
            bearer(machine, &token(machine, &far), "auth whoami")
        };
        let who = whoami("claims", "open").success();
        assert!(who.contains("far") && !who.contains("staff"), "{who}");
        whoami("claims", "shut").failure();
        whoami("moved", "open").failure();

        // The webhook allows the request, so RBAC need not.
        machine.kubectl("create configmap c");
        bearer(machine, "sesame", "get configmap c").success();
        bearer(machine, "sesame", "create configmap d").success();
        bearer(machine, "open", "get configmap c").failure();
        bearer(machine, &ann, "get configmap c").failure();
        machine
            .kubectl("create clusterrolebinding staff --clusterrole=cluster-admin --group=staff");
        bearer(machine, &ann, "get configmap c").success();
        // A webhook's deny is final, even for cluster-admins.
        let refused = bearer(machine, &ann, "get secrets").failure();
        assert!(refused.contains("so it is"), "{refused}");
        let may = "auth can-i get secrets --as eve";
        assert_eq!(machine.try_kubectl(may).out.trim(), "no - so it is");

        // An issuer may rotate its key without changing the key ID.
        renew_issuer(machine);
        let ann = token(machine, &claims("knarr", now + 600));
        eventually_some(PATIENCE, "the new key", || {
            bearer(machine, &ann, "auth whoami").status.success().then_some(())
        });
    });
}

#[test]
fn authentication_config_is_reloaded_on_change() {
    alone(|machine| {
        let anonymous = |enabled: bool| {
            let head =
                "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";
            write(machine, "access.yaml", &format!("{head}anonymous: {{enabled: {enabled}}}\n"));
        };
        let answer = || {
            let mut curl = Command::new("curl");
            curl.args(["-sk", "-o", "/dev/null", "-w", "%{http_code}"]);
            Outcome::of(curl.arg("https://127.0.0.1:6443/version")).success()
        };

        anonymous(true);
        let server = serve(machine, "--authentication-config @access.yaml");
        assert_eq!(answer(), "200");

        anonymous(false);
        eventually_some(PATIENCE, "the new rules", || (answer() == "401").then_some(()));

        // An invalid file leaves the old configuration in place.
        write(machine, "access.yaml", "anonymous: [");
        server.line("the refusal", |line| line.contains("keeping the old one"));
        assert_eq!(answer(), "401");
    });
}

/// A priority level with a single seat, for one service account.
const NARROW: &str = "
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: narrow}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 1
    lendablePercent: 0
    borrowingLimitPercent: 0
    limitResponse: {type: Reject}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: narrow}
spec:
  priorityLevelConfiguration: {name: narrow}
  matchingPrecedence: 10
  rules:
  - subjects: [{kind: ServiceAccount, serviceAccount: {namespace: default, name: busy}}]
    resourceRules: [{verbs: ['*'], apiGroups: ['*'], resources: ['*'], namespaces: ['*']}]
";

#[test]
fn priority_and_fairness_rejects_excess_requests_with_429() {
    alone(|machine| {
        let flags = "--max-requests-inflight 1 --max-mutating-requests-inflight 0";
        let _server = serve(machine, flags);
        machine.apply(NARROW);
        machine.wait("flowschema/narrow", "condition=Dangling=false");
        machine.kubectl("create serviceaccount busy");
        machine.kubectl("create rolebinding b --clusterrole=edit --serviceaccount=default:busy");

        let token = machine.kubectl("create token busy");
        let curl = |more: &[&str]| {
            let mut curl = Command::new("curl");
            curl.args(["-sk", "-D-", "-H", &format!("Authorization: Bearer {}", token.trim())]);
            curl.args(more).arg("https://127.0.0.1:6443/api/v1/namespaces/default/configmaps");
            curl
        };

        let listed = Outcome::of(&mut curl(&[])).success();
        let uid = machine.value("flowschema/narrow", ".metadata.uid");
        assert!(listed.contains(&format!("x-kubernetes-pf-flowschema-uid: {uid}")), "{listed}");

        // A request with a stalled body occupies the only seat.
        let until_seat = |is_taken: bool| {
            let gauge = "current_executing_requests{priority_level=\"narrow\"";
            let is_held = |line: &str| line.contains(gauge) && line.ends_with(" 1");
            eventually_some(PATIENCE, "the seat", || {
                (machine.kubectl("get --raw /metrics").lines().any(is_held) == is_taken)
                    .then_some(())
            });
        };

        until_seat(false);
        let mut slow = curl(&["-X", "POST", "-T", "-", "-H", "Content-Type: application/json"]);
        let mut slow = slow.stdin(std::process::Stdio::piped()).spawn().unwrap();
        until_seat(true);
        let refused = Outcome::of(&mut curl(&[])).success();
        assert!(refused.contains(" 429"), "{refused}");
        assert!(refused.contains("retry-after: 1") && refused.contains("Too many requests"));
        machine.kubectl("get configmaps");

        let metrics = machine.kubectl("get --raw /metrics");
        let series = "apiserver_flowcontrol_rejected_requests_total{priority_level=\"narrow\",\
                    flow_schema=\"narrow\",reason=\"concurrency-limit\"}";
        assert!(metrics.contains(series), "{metrics}");

        drop(slow.stdin.take());
        slow.wait().unwrap();
        until_seat(false);
        assert!(Outcome::of(&mut curl(&[])).success().contains(" 200"));

        // Mandatory objects are recreated; a dangling reference is reported in a condition.
        machine.kubectl("delete flowschema catch-all");
        machine.wait("flowschema/catch-all", "create");
        machine.wait("flowschema/catch-all", "condition=Dangling=false");
        machine.kubectl("delete prioritylevelconfiguration narrow");
        machine.wait("flowschema/narrow", "condition=Dangling");
    });
}

/// Requests ConfigMaps as an editor, and returns the response headers in lower case. The body is in
/// the file `body`.
fn ask(machine: &Machine, accept: &str, more: &[&str], what: &str) -> String {
    let token = machine.kubectl("create token a");
    let mut curl = Command::new("curl");
    curl.args(["-sk", "-D-", "-H", &format!("Authorization: Bearer {}", token.trim())]);
    curl.args(["-H", &format!("Accept: application/{accept}"), "-o"]).arg(machine.path("body"));
    let url = "https://127.0.0.1:6443/api/v1/namespaces/default/configmaps";
    Outcome::of(curl.args(more).arg(format!("{url}{what}"))).success().to_lowercase()
}

/// The server, an editor `a`, and a ConfigMap `c`.
fn with_an_editor(machine: &Machine, flags: &str) -> Running {
    let server = serve(machine, flags);
    machine.kubectl("create serviceaccount a");
    machine.kubectl("create rolebinding a --clusterrole=edit --serviceaccount=default:a");
    machine.kubectl("create configmap c --from-literal=a=b");
    server
}

#[test]
fn cbor_is_accepted_and_served_with_its_feature_gate() {
    alone(|machine| {
        let _server = with_an_editor(machine, "--feature-gates CBORServingAndStorage=true");
        let body = machine.path("body");
        let head = ask(machine, "cbor", &[], "/c");
        assert!(head.contains("content-type: application/cbor\r"), "{head}");
        let mut object = fs::read(&body).unwrap();
        assert_eq!(object[..3], [0xd9, 0xd9, 0xf7]);

        // In CBOR a one-byte string starts with 0x41.
        let offset = object.windows(4).position(|four| four == b"AaAb").unwrap();
        object[offset + 3] = b'x';
        fs::write(machine.path("changed"), object).unwrap();
        let changed = format!("@{}", machine.path("changed").display());
        let cbor = "Content-Type: application/cbor";
        let put = ["-X", "PUT", "-H", cbor, "--data-binary", &changed];
        let head = ask(machine, "cbor", &put, "/c");
        assert!(head.contains(" 200"), "{head}");
        assert_eq!(machine.value("configmap/c", ".data.a"), "x");

        let head = ask(machine, "cbor", &[], "?watch=true&timeoutSeconds=1");
        assert!(head.contains("content-type: application/cbor-seq"), "{head}");
        assert!(fs::read(&body).unwrap().starts_with(b"\xd9\xd9\xf7\xa2DtypeEADDED"));

        // A client that prefers YAML gets YAML.
        let head = ask(machine, "yaml", &[], "/c");
        assert!(head.contains("content-type: application/yaml"), "{head}");
        assert!(fs::read_to_string(&body).unwrap().contains("kind: ConfigMap"));
    });
}

#[test]
fn protobuf_is_served_for_objects_lists_and_watches_but_not_tables() {
    alone(|machine| {
        let _server = with_an_editor(machine, "");
        let body = || fs::read(machine.path("body")).unwrap();
        let protobuf = "vnd.kubernetes.protobuf";

        for (accept, path, prefix) in [
            (protobuf, "/c", &b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12"[..]),
            (protobuf, "", b"k8s\0\x0a\x13\x0a\x02v1\x12\x0dConfigMapList\x12"),
            (protobuf, "/none", b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Status\x12"),
            (
                "vnd.kubernetes.protobuf;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
                "/c",
                b"k8s\0\x0a\x27\x0a\x0emeta.k8s.io/v1\x12\x15PartialObjectMetadata\x12",
            ),
        ] {
            let head = ask(machine, accept, &[], path);
            assert!(head.contains("content-type: application/vnd.kubernetes.protobuf\r"), "{head}");
            let body = body();
            assert!(body.starts_with(prefix), "{}", body.escape_ascii());
        }

        let head = ask(machine, protobuf, &[], "?watch=true&timeoutSeconds=1");
        let media = "content-type: application/vnd.kubernetes.protobuf;stream=watch";
        assert!(head.contains(media), "{head}");
        assert_eq!(body()[4..11], *b"\x0a\x05ADDED");

        // Custom resources and tables have no protobuf encoding.
        let table = "vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io";
        let head = ask(machine, table, &[], "");
        assert!(head.contains(" 406"), "{head}");
        let json = format!("{table}, application/json;as=Table;v=v1;g=meta.k8s.io");
        ask(machine, &json, &[], "");
        let table: Value = serde_json::from_slice(&body()).unwrap();
        assert_eq!(table["kind"], "Table");
    });
}

#[test]
fn http2_connection_of_an_unauthenticated_client_is_closed() {
    alone(|machine| {
        let _server = with_an_editor(machine, "");
        let token = machine.kubectl("create token a");
        let connections = |authorization: &str| {
            let mut curl = Command::new("curl");
            curl.args(["-sk", "--noproxy", "*", "--http2", "-H", authorization]);
            curl.args(["-w", "%{stderr}%{num_connects}", "https://127.0.0.1:6443/livez?[1-5]"]);
            Outcome::of(&mut curl).err.matches('1').count()
        };

        assert_eq!(connections(&format!("Authorization: Bearer {}", token.trim())), 1);
        assert!(connections("Authorization: Bearer wrong") > 1);
        assert!(connections("Authorization:") > 1);
    });
}

#[test]
fn api_server_has_an_identity_lease() {
    alone(|machine| {
        let _server = serve(machine, "");
        let get = "get leases -n kube-system -l apiserver.kubernetes.io/identity=kube-apiserver";
        eventually(PATIENCE, "the Lease", || machine.kubectl(get).contains("apiserver-"));
    });
}

#[test]
fn tls_min_version_applies_to_all_components() {
    alone(|machine| {
        let up = machine.start(&format!("{} --tls-min-version VersionTLS13", knarr_e2e::UP));
        up.line("Ready", |line| line.starts_with("Ready"));

        for port in [6443, 10250, 10257, 10259] {
            let connects = |versions: &str| {
                let script = format!("curl -sk --noproxy '*' {versions} https://127.0.0.1:{port}/");
                let mut shell = std::process::Command::new("sh");
                shell.args(["-c", &script]).output().unwrap().status.success()
            };
            assert!(connects("--tlsv1.3") && !connects("--tls-max 1.2"), "port {port}");
        }
    });
}
