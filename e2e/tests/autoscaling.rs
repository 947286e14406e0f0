//! Autoscaling on the gateway's metrics, with sleep and wake.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use knarr_e2e::{Machine, Outcome, PATIENCE, alone, alone_within, eventually};
use knarr_random_core::Random;
use rustix::process::Signal;

use crate::dashboard::Dashboard;
use crate::endpoints::three;

/// It answers with its Pod's name after a moment, and drops its requests when it is told to stop.
const SERVER: &str = r#"mkdir -p /www/cgi-bin; trap exit TERM
printf '#!/bin/sh\nhead -c 4 >/dev/null; usleep 30000; echo; hostname\n' >/www/cgi-bin/name
chmod +x /www/cgi-bin/name
httpd -f -h /www & wait"#;

/// A workload with its Service, an Ingress for `NAME.localhost`, and a window of a second.
fn site(name: &str) -> String {
    format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{name: {name}}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      containers: [{{name: web, image: 'busybox:1', command: [sh, -c, {SERVER:?}]}}]
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 80}}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: {name}}}
spec:
  rules:
  - host: {name}.localhost
    http:
      paths:
      - path: /
        pathType: Prefix
        backend: {{service: {{name: {name}, port: {{number: 80}}}}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{name: {name}}}
spec:
  scaleTargetRef: {{apiVersion: apps/v1, kind: Deployment, name: {name}}}
  minReplicas: 0
  maxReplicas: 1
  behavior: {{scaleDown: {{stabilizationWindowSeconds: 1}}}}
  metrics:
  - type: Object
    object:
      describedObject: {{apiVersion: v1, kind: Service, name: {name}}}
      metric: {{name: requests-per-second}}
      target: {{type: AverageValue, averageValue: 100}}
---
"
    )
}

/// Sends a POST, which is never processed twice. Returns the name of the Pod that has answered.
fn post(gateway: &str, site: &str) -> Result<String, String> {
    let exchange = || {
        let mut stream = TcpStream::connect((gateway, 80))?;
        stream.set_read_timeout(Some(2 * PATIENCE))?;
        let head = format!("POST /cgi-bin/name HTTP/1.0\r\nHost: {site}.localhost\r\n");
        stream.write_all(format!("{head}Content-Length: 4\r\n\r\nbody").as_bytes())?;
        io::read_to_string(stream)
    };

    let response = exchange().map_err(|error| format!("{site} at {gateway}: {error}"))?;
    let pod = response.lines().last().filter(|line| line.starts_with(&format!("{site}-")));
    pod.map(str::to_owned).ok_or(format!("{site} at {gateway}: {response}"))
}

#[track_caller]
fn until_asleep(machine: &Machine, site: &str) {
    machine.wait(&format!("hpa/{site}"), "condition=ScaledToZero");
    eventually(PATIENCE, "it has no Pod", || machine.kubectl("get pods -o name").is_empty());
}

#[test]
fn idle_site_sleeps_is_healthy_and_wakes_on_a_request() {
    alone(|machine| {
        machine.import("busybox");
        let mut up = machine.up();
        machine.apply(&site("web"));
        until_asleep(machine, "web");

        let why = machine.knarr("why deployment/web @kubeconfig").success();
        assert!(why.contains("no known problems") && why.contains("is asleep"), "{why}");
        // `status` counts these.
        let problems = machine.knarr("why -A @kubeconfig").success();
        assert!(!problems.contains("web"), "{problems}");
        let trace = machine.knarr("trace @kubeconfig http://web.localhost/").success();
        assert!(trace.contains("holds web.localhost/"), "{trace}");

        assert!(machine.kubectl("api-versions").contains("custom.metrics.k8s.io/v1beta2"));

        let first = post("127.0.0.1", "web").unwrap();
        let path = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/default/services/web";
        eventually(PATIENCE, "the metrics API has the requests", || {
            post("127.0.0.1", "web").unwrap();
            let list = machine.kubectl(&format!("get --raw {path}/requests-per-second"));
            !list.contains(r#""value":"0""#)
        });
        until_asleep(machine, "web");
        assert_ne!(post("127.0.0.1", "web").unwrap(), first);

        // The cycles are no changes of a user.
        let history = machine.knarr("history -n default @kubeconfig").success();
        assert!(!history.contains("spec.replicas"), "{history}");

        until_asleep(machine, "web");
        up.end(Signal::KILL);
        let refusal = post("127.0.0.1", "web").unwrap_err();
        assert!(refusal.contains(" 503 ") && refusal.contains("control plane"), "{refusal}");

        let mut up = machine.up();
        eventually(PATIENCE, "it wakes again", || post("127.0.0.1", "web").is_ok());

        // The report that the stopped gateway leaves behind does not keep the site awake.
        up.end(Signal::TERM);
        let _up = machine.up();
        eventually(PATIENCE, "it serves", || post("127.0.0.1", "web").is_ok());
        until_asleep(machine, "web");

        machine.kubectl("patch hpa web -p {\"spec\":{\"behavior\":null}}");
        post("127.0.0.1", "web").unwrap();
        machine.kubectl("scale deployment web --replicas 0");
        eventually(PATIENCE, "it has no Pod", || machine.kubectl("get pods -o name").is_empty());
        assert!(post("127.0.0.1", "web").unwrap_err().contains("has no endpoint"));
        assert_eq!(machine.value("deployment/web", ".spec.replicas"), "0");
    });
}

#[test]
fn wake_does_not_wait_for_the_period_of_a_readiness_probe() {
    alone(|machine| {
        machine.import("busybox");
        let _up = machine.up();

        // The first probe fails, and the next regular one comes after the request's time limit.
        let probe = "readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 3600}, command:";
        machine.apply(&site("web").replace("command:", probe).replace("httpd", "sleep 2; httpd"));
        until_asleep(machine, "web");

        post("127.0.0.1", "web").unwrap();
    });
}

#[test]
fn dashboard_charts_requests_beside_replicas() {
    alone(|machine| {
        machine.import("busybox");
        let _up = machine.up();
        machine.apply(&site("web"));
        until_asleep(machine, "web");

        let dashboard = Dashboard::start(machine, "");
        let mut browser = dashboard.browser(machine);
        browser.wait_for("main", "asleep");

        browser.follow("deployment/web");
        browser.wait_for("main", "Asleep until a request arrives");
        browser.wait_for("main", "Requests for web");
        eventually(PATIENCE, "the charts show the requests and the Pod", || {
            post("127.0.0.1", "web").unwrap();
            let captions = ["requests-web", "replicas"].map(|it| format!("[data-series={it}]"));
            captions.iter().all(|chart| !browser.wait_for(chart, "Peak").contains("Peak of 0"))
        });
        browser.screenshot("requests");
    });
}

/// Sends requests at random times around the moment at which each site falls asleep, while each of
/// three servers is restarted and then upgraded.
fn sleep_and_wake(machine: &Machine, sites: usize, cycles: usize) {
    const GATEWAYS: [&str; 3] = ["10.9.0.1", "10.9.0.2", "10.9.0.3"];

    machine.import("busybox");
    let mut servers = three(machine, "");
    Outcome::of(Command::new("ip").args("address add 10.9.0.200/24 dev lan".split(' '))).success();
    fs::copy(machine.path("a/admin.kubeconfig"), machine.kubeconfig()).unwrap();
    let token = machine.path("a/token");
    let join = format!("--server https://10.9.0.1:6443 --token-file {}", token.display());
    let _agent = machine.start(&format!("agent @root --node-name node-1 --max-pods 200 {join}"));
    fs::write("/proc/sys/net/ipv4/conf/lan/forwarding", "1").unwrap();
    for server in &servers {
        server.place.run("ip route add 10.42.0.0/16 via 10.9.0.200");
    }

    let names = Vec::from_iter((0..sites).map(|number| format!("site{number}")));
    machine.apply(&names.iter().map(|name| site(name)).collect::<String>());
    machine.kubectl("wait hpa --all --for condition=WakesOnRequest --timeout 120s");
    for gateway in GATEWAYS {
        eventually(PATIENCE, "it serves", || post(gateway, &names[sites - 1]).is_ok());
    }

    let (pods, failures) = (Mutex::new(BTreeSet::new()), Mutex::new(Vec::new()));
    let has_ended = AtomicBool::new(false);
    scope(|threads| {
        for (number, name) in names.iter().enumerate() {
            let (pods, failures, has_ended) = (&pods, &failures, &has_ended);
            threads.spawn(move || {
                let mut random = Random(number as u64);
                let mut pause = 2000_u64;
                while !has_ended.load(Ordering::Relaxed) {
                    sleep(Duration::from_millis(pause + random.below(3000)));
                    match post(GATEWAYS[random.index(3)], name) {
                        // The pause follows the time that a site needs to fall asleep here.
                        Ok(pod) => match pods.lock().unwrap().insert(pod) {
                            true => pause = pause.saturating_sub(500),
                            false => pause += 1000,
                        },
                        Err(failure) => failures.lock().unwrap().push(failure),
                    }
                }
            });
        }

        // The clients must also end if this thread fails.
        let _end = EndOnDrop(&has_ended);
        let until_cycles = |sevenths: usize| {
            eventually(5 * PATIENCE, "the sites sleep and wake", || {
                assert_eq!(*failures.lock().unwrap(), [""; 0]);
                pods.lock().unwrap().len() >= sites + cycles * sevenths / 7
            });
        };
        for (index, server) in servers.iter_mut().enumerate() {
            until_cycles(2 * index + 1);
            server.process.end(Signal::USR2);
            server.restart();

            until_cycles(2 * index + 2);
            server.upgrade();
            server.process.until_output("started the data plane", 1);
        }
        until_cycles(7);
    });
    assert_eq!(failures.into_inner().unwrap(), [""; 0]);
    machine.kubectl("wait hpa --all --for condition=ScaledToZero --timeout 60s");
}

struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_request_fails_while_sites_sleep_and_servers_restart() {
    alone(|machine| sleep_and_wake(machine, 10, 49));
}

mod long {
    use super::*;

    #[test]
    fn no_request_fails_in_a_thousand_cycles_of_sleep_and_wake() {
        alone_within(Duration::from_mins(30), |machine| sleep_and_wake(machine, 50, 1000));
    }
}
