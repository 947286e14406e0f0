//! API aggregation, with an extension API server that authenticates only by the front-proxy
//! certificate.

use std::fs;
use std::time::Instant;

use knarr_e2e::{Machine, PATIENCE, Running, alone, eventually};

const SERVER: &str = r#"
import http.server, json, ssl, sys

GROUP = "/apis/wardle.example.com/v1alpha1"
OBJECT = {"apiVersion": "wardle.example.com/v1alpha1", "kind": "Flunder"}
FLUNDER = {"$ref": '#/definitions/com.example.wardle.v1alpha1.Flunder'}
DOCUMENT = {
    "swagger": "2.0", "info": {"title": "wardle", "version": "1"},
    "paths": {GROUP + "/flunders": {"get": {"responses": {"200": {"schema": FLUNDER}}}},
              "/version": {"get": {"responses": {}}}},
    "definitions": {FLUNDER["$ref"][14:]: {"type": "object", "description": "A flunder."}},
}

class Extension(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, code, tree):
        body = json.dumps(tree).encode()
        self.send_response(code)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if self.path.split("?")[0] == GROUP:
            flunders = {"name": "flunders", "singularName": "flunder", "namespaced": True,
                        "kind": "Flunder", "verbs": ["create", "get", "list"]}
            return self.answer(200, {"kind": "APIResourceList", "apiVersion": "v1",
                                     "groupVersion": GROUP[6:], "resources": [flunders]})
        if self.path == "/openapi/v2":
            return self.answer(200, DOCUMENT)
        who = self.headers["x-remote-user"]
        groups = self.headers.get_all("x-remote-group")
        item = OBJECT | {"metadata": {"name": who, "annotations": {"groups": ",".join(groups)}}}
        self.answer(200, OBJECT | {"kind": "FlunderList", "metadata": {}, "items": [item]})

    def do_POST(self):
        length = int(self.headers["content-length"])
        self.answer(201, json.loads(self.rfile.read(length)))

server = http.server.ThreadingHTTPServer(("0.0.0.0", 8443), Extension)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
context.load_verify_locations(sys.argv[1] + "/front-proxy-ca.pem")
context.verify_mode = ssl.CERT_REQUIRED
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

/// A Pod on the host's network has the node's address, where the server listens.
const SERVICE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: extension, labels: {app: extension}}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "busybox:1", command: [sleep, "1000"]}]
---
apiVersion: v1
kind: Service
metadata: {name: extension}
spec: {selector: {app: extension}, ports: [{port: 443, targetPort: 8443}]}
"#;

const FLUNDER: &str = "
apiVersion: wardle.example.com/v1alpha1
kind: Flunder
metadata: {name: made, namespace: default}
";

/// Stores objects. It has no streaming lists, and `reports` have no watches.
const STORING_SERVER: &str = r#"
import http.server, json, ssl, sys, threading, urllib.parse

VERSION = "wardle.example.com/v1alpha1"
RESOURCES = [
    {"name": "flunders", "kind": "Flunder", "verbs": ["create", "get", "list", "watch", "delete"]},
    {"name": "reports", "kind": "Report", "verbs": ["create", "get", "list", "delete"]},
]
objects, events, changed = {}, [], threading.Condition()

def record(event, plural, tree):
    with changed:
        tree["metadata"]["resourceVersion"] = str(len(events) + 1)
        events.append((plural, {"type": event, "object": tree}))
        changed.notify_all()

class Extension(http.server.BaseHTTPRequestHandler):
    def answer(self, code, tree):
        failure = {"kind": "Status", "status": "Failure", "code": code, "reason": tree}
        body = json.dumps(failure if code >= 400 else tree).encode()
        self.send_response(code)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def key(self):
        parts = self.path.split("?")[0].split("/")[4:]
        return tuple(parts[1:] if parts[:1] == ["namespaces"] else [""] + parts)

    def body(self):
        return json.loads(self.rfile.read(int(self.headers["content-length"] or 0)) or "{}")

    def do_GET(self):
        key, query = self.key(), urllib.parse.parse_qs(self.path.partition("?")[2])
        if not self.path.startswith("/apis/") or len(key) == 3 and key not in objects:
            self.answer(404, "NotFound")
        elif len(key) == 1:
            resources = [each | {"namespaced": True, "singularName": ""} for each in RESOURCES]
            self.answer(200, {"kind": "APIResourceList", "groupVersion": VERSION,
                              "resources": resources})
        elif len(key) == 3:
            self.answer(200, objects[key])
        elif "sendInitialEvents" in query:
            self.answer(422, "Invalid")
        elif "watch" in query:
            self.watch(key[1], int(query["resourceVersion"][0]))
        else:
            with changed:
                items = [tree for (namespace, plural, _), tree in objects.items()
                         if plural == key[1] and key[0] in ("", namespace)]
                self.answer(200, {"kind": key[1][:-1].title() + "List", "apiVersion": VERSION,
                                  "metadata": {"resourceVersion": str(len(events))},
                                  "items": items})

    def watch(self, plural, seen):
        self.send_response(200)
        self.end_headers()
        while True:
            with changed:
                changed.wait_for(lambda: len(events) > seen)
                (of, event), seen = events[seen], seen + 1
                if of == plural:
                    self.wfile.write(json.dumps(event).encode() + b"\n")

    def do_POST(self):
        tree = self.body()
        tree["metadata"]["uid"] = "uid-" + tree["metadata"]["name"]
        with changed:
            objects[self.key() + (tree["metadata"]["name"],)] = tree
            record("ADDED", self.key()[1], tree)
        self.answer(201, tree)

    def do_DELETE(self):
        self.body()
        with changed:
            tree = objects.pop(self.key(), None)
            if not tree:
                return self.answer(404, "NotFound")
            record("DELETED", self.key()[1], json.loads(json.dumps(tree)))
        self.answer(200, {"kind": "Status", "apiVersion": "v1", "status": "Success"})

server = http.server.ThreadingHTTPServer(("0.0.0.0", 8443), Extension)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

/// Its Service is an ExternalName.
const EXTERNAL_API: &str = "
apiVersion: v1
kind: Service
metadata: {name: extension}
spec: {type: ExternalName, externalName: localhost}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1alpha1.wardle.example.com}
spec:
  group: wardle.example.com
  version: v1alpha1
  groupPriorityMinimum: 1000
  versionPriority: 15
  service: {namespace: default, name: extension, port: 8443}
  insecureSkipTLSVerify: true
";

/// Starts the extension server, which accepts only the API server's client certificate.
fn extension(machine: &Machine) -> (Running, String) {
    let authentication = "configmap/extension-apiserver-authentication -n kube-system";
    let ca = machine.value(authentication, r".data.requestheader-client-ca-file");
    fs::write(machine.path("front-proxy-ca.pem"), ca).unwrap();
    machine.serve("extension", SERVER, "DNS:extension.default.svc")
}

#[test]
fn aggregated_api_server_serves_its_group() {
    alone(|machine| {
        let _up = machine.up();
        let (_server, ca) = extension(machine);
        machine.import("busybox");
        machine.apply(SERVICE);
        machine.wait("pod/extension", "condition=Ready");
        machine.apply(&format!(
            "apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {{name: v1alpha1.wardle.example.com}}
spec:
  group: wardle.example.com
  version: v1alpha1
  groupPriorityMinimum: 1000
  versionPriority: 15
  service: {{namespace: default, name: extension}}
  caBundle: {ca}
"
        ));
        machine.wait("apiservice/v1alpha1.wardle.example.com", "condition=Available");
        let resources = machine.kubectl("api-resources --api-group=wardle.example.com -o name");
        assert_eq!(resources.trim(), "flunders.wardle.example.com");
        assert_eq!(machine.values("flunders", ".items[*].metadata.name"), ["kubernetes-admin"]);
        let groups = machine.value("flunders", ".items[0].metadata.annotations.groups");
        assert_eq!(groups, "system:masters,system:authenticated");
        machine.kubectl_with("create --validate=false -f -", FLUNDER);
        // Its schemas are merged into the OpenAPI v2 document.
        let name = "com.example.wardle.v1alpha1.Flunder";
        let end = Instant::now() + PATIENCE;
        let document = loop {
            let document = machine.kubectl("get --raw /openapi/v2");
            let document: serde_json::Value = serde_json::from_str(&document).unwrap();
            if document["definitions"][name]["description"] == "A flunder." {
                break document;
            }
            assert!(Instant::now() < end, "the document is not there");
        };
        let paths = document["paths"].as_object().unwrap();
        assert!(paths.contains_key("/apis/apps/v1/deployments"));
        let theirs: Vec<&String> = paths.keys().filter(|path| path.contains("wardle")).collect();
        assert_eq!(theirs, ["/apis/wardle.example.com/v1alpha1/flunders"]);
        assert!(document["definitions"]["io.k8s.api.core.v1.Pod"].is_object());

        machine.kubectl("delete service extension");
        let gone = machine.try_kubectl("get flunders").failure();
        assert!(gone.contains("currently unable to handle the request"), "{gone}");
        machine.kubectl("delete apiservice v1alpha1.wardle.example.com");
        assert_eq!(machine.kubectl("api-resources --api-group=wardle.example.com -o name"), "");
    });
}

#[test]
fn every_group_version_has_a_local_api_service() {
    alone(|machine| {
        let _server = machine.server();
        for name in ["v1.", "v1.apps", "v1.gateway.networking.k8s.io"] {
            machine.wait(&format!("apiservice/{name}"), "create");
            machine.wait(&format!("apiservice/{name}"), "condition=Available");
        }
        assert_eq!(machine.value("apiservice/v1.apps", ".spec.groupPriorityMinimum"), "17800");
        machine.kubectl("delete apiservice v1.apps --wait=false");
        machine.wait("apiservice/v1.apps", "create");

        machine.wait("apiservice/v1.k8s.cni.cncf.io", "create");
        machine.kubectl("delete crd network-attachment-definitions.k8s.cni.cncf.io");
        machine.wait("apiservice/v1.k8s.cni.cncf.io", "delete");
    });
}

#[test]
fn namespace_deletion_and_garbage_collection_reach_an_aggregated_api() {
    alone(|machine| {
        let _server = machine.server();
        let (server, _) = machine.serve("extension", STORING_SERVER, "DNS:localhost");
        machine.apply(EXTERNAL_API);
        machine.wait("apiservice/v1alpha1.wardle.example.com", "condition=Available");
        let create = |kind: &str, metadata: &str| {
            let group = if kind == "ConfigMap" { "v1" } else { "wardle.example.com/v1alpha1" };
            let object = format!("apiVersion: {group}\nkind: {kind}\nmetadata: {{{metadata}}}");
            machine.kubectl_with("create --validate=false -f -", &object);
        };
        let owned = |version: &str, kind: &str, uid: &str| {
            let owner = format!("apiVersion: {version}, kind: {kind}, name: owner, uid: {uid}");
            format!("name: dependent, ownerReferences: [{{{owner}}}]")
        };
        let is_gone = |objects: &str| machine.kubectl(&format!("get {objects} -o name")).is_empty();

        create("ConfigMap", "name: owner");
        let uid = machine.value("configmap/owner", ".metadata.uid");
        create("Flunder", &owned("v1", "ConfigMap", &uid));
        machine.kubectl("delete configmap owner");
        eventually(PATIENCE, "the Flunder is collected", || is_gone("flunders"));

        create("Flunder", "name: owner");
        create("ConfigMap", &owned("wardle.example.com/v1alpha1", "Flunder", "uid-owner"));
        machine.kubectl("delete flunder owner --wait=false");
        machine.wait("configmap/dependent", "delete");

        for name in ["app", "late"] {
            machine.kubectl(&format!("create namespace {name}"));
        }
        create("Flunder", "name: a, namespace: app");
        create("Report", "name: b, namespace: app");
        machine.kubectl("delete namespace app");
        assert!(is_gone("flunders,reports -A"));

        drop(server);
        machine.kubectl("delete namespace late --wait=false");
        machine.wait("namespace/late", "condition=NamespaceDeletionDiscoveryFailure");
        machine.kubectl("delete apiservice v1alpha1.wardle.example.com");
        machine.wait("namespace/late", "delete");
    });
}

/// CVE-2022-3172: clients followed such a redirect with their credentials.
#[test]
fn redirect_of_an_aggregated_api_does_not_reach_the_client() {
    alone(|machine| {
        let _up = machine.up();
        let redirecting = STORING_SERVER.replace(
            "    def do_GET(self):\n",
            r#"    def do_GET(self):
        if self.path.endswith("/moved"):
            self.send_response(302)
            self.send_header("location", "/version")
            self.send_header("content-length", "0")
            return self.end_headers()
"#,
        );
        let _server = machine.serve("extension", &redirecting, "DNS:localhost");

        machine.apply(EXTERNAL_API);
        machine.wait("apiservice/v1alpha1.wardle.example.com", "condition=Available");

        let path = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders/moved";
        let refusal = machine.try_kubectl(&format!("get --raw {path}")).failure();
        assert!(refusal.contains("attempted to redirect this request"), "{refusal}");
    });
}
