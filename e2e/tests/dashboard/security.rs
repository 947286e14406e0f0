//! The dashboard shows tenants' text as text, hides Secrets, and serves only its own browser.

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_e2e::{Browser, Machine, Outcome, alone};
use serde_json::json;

use super::{Dashboard, assert_has, check_layout};

const MARKUP: &str = "\"'><img src=x onerror=alert(1) id=injected><a href=//evil id=injected>";

fn create(machine: &Machine, object: serde_json::Value) {
    machine.kubectl_with("create -f -", &object.to_string());
}

/// Objects with markup in every field that takes it. A Role's name may be nearly anything.
fn tenant_objects(machine: &Machine) {
    let metadata = |name: &str| {
        let owner =
            json!({"apiVersion": "a.example/v1", "kind": MARKUP, "name": MARKUP, "uid": "u"});
        json!({"name": name, "annotations": {"note": MARKUP}, "ownerReferences": [owner]})
    };

    let script = "echo \"$0\"; echo \"$0\" >/dev/termination-log; exit 1";
    let container = json!({"name": "main", "image": "busybox:1", "imagePullPolicy": "Never",
        "command": ["sh", "-c", script, MARKUP]});
    let spec = json!({"containers": [container], "restartPolicy": "Never"});
    let failed_metadata = json!({"name": "failed", "annotations": {"note": MARKUP}});
    create(
        machine,
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": failed_metadata, "spec": spec}),
    );

    let spec = json!({"containers": [{"name": "main", "image": MARKUP}]});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata("image"), "spec": spec});
    machine.kubectl_with(&format!("create -f - --field-manager={}", "<b>m</b>"), &pod.to_string());

    let name = MARKUP.replace('/', "");
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
        "metadata": metadata(&name)});
    create(machine, role);

    let about = json!({"kind": MARKUP, "apiVersion": "v1", "namespace": "default", "name": MARKUP});
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"},
        "involvedObject": about, "type": "Warning", "reason": MARKUP, "message": MARKUP,
        "lastTimestamp": "2100-01-01T00:00:00Z"});
    create(machine, event);

    machine.apply(&include_str!("widgets.yaml").replace("Size", &json!(MARKUP).to_string()));
    machine.wait("crd/widgets.example.com", "condition=Established");
    let condition =
        json!({"type": "Ready", "status": "False", "reason": MARKUP, "message": MARKUP});
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata("w"),
        "status": {"phase": MARKUP, "conditions": [condition]}});
    create(machine, widget);
    machine.wait("pod/failed", "jsonpath={.status.phase}=Failed");
}

#[test]
fn markup_is_escaped_and_secrets_are_masked() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        tenant_objects(machine);
        let dashboard = Dashboard::start(machine, "@kubeconfig");
        let browser = &mut dashboard.browser(machine);
        let check = |browser: &mut Browser| {
            browser.wait_for("body", "<img src=x");
            let injected = browser.eval("document.querySelectorAll('#injected, b').length");
            assert_eq!(injected, 0, "{}", browser.url());
        };
        let encoded: String = MARKUP.bytes().map(|byte| format!("%{byte:02X}")).collect();
        for path in [
            "/",
            "/objects/events",
            "/search?q=img",
            "/objects/widgets.example.com",
            "/objects/widgets.example.com/default/w",
            "/objects/pods/default/image",
            "/objects/pods/default/image?tab=yaml",
            "/objects/pods/default/image?tab=revisions",
            "/objects/pods/default/failed",
            "/objects/pods/default/failed?tab=logs",
            &format!("/trace?from={}&to={encoded}:1", encoded.replace("%2F", "")),
            &format!("/objects/pods?at={encoded}&q={encoded}"),
            "/objects/roles.rbac.authorization.k8s.io?namespace=default",
        ] {
            dashboard.visit(browser, path);
            check(browser);
        }
        browser.follow(&MARKUP.replace('/', ""));
        assert_has(&browser.text("main"), &["has no known problems"]);
        check(browser);
        assert_eq!(browser.errors, [""; 0]);

        for password in ["first-password", "other-password"] {
            let data = json!({"password": password, "user": "constant-user"});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "stringData": data,
                "metadata": {"name": "db", "annotations": {"copy.example.com/of": password}}});
            machine.apply(&secret.to_string());
        }
        let values = ["first-password", "other-password", "constant-user"];
        let values = values.map(|it| [it.to_owned(), STANDARD.encode(it)]).concat();
        for tab in ["", "yaml", "revisions"] {
            dashboard.visit(browser, &format!("/objects/secrets/default/db?tab={tab}"));
            let html = browser.eval("document.body.innerHTML").to_string();
            for value in &values {
                assert!(!html.contains(value), "{value} in {html}");
            }
        }
        let changed = browser.text(".revision:first-child :is(del, ins)");
        assert_has(&changed, &["-   password: '*** (before)'", "+   password: '*** (after)'"]);
        assert!(!changed.contains("user"), "{changed}");
    });
}

/// The response to a request, with its headers.
fn curl(dashboard: &Dashboard, path: &str, arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-si", "--path-as-is"]).args(arguments).arg(format!("{}{path}", dashboard.origin));
    Outcome::of(&mut curl).success()
}

#[test]
fn namespaced_user_sees_only_their_namespace() {
    alone(|machine| {
        let _up = machine.up();
        for command in [
            "create namespace team",
            "create serviceaccount jane -n team",
            "create rolebinding jane -n team --clusterrole view --serviceaccount team:jane",
            "create deployment own -n team --image missing.invalid/a",
            "create secret generic hidden -n team --from-literal a=b",
            "create configmap foreign",
        ] {
            machine.kubectl(command);
        }

        let token = machine.kubectl("create token jane -n team");
        let mut config = machine.json("config view --raw");
        config["users"][0]["user"] = json!({"token": token.trim()});
        config["contexts"][0]["context"]["namespace"] = "team".into();
        std::fs::write(machine.path("jane"), config.to_string()).unwrap();

        let dashboard = Dashboard::start(machine, "--kubeconfig @jane");
        let browser = &mut dashboard.browser(machine);
        super::open_cause(browser, "A registry cannot be reached", "missing.invalid/a");
        assert_has(&browser.text("[data-part=capacity]"), &["Forbidden", "team:jane"]);
        assert_has(&browser.text("[data-part=causes]"), &["Not checked: ", " (forbidden)"]);
        check_layout(browser, "forbidden");

        for path in [
            "/objects/configmaps",
            "/objects/configmaps/default/foreign?tab=yaml",
            "/objects/configmaps/default/foreign?tab=revisions",
            "/objects/configmaps?namespace=default&at=0s",
            "/objects/secrets?namespace=team",
            "/sites",
        ] {
            assert_has(&dashboard.visit(browser, path), &["Forbidden"]);
            assert!(browser.text("tbody, pre").is_empty(), "{path}");
        }

        let deployment = dashboard.visit(browser, "/objects/deployments.apps/team/own?at=0s");
        assert_has(&deployment, &["missing.invalid/a", "NewReplicaSet", "No Service selects"]);
        let results = dashboard.visit(browser, "/search?namespace=team&q=n");
        assert!(results.contains("forbidden kinds") && !results.contains("hidden"), "{results}");
        assert_has(&browser.text("tbody"), &["own", "jane"]);
        let history = dashboard.visit(browser, "/objects/deployments.apps/team/own?tab=revisions");
        assert_has(&history, &["created by kubectl-create"]);
    });
}

#[test]
fn unauthenticated_and_cross_origin_requests_are_rejected() {
    alone(|machine| {
        let _server = machine.server();
        let dashboard = Dashboard::start(machine, "@kubeconfig");
        let bearer = |token: &str| format!("Authorization: Bearer {token}");
        let status = |path, arguments: &[&str]| curl(&dashboard, path, arguments)[9..12].to_owned();
        let secret = bearer(dashboard.link.split_once("secret=").unwrap().1);
        let table = "/data/objects/namespaces?part=table";
        let log = "/log/objects/pods/a/b";
        for path in [table, log, "/data/"] {
            assert_eq!(status(path, &[]), "401");
            assert_eq!(status(path, &["-H", &secret]), "401");
        }
        let document = curl(&dashboard, "/objects/namespaces", &[]);
        assert_has(&document, &["content-security-policy: default-src 'none'; script-src 'self'"]);
        assert!(!document.contains("kube-system"));
        assert_eq!(status("/session", &["-XPOST", "-H", &bearer("wrong")]), "401");
        let other_port = "Origin: http://127.0.0.1:1";
        assert_eq!(status("/session", &["-XPOST", "-H", &secret, "-H", other_port]), "403");

        let opened = curl(&dashboard, "/session", &["-XPOST", "-H", &secret]);
        assert!(!opened.contains("set-cookie"), "{opened}");
        let session = bearer(opened.lines().last().unwrap());
        assert_has(&curl(&dashboard, table, &["-H", &session]), &["kube-system"]);
        let rebound = dashboard.origin.replace("http://127.0.0.1", "Host: evil.example");
        for header in [&*rebound, other_port, "Origin: null"] {
            assert_eq!(status(table, &["-H", &session, "-H", header]), "403", "{header}");
        }
        assert_eq!(status(table, &["-XDELETE", "-H", &session]), "405");
        let proxy = curl(&dashboard, "/log/objects/pods/a/b%2Fproxy", &["-H", &session]);
        assert_has(&proxy, &["Only Pods have logs"]);
        let listening = Outcome::of(Command::new("ss").arg("-Hltn")).success();
        let port = dashboard.origin.rsplit(':').next().unwrap();
        assert_has(&listening, &[&format!(" 127.0.0.1:{port} ")]);

        let mut late = dashboard.browser(machine);
        assert_has(&late.text("body"), &["It works once"]);
        late.screenshot("no-session");
    });
}
