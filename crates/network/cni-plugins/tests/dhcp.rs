//! Tests the `dhcp` plugin against dnsmasq, and compares it with the reference plugin and its
//! daemon. Needs root.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use knarr_cni_plugins::find;
use knarr_json_core::{Value, json};
use knarr_net::Namespace;
use knarr_test_runner::wait::{PATIENCE, eventually};

const REFERENCE: &str = "/usr/lib/cni";
/// The variable that makes this program the daemon, with its socket path.
const DAEMON: &str = "KNARR_TEST_DHCP_SOCKET";

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// A host with a DHCP server on a bridge, and a container.
struct Host {
    dir: tempfile::TempDir,
    netns: Namespace,
    container: Namespace,
    server: Process,
    log: std::io::Lines<BufReader<std::process::ChildStderr>>,
    /// An option that the server is asked for.
    request: &'static str,
}

impl Drop for Host {
    fn drop(&mut self) {
        self.netns.remove().unwrap();
        self.container.remove().unwrap();
    }
}

fn ip(args: &str) {
    let done = Command::new("ip").args(args.split(' ')).output().unwrap();
    assert!(done.status.success(), "ip {args}: {}", String::from_utf8_lossy(&done.stderr));
}

fn on_host<R: Send>(job: impl FnOnce(&mut Host) -> R + Send) -> R {
    let dir = tempfile::tempdir().unwrap();
    let space = |name: &str| Namespace::open_or_make(&dir.path().join(name)).unwrap();
    let namespace = space("own");
    let container = space("netns");

    let inside = File::open(namespace.path()).unwrap();
    let done = knarr_net::inside(&inside, || {
        ip("link set lo up");
        ip("link add test0 type bridge");
        ip("addr add 10.77.0.1/24 dev test0");
        ip("link set test0 up");
        let mut server = serve(dir.path());
        let log = BufReader::new(server.0.stderr.take().unwrap()).lines();
        job(&mut Host { dir, netns: namespace, container, server, log, request: "58" })
    });
    done.expect("the job ends well")
}

/// Starts dnsmasq. Leases last two minutes, with renewal after three seconds.
fn serve(dir: &Path) -> Process {
    let mut command = Command::new("dnsmasq");
    command.args(["--keep-in-foreground", "--log-facility=-", "--conf-file=/dev/null", "--port=0"]);
    command.args(["--user=root", "--no-ping", "--interface=test0", "--bind-interfaces"]);
    command.arg(format!("--dhcp-leasefile={}", dir.join("given").display()));
    command.arg(format!("--pid-file={}", dir.join("pid").display()));
    command.arg("--dhcp-range=10.77.0.20,10.77.0.29,255.255.255.0,2m");
    command.args(["--dhcp-option=option:T1,3", "--dhcp-option=option:T2,60"]);
    command.arg(
        "--dhcp-option=option:classless-static-route,192.0.2.0/25,10.77.0.9,0.0.0.0/0,10.77.0.1",
    );
    Process(command.stderr(Stdio::piped()).spawn().unwrap())
}

impl Host {
    fn socket(&self) -> PathBuf {
        self.dir.path().join("dhcp.sock")
    }

    /// Waits for a server log line with all these words.
    fn await_log_line(&mut self, words: &[&str]) -> String {
        let says = |line: &String| words.iter().all(|word| line.contains(word));
        let found = self.log.by_ref().map_while(Result::ok).find(says);
        found.unwrap_or_else(|| panic!("the server ended: {:?}", self.server.0.try_wait()))
    }

    fn config(&self) -> Value {
        json!({"cniVersion": "1.0.0", "name": "test", "type": "bridge", "bridge": "test0",
            "ipam": {"type": "dhcp", "daemonSocketPath": self.socket(),
                "provide": [{"option": "host-name", "fromArg": "K8S_POD_NAME"}],
                "request": [{"option": "121"}, {"option": self.request}]}})
    }

    fn variables(&self, command: &str) -> [(&'static str, String); 6] {
        [
            ("CNI_COMMAND", command.into()),
            ("CNI_CONTAINERID", "c1".into()),
            ("CNI_NETNS", self.container.path().display().to_string()),
            ("CNI_IFNAME", "eth0".into()),
            ("CNI_PATH", REFERENCE.into()),
            ("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAME=web".into()),
        ]
    }

    fn call(&self, command: &str, previous: &Value) -> Result<Value, Value> {
        let variables = self.variables(command);
        let variable = |name: &str| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let mut config = self.config();
        config["prevResult"] = previous.clone();
        let answer =
            find("bridge".as_ref()).unwrap().answer(variable, config.to_string().as_bytes());
        answer.map(Option::unwrap_or_default).map_err(|failure| json!(failure))
    }

    fn call_reference(&self, command: &str) -> Value {
        let mut program = Command::new(Path::new(REFERENCE).join("bridge"));
        program.envs(self.variables(command)).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = program.spawn().unwrap();
        child.stdin.take().unwrap().write_all(self.config().to_string().as_bytes()).unwrap();
        let done = child.wait_with_output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stdout));
        serde_json::from_slice(&done.stdout).unwrap_or_default()
    }

    /// Starts a daemon, ours or the reference plugin's, and waits until it listens.
    fn daemon(&self, mut command: Command) -> Process {
        let daemon = Process(command.stdout(Stdio::null()).spawn().unwrap());
        eventually(PATIENCE, "the daemon listens", || UnixStream::connect(self.socket()).is_ok());
        daemon
    }

    fn own_daemon(&self) -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "dhcp::daemon"]).env(DAEMON, self.socket());
        self.daemon(command)
    }

    fn reference_daemon(&self) -> Process {
        let mut command = Command::new(Path::new(REFERENCE).join("dhcp"));
        command.args(["daemon", "-socketpath"]).arg(self.socket()).stderr(Stdio::null());
        self.daemon(command)
    }
}

#[test]
#[ignore = "this is the daemon that the tests start"]
fn daemon() {
    let socket = std::env::var_os(DAEMON).expect("the tests start it");
    knarr_cni_plugins::dhcp::serve(Path::new(&socket)).unwrap();
}

/// The addresses and routes of an ADD result, without the randomly named links.
fn addresses(answer: &Value) -> Value {
    json!({"ips": answer["ips"], "routes": answer["routes"]})
}

#[test]
fn dhcp_lease_is_acquired_renewed_after_a_restart_and_released() {
    on_host(|host| {
        let refused = host.call("ADD", &Value::Null).unwrap_err();
        assert!(refused["details"].as_str().unwrap().contains("knarr cni dhcp"), "{refused}");
        assert_eq!(host.call("DEL", &Value::Null), Ok(Value::Null));

        let daemon = host.own_daemon();
        let answer = host.call("ADD", &Value::Null).unwrap();
        let ack = host.await_log_line(&["DHCPACK", " web"]);
        let address = answer["ips"][0]["address"].as_str().unwrap().trim_end_matches("/24");
        assert!(ack.contains(address), "{ack}: {answer}");
        host.await_log_line(&["DHCPACK", address]);

        drop(daemon);
        let _daemon = host.own_daemon();
        host.await_log_line(&["DHCPACK", address]);
        assert_eq!(host.call("CHECK", &answer), Ok(Value::Null));

        assert_eq!(host.call("DEL", &answer), Ok(Value::Null));
        host.await_log_line(&["DHCPRELEASE", address]);
        assert_eq!(std::fs::read_dir(host.dir.path().join("dhcp.leases")).unwrap().count(), 0);
    });
}

#[test]
fn dhcp_del_succeeds_after_a_failed_add() {
    on_host(|host| {
        let _daemon = host.reference_daemon();
        assert!(host.call("ADD", &Value::Null).is_err(), "this daemon speaks otherwise");
        assert_eq!(host.call("DEL", &Value::Null), Ok(Value::Null));
        host.request = "no-such-option";
        let refused = host.call("ADD", &Value::Null).unwrap_err();
        assert!(refused["msg"].as_str().unwrap().contains("no-such-option"), "{refused}");
        assert_eq!(host.call("DEL", &Value::Null), Ok(Value::Null));
    });
}

#[test]
fn dhcp_results_match_the_reference_plugin() {
    let wanted = on_host(|host| {
        let _daemon = host.reference_daemon();
        addresses(&host.call_reference("ADD"))
    });
    let actual = on_host(|host| {
        let _daemon = host.own_daemon();
        addresses(&host.call("ADD", &Value::Null).unwrap())
    });

    // The server chooses by the client's hardware address, which is random.
    let address = |answer: &Value| answer["ips"][0]["address"].clone();
    assert!(address(&actual).as_str().unwrap().starts_with("10.77.0.2"), "{actual}");
    let mut actual = actual;
    actual["ips"][0]["address"] = address(&wanted);
    assert_eq!(actual, wanted);
}
