//! Multi-site control planes, set up as in `docs/operate/sites.md`: nodes and components
//! survive the loss of a site or a region, and the expiry of their certificates.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use knarr_e2e::{Machine, Neighbour, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;
use serde_json::Value;

/// A machine at 10.9.0.N, with a data directory of its name.
struct Host<'a> {
    machine: &'a Machine,
    name: &'a str,
    address: String,
    place: Neighbour,
}

/// Hosts at 10.9.0.1 and up. The test itself is on their link, too.
fn hosts<'a, const N: usize>(machine: &'a Machine, names: [&'a str; N]) -> [Host<'a>; N] {
    let mut n = 0;
    let hosts = names.map(|name| {
        n += 1;
        let place = Neighbour::build(name, n);
        place.run("ip route add default via 10.9.0.254");
        Host { machine, name, address: format!("10.9.0.{n}"), place }
    });
    Outcome::of(Command::new("ip").args("address add 10.9.0.254/24 dev lan".split(' '))).success();
    hosts
}

impl Host<'_> {
    /// Starts a knarr command, with the fake clock of [`set_clock`] if one is set.
    fn start(&self, args: &str) -> Running {
        let line = self.machine.command(&format!("-v 1 {args}"));
        let mut command = self.place.inside(line.get_program().to_str().unwrap());
        command.args(line.get_args()).env("HOME", self.machine.path("home"));
        let clock = self.machine.path("clock");
        if clock.exists() {
            command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
            command.env("FAKETIME_TIMESTAMP_FILE", clock).env("FAKETIME_CACHE_DURATION", "1");
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        }
        Running::start(self.name, &mut command)
    }

    fn start_member(&self, args: &str) -> Running {
        let name = self.name;
        self.start(&format!("{args} --site {name} --data-dir @{name} --kubeconfig @{name}.yaml"))
    }

    fn serve(&self, args: &str) -> Running {
        let process = self.start_member(args);
        says(&process, "Ready: ");
        process
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.machine.path(self.name).join(file)).unwrap()
    }

    /// The flags by which another server joins this one.
    fn join(&self) -> String {
        format!("--join https://{}:6443 --token {}", self.address, self.read("server-token"))
    }

    fn kubectl_command(&self, args: &str) -> Command {
        let mut command = self.machine.kubectl_command(args);
        command.env("KUBECONFIG", self.machine.path(self.name).join("admin.kubeconfig"));
        command
    }

    fn try_kubectl(&self, args: &str) -> Outcome {
        Outcome::of(&mut self.kubectl_command(args))
    }

    #[track_caller]
    fn kubectl(&self, args: &str) -> String {
        self.try_kubectl(args).success()
    }

    /// Waits until this server reports that any site may be lost.
    fn until_redundant(&self) {
        eventually(PATIENCE, "any site may be lost", || {
            let status = self.machine.knarr(&format!("sites --data-dir @{} -o json", self.name));
            let status: Value = serde_json::from_str(&status.success()).unwrap();
            let sites = status["sites"].as_array().unwrap();
            !sites.is_empty() && sites.iter().all(|site| site["loss"] == "None")
        });
    }

    /// Simulates a power cut: peers get no TCP reset.
    fn lose(&self, mut process: Running) {
        self.place.cut_off();
        process.end(Signal::KILL);
    }
}

#[track_caller]
fn says(process: &Running, text: &str) {
    process.line(text, |line| line.contains(text));
}

/// A Pod bound to the worker, so it needs no scheduler.
const POD: &str = r#"--image nginx:1 --overrides {"spec":{"nodeName":"worker"}}"#;

#[test]
fn cluster_survives_the_loss_of_a_site_and_then_of_a_region() {
    alone(|machine| {
        let [a, b, w, c, node] = hosts(machine, ["a", "b", "w", "c", "node"]);
        let up = |name: &str| {
            let taint = "--register-with-taints server=:NoSchedule";
            format!("up --root-dir @root-{name} --node-name {name} {taint}")
        };
        let at_a = a.serve(&up("a"));
        let at_b = b.serve(&format!("{} {}", up("b"), a.join()));
        let at_w = w.serve(&format!("server --witness {}", a.join()));
        let follower = format!("{} --follower {}", up("c"), a.join());
        let _at_c = c.serve(&follower);
        machine.import("nginx");
        // The agent is given only one server.
        let agent = "agent --server https://10.9.0.1:6443 --node-name worker @root --token";
        let agent = format!("{agent} {}", a.read("token"));
        let mut worker = node.start(&agent);
        says(&worker, "https://10.9.0.4:6443");
        a.kubectl("wait node/worker --for create --for condition=Ready");
        a.until_redundant();

        // `knarr sites` works at any server, and one server's token is valid at another.
        let sites = machine.knarr("sites --kubeconfig @c.yaml").success();
        assert!(sites.contains("witness") && sites.contains("leader"), "{sites}");
        let token = a.kubectl("create token default");
        let other = "--kubeconfig /dev/null -s https://10.9.0.2:6443 --insecure-skip-tls-verify";
        let refused = b.try_kubectl(&format!("get --raw /sites {other} --token {token}")).failure();
        assert!(refused.contains("default:default\" cannot get path \"/sites\""), "{refused}");
        assert!(c.kubectl("get --raw /metrics").contains("\nknarr_group_lag_seconds "));

        // The node switches servers sooner than upstream's HTTP/2 pings (45 s) would notice.
        a.lose(at_a);
        b.kubectl(&format!("run first {POD}"));
        b.kubectl("wait pod/first --for condition=Ready --timeout 25s");
        // It also starts if its configured server accepts connections and hangs.
        worker.end(Signal::TERM);
        let hanging = TcpListener::bind("10.9.0.254:6443").unwrap();
        let worker = node.start(&agent.replace("10.9.0.1", "10.9.0.254"));
        says(&worker, "node registered");
        drop(hanging);

        // A partitioned server ends its watches, so the node sees changes that never reach that
        // server.
        let mut watch = Running::start("watch", &mut c.kubectl_command("get pods --watch"));
        says(&watch, "first");
        c.place.run("ip route add blackhole 10.9.0.2");
        watch.wait();
        let again = c.try_kubectl("get --raw /api/v1/pods?watch=1&resourceVersion=1").failure();
        assert!(again.contains("ServiceUnavailable"), "{again}");
        b.kubectl(&format!("run lost {POD}"));
        b.kubectl("wait pod/lost --for condition=Ready --timeout 60s");

        b.lose(at_b);
        w.lose(at_w);
        machine.knarr("sites promote c --data-dir @c --yes --others-are-off").success();
        c.kubectl("get pod first");
        c.try_kubectl("get pod lost").failure();
        c.kubectl("create deployment web --image nginx:1 --replicas 2");
        c.kubectl("rollout status deployment web --timeout 60s");
        eventually(PATIENCE, "the lost Pod stops", || machine.running_containers() == 3);

        // The near city comes back, and joins the far one.
        c.place.run("ip route del blackhole 10.9.0.2");
        b.place.reconnect();
        b.start_member(&up("b")).wait();
        let _at_b = b.serve(&up("b"));
        b.kubectl("get deployment web");
        b.try_kubectl("get pod lost").failure();
    });
}

#[test]
fn completely_lost_group_is_restored_from_a_backup() {
    alone(|machine| {
        let [a, b, c] = hosts(machine, ["a", "b", "c"]);
        let join = |to: &Host<'_>| format!("kube-apiserver {}", to.join());
        let lost = (a.serve("kube-apiserver"), b.serve(&join(&a)));
        b.kubectl("create configmap kept");
        machine.knarr("backup @saved.knarr --data-dir @b").success();
        drop(lost);
        for name in ["a", "b"] {
            fs::remove_dir_all(machine.path(name)).unwrap();
        }

        machine.knarr("restore @saved.knarr --data-dir @a").success();
        let mut at_a = a.serve("kube-apiserver");
        let _others = (b.serve(&join(&a)), c.serve(&join(&a)));
        a.until_redundant();
        c.kubectl("get configmap kept");

        // The last-started server is lost permanently and replaced.
        at_a.end(Signal::TERM);
        drop(a.serve("kube-apiserver"));
        fs::remove_dir_all(machine.path("a")).unwrap();
        let _at_a = a.serve(&join(&b));
        a.kubectl("get configmap kept");
    });
}

/// Sets the wall clock of all hosts, relative to the true time.
fn set_clock(machine: &Machine, days: i32) {
    fs::write(machine.path("clock.new"), format!("{days:+}d\n")).unwrap();
    fs::rename(machine.path("clock.new"), machine.path("clock")).unwrap();
}

#[test]
fn credentials_are_renewed_across_more_than_a_year() {
    alone(|machine| {
        let [a, b, w] = hosts(machine, ["a", "b", "w"]);
        set_clock(machine, -400);
        let server = "kube-apiserver --certificate-check-interval 1s";
        let at_a = a.serve(server);
        let mut at_b = b.serve(&format!("{server} {}", a.join()));
        let _at_w = w.serve(&format!("server --witness {}", a.join()));

        let manager = "--kubeconfig @a/controller-manager.kubeconfig --pki-dir @a/pki";
        let components = [
            w.start(&format!("kube-controller-manager {manager}")),
            w.start("kube-scheduler --kubeconfig @a/scheduler.kubeconfig"),
        ];
        components.iter().for_each(|component| says(component, "acquired the leader lease"));
        eventually(PATIENCE, "they know b", || {
            components.iter().all(|it| it.output().contains(&b.address))
        });

        let check = |name| machine.knarr(&format!("certificate check --data-dir @{name} @root"));
        assert!(check("w").failure().contains("pki/peers/client.crt"));

        set_clock(machine, -150);
        eventually(PATIENCE, "all are renewed", || {
            ["a", "b", "w"].iter().all(|it| check(it).status.success())
        });
        components.iter().for_each(|component| says(component, "reloaded credentials"));

        // The initial certificates have expired, and b reconnects to the servers that kept running.
        set_clock(machine, 0);
        eventually(PATIENCE, "it is today", || {
            let created = b.kubectl("create configmap now --dry-run=server -o json");
            let today = Outcome::of(Command::new("date").args(["-u", "+\"%FT"])).success();
            created.contains(today.trim())
        });

        at_b.end(Signal::TERM);
        let _at_b = b.serve(server);
        b.until_redundant();

        a.lose(at_a);
        b.kubectl("create deployment web --image nginx:1");
        eventually(PATIENCE, "controllers and scheduler go on", || {
            b.kubectl("get pods -o json").contains("PodScheduled")
        });
    });
}
