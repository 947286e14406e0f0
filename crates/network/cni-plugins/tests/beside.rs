//! Compares the built-in plugins with the reference ones (Debian's `containernetworking-plugins`).
//! The same calls, in separate network namespaces, must give the same results, links, addresses,
//! routes and rules, and each must undo what the other did. Needs root.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knarr_cni_plugins::find;
use knarr_json_core::{Value, json};
use knarr_net::Namespace;

const REFERENCE: &str = "/usr/lib/cni";

/// The implementation to call: ours or the reference.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Whose {
    Reference,
    Ours,
}
use Whose::{Ours, Reference};

/// A host with one container, each in a namespace that is gone afterwards.
struct Host {
    dir: tempfile::TempDir,
    netns: Namespace,
    container: Namespace,
}

impl Drop for Host {
    fn drop(&mut self) {
        self.netns.remove().unwrap();
        self.container.remove().unwrap();
    }
}

/// Runs a job on a host of its own.
fn on_host<R: Send>(job: impl FnOnce(&Host) -> R + Send) -> R {
    let dir = tempfile::tempdir().unwrap();
    let space = |name: &str| Namespace::open_or_make(&dir.path().join(name)).unwrap();
    let namespace = space("own");
    let container = space("netns");
    let host = Host { dir, netns: namespace, container };

    let file = File::open(host.netns.path()).unwrap();
    let done = knarr_net::inside(&file, || {
        output_of("ip", "link set lo up");
        use_addresses_at_once();
        let container = File::open(host.container.path()).unwrap();
        knarr_net::inside(&container, use_addresses_at_once).unwrap();
        job(&host)
    });
    done.expect("the job ends well")
}

/// Disables duplicate address detection, which would make the state depend on timing.
fn use_addresses_at_once() {
    for link in ["all", "default"] {
        fs::write(format!("/proc/sys/net/ipv6/conf/{link}/accept_dad"), "0").unwrap();
    }
}

fn output_of(program: &str, args: &str) -> String {
    let done = Command::new(program).args(args.split_whitespace()).output().unwrap();
    assert!(done.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

type Answer = Result<Value, Value>;

impl Host {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Calls a plugin, and returns its result or its error.
    fn call(&self, whose: Whose, command: &str, config: &Value) -> Answer {
        self.call_for("c1", whose, command, config)
    }

    fn call_for(&self, id: &str, whose: Whose, command: &str, config: &Value) -> Answer {
        let variables: BTreeMap<&str, String> = BTreeMap::from([
            ("CNI_COMMAND", command.into()),
            ("CNI_CONTAINERID", id.into()),
            ("CNI_NETNS", self.container.path().display().to_string()),
            ("CNI_IFNAME", "eth0".into()),
            ("CNI_PATH", REFERENCE.into()),
        ]);
        let kind = config["type"].as_str().unwrap();
        let stdin = config.to_string();

        match whose {
            Ours => {
                let variable = |name: &str| variables.get(name).cloned().unwrap_or_default();
                let answer = find(kind.as_ref()).unwrap().answer(variable, stdin.as_bytes());
                answer.map(Option::unwrap_or_default).map_err(|failure| json!(failure))
            }
            Reference => {
                let mut program = Command::new(Path::new(REFERENCE).join(kind));
                program.envs(&variables).stdin(Stdio::piped()).stdout(Stdio::piped());
                let mut child = program.spawn().unwrap();
                child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
                let output = child.wait_with_output().unwrap();
                let response = serde_json::from_slice(&output.stdout).unwrap_or_default();
                if output.status.success() { Ok(response) } else { Err(response) }
            }
        }
    }

    /// Runs ADD for a chain of plugins, passing each result on as `prevResult`.
    fn add(&self, whose: Whose, plugins: &[Value]) -> Vec<Value> {
        let mut results = Vec::<Value>::new();
        for plugin in plugins {
            let mut config = plugin.clone();
            results.last().into_iter().for_each(|previous| config["prevResult"] = previous.clone());
            results.push(self.call(whose, "ADD", &config).unwrap());

            config["prevResult"] = results.last().unwrap().clone();
            // Debian's plugin fails CHECK on its own dual-stack result.
            if config["cniVersion"] != "0.3.1" {
                let checked = self.call(Ours, "CHECK", &config);
                assert_eq!(checked, Ok(Value::Null), "{whose:?} {config}");
            }
        }
        results
    }

    fn del(&self, whose: Whose, plugins: &[Value], last: &Value) {
        for plugin in plugins.iter().rev() {
            let mut config = plugin.clone();
            config["prevResult"] = last.clone();
            assert_eq!(self.call(whose, "DEL", &config), Ok(Value::Null), "{config}");
        }
    }

    /// The state of the kernel and the disk, without random parts.
    fn state(&self) -> String {
        let inside = format!("--net={}", self.container.path().display());
        let inside = |args: &str| output_of("nsenter", &format!("{inside} {args}"));
        let ip = ["ip -o addr", "ip route show table all", "ip -6 route show table all", "ip rule"];
        let tc = ["tc qdisc", "ip -d -o link"];

        let mut state = String::new();
        for args in ip.iter().chain(&tc) {
            let (program, rest) = args.split_once(' ').unwrap();
            state += &format!("host: {args}\n{}", output_of(program, rest));
            state += &format!("container: {args}\n{}", inside(args));
        }

        for link in fs::read_dir("/proc/sys/net/ipv4/conf").unwrap().flatten() {
            let name = link.file_name().into_string().unwrap();
            if name.starts_with("veth") {
                let filters = output_of("tc", &format!("filter show dev {name} parent ffff:"));
                // The reference plugin adds a second redirect action, which is never reached.
                state += filters.split("action order 2").next().unwrap().trim_end();
                state += "\n";
            }
        }

        state += &(output_of("iptables-save", "") + &output_of("ip6tables-save", ""));
        state += &(output_of("nft", "list ruleset bridge") + &output_of("bridge", "vlan show"));
        for entry in fs::read_dir(self.path("addresses/test")).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let text = fs::read_to_string(entry.path()).unwrap();
            state += &format!("{name:?} {text:?}\n");
        }

        plain(&state)
    }
}

/// Replaces the values that differ between runs with placeholders.
fn plain(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    let is_random = |word: &str| {
        let hex = |text: &str| text.chars().all(|c| c.is_ascii_hexdigit() || c == ':');
        word.len() == 17 && word.split(':').count() == 6 && hex(word)
            || word.starts_with("8000.")
            || word.parse::<f64>().is_ok_and(|_| word.contains('.'))
    };

    // The kernel adds link-local addresses asynchronously.
    let is_link_local = |line: &str| line.contains(" fe80:") || line.contains(" ff00::/8");
    let is_link_local = |line: &str| is_link_local(line) || line.starts_with("fe80:");
    let lines_of = text.lines().filter(|line| !line.starts_with('#') && !is_link_local(line));

    for line in lines_of {
        // Without a gateway, the plugins do not wait for duplicate address detection.
        let line = line.replace("qlen 1000", "").replace(" tentative ", " ");
        let words = line.split_whitespace().map(|word| {
            let name = word.split('@').next().unwrap().trim_end_matches([':', '\\']);
            match word {
                word if is_random(word) => "RANDOM",
                _ if name.starts_with("veth") && name.len() == 12 => "VETH",
                // The random names of veth peers, also in rules.
                word => match word.find("veth") {
                    Some(at) => &word[..at],
                    None => word,
                },
            }
        });
        lines.push(words.collect::<Vec<_>>().join(" "));
    }

    // Local routes are ordered by random addresses.
    lines.retain(|line| !line.is_empty());
    lines.sort();
    lines.join("\n")
}

fn networks() -> Vec<Value> {
    serde_json::from_str(include_str!("networks.json")).unwrap()
}

/// A network's plugins, with its name and version in each, as runtimes pass them on.
fn plugins(host: &Host, network: &Value) -> Vec<Value> {
    let mut plugins = network["plugins"].as_array().unwrap().clone();
    for plugin in &mut plugins {
        plugin["name"] = "test".into();
        plugin["cniVersion"] = network["cniVersion"].clone();

        let uses_host_local =
            plugin["type"] == "host-local" || plugin["ipam"]["type"] == "host-local";
        if uses_host_local {
            plugin["ipam"]["dataDir"] = host.path("addresses").display().to_string().into();
        }
        if plugin["type"] == "tuning" {
            plugin["dataDir"] = host.path("tuning").display().to_string().into();
        }
    }
    plugins
}

/// A network's results, its state after ADD, and its state after DEL.
fn run(network: &Value, adds: Whose, undoes: Whose) -> [String; 3] {
    on_host(|host| {
        let plugins = plugins(host, network);
        let prepared = network["host"].as_array().into_iter().flatten();
        prepared.for_each(|args| drop(output_of("ip", args.as_str().unwrap())));

        let results = host.add(adds, &plugins);
        let answers = serde_json::to_string_pretty(&results).unwrap().replace([',', '"'], " ");
        let answers = answers.replace(&*host.dir.path().to_string_lossy(), "DIR");
        // This state does not depend on which implementation runs DEL.
        let state = if adds == undoes { host.state() } else { String::new() };

        host.del(undoes, &plugins, results.last().unwrap());
        // A bridge without ports goes down asynchronously.
        let left = host.state();
        // Listing an `iptables` table creates it.
        let empty = |line: &str| {
            line == "COMMIT" || line.starts_with('*') || line.contains(" ACCEPT [0:0]")
        };
        let left = left.lines().filter(|line| !line.contains("test0") && !empty(line));
        [plain(&answers), state, left.collect::<Vec<_>>().join("\n")]
    })
}

#[test]
fn results_and_state_match_the_reference_plugins() {
    are_like_the_reference(&networks());
}

#[test]
#[ignore = "needs ipvlan, vlan and vrf: the test guest.rs runs it where they are"]
fn links_needing_kernel_modules_match_the_reference_plugins() {
    are_like_the_reference(&serde_json::from_str::<Vec<_>>(include_str!("modules.json")).unwrap());
}

/// The reference plugin's behaviour since version 1.8; Debian's has no trunks.
#[test]
#[ignore = "needs VLANs of bridges, as the one before"]
fn bridge_port_is_only_in_its_configured_vlans() {
    let vlans = |config: Value| {
        on_host(|host| {
            let mut plugin = json!({"type": "bridge", "bridge": "test0"});
            plugin.as_object_mut().unwrap().extend(config.as_object().unwrap().clone());
            let network = json!({"cniVersion": "1.0.0", "plugins": [plugin]});
            let port = host.add(Ours, &plugins(host, &network))[0]["interfaces"][1].clone();
            let name = port["name"].as_str().unwrap().to_owned();
            let listing = output_of("bridge", &format!("vlan show dev {name}")).replace(&name, "");
            let lines = listing.lines().skip(1).map(str::trim).filter(|line| !line.is_empty());
            lines.map(str::to_owned).collect::<Vec<_>>()
        })
    };

    let trunk = json!([{"minID": 101, "maxID": 102}, {"id": 7}]);
    let native = |id: u16| format!("{id} PVID Egress Untagged");
    assert_eq!(vlans(json!({"vlan": 5})), [native(5)]);
    assert_eq!(
        vlans(json!({"vlan": 5, "vlanTrunk": trunk})),
        [&native(5), "7", "101", "102"].map(String::from)
    );
    assert_eq!(
        vlans(json!({"vlanTrunk": trunk})),
        [&native(1), "7", "101", "102"].map(String::from)
    );
    let both = [String::from("1 Egress Untagged"), native(5)];
    assert_eq!(vlans(json!({"vlan": 5, "preserveDefaultVlan": true})), both);
}

/// The reference plugin's behaviour since version 1.4; older ones lose the routes.
#[test]
#[ignore = "needs vrf, as the one before"]
fn routes_move_into_the_vrf_with_their_link() {
    on_host(|host| {
        let ipam = json!({"type": "host-local", "subnet": "10.98.0.0/24",
            "routes": [{"dst": "0.0.0.0/0"}]});
        let link = json!({"type": "ptp", "ipam": ipam});
        let domain = json!({"type": "vrf", "vrfname": "red", "table": 1005});
        let network = json!({"cniVersion": "1.0.0", "plugins": [link, domain]});
        host.add(Ours, &plugins(host, &network));
        let inside = format!("--net={} ip route show table 1005", host.container.path().display());
        let routes = output_of("nsenter", &inside);
        assert!(routes.contains("default via 10.98.0.1"), "{routes}");
    });
}

fn are_like_the_reference(networks: &[Value]) {
    std::thread::scope(|scope| {
        networks.iter().for_each(|network| drop(scope.spawn(|| is_like_the_reference(network))));
    });
}

fn is_like_the_reference(network: &Value) {
    let about = &network["about"];
    let [wanted, state, left] = run(network, Reference, Reference);
    let [answers, own_state, own_left] = run(network, Ours, Ours);
    assert_same(&format!("{about}: answers"), &answers, &wanted);
    assert_same(&format!("{about}: state"), &own_state, &state);
    assert_same(&format!("{about}: left"), &own_left, &left);
    // A host may switch implementations in either direction while containers run.
    for (adds, undoes) in [(Reference, Ours), (Ours, Reference)] {
        let [.., mixed] = run(network, adds, undoes);
        assert_same(&format!("{about}: {undoes:?} undoes {adds:?}"), &mixed, &left);
    }
}

fn assert_same(what: &str, actual: &str, wanted: &str) {
    let lacks = |a: &str, b: &str| -> String {
        let count = |text: &str, line: &str| text.lines().filter(|other| *other == line).count();
        let missing = a.lines().filter(|line| count(a, line) > count(b, line));
        missing.collect::<Vec<_>>().join("\n")
    };
    assert!(
        actual == wanted,
        "{what}\nlacks:\n{}\nhas:\n{}",
        lacks(wanted, actual),
        lacks(actual, wanted)
    );
}

/// The first network, at the CNI version that has GC.
fn newest(host: &Host) -> Vec<Value> {
    let mut network = networks().remove(0);
    network["cniVersion"] = "1.1.0".into();
    plugins(host, &network)
}

#[test]
fn gc_removes_addresses_and_rules_of_stale_attachments() {
    on_host(|host| {
        let plugins = newest(host);
        let links = host.add(Ours, &plugins).remove(0)["interfaces"].clone();
        assert_ne!(links[0]["mac"], links[1]["mac"], "a bridge does not take its port's address");

        let collect = |valid: Value| {
            for plugin in &plugins {
                let mut config = plugin.clone();
                config["cni.dev/valid-attachments"] = valid.clone();
                assert_eq!(host.call(Ours, "GC", &config), Ok(Value::Null));
                assert_eq!(host.call(Ours, "STATUS", plugin), Ok(Value::Null));
            }
        };

        let known = || {
            let files = fs::read_dir(host.path("addresses/test")).unwrap().flatten();
            let addresses = files.filter(|file| file.file_name().as_encoded_bytes()[0] != b'l');
            (addresses.count(), output_of("iptables-save", "-t nat").matches(":CNI-").count())
        };

        let before = known();
        assert_eq!(before, (2, 5));
        collect(json!([{"containerID": "c1", "ifname": "eth0"}]));
        assert_eq!(known(), before);
        assert!(host.call(Ours, "GC", &plugins[0]).is_err(), "nobody said which are valid");
        assert_eq!(known(), before);

        collect(json!([{"containerID": "c2", "ifname": "eth0"}]));
        // Only the three chains that all containers share remain.
        assert_eq!(known(), (0, 3));
    });
}

#[test]
fn check_detects_missing_addresses_and_rules() {
    on_host(|host| {
        let plugins = newest(host);
        let last = host.add(Ours, &plugins).pop().unwrap();
        let check = |at: usize| {
            let mut config = plugins[at].clone();
            config["prevResult"] = last.clone();
            host.call(Ours, "CHECK", &config).map_err(|failure| failure["msg"].to_string())
        };

        let inside = format!("--net={}", host.container.path().display());
        output_of("nsenter", &format!("{inside} ip addr del 10.88.0.2/24 dev eth0"));
        assert!(check(0).unwrap_err().contains("Failed to match addr 10.88.0.2/24"));
        output_of("iptables", "-t nat -D PREROUTING 1");
        assert!(check(1).unwrap_err().contains("PREROUTING lacks the rule"));
        output_of("iptables", "-D CNI-FORWARD 2");
        assert!(check(2).unwrap_err().contains("CNI-FORWARD lacks the rule"));
    });
}

#[test]
fn concurrent_plugins_neither_lose_nor_duplicate_rules() {
    const MANY: usize = 16;
    on_host(|host| {
        let add = |at: usize| {
            let ip = json!({"address": format!("10.88.0.{}/24", at + 2)});
            let port = json!({"hostPort": 8000 + at, "containerPort": 80, "protocol": "tcp"});
            let config = json!({"cniVersion": "1.0.0", "name": "test", "type": "portmap",
                "prevResult": {"ips": [ip]}, "runtimeConfig": {"portMappings": [port]}});
            host.call_for(&format!("c{at}"), Ours, "ADD", &config).unwrap();
        };

        std::thread::scope(|scope| {
            for at in 0..MANY {
                scope.spawn(move || add(at));
            }
        });

        let rules = output_of("iptables-save", "-t nat");
        let count = |text: &str| rules.matches(text).count();
        assert_eq!(count("-A PREROUTING"), 1, "{rules}");
        assert_eq!(count("-A CNI-HOSTPORT-MASQ"), 1, "{rules}");
        assert_eq!(count("-A CNI-HOSTPORT-DNAT"), MANY, "{rules}");
        assert_eq!(count("-j DNAT"), MANY, "{rules}");
    });
}
