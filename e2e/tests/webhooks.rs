//! Admission webhooks: a Python server with an OpenSSL certificate, reached by URL and through a
//! Service.

use knarr_e2e::{PATIENCE, alone, eventually};

const NODE: &str = "198.51.100.10";

pub(crate) const SERVER: &str = r#"
import base64, http.server, json, ssl, sys, threading

class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        length = int(self.headers["content-length"])
        request = json.loads(self.rfile.read(length))["request"]
        response = {"uid": request["uid"], "allowed": True}
        # self.path hides a doubled leading slash.
        path = self.requestline.split()[1].split("?")[0]
        if path == "/slow":
            threading.Event().wait(20)
        elif path == "/judge" and (request["object"] or {}).get("data", {}).get("secret"):
            response |= {"allowed": False, "status": {"message": "no secrets here"}}
        elif path == "/mutate":
            steps = [{"op": "add", "path": "/data", "value": {"made": "by a webhook"}}]
            patch = base64.b64encode(json.dumps(steps).encode()).decode()
            response |= {"patchType": "JSONPatch", "patch": patch, "warnings": ["it was changed"]}
        answer = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview"}
        body = json.dumps(answer | {"response": response}).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        # No content-length: the body ends with the connection, which has no TLS close_notify.
        self.end_headers()
        self.wfile.write(body)

server = http.server.ThreadingHTTPServer(("0.0.0.0", 8443), Webhook)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

/// A Pod on the host's network has the node's address, where the server listens.
const BEHIND_A_SERVICE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: webhook, labels: {app: webhook}}
spec:
  hostNetwork: true
  containers: [{name: main, image: "busybox:1", command: [sleep, "1000"]}]
---
apiVersion: v1
kind: Service
metadata: {name: webhook}
spec: {selector: {app: webhook}, ports: [{port: 443, targetPort: 8443}]}
"#;

/// A configuration with one webhook for ConfigMaps.
pub(crate) fn configuration(kind: &str, name: &str, client: &str, more: &str) -> String {
    format!(
        "apiVersion: admissionregistration.k8s.io/v1
kind: {kind}WebhookConfiguration
metadata: {{name: {name}}}
webhooks:
- name: {name}.example.com
  sideEffects: None
  admissionReviewVersions: [v1]
  clientConfig: {{{client}}}
  rules: [{{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [configmaps]}}]
  namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: default}}}}
  {more}
"
    )
}

/// The webhook has the usual self-signed certificate.
#[test]
fn admission_webhooks_mutate_and_deny_objects() {
    alone(|machine| {
        let names = format!("DNS:webhook.default.svc,IP:{NODE}");
        let (_webhook, ca) = machine.serve("webhook", SERVER, &names);
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(BEHIND_A_SERVICE);
        machine.wait("pod/webhook", "condition=Ready");
        let slices = "endpointslices -l kubernetes.io/service-name=webhook";
        let is_ready = || machine.value(slices, "..conditions.ready") == "true";
        eventually(PATIENCE, "the Service has a ready endpoint", is_ready);

        let service = "service: {name: webhook, namespace: default, path: /mutate}";
        let client = format!("{service}, caBundle: {ca}");
        machine.apply(&configuration("Mutating", "mutate", &client, ""));
        let created = machine.try_kubectl("create configmap one");
        assert!(created.err.contains("Warning: it was changed"), "{}", created.err);
        assert_eq!(machine.value("configmap/one", ".data.made"), "by a webhook");
        machine.kubectl("create configmap one -n kube-public");
        assert_eq!(machine.value("configmap/one -n kube-public", ".data"), "");

        let url = |path: &str| format!("url: 'https://{NODE}:8443/{path}', caBundle: {ca}");
        machine.apply(&configuration("Validating", "judge", &url("judge"), ""));
        machine.kubectl("delete mutatingwebhookconfiguration mutate");
        machine.kubectl("create configmap two --from-literal=a=b");
        let refused = machine.try_kubectl("create configmap three --from-literal=secret=x");
        let denied = "admission webhook \"judge.example.com\" denied the request: no secrets here";
        assert!(refused.failure().contains(denied));

        // A webhook that hangs is cut off at its timeout.
        let slow = configuration("Validating", "slow", &url("slow"), "timeoutSeconds: 1");
        machine.apply(&slow);
        let late = machine.try_kubectl("create configmap four").failure();
        assert!(late.contains("failed calling webhook \"slow.example.com\""), "{late}");
        assert!(late.contains("context deadline exceeded"), "{late}");
        machine.apply(
            &slow.replace("timeoutSeconds: 1", "timeoutSeconds: 1\n  failurePolicy: Ignore"),
        );
        machine.kubectl("create configmap four");

        // An untrusted certificate is refused.
        let other =
            configuration("Validating", "slow", &format!("url: 'https://{NODE}:8443/x'"), "");
        machine.apply(&other);
        let unknown = machine.try_kubectl("create configmap five").failure();
        assert!(unknown.contains("certificate"), "{unknown}");
    });
}
