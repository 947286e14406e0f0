//! The resolvers of glibc, musl and Go with a Pod's search path. They get the same results from
//! CoreDNS.

use std::fs;

use nix::sched::{CloneFlags, unshare};

use super::*;

/// The node's resolvers. The first is silent.
const RESOLVERS: &str = "nameserver 127.0.0.11\nnameserver 127.0.0.12\nsearch broken.test\n";
const FOUND: &str = "target.example 127.0.0.50";

/// Network and mount namespaces for the calling thread, with the resolvers and the clients.
struct Host {
    dir: tempfile::TempDir,
    _silent: std::net::UdpSocket,
}

fn answer(query: &Query) -> Vec<u8> {
    let code = match &query.name {
        name if name.ends_with(".broken.test") => Code::ServFail,
        name if name.ends_with(".example") || name.ends_with(".nodata.test") => Code::NoError,
        _ => Code::NxDomain,
    };

    let mut reply = Reply::new(query, code, 512);
    if query.name.ends_with(".example") && query.kind == kind::A {
        reply.answer(None, &Record::Alias("target.example".into()), 5);
        reply.answer(Some("target.example"), &Record::Address([127, 0, 0, 50].into()), 5);
    }
    reply.finish()
}

impl Host {
    fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("this test needs root");
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("lookup.c"), include_str!("lookup.c")).unwrap();
        fs::write(dir.path().join("node.conf"), RESOLVERS).unwrap();

        let script = "gcc lookup.c -o glibc; musl-gcc -static lookup.c -o musl; ip link set lo up
            mount --make-rprivate /; mount -t tmpfs run /run; mount -t tmpfs etc /etc";
        let prepared = Command::new("sh").args(["-ec", script]).current_dir(&dir).status();
        assert!(prepared.unwrap().success());

        let resolver = std::net::UdpSocket::bind("127.0.0.12:53").unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = resolver.recv_from(&mut buffer) {
                let query = Query::parse(&buffer[..length]).unwrap();
                resolver.send_to(&answer(&query), client).unwrap();
            }
        });
        Self { dir, _silent: std::net::UdpSocket::bind("127.0.0.11:53").unwrap() }
    }

    fn set_search_domains(&self, domains: &str) {
        let search = format!("a.svc.cluster.local svc.cluster.local cluster.local {domains}");
        let text = format!("nameserver 127.0.0.10\nsearch {search}\noptions ndots:5 timeout:30\n");
        fs::write("/etc/resolv.conf", text).unwrap();
    }

    fn look_up(&self, library: &str, name: &str) -> String {
        let output = Command::new(self.dir.path().join(library)).arg(name).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    /// kubectl logs the address that it fails to connect to.
    fn assert_go_resolves(&self, name: &str) {
        let mut kubectl = cached_program("bin/kubectl");
        kubectl.env_clear().env("GODEBUG", "netdns=go").env("HOME", self.dir.path());
        let output = kubectl.args(["get", "--raw=/", "-v=9", "-s", name]).output().unwrap();

        let log = String::from_utf8_lossy(&output.stderr);
        assert!(log.contains("dial tcp 127.0.0.50:80"), "{log}");
    }

    fn assert_clients_resolve(&self) {
        self.set_search_domains("a.test b.test");
        assert_eq!(self.look_up("musl", "a.example"), FOUND);
        assert_eq!(self.look_up("glibc", "b.example"), FOUND);
        self.assert_go_resolves("c.example");

        // Only musl ends its search at an empty answer.
        self.set_search_domains("nodata.test");
        assert_eq!(self.look_up("musl", "d.example"), "failed");
        assert_eq!(self.look_up("glibc", "e.example"), FOUND);
        self.assert_go_resolves("f.example");
    }
}

#[test]
fn clients_resolve_external_names_behind_silent_resolvers_and_empty_answers() {
    let host = Host::new();
    let config = DnsConfig { resolv_conf: host.dir.path().join("node.conf"), ..config() };
    let forwarder = Forwarder::new(Resolvers::new(&config), Trust::System).unwrap();
    let known = Arc::new(RwLock::new(ClusterState::new(zone())));
    let answerer = Arc::new(Answerer::new(known, forwarder));
    let threads = Threads::start().unwrap();
    threads.serve(&answerer, "127.0.0.10:53".parse().unwrap()).unwrap();

    host.assert_clients_resolve();

    host.set_search_domains("broken.test");
    assert_eq!(host.look_up("musl", "host.knarr.internal"), "host.knarr.internal 192.0.2.99");
    assert!(host.look_up("musl", "web.a.svc.cluster.local").ends_with(" 10.43.0.5"));

    // A read that fails leaves the last resolvers in use.
    fs::remove_file(&config.resolv_conf).unwrap();
    fs::create_dir(&config.resolv_conf).unwrap();
    assert_eq!(host.look_up("glibc", "g.example."), FOUND);
}

/// Needs `scripts/fetch-upstream`.
mod long {
    use knarr_test_runner::wait::{PATIENCE, eventually};

    use super::*;

    #[test]
    fn clients_get_the_same_results_from_coredns() {
        let host = Host::new();
        let corefile = ". {\nbind 127.0.0.10\nforward . node.conf\n}\n";
        fs::write(host.dir.path().join("Corefile"), corefile).unwrap();
        let mut coredns = coredns().current_dir(&host.dir).spawn().unwrap();

        let result = std::panic::catch_unwind(|| {
            let is_listening = || std::net::TcpStream::connect("127.0.0.10:53").is_ok();
            eventually(PATIENCE, "CoreDNS listens", is_listening);
            host.assert_clients_resolve();
        });
        coredns.kill().and_then(|()| coredns.wait()).unwrap();
        result.unwrap();
    }
}
