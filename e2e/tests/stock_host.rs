//! The Debian package on a stock Debian host that also runs Docker.

mod long;
mod rootless;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, Outcome, Running, alone_within, eventually};
use knarr_test_vm::StockGuest;

/// Emulation is ten times slower, and other tests run beside it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(420);
pub(crate) const LIMIT: Duration = Duration::from_secs(2100);
const GUEST: &str = "10.0.2.15";

/// Makes the guest's network and a certificate for `registry.example`.
const NETWORK: &str = "
ip tuntap add $0 mode tap; ip address add 10.0.2.2/24 dev $0; ip link set $0 up
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
openssl req -x509 $key -subj /CN=registry -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:registry.example";

const REGISTRY: &str = "version: 0.1
storage: {filesystem: {rootdirectory: registry}}
http: {addr: '10.0.2.2:5000', tls: {certificate: tls.crt, key: tls.key}}";

/// The kernel's default for 1 GiB of memory.
const SHRINK_CONNTRACK: &str = "modprobe nf_conntrack
sysctl net.netfilter.nf_conntrack_buckets=7680 net.netfilter.nf_conntrack_max=7680";
const CONNTRACK_SIZE: &str = "cat /proc/sys/net/netfilter/nf_conntrack_{max,buckets}";

/// Installs the drop-in of `unattended-upgrades`, and sets a longer grace period for the next boot.
const CONFIGURE_SHUTDOWN: &str = "
dir=/usr/lib/systemd/logind.conf.d
mkdir -p $dir
printf '[Login]\\nInhibitDelayMaxSec=30\\n' >$dir/unattended-upgrades-logind-maxdelay.conf
systemctl reload systemd-logind
echo KNARR_SHUTDOWN_GRACE_PERIOD=900s >>/etc/default/knarr
sync $dir/* $dir $dir/.. /etc/default/knarr /etc/default";
const LOGIND_LIMIT: &str = "busctl get-property org.freedesktop.login1 /org/freedesktop/login1 \
    org.freedesktop.login1.Manager InhibitDelayMaxUSec";

/// A Pod that says when it has outlasted the 30 seconds of `unattended-upgrades`, and does not end.
const SLOW_POD: &str = r#"apiVersion: v1
kind: Pod
metadata: {name: slow}
spec:
  terminationGracePeriodSeconds: 900
  containers:
  - name: main
    image: registry.example:5000/busybox:1
    command: [sh, -c]
    args: ["trap 'sleep 35; echo late' TERM; echo up; while :; do sleep 999 & wait; done"]
"#;

/// The guest, and the router and registry of its network.
pub(crate) struct Host<'a> {
    machine: &'a Machine,
    guest: StockGuest,
    began: Instant,
    _services: [Running; 2],
}

impl<'a> Host<'a> {
    /// Boots it, with `more` files in `/mnt/in`.
    pub(crate) fn boot(machine: &'a Machine, more: &[&Path]) -> Self {
        let began = Instant::now();
        let command = |program: &str| {
            let mut command = Command::new(program);
            command.current_dir(machine.path(""));
            command
        };

        Outcome::of(command("sh").args(["-ec", NETWORK, StockGuest::TAP])).success();
        let router = format!(
            "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --leasefile-ro --local=/#/ \
             --host-record=registry.example,10.0.2.2 --dhcp-range=10.0.2.0,static \
             --dhcp-host={},{GUEST}",
            StockGuest::MAC
        );
        let router = Running::start("dnsmasq", command("dnsmasq").args(router.split_whitespace()));

        fs::write(machine.path("registry.yml"), REGISTRY).unwrap();
        let mut serve = command("docker-registry");
        let registry = Running::start("registry", serve.args(["serve", "registry.yml"]));
        registry.line("listening", |line| line.contains("listening on"));

        for word in ["nginx", "busybox"] {
            let mut skopeo = command("skopeo");
            skopeo.args(["--insecure-policy", "copy", "--dest-tls-verify=false"]);
            skopeo.arg(format!("oci-archive:{}", machine.archive(word).display()));
            Outcome::of(skopeo.arg(format!("docker://10.0.2.2:5000/{word}:1"))).success();
        }

        let manifests =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/manifests/stock-host.yaml");
        let deb = machine.package(".deb");
        let ca = machine.path("ca.crt");
        let files = [&[&*deb, &ca, &manifests, machine.kubectl_binary()], more].concat();
        let mut guest = StockGuest::boot(&machine.path("guest"), &files);
        guest.run("cat /mnt/in/ca.crt >>/etc/ssl/certs/ca-certificates.crt");
        Self { machine, guest, began, _services: [router, registry] }
    }

    #[track_caller]
    pub(crate) fn run(&mut self, script: &str) -> String {
        eprintln!("{:>4} s  {script}", self.began.elapsed().as_secs());
        self.guest.run(script)
    }

    /// Writes a file in the guest, without logging its contents.
    pub(crate) fn write(&mut self, path: &str, text: &str) {
        self.guest.run(&format!("cat >{path} <<'END'\n{text}\nEND"));
    }

    /// Installs knarr, starts it, and applies the workload as a user without root.
    fn install(&mut self) {
        self.run("dpkg -i /mnt/in/*.deb");
        self.run("systemctl enable --now knarr");
        self.run("runuser -l user -c 'sudo knarr kubeconfig'");
        self.run("runuser -l user -c '/mnt/in/kubectl apply -f /mnt/in/stock-host.yaml'");
        // From here on kubectl runs outside, where it is faster.
        fs::write(self.machine.kubeconfig(), self.run("knarr kubeconfig -")).unwrap();
    }

    fn exec(&self, pod: &str, script: &str) -> Outcome {
        let exec = format!("exec {pod} --request-timeout=60s -- sh -c");
        Outcome::of(self.machine.kubectl_command(&exec).arg(script))
    }

    /// Waits until the Service and the Ingress answer, and checks the NetworkPolicy.
    #[track_caller]
    fn assert_serves(&self, when: &str) {
        eprintln!("{:>4} s  checking {when}", self.began.elapsed().as_secs());
        let fetch = "timeout 8 wget -q -O - http://web";
        eventually(PATIENCE, &format!("the Service answers {when}"), || {
            self.exec("client", fetch).out.contains("web-")
        });

        eventually(PATIENCE, &format!("the Ingress answers {when}"), || {
            let mut curl = Command::new("curl");
            curl.args(["--noproxy", "*", "--max-time", "20", "-H", "Host: web.example", GUEST]);
            Outcome::of(&mut curl).out.contains("web-")
        });

        eventually(PATIENCE, &format!("the stranger has a network {when}"), || {
            self.exec("stranger", "nslookup web.default.svc.cluster.local").status.success()
        });
        let answer = self.exec("stranger", &format!("{fetch} 2>/dev/null || echo denied"));
        assert_eq!(answer.success(), "denied\n", "{when}");
    }

    /// Starts a shutdown, which logind must still delay after the limit of `unattended-upgrades`.
    fn assert_delays_a_shutdown(&mut self) {
        eventually(PATIENCE, "the kubelet holds its lock", || {
            self.run("systemd-inhibit --list --no-pager").contains("kubelet")
        });
        assert_eq!(self.run(LOGIND_LIMIT), "t 900000000\n");

        let machine = self.machine;
        let has_logged = |word: &str| machine.try_kubectl("logs slow").out.contains(word);
        machine.apply(SLOW_POD);
        eventually(PATIENCE, "the Pod handles SIGTERM", || has_logged("up"));

        self.run("systemctl poweroff");
        eventually(PATIENCE, "the Pod has had 35 seconds", || has_logged("late"));
        assert_ne!(self.run("systemctl show --value -p SystemState"), "stopping\n");
    }

    fn restart_counts(&self) -> String {
        self.machine.value("pods", "..restartCount")
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let get = "get nodes,pods,events -A -o wide --request-timeout=20s";
            eprintln!("{}", self.machine.try_kubectl(get));
            let logs = "journalctl -b -n 150 -u 'knarr*' -u kubelet; docker logs --tail 150 knarr";
            eprintln!("{}", self.guest.try_run(logs).1);
            let rootless = format!(
                "runuser -l user -c 'kubectl {get}'
                 find ~user -name knarr.log -exec tail -n 150 {{}} +"
            );
            eprintln!("{}", self.guest.try_run(&rootless).1);
        }
    }
}

#[test]
fn workload_survives_a_reboot_and_a_power_cut() {
    alone_within(LIMIT, |machine| {
        let mut host = Host::boot(machine, &[]);
        // Preconditions: NSS modules of another glibc, and Docker's firewall.
        assert!(host.run("grep ^hosts: /etc/nsswitch.conf").contains("resolve"));
        assert!(host.run("systemctl start docker; iptables -S").contains("-P FORWARD DROP"));
        host.run(SHRINK_CONNTRACK);
        host.install();
        host.assert_serves("after the installation");
        // kube-proxy's minimum, and a quarter of it.
        eventually(PATIENCE, "a larger table", || host.run(CONNTRACK_SIZE) == "131072\n32768\n");
        host.exec("client", "echo kept >/data/file; sync /data/file /data").success();
        assert_eq!(host.run("systemctl show knarr --value -p NRestarts"), "0\n");
        let journal = host.run("journalctl -u knarr -p info..info -o cat");
        assert!(journal.lines().any(|line| line.starts_with("node registered")), "{journal}");

        let console = host.guest.reboot();
        assert!(!console.contains("Waiting for process"), "{console}");
        host.assert_serves("after a reboot");
        assert_eq!(host.exec("client", "cat /data/stop").success(), "preStop\nTERM\n");

        host.run(CONFIGURE_SHUTDOWN);
        assert_eq!(host.run(LOGIND_LIMIT), "t 30000000\n");

        machine.kubectl("create configmap acknowledged");
        host.guest.power_cycle();
        host.assert_serves("after a power cut");
        machine.kubectl("get configmap acknowledged");
        assert_eq!(host.exec("client", "cat /data/file").success(), "kept\n");

        host.assert_delays_a_shutdown();
    });
}
