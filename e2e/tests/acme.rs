//! Automatic certificates from pebble, Let's Encrypt's test CA.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, UP, alone, eventually, eventually_some};
use serde_json::json;

use crate::encryption_keys::write_keys;

const HOST: &str = "198.51.100.10";
const FLAGS: &str = "--acme-domains example.com \
    --acme-directory https://198.51.100.10:14000/dir --acme-ca-file @api.pem";

/// Pebble and its DNS server, which resolves every name to one address.
struct Ca {
    pebble: Running,
    _dns: Running,
}

impl Ca {
    fn start(machine: &Machine, gateway: &str) -> Self {
        let script = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 1 \
            -subj /CN=pebble -addext subjectAltName=IP:198.51.100.10 -out api.pem -keyout api.key";
        Outcome::of(Command::new("sh").args(["-c", script]).current_dir(machine.path("")))
            .success();
        let config = json!({"pebble": {"listenAddress": format!("{HOST}:14000"),
            "managementListenAddress": format!("{HOST}:15000"), "httpPort": 80, "tlsPort": 443,
            "certificate": machine.path("api.pem"), "privateKey": machine.path("api.key")}});
        fs::write(machine.path("pebble.json"), config.to_string()).unwrap();

        let mut dns = Command::new("pebble-challtestsrv");
        dns.args([
            "-http01=",
            "-https01=",
            "-tlsalpn01=",
            "-defaultIPv6=",
            "-defaultIPv4",
            gateway,
        ]);

        let mut pebble = Command::new("pebble");
        pebble.args(["-strict", "-dnsserver", "127.0.0.1:8053", "-config"]);
        pebble.arg(machine.path("pebble.json")).env("PEBBLE_VA_NOSLEEP", "1");
        pebble.env("PEBBLE_WFE_NONCEREJECT", "0").env("PEBBLE_AUTHZREUSE", "0");
        let ca = Self {
            _dns: Running::start("pebble's DNS", &mut dns),
            pebble: Running::start("pebble", &mut pebble),
        };

        for port in [8053, 8055, 14000, 15000] {
            eventually(PATIENCE, "pebble listens", || TcpStream::connect((HOST, port)).is_ok());
        }
        let root = format!("--cacert api.pem -o root.pem https://{HOST}:15000/roots/0");
        curl(machine, &root).success();
        ca
    }

    fn count(&self, text: &str) -> usize {
        self.pebble.output().matches(text).count()
    }
}

fn up(machine: &Machine, flags: &str) -> Running {
    let mut command = machine.command(&format!("{UP} {FLAGS} {flags}"));
    let up = Running::start("knarr up", command.arg("--acme-email=admin@example.com"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

fn curl(machine: &Machine, args: &str) -> Outcome {
    let mut curl = Command::new("curl");
    Outcome::of(curl.args(["-sS", "-m", "60"]).args(args.split(' ')).current_dir(machine.path("")))
}

fn ingress(namespace: &str, host: &str) -> String {
    let name = host.split('.').next().unwrap();
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let annotations = json!({"network.knarr.io/acme": "true",
        "nginx.ingress.kubernetes.io/force-ssl-redirect": "true"});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "namespace": namespace, "annotations": annotations},
        "spec": {"tls": [{"hosts": [host], "secretName": name}],
            "rules": [{"host": host, "http": {"paths": paths}}]}})
    .to_string()
}

fn wait_for_trusted_certificate(machine: &Machine, host: &str, gateway: &str) {
    let args = format!("--cacert root.pem --resolve {host}:443:{gateway} https://{host}/");
    eventually(PATIENCE, &format!("a certificate for {host}"), || {
        curl(machine, &args).status.success()
    });
}

fn wait_for_cause(machine: &Machine, object: &str, cause: &str) {
    let why = || machine.knarr(&format!("why {object} @kubeconfig")).out;
    eventually(PATIENCE, cause, || why().contains(cause));
}

fn chain(machine: &Machine, secret: &str) -> String {
    machine.value(&format!("secret/{secret}"), ".data.tls\\.crt")
}

/// A Gateway without an HTTP listener gets a certificate, which is renewed when it is old.
fn listener_is_served_and_renewed(machine: &Machine) {
    eventually(PATIENCE, "the Gateway API", || {
        machine.try_kubectl("get gc knarr").status.success()
    });
    let tls = json!({"certificateRefs": [{"name": "shop"}],
        "options": {"network.knarr.io/acme": "true"}});
    let listener = json!({"name": "https", "hostname": "shop.example.com", "port": 443,
        "protocol": "HTTPS", "tls": tls});
    let gateway = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "metadata": {"name": "shop"},
        "spec": {"gatewayClassName": "knarr", "listeners": [listener]}});
    machine.apply(&gateway.to_string());
    wait_for_trusted_certificate(machine, "shop.example.com", HOST);

    let script = "faketime -f -70d openssl req -x509 -nodes -newkey ec -days 90 -subj /CN=old \
        -pkeyopt ec_paramgen_curve:P-256 -addext subjectAltName=DNS:shop.example.com \
        -keyout /dev/null | base64 -w0";
    let old = Outcome::of(Command::new("sh").args(["-c", script])).success();
    machine.kubectl(&format!("patch secret shop -p {}", json!({"data": {"tls.crt": old}})));
    eventually(PATIENCE, "the renewal", || chain(machine, "shop") != old);
    wait_for_trusted_certificate(machine, "shop.example.com", HOST);
}

#[test]
fn certificates_are_ordered_for_owners_renewed_and_explained() {
    alone(|machine| {
        let ca = Ca::start(machine, HOST);
        let up = up(machine, "");
        listener_is_served_and_renewed(machine);
        up.line("the terms", |line| {
            line.contains("terms of service") && line.contains("data:text")
        });
        machine.apply(&ingress("default", "web.example.com"));
        wait_for_trusted_certificate(machine, "web.example.com", HOST);

        machine.kubectl("create namespace tenant");
        machine.kubectl("create quota none -n tenant --hard secrets=0");
        machine.wait("quota/none -n tenant", "jsonpath={.status.used.secrets}=0");
        machine.kubectl("create secret generic own --from-literal tls.crt=mine");
        let unreachable = json!({"host": "lost.example.com.", "addresses": ["127.0.0.9"]});
        Outcome::of(Command::new("nft").arg(
            "table ip lost { chain out { type filter hook output priority 0; \
             ip daddr 127.0.0.9 reject; }; }",
        ))
        .success();
        curl(machine, &format!("-d {unreachable} http://127.0.0.1:8055/add-a")).success();
        for (namespace, host, cause) in [
            ("tenant", "web.example.com", "another namespace owns the host"),
            ("default", "other.example.org", "it is not under --acme-domains"),
            ("default", "own.example.com", "Secret own: knarr did not create it"),
            ("tenant", "quota.example.com", "exceeded quota"),
            ("default", "lost.example.com", "the CA could not validate lost.example.com"),
        ] {
            machine.apply(&ingress(namespace, host));
            let name = host.split('.').next().unwrap();
            wait_for_cause(machine, &format!("ingress/{name} -n {namespace}"), cause);
        }
        wait_for_cause(machine, "ingress/lost", "the next attempt is at");
        assert_eq!(chain(machine, "own"), "bWluZQ==");
        assert_eq!(machine.kubectl("get secrets -n tenant -o name"), "");
        assert_eq!((ca.count("accounts in memory"), ca.count("Issued certificate")), (1, 3));
    });
}

#[test]
fn undecryptable_secret_stops_no_other_order() {
    alone(|machine| {
        let _ca = Ca::start(machine, HOST);
        write_keys(machine, "keys.yaml", &["kept"]);
        let flags = "--encryption-provider-config @keys.yaml \
                     --encryption-provider-config-automatic-reload";
        let up = up(machine, flags);
        write_keys(machine, "keys.yaml", &["lost", "kept"]);
        up.until_output("reloaded the encryption", 1);
        machine.kubectl("create secret generic lost");
        write_keys(machine, "keys.yaml", &["kept"]);
        up.until_output("reloaded the encryption", 2);

        machine.apply(&ingress("default", "lost.example.com"));
        machine.apply(&ingress("default", "web.example.com"));
        wait_for_trusted_certificate(machine, "web.example.com", HOST);
        wait_for_cause(machine, "ingress/lost", "unable to transform key");
    });
}

#[test]
fn three_servers_share_one_account_and_order_each_certificate_once() {
    alone(|machine| {
        // The CA asks the second server's gateway, whichever server orders.
        let gateway = "10.44.0.1";
        let ca = Ca::start(machine, gateway);
        let _up = up(machine, "--servers 3");

        let hosts = ["a.example.com", "b.example.com", "c.example.com"];
        machine.apply(&hosts.map(|host| ingress("default", host)).join("\n---\n"));
        hosts.iter().for_each(|host| wait_for_trusted_certificate(machine, host, gateway));

        let log = eventually_some(PATIENCE, "the last order ends", || {
            let log = machine.value("configmap/acme-orders -n kube-system", ".data.attempts");
            (!log.contains("\"isFinished\":false")).then_some(log)
        });
        assert_eq!((ca.count("accounts in memory"), ca.count("Added order")), (1, 3), "{log}");
    });
}
