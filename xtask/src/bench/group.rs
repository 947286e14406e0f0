//! Compares writes to a three-member group with etcd's, on the same disk and with the same latency.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};
use std::{fs, io};

use serde_json::Value;

use super::etcd::rows_of;
use super::failover::{api_pause, pause};
use super::{Outcome, Row, Site, ms, root};

const MEMBERS: u16 = 3;
const TURNS: usize = 3;
/// How long a workload lasts, in seconds.
const SECONDS: &str = "3";
/// The one-way latency between members.
const ONE_WAY: Duration = Duration::from_micros(500);
/// Clients, and the target ratio to etcd's time per write.
const CLIENTS: [(usize, Option<f64>); 3] = [(1, None), (100, Some(0.5)), (1000, Some(0.5))];

/// Three members.
struct Group {
    members: Vec<Child>,
    /// The first member's client port; the others' are consecutive.
    port: u16,
}

impl Drop for Group {
    fn drop(&mut self) {
        for member in &mut self.members {
            // It may have exited already.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

impl Group {
    fn start(program: impl Fn() -> Command, site: &Site, name: &str, port: u16) -> Outcome<Self> {
        // Each member has a client port, a peer port and an advertised relay port.
        let peer = |n: u16| port + 10 + n;
        let advertised = |n: u16| port + 20 + n;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let peers: Vec<String> =
            (0..MEMBERS).map(|n| format!("m{n}={}", url(advertised(n)))).collect();

        let mut group = Self { members: Vec::new(), port };
        for n in 0..MEMBERS {
            relay(advertised(n), peer(n))?;
            let mut command = program();
            command.args(["--name", &format!("m{n}"), "--initial-cluster", &peers.join(",")]);
            command.arg("--data-dir").arg(site.dir.join(format!("{name}-{n}")));
            command.args(["--listen-client-urls", &url(port + n)]);
            command.args(["--advertise-client-urls", &url(port + n)]);
            command.args(["--listen-peer-urls", &url(peer(n))]);
            command.args(["--initial-advertise-peer-urls", &url(advertised(n))]);

            let log = fs::File::create(site.dir.join(format!("{name}-{n}.log")))?;
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            group.members.push(command.spawn()?);
        }
        Ok(group)
    }

    /// The leader's client endpoint.
    fn leader(&self) -> Outcome<String> {
        let endpoints: Vec<String> =
            (0..MEMBERS).map(|n| format!("127.0.0.1:{}", self.port + n)).collect();

        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(30) {
            let mut etcdctl = Command::new("etcdctl");
            etcdctl.env("ETCDCTL_API", "3").args(["--endpoints", &endpoints.join(",")]);
            let output = etcdctl.args(["endpoint", "status", "-w", "json"]).output()?;
            let members: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();

            let is_leader = |member: &&Value| {
                let status = &member["Status"];
                status["leader"].is_u64() && status["leader"] == status["header"]["member_id"]
            };
            if let Some(leader) = members.iter().find(is_leader) {
                return Ok(leader["Endpoint"].as_str().unwrap_or_default().to_owned());
            }
            thread::sleep(Duration::from_millis(200));
        }
        Err("nobody leads".into())
    }

    fn leader_index(&self) -> Outcome<u16> {
        Ok(self.leader()?.rsplit(':').next().unwrap_or_default().parse::<u16>()? - self.port)
    }

    fn failover(mut self) -> Outcome<f64> {
        let leader = self.leader_index()?;
        let follower = format!("127.0.0.1:{}", self.port + (leader + 1) % MEMBERS);
        self.members[usize::from(leader)].kill()?;
        pause(|| {
            let mut etcdctl = Command::new("etcdctl");
            etcdctl.env("ETCDCTL_API", "3").args(["--endpoints", &follower]);
            let put = etcdctl.args(["--command-timeout=250ms", "put", "a", "1"]).output()?;
            let error = String::from_utf8_lossy(&put.stderr);
            put.status.success().then_some(()).ok_or(error.into())
        })
    }

    fn load(&self, clients: usize) -> Outcome<Value> {
        let pids: Vec<String> = self.members.iter().map(|child| child.id().to_string()).collect();
        let mut load = Command::new(root().join("target/release/examples/workloads"));
        load.args(["put", &self.leader()?, &clients.to_string(), "256", SECONDS]);
        let output = load.arg(pids.join(",")).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout).map_err(|_| format!("{load:?}: {said}").into())
    }
}

fn etcd() -> Command {
    Command::new(std::env::var("KNARR_ETCD").unwrap_or("etcd".to_owned()))
}

/// Starts a knarr group and an etcd group. Each `run` has its own ports, because relays never
/// close.
fn start_both(site: &Site, run: usize) -> Outcome<[Group; 2]> {
    let ours = || {
        let mut knarr = Command::new(&site.knarr);
        knarr.arg("etcd");
        knarr
    };
    let port = 3000 + 200 * u16::try_from(run)?;
    Ok([
        Group::start(ours, site, &format!("knarr-{run}"), port)?,
        Group::start(etcd, site, &format!("etcd-{run}"), port + 100)?,
    ])
}

/// The pause of writes after the leader is killed, in milliseconds: knarr's and etcd's.
pub(super) fn failover(site: &Site, run: usize) -> Outcome<[f64; 2]> {
    let [knarr, etcd] = start_both(site, run + 1)?;
    Ok([knarr.failover()?, etcd.failover()?])
}

/// The pause of API writes after the first of `--etcd-servers`, a follower, is killed.
pub(super) fn endpoint_failover(site: &Site, run: usize) -> Outcome<f64> {
    let port = 3250 + 200 * u16::try_from(run)?;
    let mut group = Group::start(etcd, site, &format!("external-{run}"), port)?;
    let first = (group.leader_index()? + 1) % MEMBERS;
    let urls = (first..first + MEMBERS).map(|n| format!("http://127.0.0.1:{}", port + n % MEMBERS));
    let flags = format!("--etcd-servers {}", urls.collect::<Vec<_>>().join(","));
    api_pause(site, &flags, || Ok(group.members[usize::from(first)].kill()?))
}

pub(super) fn group(site: &Site) -> Outcome<Vec<Row>> {
    let [knarr, etcd] = start_both(site, 0)?;
    let mut rows = Vec::new();
    for (clients, time) in CLIENTS {
        let mut turns = Vec::new();
        for _ in 0..TURNS {
            turns.push((knarr.load(clients)?, etcd.load(clients)?));
        }
        rows.extend(rows_of(&format!("put to a group {clients} × 256 B"), &turns, time));
    }

    let mut floor = Floor::start(site, 2700)?;
    let mut floors = Vec::new();
    let mut ratios = Vec::new();
    for _ in 0..TURNS {
        let floor = floor.measure()?;
        let write = knarr.load(1)?["ops_per_second"].as_f64();
        floors.push(floor);
        ratios.push(1e3 / write.unwrap_or_default() / floor);
    }

    rows.push(Row::new("a round trip between members and one fdatasync", "ms", floors));
    rows.push(Row::new("a put of one client, of that", "ratio", ratios).at_most(1.1));
    Ok(rows)
}

/// The lower bound for a replicated write: one round trip through a relay, plus an fsync.
struct Floor(TcpStream);

impl Floor {
    const ROUNDS: u32 = 1000;

    fn start(site: &Site, port: u16) -> Outcome<Self> {
        let listener = TcpListener::bind(("127.0.0.1", port + 1))?;
        let file = fs::File::create(site.dir.join("floor"))?;
        relay(port, port + 1)?;

        thread::spawn(move || -> io::Result<()> {
            let (mut stream, _) = listener.accept()?;
            let mut message = [0; 256];
            loop {
                stream.read_exact(&mut message)?;
                file.write_all_at(&message, 0)?;
                file.sync_data()?;
                stream.write_all(&[0])?;
            }
        });

        Ok(Self(TcpStream::connect(("127.0.0.1", port))?))
    }

    /// The mean, in milliseconds.
    fn measure(&mut self) -> Outcome<f64> {
        let began = Instant::now();
        for _ in 0..Self::ROUNDS {
            self.0.write_all(&[1; 256])?;
            self.0.read_exact(&mut [0])?;
        }
        Ok(ms(began.elapsed() / Self::ROUNDS))
    }
}

/// Relays TCP between two ports with a delay in each direction.
fn relay(from: u16, to: u16) -> io::Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", from))?;
    thread::spawn(move || {
        for caller in listener.incoming().flatten() {
            // If the target does not listen yet, the caller reconnects.
            if let Ok(called) = TcpStream::connect(("127.0.0.1", to)) {
                let _ = delay(&caller, &called).and_then(|()| delay(&called, &caller));
            }
        }
    });
    Ok(())
}

/// Copies one direction of a connection. It adds latency without limiting throughput.
fn delay(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let mut from = from.try_clone()?;
    let mut to = to.try_clone()?;
    to.set_nodelay(true)?;

    let (send, arriving) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if send.send((Instant::now() + ONE_WAY, buffer[..count].to_vec())).is_err() {
                return;
            }
        }
    });

    thread::spawn(move || {
        for (due, bytes) in arriving {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        // The other end may have gone first.
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}
