//! Ingress and the Gateway API, from an external client to an nginx backend.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};

use crate::encryption_keys::write_keys;
use crate::manifests::{READY_3, nginx, probed_nginx};

const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{name: http, port: 80}]}
";

const INGRESS: &str = "\
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  tls: [{hosts: [web.example], secretName: web}]
  rules:
  - host: web.example
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: web, port: {name: http}}}}
";

/// Runs curl.
fn curl(args: &str) -> Outcome {
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--fail", "--max-time", "60"]);
    Outcome::of(command.args(args.split_whitespace()))
}

/// Makes a certificate for a name and puts it into the Secret `web`.
fn certificate(machine: &Machine, name: &str) {
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -nodes -newkey rsa:2048 -days 1 -subj".split(' '));
    openssl.arg(format!("/CN={name}")).arg("-addext").arg(format!("subjectAltName=DNS:{name}"));
    openssl.arg("-out").arg(machine.path("cert.pem")).arg("-keyout").arg(machine.path("key.pem"));
    Outcome::of(&mut openssl).success();
    let files = format!(
        "--cert={} --key={}",
        machine.path("cert.pem").display(),
        machine.path("key.pem").display()
    );
    let secret = format!("create secret tls web {files} --dry-run=client -o yaml");
    machine.apply(&machine.kubectl(&secret));
}

/// The document that Chromium shows for `https://web.example/`; it trusts the key of the last
/// [`certificate`] only.
fn browse(machine: &Machine) -> String {
    let hash = "openssl pkey -in \"$0\" -pubout -outform der | openssl sha256 -binary | base64";
    let hash = Outcome::of(Command::new("sh").args(["-c", hash]).arg(machine.path("key.pem"))).out;

    let flags = "--headless --disable-gpu --disable-quic --no-first-run --no-proxy-server \
                 --disable-background-networking --disable-component-update --disable-sync";
    let home = machine.path("chromium");
    std::fs::create_dir(&home).unwrap();

    let mut chromium = Command::new("chromium");
    chromium.args(flags.split(' ')).env("HOME", &home);
    // Chromium's sandbox does not work as root.
    chromium.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    chromium.arg(format!("--user-data-dir={}", home.display()));
    chromium.arg(format!("--ignore-certificate-errors-spki-list={}", hash.trim()));
    chromium.arg("--host-resolver-rules=MAP web.example 198.51.100.10, MAP * ~NOTFOUND");

    let outcome = Outcome::of(chromium.args(["--dump-dom", "https://web.example/"]));
    outcome.out + &outcome.err
}

#[test]
fn ingress_routes_http_and_tls_to_pods() {
    alone(|machine| {
        let up = machine.up();
        machine.import("nginx");
        machine.apply(&nginx(1));
        machine.apply(SERVICE);
        assert!(TcpStream::connect("127.0.0.1:80").is_err(), "nobody has asked for a port yet");
        machine.apply(INGRESS);
        machine.wait("deployment/web", "jsonpath={.status.readyReplicas}=1");
        machine.wait("ingress/web", "jsonpath={.status.loadBalancer.ingress[0].ip}=198.51.100.10");
        let shown = machine.kubectl("get ingress web --no-headers");
        let words: Vec<&str> = shown.split_whitespace().collect();
        assert_eq!(words[..5], ["web", "knarr", "web.example", "198.51.100.10", "80,"]);
        let page = "--resolve web.example:80:198.51.100.10 http://web.example/";
        eventually(PATIENCE, "a page", || curl(page).status.success());
        assert!(curl("http://198.51.100.10/").err.contains("404"), "no rule is for this host");

        certificate(machine, "web.example");
        let ca = machine.path("cert.pem").display().to_string();
        let secure = "--resolve web.example:443:198.51.100.10 https://web.example/";
        let trusted = format!("--cacert {ca} {secure}");
        eventually(PATIENCE, "a page over TLS", || curl(&trusted).status.success());
        assert!(
            curl(&format!("--http2 --write-out %{{http_version}} {trusted}")).out.ends_with('2')
        );
        certificate(machine, "web.example");
        eventually(PATIENCE, "the new certificate", || curl(&trusted).status.success());
        let shown = browse(machine);
        assert!(shown.contains(">nginx on web-"), "{shown:.2000}");

        // Another Service cannot take the gateway's port; the port is free once the gateway
        // releases it.
        let ports = "get service gateway -n kube-system -o jsonpath={.spec.ports[*].port}";
        eventually(PATIENCE, "the gateway's Service", || {
            machine.try_kubectl(ports).out == "80 443"
        });
        machine.kubectl("create namespace tenant");
        machine.kubectl("create service loadbalancer thief --tcp 80 -n tenant");
        let events = "get events -n tenant -o jsonpath={.items[*].message}";
        let refusal = "port TCP/80 on the nodes is used by another Service";
        eventually(PATIENCE, "the refusal", || machine.kubectl(events).contains(refusal));
        assert!(curl(page).status.success());
        machine.kubectl("delete ingress web");
        machine.wait("service/thief -n tenant", "jsonpath={.status.loadBalancer.ingress[0].ip}");
        assert!(!machine.try_kubectl(ports).status.success());

        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

#[test]
fn gateway_starts_without_an_undecryptable_secret_and_gets_it_with_the_key() {
    alone(|machine| {
        let flags = "--encryption-provider-config @keys.yaml \
                     --encryption-provider-config-automatic-reload";
        let start = |keys: &[&str]| {
            write_keys(machine, "keys.yaml", keys);
            let up = machine.start(&format!("{} {flags}", knarr_e2e::UP));
            up.line("Ready", |line| line.starts_with("Ready"));
            up
        };
        let mut up = start(&["kept"]);
        machine.import("nginx");
        machine.apply(&[&nginx(1), SERVICE, INGRESS].join("\n---\n"));
        write_keys(machine, "keys.yaml", &["lost", "kept"]);
        up.line("the new key", |line| line.contains("reloaded the encryption"));
        certificate(machine, "web.example");
        machine.knarr("down @data @root").success();
        up.wait();

        let _up = start(&["kept"]);
        assert!(machine.try_kubectl("get secret web").failure().contains("unable to transform"));
        let page = "--resolve web.example:80:198.51.100.10 http://web.example/";
        eventually(PATIENCE, "a page", || curl(page).out.contains("nginx on web-"));

        let ca = machine.path("cert.pem").display().to_string();
        let secure = format!("--cacert {ca} --resolve web.example:443:198.51.100.10");
        let is_trusted = || curl(&format!("{secure} https://web.example/")).status.success();
        assert!(!is_trusted());
        write_keys(machine, "keys.yaml", &["kept", "lost"]);
        eventually(PATIENCE, "the certificate", is_trusted);
    });
}

/// Sends requests on one connection until `stop` is set; fails if it is closed.
fn ask_on(method: &str, body: &str, stop: &AtomicBool) -> Result<usize, String> {
    let stream = TcpStream::connect("198.51.100.10:80").unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    let to_message = |error: std::io::Error| error.to_string();
    let mut requests = 0;

    while !stop.load(Ordering::Relaxed) {
        let length = body.len();
        let head = format!("{method} / HTTP/1.1\r\nhost: web.example\r\ncontent-length: {length}");
        (&stream).write_all(format!("{head}\r\n\r\n{body}").as_bytes()).map_err(to_message)?;

        let mut status = String::new();
        let mut length = 0;
        reader.read_line(&mut status).map_err(to_message)?;
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).map_err(to_message)?;
            let line = line.trim_end().to_ascii_lowercase();
            if let Some(number) = line.strip_prefix("content-length: ") {
                length = number.parse().unwrap();
            }
            if line.is_empty() {
                break;
            }
        }

        let mut page = vec![0; length];
        reader.read_exact(&mut page).map_err(to_message)?;
        if !status.contains("200") {
            return Err(format!("after {requests}: {status}{}", String::from_utf8_lossy(&page)));
        }
        requests += 1;
    }
    Ok(requests)
}

#[test]
fn rolling_update_behind_an_ingress_loses_no_request() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("nginx");
        machine.apply(&probed_nginx(3));
        machine.apply(SERVICE);
        machine.apply(INGRESS);
        machine.wait("deployment/web", READY_3);

        let page = "--resolve web.example:80:198.51.100.10 http://web.example/";
        eventually(PATIENCE, "a page", || curl(page).status.success());

        let stop = Arc::new(AtomicBool::new(false));
        let clients: Vec<_> = (0..8)
            .map(|n| {
                let stop = stop.clone();
                let (method, body) = if n % 4 == 0 { ("POST", "a=b") } else { ("GET", "") };
                thread::spawn(move || ask_on(method, body, &stop))
            })
            .collect();

        for colour in ["red", "green"] {
            machine.kubectl(&format!("set env deployment/web COLOUR={colour}"));
            machine.kubectl("rollout status deployment/web --timeout=60s");
        }
        eventually(PATIENCE, "only new Pods", || {
            machine.values("pods -l app=web", ".items[*].metadata.name").len() == 3
        });

        stop.store(true, Ordering::Relaxed);
        for client in clients {
            let requests = client.join().unwrap().unwrap();
            assert!(requests > 100, "{requests} requests are no load");
        }
    });
}

const GATEWAY: &str = "\
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  gatewayClassName: knarr
  listeners:
  - {name: http, port: 80, protocol: HTTP}
  - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: web}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec:
  parentRefs: [{name: web}]
  hostnames: [web.example]
  rules: [{backendRefs: [{name: web, port: 80}]}]
";

#[test]
fn gateway_and_http_route_route_to_pods() {
    alone(|machine| {
        let up = machine.up();
        machine.import("nginx");
        machine.apply(&nginx(1));
        machine.apply(SERVICE);
        eventually(PATIENCE, "the definitions", || {
            machine.try_kubectl("get gatewayclass knarr").status.success()
        });
        machine.wait("gatewayclass/knarr", "condition=Accepted");
        machine.wait("gatewayclass/knarr", "condition=SupportedVersion");
        let features = machine.values("gatewayclass knarr", ".status.supportedFeatures[*].name");
        assert!(
            features.is_sorted() && features.iter().any(|it| it == "HTTPRoute"),
            "{features:?}"
        );
        machine.kubectl("create namespace a");
        machine.kubectl("create ingress web -n a --rule old.example/*=web:80");
        certificate(machine, "web.example");
        machine.apply(GATEWAY);
        machine.wait("gateway/web", "condition=Programmed");
        machine.wait("gateway/web", "jsonpath={.status.addresses[0].value}=198.51.100.10");
        machine.wait("gateway/web", "jsonpath={.status.listeners[1].attachedRoutes}=1");
        let accepted =
            "jsonpath={.status.parents[0].conditions[?(@.type==\"Accepted\")].status}=True";
        machine.wait("httproute/web", accepted);
        let page = "--resolve web.example:80:198.51.100.10 http://web.example/";
        eventually(PATIENCE, "a page", || curl(page).status.success());
        let ca = machine.path("cert.pem").display().to_string();
        let secure = "--resolve web.example:443:198.51.100.10 https://web.example/";
        assert!(curl(&format!("--cacert {ca} {secure}")).status.success());

        // An older Ingress in another namespace does not get the host name, even after the restart
        // below.
        machine.apply(
            &INGRESS.replace("metadata: {name: web}", "metadata: {name: web, namespace: a}"),
        );
        let record = "get configmap gateway-hostnames -n kube-system -o jsonpath={.data.claims}";
        eventually(PATIENCE, "the record", || {
            // The released name is held if it was recorded before its release.
            let record = machine.try_kubectl(record).out;
            let claims = record.lines().filter(|line| !line.starts_with("old.example a 2"));
            claims.eq(["web.example default", "web.example a"])
        });
        assert!(curl(page).status.success());

        // Gateway API CRDs of another release, installed by the user, are left alone.
        let name = "gateway.networking.k8s.io";
        machine.kubectl(&format!("delete crd udproutes.{name}"));
        let version = format!("{name}/bundle-version=v1.5.1 --overwrite");
        machine.kubectl(&format!("annotate crd gateways.{name} {version}"));
        drop(up);
        let up = machine.up();
        eventually(PATIENCE, "a page again", || curl(page).status.success());
        machine.wait("gatewayclass/knarr", "condition=SupportedVersion=False");
        assert!(!machine.try_kubectl(&format!("get crd udproutes.{name}")).status.success());

        drop(up);
        machine.knarr("reset --yes @data @root").success();
        machine.assert_as_before();
    });
}

#[test]
fn replaced_ingress_without_a_class_stays_served() {
    alone(|machine| {
        let _server = machine.server();
        let ingress = |host: &str| {
            let create = format!("create ingress plain --rule {host}/*=web:80");
            machine.kubectl(&format!("{create} --dry-run=client -o yaml"))
        };
        // The Service is missing, so a served host gets status 503, and any other 404.
        let is_served = |host: &str| curl(&format!("-H Host:{host} 127.0.0.1")).err.contains("503");

        machine.apply(&ingress("old.example"));
        eventually(PATIENCE, "the first host", || is_served("old.example"));

        machine.kubectl_with("replace -f -", &ingress("new.example"));
        assert_eq!(machine.value("ingress/plain", ".spec.ingressClassName"), "");
        eventually(PATIENCE, "the second host", || is_served("new.example"));

        let why = machine.knarr("why ingress/plain @kubeconfig").out;
        assert!(why.contains("web") && !why.contains("class"), "{why}");

        let address = || machine.value("ingress/plain", ".status.loadBalancer.ingress[*].ip");
        eventually(PATIENCE, "the address", || !address().is_empty());
        machine.kubectl("annotate ingressclass knarr ingressclass.kubernetes.io/is-default-class-");
        eventually(PATIENCE, "the withdrawal of the address", || address().is_empty());
    });
}

/// Creates a Service whose endpoint is a port of this machine.
fn host_service(machine: &Machine, name: &str, port: u16, protocol: &str) {
    machine.apply(&format!(
        "apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{ports: [{{port: 80, appProtocol: {protocol}}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}}
addressType: IPv4
endpoints: [{{addresses: [198.51.100.10]}}]
ports: [{{name: '', port: {port}}}]
"
    ));
}

/// The same with a new port, which it returns.
fn listening_service(machine: &Machine, name: &str) -> TcpListener {
    let listener = TcpListener::bind("198.51.100.10:0").unwrap();
    host_service(machine, name, listener.local_addr().unwrap().port(), "http");
    listener
}

/// Serves a host from a port of this machine, which it returns.
fn publish_host_port(machine: &Machine, name: &str, flags: &str) -> TcpListener {
    let listener = listening_service(machine, name);
    machine.kubectl(&format!("create ingress {name} --rule web.example/*={name}:80 {flags}"));
    listener
}

/// Answers each request with `response`, and waits for the gateway to close the connection.
fn respond_with(listener: TcpListener, response: &'static str) {
    thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            stream.write_all(response.as_bytes()).ok();
            stream.read_to_end(&mut Vec::new()).ok();
        }
    });
}

#[test]
fn curl_notices_that_a_response_of_an_http10_backend_is_cut_off() {
    alone(|machine| {
        let _server = machine.server();
        let timeout = "--annotation nginx.ingress.kubernetes.io/proxy-read-timeout=1";
        respond_with(publish_host_port(machine, "old", timeout), "HTTP/1.0 200 OK\r\n\r\nhalf");

        // curl's statuses for a partial transfer and for a reset connection.
        for (version, status) in [("--http1.1", 18), ("--http1.0", 56)] {
            let mut exit = None;
            eventually(PATIENCE, "the first half", || {
                let outcome = curl(&format!("{version} -H Host:web.example 127.0.0.1"));
                exit = outcome.status.code();
                outcome.out == "half"
            });
            assert_eq!(exit, Some(status), "{version}");
        }
    });
}

const OK: &str = "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
const ERROR: &str = "HTTP/1.1 500 Error\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

#[test]
fn separate_gateway_charges_a_canarys_errors_to_the_canary() {
    alone(|machine| {
        let _server = machine.server();
        let _gateway =
            machine.start("gateway @kubeconfig --gateway-http-port 81 --gateway-https-port 0");

        let annotation = "--annotation nginx.ingress.kubernetes.io/canary";
        let canary = format!("{annotation}=true {annotation}-weight=20");
        respond_with(publish_host_port(machine, "stable", ""), OK);
        respond_with(publish_host_port(machine, "canary", &canary), ERROR);
        eventually(PATIENCE, "an error of the canary", || {
            curl("-H Host:web.example 127.0.0.1:81").err.contains("500")
        });

        let events = "events --field-selector reason=BackendError";
        let blamed = || machine.values(events, ".items[*].involvedObject.name");
        eventually(PATIENCE, "the Event", || !blamed().is_empty());
        assert_eq!(blamed(), ["canary"]);

        let metrics = curl("127.0.0.1:10262/metrics").success();
        let series = r#"name="canary",backend="default/canary:80",code="5xx"}"#;
        assert!(metrics.contains(series), "{metrics}");
    });
}

/// Creates or replaces a Gateway with one listener on port 80, and its route.
fn apply_route(machine: &Machine, protocol: &str, backends: &str) {
    eventually(PATIENCE, "the definitions", || {
        machine.try_kubectl("get gatewayclass knarr").status.success()
    });
    machine.apply(&format!(
        "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: web}}
spec: {{gatewayClassName: knarr, listeners: [{{name: web, port: 80, protocol: {protocol}}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: {protocol}Route
metadata: {{name: web}}
spec: {{parentRefs: [{{name: web}}], rules: [{{backendRefs: [{backends}]}}]}}
"
    ));
}

#[test]
fn weighted_backends_have_their_own_series_until_they_leave_the_route() {
    alone(|machine| {
        let _server = machine.server();
        respond_with(listening_service(machine, "stable"), OK);
        respond_with(listening_service(machine, "canary"), ERROR);
        apply_route(machine, "HTTP", "{name: stable, port: 80}, {name: canary, port: 80}");
        eventually(PATIENCE, "a success", || curl("127.0.0.1").status.success());
        eventually(PATIENCE, "an error", || curl("127.0.0.1").err.contains("500"));

        let has_series = |backend: &str, code: &str| {
            let labels = format!(r#"name="web",backend="default/{backend}:80",code="{code}"}}"#);
            machine.kubectl("get --raw /metrics").contains(&labels)
        };
        assert!(has_series("stable", "2xx") && has_series("canary", "5xx"));
        assert!(!has_series("canary", "2xx"));

        apply_route(machine, "HTTP", "{name: stable, port: 80}");
        eventually(PATIENCE, "the canary's series is removed", || !has_series("canary", "5xx"));
        assert!(has_series("stable", "2xx"));
    });
}

#[test]
fn tcp_route_forwards_a_backends_reset() {
    alone(|machine| {
        let _server = machine.server();
        let listener = listening_service(machine, "web");
        thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                // Closing a socket with unread data resets the connection.
                stream.write_all(b"half").ok();
                stream.peek(&mut [0]).ok();
            }
        });
        apply_route(machine, "TCP", "{name: web, port: 80}");

        let mut client = None;
        eventually(PATIENCE, "the first half", || {
            client = TcpStream::connect("127.0.0.1:80").ok();
            client.as_ref().is_some_and(|mut it| it.read_exact(&mut [0; 4]).is_ok())
        });
        let mut client = client.unwrap();
        client.write_all(b"unread").unwrap();
        let ending = client.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(ending, Err(ErrorKind::ConnectionReset));
    });
}

#[test]
fn request_is_not_repeated_after_part_of_its_response() {
    alone(|machine| {
        let _server = machine.server();
        let listener = publish_host_port(machine, "web", "");
        let (report, cut_requests) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming().map(Result::unwrap) {
                let report = report.clone();
                thread::spawn(move || cut_some_responses(&stream, &report));
            }
        });

        // The first request leaves an idle connection to the backend, which the second one reuses.
        eventually(PATIENCE, "the cut response", || {
            curl("-H Host:web.example 127.0.0.1/whole 127.0.0.1/cut").err.contains("502")
        });
        assert_eq!(cut_requests.try_iter().count(), 1);
    });
}

/// Answers the requests of a connection. It reports one for `/cut`, and ends in its status line.
fn cut_some_responses(mut stream: &TcpStream, report: &mpsc::Sender<()>) {
    let mut is_cut = false;
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        is_cut |= line.starts_with("GET /cut");
        if line.is_empty() && is_cut {
            report.send(()).unwrap();
            return stream.write_all(b"HTTP/1.1 2").unwrap();
        }
        if line.is_empty() {
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        }
    }
}

/// Port 8001 is an h2c backend that sends GOAWAY after 20 requests. Its `sub_filter` removes
/// `Content-Length`. Port 8002 is a proxy for it.
const NGINX: &str = "
daemon off; master_process off; pid pid; events {}
http {
    access_log off; client_body_temp_path .; proxy_temp_path .;
    fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 8001 http2; keepalive_requests 20;
        sub_filter_types *; sub_filter a b; add_trailer X-Sum 7; return 200 ok;
    }
    server { listen 8002; location / { grpc_pass 127.0.0.1:8001; } }
}
";
/// nginx as the control, and the gateway.
const PROXIES: [&str; 2] = ["127.0.0.1:8002", "127.0.0.1:80"];

/// Starts nginx, and waits until both proxies reach its backend.
fn h2c_backend(machine: &Machine) -> Running {
    std::fs::write(machine.path("nginx.conf"), NGINX).unwrap();
    let mut command = Command::new("/usr/sbin/nginx");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(machine.path(""));
    let nginx = Running::start("nginx", &mut command);

    host_service(machine, "web", 8001, "kubernetes.io/h2c");
    apply_route(machine, "HTTP", "{name: web, port: 80}");
    for proxy in PROXIES {
        eventually(PATIENCE, proxy, || curl(proxy).status.success());
    }
    nginx
}

#[test]
fn no_post_fails_when_an_http2_backend_sends_goaway() {
    alone(|machine| {
        let _server = machine.server();
        let _nginx = h2c_backend(machine);

        for proxy in PROXIES {
            let parallel = "--parallel --parallel-immediate --parallel-max 16";
            let posts = curl(&format!("{parallel} --data a=b {proxy}/[1-1000]"));
            assert_eq!(posts.out.matches("ok").count(), 1000, "{proxy}: {:.200}", posts.err);
        }
    });
}

#[test]
fn http1_client_gets_the_trailers_of_an_http2_backend() {
    alone(|machine| {
        let _server = machine.server();
        let _nginx = h2c_backend(machine);

        for proxy in PROXIES {
            let chunks = curl(&format!("--raw {proxy}")).out;
            assert_eq!(chunks, "2\r\nok\r\n0\r\nx-sum: 7\r\n\r\n", "{proxy}");
        }
    });
}
