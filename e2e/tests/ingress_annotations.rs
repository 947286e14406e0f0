//! The annotations of ingress-nginx and Traefik, from curl to a backend. The cases are in
//! `ingress_annotations.txt` and `ingress_migration.txt`.

use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Instant;

use knarr_e2e::{Machine, Outcome, PATIENCE, UP, alone, eventually};
use serde_json::{Value, json};

const CASES: &str = include_str!("ingress_annotations.txt");
const MIGRATION: &str = include_str!("ingress_migration.txt");
const ADDRESS: &str = "192.0.2.10";

/// Backends that echo the request. `/auth` is an authentication service, `/slow` never answers,
/// `/flaky/ID` fails twice, `/status/CODE` has that status, and port 8082 accepts no connection.
const BACKENDS: &str = r#"
import collections, http.server, socket, ssl, sys, threading, time
tries = collections.Counter()
class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self):
        if self.path == "/slow": time.sleep(600)
        if self.path == "/wait": time.sleep(2)
        self.rfile.read(int(self.headers.get("content-length", 0)))
        is_auth, get = self.path == "/auth", self.headers.get
        tries[self.path] += 1
        status = int(self.path[8:]) if self.path.startswith("/status/") else 200
        if self.path.startswith("/flaky/") and tries[self.path] < 3: status = 503
        if is_auth: status = {"good": 200, "bad": 403}.get(get("token"), 401)
        self.send_response(status)
        if self.path == "/moved":
            self.send_header("location", "http://inner:8080/a")
            self.send_header("refresh", "1; url=http://inner:8080/b")
            self.send_header("set-cookie", "path=/; Path=/a; domain=.Inner")
        if is_auth:
            self.send_header("x-user", "me")
            self.send_header("set-cookie", "session=1")
            asked = map(get, ["x-original-method", "x-original-url", "x-forwarded-uri"])
            self.send_header("x-asked", " ".join([self.command, *asked]))
        text = f"{self.server.name} {self.command} {self.path}\n{self.headers}"
        if self.server.name == "secure":
            text += f"sni: {self.request.sni}, client: {bool(self.request.getpeercert())}\n"
        self.send_header("content-length", len(text.encode()))
        self.end_headers()
        self.wfile.write(text.encode())
    do_GET = do_POST = do_PUT = answer
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
tls.load_verify_locations(sys.argv[1] + "/cert.pem")
tls.verify_mode = ssl.CERT_OPTIONAL
tls.sni_callback = lambda connection, name, _: setattr(connection, "sni", name)
for name, port in [("web", 8080), ("next", 8081), ("secure", 8443)]:
    server = http.server.ThreadingHTTPServer(("", port), Handler)
    server.name = name
    if name == "secure": server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever).start()
full = socket.create_server(("", 8082), backlog=0)
waiting = socket.create_connection(("127.0.0.1", 8082))
print("serving", flush=True)
threading.Event().wait()
"#;

fn shell(machine: &Machine, host: &str, script: &str) -> String {
    let curl = "curl() { command curl -sik --max-time 10 --connect-to ::127.0.0.1: \"$@\"; }";
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{curl}; {script}")]).env("H", host).env("D", machine.path(""));
    Outcome::of(&mut shell).out
}

fn services() -> Vec<Value> {
    let service = |name: &str, spec: Value| {
        json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name}, "spec": spec})
    };
    let slices = [
        ("web", 8080),
        ("next", 8081),
        ("full", 8082),
        ("secure", 8443),
        ("both", 8080),
        ("both", 8081),
    ];

    let mut objects = Vec::new();
    for (name, port) in slices {
        objects.push(service(name, json!({"ports": [{"port": 80}]})));
        objects.push(json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": format!("{name}-{port}"),
                "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": [{"port": port}],
            "endpoints": [{"addresses": [ADDRESS]}]}));
    }

    let alias = "next.default.svc.cluster.local";
    for (name, host, port) in
        [("outside", ADDRESS, 8081), ("loopback", "localhost", 8081), ("alias", alias, 80)]
    {
        let ports = json!([{"port": 80, "targetPort": port}]);
        objects.push(service(
            name,
            json!({"type": "ExternalName", "externalName": host, "ports": ports}),
        ));
    }
    objects
}

fn ingress(name: &str, host: &str, block: &str, class: Option<&str>) -> Value {
    let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let annotations = block.lines().filter(|line| line.starts_with(char::is_alphabetic));
    let annotations = annotations.map(|line| line.split_once(": ").unwrap());
    let prefix = |name: &str| if name.contains('/') { "" } else { "nginx.ingress.kubernetes.io/" };
    let annotations: Value =
        annotations.map(|(name, value)| (format!("{}{name}", prefix(name)), value)).collect();

    let port = field("@port").map_or(json!({"number": 80}), |name| json!({"name": name}));
    let service = json!({"name": field("@service").unwrap_or("web"), "port": port});
    let path = json!({"path": field("@path").unwrap_or("/"), "backend": {"service": service},
        "pathType": field("@type").unwrap_or("ImplementationSpecific")});

    let secret = field("@tls").map(|name| if name.is_empty() { "tls" } else { name });
    let tls = secret.map(|name| json!([{"hosts": [host], "secretName": name}]));
    let host = field("@label").map_or_else(|| host.to_owned(), |label| format!("{label}.{host}"));

    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"ingressClassName": field("@class").or(class), "tls": tls,
            "rules": [{"host": host, "http": {"paths": [path]}}]}})
}

fn lowercase_header_names(output: &str) -> String {
    let lowercase = |line: &str| match line.split_once(": ") {
        Some((name, value)) if !name.contains(' ') => format!("{}: {value}", name.to_lowercase()),
        _ => line.to_owned(),
    };
    output.split_inclusive('\n').map(lowercase).collect()
}

/// Runs a command until its output fits, because the gateway sees the objects one by one. The
/// output of a known difference must not fit.
fn check(machine: &Machine, host: &str, command: &str) {
    let (script, expected) = command.split_once('\n').unwrap();
    let expected = expected.replace("$H", host);

    let began = Instant::now();
    loop {
        let output = lowercase_header_names(&shell(machine, host, script));
        let fits = |line: &str| output.contains(&line[2..]) == line.starts_with('=');
        let wrong = expected.lines().find(|line| line.starts_with(['=', '!']) && !fits(line));

        if expected.starts_with('~') {
            return assert!(wrong.is_some(), "no longer a difference: {script}\n{expected}");
        }
        let Some(wrong) = wrong else { return };
        assert!(began.elapsed() < PATIENCE, "{script}\n{wrong}\n{output}");
    }
}

/// Creates the Ingresses of a table and runs its commands, those of known differences last.
fn run_cases(machine: &Machine, cases: &str, class: Option<&str>) {
    let mut objects = Vec::new();
    let mut commands = Vec::new();
    let mut host = String::new();

    for (n, block) in cases.split("\n\n").enumerate().skip(1) {
        let name = format!("{}{n}", class.unwrap_or("h"));
        if !block.lines().any(|line| line == "@host") {
            host = format!("{name}.example");
        }
        objects.push(ingress(&name, &host, block, class));
        commands.extend(block.split("\n$ ").skip(1).map(|command| (host.clone(), command)));
    }

    apply_all(machine, &objects);
    commands.sort_by_key(|(_, command)| command.contains("\n~ "));
    commands.iter().for_each(|(host, command)| check(machine, host, command));
}

fn apply_all(machine: &Machine, objects: &[Value]) {
    machine.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
}

/// Installs Traefik's CRD while the gateway runs, and creates Middlewares.
fn create_middlewares(machine: &Machine) {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version = json!({"name": "v1alpha1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": schema}});
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "middlewares.traefik.io"},
        "spec": {"group": "traefik.io", "scope": "Namespaced", "versions": [version],
            "names": {"kind": "Middleware", "plural": "middlewares"}}});
    machine.apply(&crd.to_string());
    machine.wait("crd middlewares.traefik.io", "condition=Established");

    let password = "--from-literal=username=me --from-literal=password=myPassword";
    machine
        .kubectl(&format!("create secret generic me --type=kubernetes.io/basic-auth {password}"));

    let specs = [
        ("https", json!({"redirectScheme": {"scheme": "https", "permanent": true}})),
        ("login", json!({"basicAuth": {"secret": "me", "headerField": "X-User"}})),
        ("strip", json!({"stripPrefix": {"prefixes": ["/app"]}})),
        (
            "headers",
            json!({"headers": {"customRequestHeaders": {"X-A": "1", "X-B": "", "Host": "inner"},
                "customResponseHeaders": {"X-R": "new", "Server": ""}}}),
        ),
    ];
    let middleware = |(name, spec)| {
        json!({"apiVersion": "traefik.io/v1alpha1", "kind": "Middleware",
            "metadata": {"name": name}, "spec": spec})
    };
    apply_all(machine, &specs.map(middleware));
}

fn create_secrets(machine: &Machine) {
    let [certificate, key] =
        ["cert.pem", "key.pem"].map(|name| machine.path(name).display().to_string());
    machine.kubectl(&format!(
        "create secret generic tls --type=kubernetes.io/tls --from-file=tls.crt={certificate} \
         --from-file=tls.key={key} --from-file=ca.crt={certificate}"
    ));

    let hash = "$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/";
    let users = format!("--from-literal=auth=me:{hash} --from-literal=you={hash}");
    machine.kubectl(&format!("create secret generic users {users}"));
    machine.kubectl("create configmap headers --from-literal=X-Frame-Options=DENY");

    let stranger = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 1 \
                    -subj /CN=backend -keyout - > $D/stranger.pem";
    shell(machine, "", stranger);
    shell(machine, "", &stranger.replace("backend", "default").replace("stranger", "default"));
    let both = machine.path("default.pem").display().to_string();
    machine.kubectl(&format!("create secret tls default --cert={both} --key={both}"));
}

#[test]
fn annotations_work_as_in_ingress_nginx() {
    alone(|machine| {
        Outcome::of(Command::new("ip").args(["address", "add", ADDRESS, "dev", "lo"])).success();
        let _backends = machine.serve("backend", BACKENDS, "DNS:backend.example");
        let flags = format!(
            "--gateway-external-ranges {ADDRESS}/32 --gateway-access-log \
             --trusted-proxies 127.0.0.9/32 --default-ssl-certificate default/default"
        );
        let up = machine.start(&format!("{UP} --ingress-classes nginx {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        create_secrets(machine);
        create_middlewares(machine);
        apply_all(machine, &services());
        run_cases(machine, CASES, None);
        run_cases(machine, MIGRATION, Some("nginx"));

        let logged = r#"method=GET host="h1.example" path="/a" status=308"#;
        assert!(up.output().contains(logged) && !up.output().contains("/unlogged\" status=200"));
        let route = r#"knarr_gateway_requests_total{kind="Ingress",namespace="default",name="h1","#;
        let is_redirect = |line: &str| line.starts_with(route) && line.contains(r#"code="3xx""#);
        assert!(machine.kubectl("get --raw /metrics").lines().any(is_redirect));

        machine.kubectl("delete ingress h1");
        eventually(PATIENCE, "only the deleted Ingress has lost its metrics", || {
            let metrics = machine.kubectl("get --raw /metrics");
            !metrics.contains(r#"name="h1""#) && metrics.contains(r#"{kind="Ingress","#)
        });

        let service = machine.kubectl("get service gateway -n kube-system -o yaml");
        assert!(service.contains("default-certificate: \"true\""), "{service}");

        machine.kubectl("delete secret users");
        let events = "get events --field-selector reason=NotServed";
        let is_reported =
            || machine.kubectl(events).contains("Secret default/users does not exist");
        eventually(PATIENCE, "an Event names the Secret", is_reported);
        let name = machine.values(&events[4..], ".items[*].involvedObject.name").remove(0);
        machine.kubectl(&format!("annotate ingress {name} edited=true"));
        eventually(PATIENCE, "the repeated Event is counted", || {
            machine.values(&events[4..], ".items[*].count").iter().any(|count| count != "1")
        });
    });
}

/// The gateway takes the port of a program that has stopped only once an Ingress asks for TLS.
fn assert_https_port_is_left_to(program: TcpListener, machine: &Machine) {
    drop(program);
    machine.kubectl("create ingress plain --rule plain/=web:80");
    machine.wait("ingress/plain", "jsonpath={.status.loadBalancer.ingress}");
    assert!(TcpStream::connect("127.0.0.1:443").is_err());
    machine.kubectl("create ingress secure --rule secure/=web:80,tls");
    eventually(PATIENCE, "the port is bound", || TcpStream::connect("127.0.0.1:443").is_ok());
}

#[test]
fn ingress_classes_are_served_while_the_flag_lists_them() {
    alone(|machine| {
        let start = |flags: &str| {
            let up = machine.start(&format!("{UP} {flags}"));
            up.line("Ready", |line| line.starts_with("Ready"));
            up
        };

        let mut up = start("");
        machine.apply(
            "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik}, \
             spec: {controller: traefik.io/ingress-controller}}",
        );
        for class in ["nginx", "traefik"] {
            machine
                .kubectl(&format!("create ingress {class} --class {class} --rule {class}/=web:80"));
        }
        let is_reported = || machine.kubectl("get events").contains("--ingress-classes nginx");
        eventually(PATIENCE, "an Event names the flag", is_reported);

        machine.apply(
            "{apiVersion: v1, kind: ConfigMap, data: {global-auth-url: 'http://sso'}, metadata: \
             {name: nginx, labels: {app.kubernetes.io/name: ingress-nginx}}}",
        );
        up.end(rustix::process::Signal::TERM);
        let program = TcpListener::bind("127.0.0.1:443").unwrap();
        up = start("--ingress-classes nginx,traefik");
        machine.wait("ingress --all", "jsonpath={.status.loadBalancer.ingress}");
        let is_logged = || up.output().contains("knarr ignores global-auth-url");
        eventually(PATIENCE, "the lost protection is logged", is_logged);
        assert_https_port_is_left_to(program, machine);

        up.end(rustix::process::Signal::TERM);
        let _up = start("--forget ingress-classes");
        eventually(PATIENCE, "the classes are as before", || {
            let classes = machine.kubectl("get ingressclasses -o yaml");
            classes.contains("name: traefik") && !classes.contains("served-class")
        });
    });
}

#[test]
fn every_documented_annotation_has_a_case() {
    let page = include_str!("../../docs/reference/ingress-annotations.md");
    let section = page.split("\n## ").find(|it| it.starts_with("Supported annotations")).unwrap();
    let cells = section.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    let names: Vec<_> =
        cells.flat_map(|cell| cell.split(", ")).map(|it| it.trim_matches('`')).collect();
    assert!(names.len() > 60, "{names:?}");
    for name in names {
        assert!(CASES.contains(&format!("\n{name}: ")), "{name}");
    }
}

#[test]
fn docs_count_the_passing_cases_of_the_migration_suite() {
    let tests = |mark: &str| -> BTreeSet<&str> {
        MIGRATION
            .lines()
            .filter_map(|line| line.strip_prefix(mark))
            .flat_map(|it| it.split(' '))
            .collect()
    };
    let passing = tests("? ");
    let failing = tests("~ ");
    let count = passing.difference(&failing).count();
    let sentence = format!("passes {count} of the {} tests", count + failing.len() + 88);
    assert!(
        include_str!("../../docs/reference/ingress-annotations.md").contains(&sentence),
        "{sentence}"
    );
}
