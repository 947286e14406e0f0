//! The shim: one small, single-threaded process per Pod that is the parent of its containers.
//!
//! It holds the Pod's namespaces, forks containers, writes their logs, records their exit status,
//! and serves the kubelet on a socket. It waits for all events in one epoll and has no other
//! wake-ups. When it dies, all its containers die (`PR_SET_PDEATHSIG`).

mod attach;
mod child;
mod containers;
mod exits;
mod hooks;
mod logs;
mod namespaces;
mod pause;
mod rootfs;
mod single_user;

pub(crate) use child::{ARCH, drop_bounds};

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use knarr_cri_core::NamespaceMode;
use rustix::event::epoll;

use crate::cgroup::Hierarchies;
use crate::protocol::{self, Reply, Request};
use crate::state::{self, SandboxDir, SandboxRecord};
use crate::sys::{self, Forked};
use containers::{Container, Exec};
use exits::ExitWriter;
use rootfs::{Failure, FailureContext};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Listener,
    Signals,
    /// A connection of the agent.
    Client,
    /// An output stream of a container.
    Output {
        container: String,
        stream: usize,
    },
    /// A pipe of an attachment that can be written to again.
    Tap {
        container: String,
        stream: usize,
    },
    /// The socket to a starting child: a container's or an exec's.
    Setup(Starting),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Starting {
    Container(String),
    Exec(u64),
}

/// Identifies a connection of the agent.
type ClientId = u64;

struct Shim {
    dir: SandboxDir,
    record: SandboxRecord,
    hierarchies: Hierarchies,
    epoll: OwnedFd,
    sources: BTreeMap<u64, Source>,
    next_source: u64,
    clients: BTreeMap<ClientId, OwnedFd>,
    subscribers: Vec<ClientId>,
    containers: BTreeMap<String, Container>,
    exits: ExitWriter,
    /// Keyed by a separate ID, since an exec's PID changes while it starts.
    execs: BTreeMap<u64, Exec>,
    next_exec: u64,
    /// First process of the shared process namespace.
    init: Option<Forked>,
    /// The Pod's own user namespace.
    users: Option<OwnedFd>,
    listener: OwnedFd,
    signals: OwnedFd,
    pause: Option<pause::Pause>,
    /// Set by `Shutdown`.
    ending: bool,
}

/// Runs a shim; to be called from `main` before any thread exists.
///
/// `args` are the directory of the sandbox and the process id of the kubelet. The outcome of the
/// start is written to standard output: `ok`, or the error's text.
pub fn shim_main(args: &[String]) -> ExitCode {
    let [dir, agent] = args else { return ExitCode::from(2) };
    // Close descriptors that the agent may have inherited.
    let _ = sys::close_from(3, &[]);
    sys::usual_umask();

    let started = start(SandboxDir(PathBuf::from(dir)), agent);
    let outcome = match &started {
        Ok(_) => "ok",
        Err(failure) => failure.as_str(),
    };
    let reported = io::stdout().write_all(outcome.as_bytes()).and_then(|()| io::stdout().flush());

    let (Ok(shim), Ok(())) = (started, reported) else { return ExitCode::FAILURE };
    match detach_from_agent().and_then(|()| shim.run()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Detaches from the agent, so that the shim survives its death.
fn detach_from_agent() -> io::Result<()> {
    let null = fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    for number in 0..=2 {
        sys::dup_to(null.as_fd(), number)?;
    }
    sys::prctl(libc::PR_SET_PDEATHSIG, 0, 0)
}

fn start(dir: SandboxDir, agent: &str) -> Result<Shim, Failure> {
    // Die with the agent until success is reported: before that, no agent knows of this shim.
    sys::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as u64, 0).context(|| "prctl".into())?;
    let parent = rustix::process::getppid().map_or(0, |pid| pid.as_raw_nonzero().get());
    if parent.to_string() != agent {
        return Err("the kubelet disconnected".into());
    }

    // Not dumpable, so that containers cannot inspect a child before it executes its program.
    sys::prctl(libc::PR_SET_DUMPABLE, 0, 0).context(|| "prctl".into())?;
    sys::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0).context(|| "prctl".into())?;
    sys::prctl(libc::PR_SET_NAME, c"knarr-shim".as_ptr() as u64, 0).context(|| "prctl".into())?;
    rustix::process::setsid().context(|| "new session".into())?;
    crate::apparmor::leave_own_profile();

    let record: SandboxRecord =
        state::read(&dir.record()).context(|| "read sandbox.json".into())?;
    let hierarchies = Hierarchies::detect().context(|| "find the cgroup hierarchy".into())?;
    let spec = &record.spec;

    let pid = i32::try_from(std::process::id()).expect("process ids are 31 bits");
    hierarchies
        .create(&spec.cgroup, &Default::default(), &spec.device_rules)
        .and_then(|()| hierarchies.add(&spec.cgroup, pid))
        .context(|| "control group".into())?;
    // Fails without CAP_SYS_RESOURCE on some machines.
    let _ = fs::write("/proc/self/oom_score_adj", "-998");

    let users = namespaces::enter(spec, &dir.shm())?;
    let shares_pids = spec.pid == NamespaceMode::Pod;
    let init = if shares_pids { Some(namespaces::start_init(&dir.proc())?) } else { None };
    let shim = Shim::new(dir, record, hierarchies).context(|| "start the shim".into())?;
    Ok(Shim { init, users, ..shim })
}

impl Shim {
    fn new(dir: SandboxDir, record: SandboxRecord, hierarchies: Hierarchies) -> io::Result<Shim> {
        let mut shim = Shim {
            listener: protocol::listen(&dir.0)?,
            signals: sys::signal_fd()?,
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            exits: ExitWriter::new(dir.clone()),
            dir,
            record,
            hierarchies,
            init: None,
            users: None,
            sources: BTreeMap::new(),
            next_source: 0,
            clients: BTreeMap::new(),
            subscribers: Vec::new(),
            containers: BTreeMap::new(),
            execs: BTreeMap::new(),
            next_exec: 0,
            pause: None,
            ending: false,
        };

        let listener = shim.listener.try_clone()?;
        let signals = shim.signals.try_clone()?;
        shim.watch(&listener, Source::Listener)?;
        shim.watch(&signals, Source::Signals)?;
        Ok(shim)
    }

    fn watch(&mut self, fd: &OwnedFd, source: Source) -> io::Result<u64> {
        self.next_source += 1;
        let data = epoll::EventData::new_u64(self.next_source);
        epoll::add(&self.epoll, fd, data, epoll::EventFlags::IN)?;
        self.sources.insert(self.next_source, source);
        Ok(self.next_source)
    }

    fn run(mut self) -> io::Result<()> {
        let mut space = [const { std::mem::MaybeUninit::uninit() }; 32];
        while !self.ending {
            let pause = self.pause.as_ref().map(pause::Pause::time_left);
            let timeout = pause.or_else(|| self.time_to_next_deadline());
            let timeout = timeout.map(|left| rustix::event::Timespec {
                tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: left.subsec_nanos().into(),
            });
            let ready: Vec<u64> = match epoll::wait(&self.epoll, &mut space, timeout.as_ref()) {
                Ok((events, _)) => events.iter().map(|event| event.data.u64()).collect(),
                Err(rustix::io::Errno::INTR) => Vec::new(),
                Err(error) => return Err(error.into()),
            };

            for id in ready {
                self.handle(id);
            }
            self.end_overdue_pause();
            if self.pause.is_none() {
                self.kill_overdue();
            }
            self.exits.retry();
        }
        Ok(())
    }

    fn handle(&mut self, id: u64) {
        match self.sources.get(&id).cloned() {
            Some(Source::Listener) => self.accept(),
            Some(Source::Signals) => self.reap(),
            Some(Source::Client) => self.read_request(id),
            Some(Source::Output { container, stream }) => self.pump(id, &container, stream),
            Some(Source::Tap { container, stream }) => self.tap_ready(&container, stream),
            Some(Source::Setup(starting)) => {
                self.read_child_message(id, &starting);
            }
            // The event's source was removed while handling an earlier event of the same batch.
            None => {}
        }
    }

    fn accept(&mut self) {
        let flags = rustix::net::SocketFlags::CLOEXEC;
        while let Ok(client) = rustix::net::accept_with(&self.listener, flags) {
            if let Ok(id) = self.watch(&client, Source::Client) {
                self.clients.insert(id, client);
            }
        }
    }

    /// Reads one request from a connection, or its EOF.
    fn read_request(&mut self, client: ClientId) {
        let Some(socket) = self.clients.get(&client) else { return };
        match protocol::receive_request(socket) {
            Ok(Some((value, fds))) => match knarr_json_core::from_value(value) {
                Ok(request) => self.handle_request(client, request, fds),
                Err(error) => {
                    let why = format!("protocol version {}: {error}", protocol::VERSION);
                    self.send_reply(client, &Reply::Refused { why });
                }
            },
            Ok(None) | Err(_) => self.forget_client(client),
        }
    }

    fn handle_request(&mut self, client: ClientId, request: Request, fds: Vec<OwnedFd>) {
        if let Some(pause) = &mut self.pause
            && matches!(request, Request::Start { .. } | Request::Exec { .. })
        {
            return pause.defer(client, request, fds);
        }

        match request {
            Request::Subscribe => self.subscribe(client),
            Request::Start { id } => self.start_container(client, &id),
            Request::HooksEnded { id, error } => self.hooks_ended(client, &id, error),
            Request::Stop { id, signal, timeout_ms } => {
                // The pause would use up the container's grace period.
                self.abort_pause("one of its containers is being stopped");
                self.stop_container(client, &id, signal, Duration::from_millis(timeout_ms));
            }
            Request::ReopenLog { id } => self.reopen_log(client, &id),
            Request::Exec { id, process, timeout_ms } => {
                let deadline = timeout_ms.map(|ms| Instant::now() + Duration::from_millis(ms));
                self.exec(client, &id, &process, deadline, fds);
            }
            Request::AttachOutput { id } => self.attach_output(client, &id, fds),
            Request::AttachInput { id, at_end } => self.attach_input(client, &id, at_end),
            Request::Pause { timeout_ms } => self.pause(client, Duration::from_millis(timeout_ms)),
            Request::Resume => self.resume(client),
            Request::Shutdown => self.shut_down(client),
        }
    }

    fn subscribe(&mut self, client: ClientId) {
        self.subscribers.push(client);
        let running = self.containers.iter().filter_map(|(id, container)| container.running(id));
        let hello = Reply::Hello {
            version: protocol::VERSION,
            running: running.collect(),
            unsaved_exits: self.exits.unsaved().clone(),
        };
        self.send_reply(client, &hello);
    }

    fn shut_down(&mut self, client: ClientId) {
        if self.containers.is_empty() {
            self.send_reply(client, &Reply::Done);
            self.ending = true;
        } else {
            let why = "containers are still running".to_string();
            self.send_reply(client, &Reply::Refused { why });
        }
    }

    fn send_reply(&mut self, client: ClientId, reply: &Reply) {
        self.send_reply_with(client, reply, &[]);
    }

    fn send_reply_with(&mut self, client: ClientId, reply: &Reply, fds: &[OwnedFd]) {
        let Some(socket) = self.clients.get(&client) else { return };
        let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        // Drop an agent that does not read; it reconnects and resynchronizes.
        let _ = rustix::io::ioctl_fionbio(socket, true);
        let sent = protocol::send(socket, reply, &fds);
        let _ = rustix::io::ioctl_fionbio(socket, false);
        if sent.is_err() {
            self.forget_client(client);
        }
    }

    /// Closing a connection kills the exec that it waits for and the container whose hooks it runs,
    /// and ends its attachment or pause.
    fn forget_client(&mut self, client: ClientId) {
        self.sources.remove(&client);
        if let Some(socket) = self.clients.remove(&client) {
            // A child that waits for hooks has a copy, which would keep reporting EOF.
            let _ = epoll::delete(&self.epoll, &socket);
        }
        self.detach(client);
        self.end_pause_of(client);
        self.abort_start_by(client);
        self.subscribers.retain(|id| *id != client);
        let of_client = self.execs.values().filter(|exec| exec.client == client);
        of_client.for_each(|exec| containers::hang_up(&self.hierarchies, exec));
    }
}
