//! An agent behind NAT, whose kubelet the API servers reach only through its tunnels.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    stdin: true
    command: [sh, -c, 'echo started; echo page >/index.html; httpd -h /; exec cat']
";

/// Makes this machine a router between the servers' link and `home`, with masquerading.
pub fn route_with_nat(home: &Neighbour) {
    let script = "
        ip address add 10.9.0.254/24 dev lan
        ip link set dev home nomaster
        ip address add 192.168.77.1/24 dev home
        echo 1 > /proc/sys/net/ipv4/ip_forward
        nft 'table ip nat { chain out { type nat hook postrouting priority 100;
            ip saddr 192.168.77.0/24 masquerade; }; }'";
    Outcome::of(Command::new("sh").args(["-euc", script])).success();
    home.run("ip address flush dev eth0");
    home.run("ip address add 192.168.77.2/24 dev eth0");
    home.run("ip route add default via 192.168.77.1");
}

fn start(machine: &Machine, place: &Neighbour, args: &str, ready: &str) -> Running {
    let mut command = place.inside(machine.binary().to_str().unwrap());
    let process = Running::start(args, command.args(machine.command(args).get_args()));
    process.line(ready, |line| line.starts_with(ready));
    process
}

/// Waits until the server at 10.9.0.N serves the Pod's log.
#[track_caller]
fn reads_log(machine: &Machine, n: usize) {
    eventually(PATIENCE, &format!("server {n} reaches the kubelet"), || {
        let args = format!("--server https://10.9.0.{n}:6443 --request-timeout 5s logs web");
        machine.try_kubectl(&args).out.starts_with("started\n")
    });
}

/// Checks each kind of request that an API server makes of a kubelet.
fn check_requests(machine: &Machine) {
    let input = "0123456789".repeat(200_000);
    assert_eq!(machine.kubectl_with("exec -i web -- wc -c", &input).trim(), "2000000");
    assert_eq!(machine.kubectl("exec web -- head -c 2000000 /dev/zero").len(), 2_000_000);
    machine.kubectl_with("attach -i web", "attached\n");
    assert_eq!(machine.logs("web", 2), "started\nattached\n");
    assert_eq!(machine.kubectl("get --raw /api/v1/nodes/home/proxy/healthz"), "ok");
    eventually(PATIENCE, "metrics", || machine.try_kubectl("top pod web").status.success());

    let forward = machine.follow("port-forward web 8080:80");
    forward.line("that it listens", |line| line.starts_with("Forwarding"));
    let mut stream = TcpStream::connect("127.0.0.1:8080").unwrap();
    let mut page = String::new();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    assert!(page.ends_with("page\n"), "{page}");
}

#[test]
fn agent_behind_nat_is_reached_through_each_server() {
    alone(|machine| {
        let places = [1, 2, 3].map(|n| Neighbour::build(&format!("server-{n}"), n));
        let home = Neighbour::build("home", 9);
        route_with_nat(&home);
        // Only the third server can connect to the agent.
        places[2].run("ip route add 192.168.77.0/24 via 10.9.0.254");
        let server = |n: usize, flags: &str| {
            let args = format!("server --data-dir @{n} --site s{n} --advertise-address 10.9.0.{n}");
            start(machine, &places[n - 1], &format!("{args} {flags}"), "Ready")
        };
        let mut first = server(1, "@kubeconfig");
        let token = fs::read_to_string(machine.path("1/server-token")).unwrap();
        let join = format!("--join https://10.9.0.1:6443 --token {token}");
        let _others = [2, 3].map(|n| server(n, &join));
        machine.kubectl("config set-cluster knarr --server https://10.9.0.1:6443");

        machine.import("busybox");
        let args = "-v 2 agent @root --server https://10.9.0.1:6443 --token-file @1/token \
                    --node-name home --node-external-ip 10.9.0.254";
        let agent = start(machine, &home, args, "Joined");
        machine.apply(POD);
        machine.wait("pod/web", "condition=Ready");
        let addresses = machine.values("node/home", ".status.addresses[*].address");
        assert_eq!(addresses, ["192.168.77.2", "10.9.0.254", "home"]);
        (1..=3).for_each(|n| reads_log(machine, n));
        check_requests(machine);
        for other in ["", "--as system:node:home --as-group system:nodes"] {
            let refused = machine.try_kubectl(&format!("get --raw /node-tunnel {other}")).failure();
            assert!(refused.contains("only a node can open a tunnel"), "{refused}");
        }

        agent.until_output("204 No Content", 1);
        let opened = || agent.output().matches("opened a tunnel").count();
        assert_eq!(opened(), 2);

        first.end(Signal::KILL);
        (2..=3).for_each(|n| reads_log(machine, n));
        let _restarted = server(1, "");
        reads_log(machine, 1);
        assert_eq!(opened(), 3);

        // A machine that was replaced gets no requests for its successor.
        machine.kubectl("annotate node home --overwrite knarr.io/node-key=successor");
        eventually(PATIENCE, "the tunnel is closed", || {
            let args = "--request-timeout 5s get --raw /api/v1/nodes/home/proxy/healthz";
            machine.try_kubectl(args).out != "ok"
        });
        machine.kubectl("annotate node home --overwrite knarr.io/node-key=");
        reads_log(machine, 1);
    });
}
