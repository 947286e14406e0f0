//! Access from outside the cluster: published ports as far as the host's firewall allows,
//! and nothing else.

use std::net::{TcpListener, TcpStream};

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, UP, alone, eventually};
use rustix::process::Signal;

use super::software::{Bus, ufw};
use super::{Pod, sh, start, start_docker, until_event};

const NODE: &str = "10.9.0.1";
const NODE_V6: &str = "fd09::1";
const FLAGS: &str = "--node-ip 10.9.0.1";
/// A load balancer, its node port, and a host port.
const PUBLISHED: [u16; 3] = [5432, 30432, 81];

/// Two machines on the node's link, 10.9.0.2 and 10.9.0.3, that route everything through it.
fn strangers() -> [Neighbour; 2] {
    let strangers = [("two", 2), ("three", 3)].map(|(name, n)| Neighbour::build(name, n));
    sh(&format!("ip address add {NODE}/24 dev lan"));
    for stranger in &strangers {
        stranger.run(&format!("ip route add default via {NODE}"));
    }
    strangers
}

fn reaches(client: &Neighbour, address: &str, port: u16) -> bool {
    let args = ["nc", "-w", "1", address, &port.to_string(), "-e", "true"];
    Outcome::of(client.inside("busybox").args(args)).status.success()
}

/// Waits until exactly these of the [`PUBLISHED`] ports are open.
#[track_caller]
fn until_open(client: &Neighbour, open: &[u16]) {
    eventually(PATIENCE, &format!("only {open:?} are open"), || {
        PUBLISHED.iter().all(|port| reaches(client, NODE, *port) == open.contains(port))
    });
}

fn publish(machine: &Machine) -> Pod {
    machine.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {type: LoadBalancer,
          ipFamilyPolicy: PreferDualStack, selector: {app: db},
          ports: [{port: 5432, nodePort: 30432, targetPort: 80}]}}",
    );
    Pod::start_with(machine, "db", "    ports: [{containerPort: 80, hostPort: 81}]")
}

/// Waits until a diagnosis names a rule, and returns the command that it suggests.
#[track_caller]
fn remedy(machine: &Machine, question: &str, rule: &str) -> String {
    let mut answer = String::new();
    eventually(PATIENCE, &format!("{question} names {rule}"), || {
        answer = machine.knarr(&format!("{question} @kubeconfig")).out;
        answer.contains(rule)
    });
    let command = answer.lines().find_map(|line| line.split_once("machine, run: "));
    command.unwrap_or_else(|| panic!("no command in {answer}")).1.to_owned()
}

#[test]
fn published_ports_follow_ufw() {
    alone(|machine| {
        let [two, three] = strangers();
        sh(&format!("ip address add {NODE_V6}/64 dev lan nodad"));
        two.run("ip address add fd09::2/64 dev eth0 nodad");
        let _up = start(machine, &format!("{FLAGS},{NODE_V6} {}", super::DUAL_STACK), None);
        let db = publish(machine);
        let run = |command: String| ufw(machine, command.strip_prefix("ufw ").unwrap());
        until_open(&two, &PUBLISHED);
        eventually(PATIENCE, "IPv6 is published", || reaches(&two, NODE_V6, 5432));

        ufw(machine, "--force enable");
        until_open(&two, &[]);
        assert!(!reaches(&two, NODE_V6, 5432));
        assert!(db.reaches(NODE, 5432) && db.reaches(NODE, 30432));

        run(remedy(machine, "why service/db", "default policy of chain INPUT of ufw"));
        until_open(&two, &[5432]);
        eventually(PATIENCE, "IPv6 is allowed too", || reaches(&two, NODE_V6, 5432));

        ufw(machine, "default allow incoming");
        ufw(machine, "deny 5432/tcp");
        until_open(&two, &[30432, 81]);

        run(remedy(machine, "trace 10.9.0.2 service/db", "`-p tcp -m tcp --dport 5432 -j DROP`"));
        until_open(&two, &PUBLISHED);
        until_open(&three, &[30432, 81]);
        assert!(sh("nft list ruleset").contains("ct original proto-dst"));
    });
}

#[test]
fn published_ports_follow_firewalld() {
    alone(|machine| {
        let [two, three] = strangers();
        let bus = Bus::start(machine);
        let _up = start(machine, FLAGS, Some(&bus));
        let _db = publish(machine);
        let run = |commands: String| {
            for command in commands.split(" && ") {
                bus.firewall_cmd(command.strip_prefix("firewall-cmd ").unwrap()).success();
            }
        };

        let _firewalld = bus.firewalld();
        until_open(&two, &[]);
        run(remedy(machine, "why service/db", "chain filter_IN_public of firewalld"));
        until_open(&two, &[5432]);

        bus.firewall_cmd("--zone drop --add-source 10.9.0.3").success();
        until_open(&three, &[]);
        run(remedy(machine, "trace 10.9.0.3 10.9.0.1:81", "`drop` in chain filter_IN_drop"));
        until_open(&three, &[81]);
        until_open(&two, &[5432]);
    });
}

#[test]
fn stranger_with_a_route_reaches_only_published_ports_unless_its_range_is_allowed() {
    alone(|machine| {
        let [two, three] = strangers();
        let _up = start(machine, &format!("{FLAGS} --routed-clients 10.9.0.3/32"), None);
        let db = publish(machine);
        let cluster_ip = machine.value("service/db", ".spec.clusterIP");
        until_open(&two, &PUBLISHED);

        for (address, port) in [(&*db.ip, 80), (&cluster_ip, 5432), ("10.43.0.1", 443)] {
            eventually(PATIENCE, address, || reaches(&three, address, port));
            assert!(!reaches(&two, address, port), "{address}");
        }

        // A VPN's conntrack mark has knarr's bit for cluster IPs.
        let _host_process = TcpListener::bind((NODE, 82)).unwrap();
        sh("nft 'add table inet vpn
            add chain inet vpn in { type filter hook input priority -100; ct mark set 0xf41; }'");
        assert!(reaches(&two, NODE, 82));

        let trace = machine.knarr("trace 10.9.0.2 pod/db:80 @kubeconfig");
        assert!(!trace.status.success() && trace.out.contains("--routed-clients"), "{trace}");

        machine.knarr("trace 10.9.0.3 pod/db:80 @kubeconfig").success();
        machine.kubectl("annotate --overwrite node/node-1 knarr.io/exposure=damaged");
        let trace = machine.knarr("trace 10.9.0.3 pod/db:80 @kubeconfig");
        assert!(!trace.status.success() && trace.err.contains("firewall is unknown"), "{trace}");
        let why = machine.knarr("why service/db @kubeconfig").success();
        assert!(why.contains("not checked: the firewall of node/node-1"), "{why}");
    });
}

#[test]
fn forwarding_policy_of_docker_does_not_close_a_port_with_a_remote_endpoint() {
    alone(|machine| {
        let [two, three] = strangers();
        let _server = Running::start("httpd", three.inside("busybox").args(["httpd", "-f"]));
        start_docker("nft");
        let _up = start(machine, FLAGS, None);

        machine.apply(
            "{apiVersion: v1, kind: Service, metadata: {name: far},
              spec: {type: NodePort, ports: [{port: 80, nodePort: 30432}]}}",
        );
        machine.apply(
            "{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
              metadata: {name: far, labels: {kubernetes.io/service-name: far}},
              ports: [{name: '', port: 80}], endpoints: [{addresses: [10.9.0.3]}]}",
        );
        until_open(&two, &[30432]);
    });
}

#[test]
fn published_ports_are_closed_until_the_firewall_is_read() {
    alone(|machine| {
        let [two, _] = strangers();
        sh("nft 'add table inet host
            add chain inet host in { type filter hook input priority 0; }
            add rule inet host in tcp dport 5432 drop'");

        // An `nft` that hangs while a file exists.
        let (bin, hang) = (machine.path("bin"), machine.path("hang"));
        let nft = sh("command -v nft");
        let script = format!(
            "#!/bin/sh\nwhile [ -e {hang:?} ]; do sleep 0.1; done\nexec {} \"$@\"\n",
            nft.trim(),
        );
        std::fs::create_dir_all(&bin).unwrap();
        std::fs::write(bin.join("nft"), script).unwrap();
        sh(&format!("chmod +x {:?}; touch {hang:?}", bin.join("nft")));

        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        let mut command = machine.command(&format!("{UP} {FLAGS}"));
        let up = Running::start("knarr", command.env("PATH", path));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        publish(machine);

        let reaches_locally = |port: u16| TcpStream::connect((NODE, port)).is_ok();
        eventually(PATIENCE, "the ports are published", || {
            PUBLISHED.into_iter().all(reaches_locally)
        });
        assert!(!PUBLISHED.into_iter().any(|port| reaches(&two, NODE, port)));

        std::fs::remove_file(hang).unwrap();
        until_open(&two, &[30432, 81]);
    });
}

#[test]
fn other_nodes_of_the_machine_follow_its_firewall() {
    alone(|machine| {
        let [two, _] = strangers();
        sh("echo 1 >/proc/sys/net/ipv4/ip_forward
             iptables-legacy -A INPUT -p tcp --dport 30432 -j ACCEPT");
        let _up = start(machine, "--nodes 2", None);
        machine.kubectl("cordon node-1-2");
        let _db = publish(machine);
        let second = machine.value("node/node-1-2", ".status.addresses[0].address");
        eventually(PATIENCE, "its node port is open", || reaches(&two, &second, 30432));

        // The table keeps its size, and sends no notification.
        sh("iptables-legacy -R INPUT 1 -p tcp --dport 30432 -j DROP");
        eventually(PATIENCE, "its node port is closed", || !reaches(&two, &second, 30432));
    });
}

#[test]
fn upgrade_keeps_ports_in_use_open_until_a_rule_names_them() {
    alone(|machine| {
        let [two, _] = strangers();
        let mut up = start(machine, FLAGS, None);
        let _db = publish(machine);
        let _host_process = TcpListener::bind((NODE, 82)).unwrap();
        until_open(&two, &PUBLISHED);
        assert!(up.end(Signal::TERM).success());

        ufw(machine, "--force enable");
        ufw(machine, "deny 81/tcp");
        std::fs::write(machine.path("root/var/lib/knarr/format"), "5 0.5.0\n").unwrap();
        let check = machine.knarr("check upgrade @data @root").success();
        for words in ["5432/tcp stays open", "30432/tcp stays open", "81/tcp will be closed"] {
            assert!(check.contains(words), "{check}");
        }

        let _up = start(machine, &format!("{FLAGS} --network-resync-period 200ms"), None);
        until_open(&two, &[5432, 30432]);
        assert!(!reaches(&two, NODE, 82));
        until_event(machine, "node-1", "PortsKeptOpen", "5432/tcp, 30432/tcp");

        ufw(machine, "allow 30432/tcp");
        let file = machine.path("root/var/lib/knarr/node/kept-open-ports");
        eventually(PATIENCE, "the port is forgotten", || {
            std::fs::read_to_string(&file).unwrap() == "5432/tcp\n"
        });
        ufw(machine, "delete allow 30432/tcp");
        until_open(&two, &[5432]);

        machine.kubectl("delete service db");
        eventually(PATIENCE, "an unused port is forgotten", || !file.exists());
    });
}
