//! The `dhcp` IPAM plugin and its daemon. A lease must be renewed for as long as the container
//! runs, which a short-lived plugin cannot do, so a daemon acquires and renews leases. It saves
//! them next to its socket, so that a restarted daemon continues with them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use knarr_cni_plugins_core::{
    Call, Command, DhcpConfig, DhcpEvent, DhcpExchange, Failure, Lease, PAUSES, Success, client_id,
    hash,
};
use knarr_net::DhcpSocket;
use knarr_os::files::{Durability, replace_file};
use knarr_os::sync::lock;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::netns::{Netns, during};
use crate::route::{link, read_mac};
use crate::{MAX_CONFIG, PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "dhcp",
    about: "IPAM: leases addresses from a DHCP server; needs `knarr cni dhcp`",
    add: |call| forward_to_daemon(call),
    del,
    check: |call| forward_to_daemon(call).map(drop),
    gc: |call| forward_to_daemon(call).map(drop),
    status: |call| forward_to_daemon(call).map(drop),
    ..PLAIN
};

/// The daemon's default socket path.
pub const SOCKET: &str = "/run/cni/dhcp.sock";
/// How long DEL waits for the daemon.
const PATIENCE: Duration = Duration::from_secs(10);
/// The minimum delay before a failed renewal is retried.
const SHORTEST: Duration = Duration::from_secs(1);

/// DEL never fails: the daemon notices a missing container at the next renewal.
fn del(call: &Call) -> Result<(), Failure> {
    if let Err(failure) = forward_to_daemon(call) {
        warn!(container = call.container, why = failure.msg, "failed to release a DHCP lease");
    }
    Ok(())
}

fn socket(config: &DhcpConfig) -> &str {
    if config.socket.is_empty() { SOCKET } else { &config.socket }
}

/// Forwards the call to the daemon.
fn forward_to_daemon(call: &Call) -> Result<Success, Failure> {
    let config = DhcpConfig::read(call)?;
    let path = socket(&config);
    let stream = UnixStream::connect(path).map_err(|error| {
        let message = format!("no DHCP daemon at {path}: {error}");
        Failure { details: "start one: knarr cni dhcp".into(), ..Failure::from(message) }
    })?;

    let response =
        round_trip(&stream, call).map_err(during(format!("ask the DHCP daemon at {path}")))?;
    match serde_json::from_slice::<Result<Success, Failure>>(&response) {
        Ok(outcome) => outcome,
        Err(_) => Err(format!("the process listening on {path} is not knarr's DHCP daemon").into()),
    }
}

/// Sends a call to the daemon, and reads its whole response.
fn round_trip(mut stream: &UnixStream, call: &Call) -> io::Result<Vec<u8>> {
    if call.command == Command::Del {
        stream.set_read_timeout(Some(PATIENCE))?;
    }
    stream.write_all(&serde_json::to_vec(call)?)?;
    stream.shutdown(Shutdown::Write)?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(response)
}

/// A lease, its owner, and its start as system uptime.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    call: Call,
    lease: Lease,
    since: Duration,
}

impl Record {
    fn end(&self) -> Duration {
        self.since + self.lease.lasts
    }

    /// The time until the next renewal or retry.
    fn pause(&self, now: Duration) -> Duration {
        match (self.since + self.lease.renew_after).checked_sub(now) {
            Some(pause) => pause,
            None => (self.end().saturating_sub(now) / 2).max(SHORTEST),
        }
    }
}

/// A lease that is renewed until the sender is dropped.
struct HeldLease {
    record: Record,
    _stop: Sender<()>,
}

struct LeaseDaemon {
    dir: PathBuf,
    leases: Mutex<BTreeMap<String, HeldLease>>,
}

/// The uptime, which includes time in suspend.
fn uptime() -> Duration {
    let text = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = text.split(' ').next().and_then(|seconds| seconds.parse().ok());
    Duration::from_secs_f64(seconds.unwrap_or_default())
}

/// Runs the DHCP daemon, which maintains leases for plugins that call its socket. Returns only on
/// error.
///
/// # Errors
/// The socket cannot be bound, or another daemon is listening on it.
pub fn serve(path: &Path) -> io::Result<()> {
    if UnixStream::connect(path).is_ok() {
        return Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            "another daemon is listening on the socket",
        ));
    }

    let dir = path.with_extension("leases");
    fs::create_dir_all(&dir)?;
    fs::remove_file(path).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    })?;
    let listener = UnixListener::bind(path)?;

    let daemon = Arc::new(LeaseDaemon { dir, leases: Mutex::default() });
    daemon.resume()?;
    for stream in listener.incoming() {
        let stream = stream?;
        let daemon = daemon.clone();
        std::thread::spawn(move || {
            if let Err(error) = daemon.answer(&stream) {
                warn!(%error, "failed to answer a plugin request");
            }
        });
    }
    Ok(())
}

impl LeaseDaemon {
    fn leases(&self) -> MutexGuard<'_, BTreeMap<String, HeldLease>> {
        lock(&self.leases)
    }

    /// Resumes the leases of an earlier daemon.
    fn resume(self: &Arc<Self>) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            match fs::read(&path).and_then(|json| Ok(serde_json::from_slice::<Record>(&json)?)) {
                Ok(record) => self.track_lease(record),
                Err(error) => warn!(path = %path.display(), %error, "failed to read a DHCP lease"),
            }
        }
        Ok(())
    }

    fn answer(self: &Arc<Self>, mut stream: &UnixStream) -> io::Result<()> {
        let mut request = Vec::new();
        stream.take(MAX_CONFIG).read_to_end(&mut request)?;
        let call: Call = serde_json::from_slice(&request)?;
        let answer = self.act(&call);
        stream.write_all(&serde_json::to_vec(&answer)?)
    }

    fn act(self: &Arc<Self>, call: &Call) -> Result<Success, Failure> {
        let id = client_id(call);
        let leased = self.leases().get(&id).map(|held| held.record.lease.success());

        match (call.command, leased) {
            (Command::Add, Some(leased)) | (Command::Check, Some(leased)) => return Ok(leased),
            (Command::Add, None) => return self.acquire(call),
            (Command::Check, None) => return Err(format!("there is no lease for {id}").into()),
            (Command::Del, _) => self.release(|other| client_id(other) == id),
            (Command::Gc, _) => {
                let valid = call.valid()?;
                let is_valid = |other: &Call| {
                    let Call { container, interface, .. } = other;
                    valid.iter().any(|it| it.container == *container && it.interface == *interface)
                };
                self.release(|other| other.network == call.network && !is_valid(other));
            }
            (Command::Status | Command::Version, _) => {}
        }
        Ok(Success::default())
    }

    fn acquire(self: &Arc<Self>, call: &Call) -> Result<Success, Failure> {
        let since = uptime();
        let lease =
            request_lease(call, |asking| asking)?.ok_or("the DHCP server withdrew its offer")?;
        info!(container = call.container, address = %lease.address, "acquired a DHCP lease");
        let answer = lease.success();
        self.track_lease(Record { call: call.clone(), lease, since });
        Ok(answer)
    }

    /// Releases the matching leases.
    fn release(&self, matches: impl Fn(&Call) -> bool) {
        let released: Vec<HeldLease> = {
            let mut leases = self.leases();
            leases
                .extract_if(.., |_, held| matches(&held.record.call))
                .map(|(_, held)| held)
                .collect()
        };

        for HeldLease { record: Record { call, lease, .. }, .. } in released {
            fs::remove_file(self.file(&call)).ok();
            // Without the link no DHCPRELEASE can be sent, and the lease expires by itself.
            let sent = open(&call).and_then(|(socket, exchange)| {
                socket.send(&exchange.release(lease).next_frame()).map_err(during("release"))
            });
            let name = &call.container;
            info!(container = name, told = sent.is_ok(), "released a DHCP lease");
        }
    }

    fn file(&self, call: &Call) -> PathBuf {
        self.dir.join(hash(32, "", &client_id(call)))
    }

    /// Records a lease and starts renewing it.
    fn track_lease(self: &Arc<Self>, record: Record) {
        let (stop, stopped) = channel();
        let keeper = self.clone();
        let id = client_id(&record.call);
        self.write(&record);
        self.leases().insert(id.clone(), HeldLease { record, _stop: stop });
        std::thread::spawn(move || keeper.maintain_lease(&id, &stopped));
    }

    fn write(&self, record: &Record) {
        let path = self.file(&record.call);
        let text = serde_json::to_vec(record);
        let write = || replace_file(&path, &text?, Durability::Volatile);
        if let Err(error) = write() {
            warn!(%error, "failed to save a DHCP lease; it will not survive a daemon restart");
        }
    }

    /// Renews a lease until it is released or expires.
    fn maintain_lease(&self, id: &str, stopped: &Receiver<()>) {
        loop {
            let Some(record) = self.leases().get(id).map(|held| held.record.clone()) else {
                return;
            };
            if stopped.recv_timeout(record.pause(uptime())) != Err(RecvTimeoutError::Timeout) {
                return;
            }

            let since = uptime();
            let renewed =
                request_lease(&record.call, |exchange| exchange.renew(record.lease.clone()));

            let mut leases = self.leases();
            let Some(held) = leases.get_mut(id) else { return };
            match renewed {
                Ok(Some(lease)) => {
                    held.record = Record { lease, since, ..record };
                    self.write(&held.record);
                }
                Err(error) if uptime() < record.end() && Path::new(&record.call.netns).exists() => {
                    warn!(lease = id, %error, "failed to renew a DHCP lease; will retry");
                }
                _ => {
                    // The server has refused, the lease has expired, or the network namespace is
                    // gone.
                    leases.remove(id);
                    return self.handle_lost_lease(&record.call);
                }
            }
        }
    }

    /// Handles a lost lease: takes the link down, since the address may now belong to another host.
    /// CHECK reports the reason.
    fn handle_lost_lease(&self, call: &Call) {
        fs::remove_file(self.file(call)).ok();
        let down = || -> Result<(), Failure> {
            let mut space = Netns::open(&call.netns)?;
            let dev = space.link(&call.interface)?;
            space.change(&dev, (0, link::UP), |_| {})
        };
        if down().is_ok() {
            let container = &call.container;
            let interface = &call.interface;
            warn!(container, interface, "DHCP lease expired; the interface is down");
        }
    }
}

/// Opens a DHCP socket on the container's link, and builds the request.
fn open(call: &Call) -> Result<(DhcpSocket, DhcpExchange), Failure> {
    let config = DhcpConfig::read(call)?;
    let mut space = Netns::open(&call.netns)?;
    let dev = space.link(&call.interface)?;
    space.up(&dev)?;
    let socket = space.run(|| DhcpSocket::open(dev.index))?;
    let socket = socket.map_err(during(format!("listen on {}", dev.name)))?;
    let mac = read_mac(&dev.mac_text())?.try_into().map_err(|_| "the link has no MAC address")?;
    let transaction = getrandom::u32().map_err(during("number a transaction"))?;
    Ok((socket, DhcpExchange::new(config, mac, &client_id(call), transaction)))
}

/// Retries a request until a server answers; `None` for a NAK.
fn request_lease(
    call: &Call,
    prepare: impl FnOnce(DhcpExchange) -> DhcpExchange,
) -> Result<Option<Lease>, Failure> {
    let (socket, exchange) = open(call)?;
    let mut exchange = prepare(exchange);
    let failed = |error: io::Error| format!("failed to exchange DHCP messages: {error}");

    for pause in PAUSES {
        socket.send(&exchange.next_frame()).map_err(failed)?;
        let deadline = Instant::now() + pause;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            let frame = socket.receive(remaining).map_err(failed)?;
            match frame.map_or(DhcpEvent::Nothing, |frame| exchange.handle_frame(&frame)) {
                DhcpEvent::Nothing => {}
                DhcpEvent::Offer => socket.send(&exchange.next_frame()).map_err(failed)?,
                DhcpEvent::Lease(lease) => return Ok(Some(lease)),
                DhcpEvent::Refusal => return Ok(None),
            }
        }
    }
    Err("no response from a DHCP server".into())
}
