//! CustomResourceDefinitions, checked with kubectl as upstream's conformance tests do
//! (`crd_publish_openapi.go`, `crd_conversion_webhook.go`).

use std::fs;
use std::sync::Arc;

use futures_util::StreamExt;
use knarr_e2e::{Machine, alone};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::controller::Action;
use kube::runtime::finalizer::{Event, finalizer};
use kube::runtime::{Controller, watcher};
use kube::{Api, Client, Config, ResourceExt};
use serde_json::json;
use tokio::runtime::Runtime;

const FOO: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: foos.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: foos, singular: foo, kind: Foo, shortNames: [fo]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: [{name: Bar, type: string, jsonPath: '.spec.bars[0].name'}]
    schema:
      openAPIV3Schema:
        description: Foo CRD for Testing
        type: object
        properties:
          spec:
            type: object
            description: Specification of Foo
            properties:
              bars:
                description: List of Bars and their specs.
                type: array
                items:
                  type: object
                  required: [name]
                  properties:
                    name: {description: Name of Bar., type: string}
                    age: {description: Age of Bar., type: string}
                    feeling: {description: How Bar is., type: string, enum: [Great, Down]}
                    bazs: {description: List of Bazs., type: array, items: {type: string}}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
"#;

/// A Foo with this spec.
fn foo(spec: &str) -> String {
    format!("{{apiVersion: example.com/v1, kind: Foo, metadata: {{name: a}}, spec: {spec}}}")
}

#[test]
fn kubectl_explains_and_validates_a_new_crd_immediately() {
    alone(|machine| {
        let _server = machine.server();
        machine.apply(FOO);
        let text = machine.kubectl("explain foos");
        for part in ["Foo CRD for Testing", "APIVersion defines", "Specification of Foo"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let text = machine.kubectl("explain foos.metadata");
        assert!(text.contains("CreationTimestamp is a timestamp"), "{text}");
        let text = machine.kubectl("explain foos.spec.bars");
        assert!(text.contains("List of Bazs") && text.contains("-required-"), "{text}");
        let unknown = machine.try_kubectl("explain foos.spec.bars2").failure();
        assert!(unknown.contains("field \"bars2\" does not exist"), "{unknown}");

        machine.apply(&foo("{bars: [{name: test-bar, bazs: [x]}]}"));
        machine.apply(&foo("{bars: [{name: other-bar}]}"));
        assert!(machine.kubectl("get fo").contains("other-bar"));
        assert_eq!(machine.value("foo/a", ".spec.bars[0].bazs"), "");
        for (spec, why) in [
            ("{bars: [{name: a, feeling: Bad}]}", "Unsupported value: \"Bad\""),
            ("{foo: true}", "unknown field \"spec.foo\""),
            ("{bars: [{age: '10'}]}", "spec.bars[0].name: Required value"),
        ] {
            fs::write(machine.path("foo.yaml"), foo(spec)).unwrap();
            let file = machine.path("foo.yaml");
            let refused = machine.try_kubectl(&format!("apply -f {}", file.display())).failure();
            assert!(refused.contains(why), "{refused}");
        }
        // Deleting the CRD deletes its objects.
        machine.kubectl("delete crd foos.example.com --timeout=60s");
        let gone = machine.try_kubectl("get foos").failure();
        assert!(gone.contains("could not find the requested resource"), "{gone}");
        machine.apply(FOO);
        assert_eq!(machine.values("foos", ".items[*].metadata.name"), [] as [&str; 0]);
    });
}

#[test]
fn crd_with_a_deeply_nested_rule_and_a_large_pattern_is_enforced() {
    alone(|machine| {
        let _server = machine.server();
        let rule = format!("{}self != 'x'{}", "false || (".repeat(240), ")".repeat(240));
        let name = json!({"type": "string", "maxLength": 256, "pattern": r"^[\p{L}\p{N}]{0,256}$",
            "x-kubernetes-validations": [{"rule": rule, "message": "too short"}]});
        let crd = FOO.replace("{description: Name of Bar., type: string}", &name.to_string());
        machine.apply(
            &crd.replace("List of Bars and their specs.", "Bars\n                maxItems: 9"),
        );

        machine.apply(&foo("{bars: [{name: Ж語1}]}"));
        for (name, why) in [("x", "too short"), ("€", "should match")] {
            let file = machine.path("foo.yaml");
            fs::write(&file, foo(&format!("{{bars: [{{name: {name}}}]}}"))).unwrap();
            let refused = machine.try_kubectl(&format!("apply -f {}", file.display())).failure();
            assert!(refused.contains(why), "{refused}");
        }
    });
}

const SERVER: &str = r#"
import http.server, json, ssl, sys

def convert(item, version):
    item["apiVersion"] = version
    if "hostPort" in item:
        item["host"], item["port"] = item.pop("hostPort").split(":")
    else:
        item["hostPort"] = item.pop("host") + ":" + item.pop("port")
    return item

class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        request = review.pop("request")
        items = [convert(item, request["desiredAPIVersion"]) for item in request["objects"]]
        review["response"] = {"uid": request["uid"], "result": {"status": "Success"},
                              "convertedObjects": items}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

server = http.server.ThreadingHTTPServer(("127.0.0.1", 8444), Webhook)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("serving", flush=True)
server.serve_forever()
"#;

const SITES: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: sites.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: sites, singular: site, kind: Site}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {url: 'https://127.0.0.1:8444/convert', caBundle: CA}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {hostPort: {type: string}}}}
  - name: v2
    served: true
    storage: false
    schema:
      openAPIV3Schema: {type: object, properties: {host: {type: string}, port: {type: string}}}
"#;

#[test]
fn conversion_webhook_converts_between_versions() {
    alone(|machine| {
        let (_webhook, ca) = machine.serve("convert", SERVER, "IP:127.0.0.1");
        let _server = machine.server();
        machine.apply(&SITES.replace("CA}", &format!("{ca}}}")));

        let site = |version: &str, name: &str, more: &str| {
            let head = format!("apiVersion: example.com/{version}, kind: Site");
            format!("{{{head}, metadata: {{name: {name}}}, {more}}}")
        };
        machine.apply(&site("v1", "a", "hostPort: 'localhost:8080'"));
        assert_eq!(machine.value("sites.v2.example.com/a", ".host"), "localhost");
        machine.apply(&site("v2", "b", "host: other, port: '80'"));
        assert_eq!(machine.value("sites.v1.example.com/b", ".hostPort"), "other:80");
        let ports = machine.values("sites.v2.example.com", ".items[*].port");
        assert_eq!(ports, ["8080", "80"]);

        // A watcher sees the version that it asks for.
        let watched = "jsonpath={.host}=third";
        machine.apply(&site("v1", "b", "hostPort: 'third:1'"));
        machine.wait("sites.v2.example.com/b", watched);
    });
}

/// A typical kube-rs operator. Each Site gets an owned ConfigMap, and one in another namespace that
/// only the operator deletes.
struct Operator {
    client: Client,
    kind: ApiResource,
}

impl Operator {
    /// Runs the operator for one version of the kind, until the runtime is dropped.
    fn start(machine: &Machine, version: &str) -> Runtime {
        let runtime = Runtime::new().unwrap();
        let file = Kubeconfig::read_from(machine.kubeconfig()).unwrap();
        let kind = GroupVersionKind::gvk("example.com", version, "Site");
        let kind = ApiResource::from_gvk(&kind);

        runtime.spawn(async move {
            let options = KubeConfigOptions::default();
            let config = Config::from_custom_kubeconfig(file, &options).await.unwrap();
            let client = Client::try_from(config).unwrap();
            let sites = Api::<DynamicObject>::all_with(client.clone(), &kind);
            let operator = Arc::new(Operator { client, kind: kind.clone() });

            let controller = Controller::new_with(sites, watcher::Config::default(), kind);
            let requeue = |_, _: &_, _| Action::requeue(std::time::Duration::from_secs(1));
            let results =
                controller.run(|site, operator| operator.reconcile(site), requeue, operator);
            results.for_each(|_| async {}).await;
        });
        runtime
    }

    async fn reconcile(
        self: Arc<Self>,
        site: Arc<DynamicObject>,
    ) -> Result<Action, kube::runtime::finalizer::Error<kube::Error>> {
        let namespace = site.namespace().unwrap();
        let sites = Api::namespaced_with(self.client.clone(), &namespace, &self.kind);
        let local_maps = self.maps(&namespace);
        let notes = self.maps("kube-public");

        finalizer(&sites, "example.com/notes", site, |event| async move {
            match event {
                Event::Apply(site) => {
                    let name = site.name_any();
                    let owner = json!({"apiVersion": self.kind.api_version, "kind": "Site",
                        "name": name, "uid": site.uid()});
                    let data: serde_json::Map<_, _> = ["hostPort", "host", "port"]
                        .iter()
                        .filter_map(|field| {
                            Some((field.to_string(), site.data.get(field)?.clone()))
                        })
                        .collect();
                    let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data});

                    let apply = PatchParams::apply("operator").force();
                    notes.patch(&name, &apply, &Patch::Apply(&map)).await?;
                    map["metadata"] = json!({"ownerReferences": [owner]});
                    local_maps.patch(&name, &apply, &Patch::Apply(&map)).await?;
                }
                Event::Cleanup(site) => {
                    notes.delete(&site.name_any(), &Default::default()).await?;
                }
            }
            Ok(Action::await_change())
        })
        .await
    }

    fn maps(&self, namespace: &str) -> Api<DynamicObject> {
        let maps = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "ConfigMap"));
        Api::namespaced_with(self.client.clone(), namespace, &maps)
    }
}

#[test]
fn operator_is_installed_upgraded_and_removed() {
    alone(|machine| {
        let (_webhook, ca) = machine.serve("convert", SERVER, "IP:127.0.0.1");
        let _server = machine.server();
        let both = SITES.replace("CA}", &format!("{ca}}}"));
        let (first, second) = both.split_once("  - name: v2\n").unwrap();
        let start = first.find("  conversion:").unwrap();
        let end = first.find("  versions:").unwrap();
        machine.apply(&format!("{}{}", &first[..start], &first[end..]));
        machine.wait("crd/sites.example.com", "condition=Established");

        let operator = Operator::start(machine, "v1");
        let site = "apiVersion: example.com/v1, kind: Site, metadata: {name: a}";
        machine.apply(&format!("{{{site}, hostPort: 'localhost:8080'}}"));
        machine.wait("configmap/a", "jsonpath={.data.hostPort}=localhost:8080");
        machine.apply(&format!("{{{site}, hostPort: 'localhost:8081'}}"));
        machine.wait("configmap/a -n kube-public", "jsonpath={.data.hostPort}=localhost:8081");

        // The next release stores objects in a new version; the old operator may still run.
        let first = first.replace("storage: true", "storage: false");
        let second = second.replace("storage: false", "storage: true");
        machine.apply(&format!("{first}  - name: v2\n{second}"));
        drop(operator);
        let operator = Operator::start(machine, "v2");
        machine.wait("configmap/a", "jsonpath={.data.port}=8081");
        assert_eq!(machine.value("configmap/a", ".data.hostPort"), "", "the field has one owner");
        assert_eq!(
            machine.values("crd/sites.example.com", ".status.storedVersions[*]"),
            ["v1", "v2"]
        );

        // Deleting the CRD deletes its objects, and the operator cleans up after them.
        machine.kubectl("delete crd sites.example.com");
        assert!(machine.try_kubectl("get configmap a -n kube-public").err.contains("not found"));
        machine.wait("configmap/a", "delete");
        drop(operator);
    });
}

/// A policy for kinds of one group, with these validations.
fn policy(name: &str, [group, resource]: [&str; 2], validations: &serde_json::Value) -> String {
    let rule = json!({"apiGroups": [group], "apiVersions": ["v1"], "operations": ["CREATE"],
        "resources": [resource]});
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": name},
        "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": validations}})
    .to_string()
}

#[test]
fn admission_policies_are_type_checked() {
    alone(|machine| {
        let _up = machine.up();
        machine.apply(FOO);

        let fine = json!([{"expression": "object.spec.replicas > 1"}]);
        let confused = json!([{"expression": "object.spec.replicas > '1'",
            "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas"}]);
        let custom = json!([{"expression": "object.spec.bars.all(bar, bar.age == 1)"}]);
        machine.apply(&policy("fine", ["apps", "deployments"], &fine));
        machine.apply(&policy("confused", ["apps", "deployments"], &confused));
        machine.apply(&policy("custom", ["example.com", "foos"], &custom));

        let warnings = |name: &str| {
            let policy = format!("validatingadmissionpolicy/{name}");
            machine.wait(&policy, "jsonpath={.status.typeChecking}");
            let warnings = ".status.typeChecking.expressionWarnings[*]['fieldRef','warning']";
            machine.value(&policy, warnings)
        };

        assert_eq!(warnings("fine"), "");
        let text = warnings("confused");
        for part in [
            "spec.validations[0].expression",
            "found no matching overload for '_>_' applied to '(int, string)'",
            "spec.validations[0].messageExpression",
            "found no matching overload for '_+_' applied to '(string, int)'",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }

        let text = warnings("custom");
        assert!(text.contains("example.com/v1, Kind=Foo: ERROR"), "{text}");
        assert!(text.contains("applied to '(string, int)'"), "{text}");
    });
}
