//! Network namespaces for tests with real packets, each owned by a thread. Needs root. A namespace,
//! with its links and tables, is removed when its thread ends.
#![allow(dead_code, reason = "not every test uses all of it")]

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use knarr_net::{Attachment, Network};

/// A thread in a new network namespace, which runs the closures sent to it.
pub struct Namespace {
    pub path: PathBuf,
    jobs: mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

impl Namespace {
    pub fn new() -> Self {
        let (send_path, path) = mpsc::channel();
        let (jobs, inbox) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root");
            let tid = rustix::thread::gettid().as_raw_nonzero();
            let path = format!("/proc/{}/task/{tid}/ns/net", std::process::id());
            send_path.send(PathBuf::from(path)).expect("the maker waits");
            inbox.iter().for_each(|job| job());
        });
        Self { path: path.recv().expect("the thread lives"), jobs }
    }

    pub fn run<R: Send + 'static>(&self, job: impl FnOnce() -> R + Send + 'static) -> R {
        let (send, result) = mpsc::channel();
        let job = Box::new(move || drop(send.send(job())));
        self.jobs.send(job).expect("the thread lives");
        result.recv().expect("the job ends")
    }

    /// Connects other namespaces as the built-in network does, with these link names and addresses.
    pub fn attach<const N: usize>(&self, pods: [(&str, &Namespace, [&str; 2]); N]) {
        let links = pods.map(|(link, namespace, addresses)| {
            let addresses = addresses.map(|a| a.parse::<IpAddr>().expect("an address")).to_vec();
            (namespace.path.clone(), Attachment { link: link.to_owned(), addresses })
        });

        self.run(move || {
            ip("link set lo up");
            block_on(async {
                let network = Network::open().expect("netlink");
                for (path, want) in &links {
                    network.loopback(path).await.expect("up");
                    network.attach(path, want).await.expect("attached");
                }
            });
        });
    }

    /// Answers every connection and datagram at port 8080 with its name and the peer's address.
    pub fn answer(&self, name: &'static str) {
        self.run(move || {
            let tcp = TcpListener::bind("[::]:8080").expect("the Pod is empty");
            thread::spawn(move || {
                for stream in tcp.incoming() {
                    let mut stream = stream.expect("accepted");
                    let peer = stream.peer_addr().expect("connected").ip().to_canonical();
                    stream.write_all(format!("{name} {peer}").as_bytes()).ok();
                    // Stays open until the client is done.
                    thread::spawn(move || stream.read(&mut [0]).ok());
                }
            });

            let udp = UdpSocket::bind("[::]:8080").expect("the Pod is empty");
            thread::spawn(move || {
                let mut buffer = [0; 64];
                while let Ok((_, peer)) = udp.recv_from(&mut buffer) {
                    let answer = format!("{name} {}", peer.ip().to_canonical());
                    udp.send_to(answer.as_bytes(), peer).ok();
                }
            });
        });
    }

    /// Connects to an address, and returns the response or the error.
    pub fn ask(&self, to: &str) -> Result<String, ErrorKind> {
        let to: SocketAddr = to.parse().expect("an address");
        self.run(move || open(to).map(|(text, _)| text))
    }

    /// The distinct responses to many connections.
    pub fn who(&self, to: &str) -> BTreeSet<String> {
        (0..40).map(|_| self.ask(to).expect("somebody answers")).collect()
    }
}

pub fn open(to: SocketAddr) -> Result<(String, TcpStream), ErrorKind> {
    let patience = Duration::from_millis(700);
    let mut stream = TcpStream::connect_timeout(&to, patience).map_err(|error| error.kind())?;
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
    let mut text = [0; 64];
    let length = stream.read(&mut text).map_err(|error| error.kind())?;
    Ok((String::from_utf8_lossy(&text[..length]).into_owned(), stream))
}

pub fn ip(args: &str) {
    let done = Command::new("ip").args(args.split(' ')).output().expect("iproute2 is there");
    assert!(done.status.success(), "ip {args}: {}", String::from_utf8_lossy(&done.stderr));
}

pub fn nft(args: &str) -> String {
    let done = Command::new("nft").args(args.split(' ')).output().expect("nftables is there");
    assert!(done.status.success(), "nft {args}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

pub fn block_on<T>(job: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(job)
}
