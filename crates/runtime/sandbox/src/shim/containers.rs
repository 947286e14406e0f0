//! Containers and exec processes in the shim: forking, monitoring, stopping and exit status.

mod node_hooks;

use std::fs;
use std::io::ErrorKind;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use knarr_cri_core::NamespaceMode;
use knarr_sandbox_core::hook;
use knarr_sandbox_core::spec::{ContainerSpec, Process, Stdio};
use rustix::event::epoll;
use rustix::pipe::{PipeFlags, pipe_with};

use self::node_hooks::NodeHooks;
use super::child::{self, ChildMessage, InitType, Processes, Streams, Task, Users};
use super::hooks::Bundle;
use super::logs::{Log, Output, StreamState};
use super::rootfs::{self, Failure, FailureContext};
use super::{ClientId, Shim, Source, Starting};
use crate::cgroup::Hierarchies;
use crate::protocol::{self, Exit, Reply, Running};
use crate::state::{self, ContainerDir, SpecOnly};
use crate::sys::{self, Forked, Reaped};

/// A container that runs or is starting.
pub(super) struct Container {
    spec: ContainerSpec,
    dir: ContainerDir,
    process: Forked,
    started_at: i64,
    log: Log,
    pub(super) outputs: [Option<Output>; 2],
    /// The write end of its standard input, held to keep it open.
    pub(super) input: Option<OwnedFd>,
    /// Attachments whose end closes the input (`stdinOnce`).
    pub(super) once: Vec<ClientId>,
    setup: Option<Setup>,
    /// Set while its start depends on hooks that a client runs.
    node_hooks: Option<NodeHooks>,
    failure: Option<Failure>,
    /// The client to notify of the failure, once the child is reaped.
    failure_client: Option<ClientId>,
    /// The clients that wait for its exit.
    stopping: Vec<ClientId>,
    kill_at: Option<Instant>,
}

/// A child that has not executed the user's program yet.
struct Setup {
    socket: OwnedFd,
    source: u64,
    client: ClientId,
    /// Whether a container can see the process. It may have taken it over, so its messages may be
    /// displayed but are never acted on.
    is_exposed: bool,
}

/// Whether a starting child sent a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Something,
    Nothing,
}

/// An exec process.
pub(super) struct Exec {
    pub(super) client: ClientId,
    process: Forked,
    cgroup: String,
    setup: Option<Setup>,
    failure: Option<Failure>,
    /// The master, kept open to the end. Closing it would send SIGHUP only to the session leader,
    /// which could exit before [`hang_up`] reaches the others.
    terminal: Option<OwnedFd>,
    kill_at: Option<Instant>,
    timed_out: bool,
}

impl Container {
    /// Its entry in `Hello`; `None` while it is starting.
    pub(super) fn running(&self, id: &str) -> Option<Running> {
        let started_at = self.started_at;
        self.setup.is_none().then_some(Running {
            id: id.to_string(),
            pid: self.process.pid,
            started_at,
        })
    }

    /// The path of its cgroup.
    pub(super) fn cgroup(&self) -> &str {
        &self.spec.cgroup
    }

    /// The master of its terminal, if it has one.
    pub(super) fn terminal(&self) -> Option<&OwnedFd> {
        let has_one = self.spec.process.stdio == Stdio::Terminal;
        self.outputs[0].as_ref().filter(|_| has_one).map(Output::fd)
    }
}

/// Both ends of a container's standard streams.
struct Pipes {
    theirs: Streams,
    outputs: [Option<Output>; 2],
    input: Option<OwnedFd>,
}

fn pipes(stdio: Stdio) -> std::io::Result<Pipes> {
    let mut pipes = Pipes { theirs: None, outputs: [None, None], input: None };
    if stdio == Stdio::Terminal {
        return Ok(pipes);
    }

    let (out, their_out) = pipe_with(PipeFlags::CLOEXEC)?;
    let (err, their_err) = pipe_with(PipeFlags::CLOEXEC)?;
    let their_in = if stdio == Stdio::PipesWithInput {
        let (their_in, input) = pipe_with(PipeFlags::CLOEXEC)?;
        pipes.input = Some(input);
        their_in
    } else {
        sys::open_null()?
    };

    for end in [&out, &err] {
        rustix::io::ioctl_fionbio(end, true)?;
    }
    pipes.theirs = Some([their_in, their_out, their_err]);
    pipes.outputs = [Some(Output::new(out, "stdout")), Some(Output::new(err, "stderr"))];
    Ok(pipes)
}

impl Shim {
    pub(super) fn start_container(&mut self, client: ClientId, id: &str) {
        if self.containers.contains_key(id) {
            let why = format!("container {id} is already running");
            return self.send_reply(client, &Reply::Refused { why });
        }
        if let Err(message) = self.fork_container(client, id) {
            self.clean_cgroup(id);
            self.send_reply(client, &Reply::StartFailed { message });
        }
    }

    fn clean_cgroup(&self, id: &str) {
        let cgroup = format!("{}/{id}", self.record.spec.cgroup_parent);
        let _ = self.hierarchies.kill(&cgroup).and_then(|()| self.hierarchies.remove(&cgroup));
    }

    fn fork_container(&mut self, client: ClientId, id: &str) -> Result<(), Failure> {
        let dir = self.dir.container(id);
        let SpecOnly { spec } =
            state::read(&dir.record()).context(|| "read container.json".into())?;
        for name in ["rootfs", "upper", "work"] {
            fs::create_dir_all(dir.0.join(name)).context(|| format!("make {name}"))?;
        }

        let mut rules = spec.device_rules.clone();
        for node in spec.devices.iter().filter(|node| !node.access.is_empty()) {
            rules.push(grant(node)?);
        }
        self.hierarchies
            .create(&spec.cgroup, &spec.resources, &rules)
            .context(|| "control group".into())?;

        let log = Log::open(&spec.log_path).context(|| format!("open {}", spec.log_path))?;
        let pipes = pipes(spec.process.stdio).context(|| "pipes".into())?;
        let (ours, theirs) = protocol::pair().context(|| "socket".into())?;
        let processes = self.processes_of(&spec)?;

        let shim_pid = std::process::id().cast_signed();
        let pid_flag = if spec.pid == NamespaceMode::Container { sys::NEWPID } else { 0 };
        let Some(process) = sys::fork(pid_flag | sys::NEWNS).context(|| "fork".into())? else {
            // In the child, which never returns. Holding `ours` would hide the shim's death.
            drop(ours);
            let bundle = Bundle { dir: &dir, spec: &spec, sandbox: &self.record.spec, shim_pid };
            let init_type = InitType::Standard { bundle, hierarchies: &self.hierarchies };
            let users = self.users_of(&spec);
            let task = Task { init_type, process: &spec.process, processes, users };
            child::run(&theirs, &task, pipes.theirs);
        };
        drop((theirs, pipes.theirs));

        let added =
            self.hierarchies.add(&spec.cgroup, process.pid).context(|| "control group".into());
        let setup = added.and_then(|()| self.release(ours, client, Starting::Container(id.into())));
        let setup = setup.inspect_err(|_| {
            let _ = sys::signal(process.pidfd.as_fd(), libc::SIGKILL);
        })?;

        let mut container = Container {
            node_hooks: hook::any_on_node(&spec.hooks).then_some(NodeHooks::Creating(client)),
            spec,
            dir,
            process,
            started_at: 0,
            log,
            outputs: [None, None],
            input: pipes.input,
            once: Vec::new(),
            setup: Some(setup),
            failure: None,
            failure_client: None,
            stopping: Vec::new(),
            kill_at: None,
        };

        self.watch_outputs(id, &mut container, pipes.outputs)?;
        self.containers.insert(id.to_string(), container);
        Ok(())
    }

    fn watch_outputs(
        &mut self,
        id: &str,
        container: &mut Container,
        outputs: [Option<Output>; 2],
    ) -> Result<(), Failure> {
        for (stream, output) in outputs.into_iter().enumerate() {
            let source = Source::Output { container: id.into(), stream };
            container.outputs[stream] = output;
            if let Some(output) = &mut container.outputs[stream] {
                output.source = self.watch(output.fd(), source).context(|| "watch".into())?;
            }
        }
        Ok(())
    }

    /// The existing PID namespace that a new container joins, if any.
    fn processes_of(&self, spec: &ContainerSpec) -> Result<Option<Processes<'_>>, Failure> {
        let (process, proc) = match spec.pid {
            NamespaceMode::Container | NamespaceMode::Node => return Ok(None),
            NamespaceMode::Pod => {
                let init = self.init.as_ref().ok_or("the Pod has no shared PID namespace")?;
                (init, Some(self.dir.proc()))
            }
            NamespaceMode::Target => (&self.running(&spec.pid_target)?.process, None),
        };
        Ok(Some(Processes { member: process.pidfd.as_fd(), pid: process.pid, proc }))
    }

    /// A container that others may enter. A starting one may still have the node's mounts.
    fn running(&self, id: &str) -> Result<&Container, Failure> {
        let running = self.containers.get(id).filter(|container| container.setup.is_none());
        running.ok_or_else(|| format!("container {id} is not running"))
    }

    fn users_of(&self, spec: &ContainerSpec) -> Option<Users<'_>> {
        let namespace = self.users.as_ref()?.as_fd();
        spec.users.map(|range| Users { namespace, range })
    }

    /// Lets a child proceed once it is in its cgroups.
    fn release(
        &mut self,
        socket: OwnedFd,
        client: ClientId,
        starting: Starting,
    ) -> Result<Setup, Failure> {
        let source =
            self.watch(&socket, Source::Setup(starting)).context(|| "watch the child".into())?;
        protocol::send(&socket, &(), &[]).context(|| "release the child".into())?;
        Ok(Setup { socket, source, client, is_exposed: false })
    }

    pub(super) fn pump(&mut self, source: u64, id: &str, stream: usize) {
        let Some(container) = self.containers.get_mut(id) else { return };
        let Some(output) = &mut container.outputs[stream] else { return };
        if output.pump(&mut container.log) == StreamState::Ended {
            // A child that waits for hooks has a copy, which would keep reporting EOF.
            let _ = epoll::delete(&self.epoll, output.fd());
            container.outputs[stream] = None;
            self.sources.remove(&source);
        }
        self.update_polling(id, stream);
    }

    fn setup_of(&mut self, starting: &Starting) -> Option<&mut Setup> {
        match starting {
            Starting::Container(id) => self.containers.get_mut(id)?.setup.as_mut(),
            Starting::Exec(id) => self.execs.get_mut(id)?.setup.as_mut(),
        }
    }

    /// Reads a starting child's next message, if any; EOF means that the program runs. Never
    /// blocks, since others may stop the child (SIGSTOP).
    pub(super) fn read_child_message(&mut self, source: u64, starting: &Starting) -> Progress {
        let Some(Setup { socket, is_exposed, .. }) = self.setup_of(starting) else {
            return Progress::Nothing;
        };

        match protocol::receive_now::<ChildMessage>(socket) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Progress::Nothing,
            Ok(Some((ChildMessage::Failed(message), _))) => self.record_failure(starting, message),
            Ok(Some(_)) if *is_exposed => {}
            Ok(Some((ChildMessage::Exposed, _))) => *is_exposed = true,
            Ok(Some((ChildMessage::Creating, _))) => self.request_hooks(starting),
            Ok(Some((ChildMessage::Terminal, mut fds))) => self.store_terminal(starting, fds.pop()),
            Ok(Some((ChildMessage::Successor(pid), mut fds))) => {
                *is_exposed = true;
                if let Some(pidfd) = fds.pop() {
                    self.replace_with_successor(starting, Forked { pid, pidfd });
                }
            }
            Ok(None) | Err(_) => self.end_setup(source, starting),
        }
        Progress::Something
    }

    fn end_setup(&mut self, source: u64, starting: &Starting) {
        let setup = match starting {
            Starting::Container(id) => self.containers.get(id).and_then(|it| it.setup.as_ref()),
            Starting::Exec(id) => self.execs.get(id).and_then(|it| it.setup.as_ref()),
        };
        if let Some(setup) = setup {
            let _ = epoll::delete(&self.epoll, &setup.socket);
        }

        self.sources.remove(&source);
        match starting {
            Starting::Container(id) => self.container_started(id),
            Starting::Exec(id) => self.exec_started(*id),
        }
    }

    /// Replaces a child with its successor. A pending kill carries over.
    fn replace_with_successor(&mut self, starting: &Starting, process: Forked) {
        let pid = process.pid;
        let must_kill = match starting {
            Starting::Container(id) => {
                let container = self.containers.get_mut(id).expect("it was just found");
                container.process = process;
                !container.stopping.is_empty() || container.failure.is_some()
            }
            Starting::Exec(id) => {
                let exec = self.execs.get_mut(id).expect("it was just found");
                exec.process = process;
                exec.timed_out || !self.clients.contains_key(&exec.client)
            }
        };

        if must_kill {
            let _ = sys::kill(pid, libc::SIGKILL);
        }
    }

    fn store_terminal(&mut self, starting: &Starting, terminal: Option<OwnedFd>) {
        let Some(terminal) = terminal else { return };
        match starting {
            Starting::Exec(id) => {
                self.execs.get_mut(id).expect("it was just found").terminal = Some(terminal);
            }
            Starting::Container(id) => {
                let _ = rustix::io::ioctl_fionbio(&terminal, true);
                let mut output = Output::new(terminal, "stdout");
                let source = Source::Output { container: id.clone(), stream: 0 };
                output.source = self.watch(output.fd(), source).unwrap_or_default();
                let container = self.containers.get_mut(id).expect("it was just found");
                container.outputs[0] = Some(output);
            }
        }
    }

    fn record_failure(&mut self, starting: &Starting, why: Failure) {
        match starting {
            Starting::Container(id) => {
                self.containers.get_mut(id).expect("it was just found").failure = Some(why);
            }
            Starting::Exec(id) => {
                self.execs.get_mut(id).expect("it was just found").failure = Some(why);
            }
        }
    }

    /// Handles EOF on the child's socket: it runs, unless it reported a failure or was killed.
    fn container_started(&mut self, id: &str) {
        let container = self.containers.get_mut(id).expect("it was just found");
        let Some(setup) = container.setup.take() else { return };
        if matches!(container.node_hooks, Some(NodeHooks::Creating(_))) {
            container
                .failure
                .get_or_insert_with(|| "the container was killed as it started".into());
        }
        if container.failure.is_some() {
            container.failure_client = Some(setup.client);
            return;
        }
        container.started_at = state::now();
        let running = container.running(id).expect("it has been set up");
        let _ = state::write(&container.dir.running(), &running);
        self.send_reply(setup.client, &Reply::Started { pid: running.pid, at: running.started_at });
    }

    pub(super) fn stop_container(
        &mut self,
        client: ClientId,
        id: &str,
        signal: i32,
        timeout: Duration,
    ) {
        let Some(container) = self.containers.get_mut(id) else {
            return self.send_reply(client, &Reply::NotRunning);
        };

        container.stopping.push(client);
        let signal = if timeout.is_zero() { libc::SIGKILL } else { signal };
        let _ = sys::signal(container.process.pidfd.as_fd(), signal);

        let deadline = Instant::now() + timeout;
        let sooner = container.kill_at.map_or(deadline, |old| old.min(deadline));
        container.kill_at = (!timeout.is_zero()).then_some(sooner);
    }

    pub(super) fn reopen_log(&mut self, client: ClientId, id: &str) {
        let reply = match self.containers.get_mut(id).map(|container| container.log.reopen()) {
            None => Reply::NotRunning,
            Some(Ok(())) => Reply::Done,
            Some(Err(error)) => Reply::Refused { why: format!("reopen the log: {error}") },
        };
        self.send_reply(client, &reply);
    }

    pub(super) fn exec(
        &mut self,
        client: ClientId,
        id: &str,
        process: &Process,
        deadline: Option<Instant>,
        fds: Vec<OwnedFd>,
    ) {
        if let Err(message) = self.fork_exec(client, id, process, deadline, fds) {
            self.send_reply(client, &Reply::StartFailed { message });
        }
    }

    fn fork_exec(
        &mut self,
        client: ClientId,
        id: &str,
        process: &Process,
        kill_at: Option<Instant>,
        fds: Vec<OwnedFd>,
    ) -> Result<(), Failure> {
        let container = self.running(id)?;
        let cgroup = container.spec.cgroup.clone();
        let init = container.process.pid;
        let streams: Streams = <[OwnedFd; 3]>::try_from(fds).ok();

        let (ours, theirs) = protocol::pair().context(|| "socket".into())?;
        let Some(forked) = sys::fork(0).context(|| "fork".into())? else {
            // In the child, which never returns. Holding `ours` would hide the shim's death.
            drop(ours);
            let member = container.process.pidfd.as_fd();
            let processes = Some(Processes { member, pid: init, proc: None });
            let init_type = InitType::Setns { container: member };
            let task =
                Task { init_type, process, processes, users: self.users_of(&container.spec) };
            child::run(&theirs, &task, streams);
        };
        drop((theirs, streams));

        self.next_exec += 1;
        let exec_id = self.next_exec;
        let added =
            self.hierarchies.add_exec(&cgroup, forked.pid, init).context(|| "control group".into());
        let setup = added.and_then(|()| self.release(ours, client, Starting::Exec(exec_id)));
        let setup = setup.inspect_err(|_| {
            let _ = sys::signal(forked.pidfd.as_fd(), libc::SIGKILL);
        })?;

        let exec = Exec {
            client,
            process: forked,
            cgroup,
            setup: Some(setup),
            failure: None,
            terminal: None,
            kill_at,
            timed_out: false,
        };
        self.execs.insert(exec_id, exec);
        Ok(())
    }

    fn exec_started(&mut self, id: u64) {
        let exec = self.execs.get_mut(&id).expect("it was just found");
        exec.setup = None;
        if exec.failure.is_none() {
            let client = exec.client;
            let terminal = exec.terminal.iter();
            let started = Reply::Started { pid: exec.process.pid, at: state::now() };
            let fds: Vec<OwnedFd> = terminal.flat_map(OwnedFd::try_clone).collect();
            self.send_reply_with(client, &started, &fds);
        }
    }

    /// Reaps all exited children.
    pub(super) fn reap(&mut self) {
        let mut info = [0u8; 128];
        while rustix::io::read(&self.signals, &mut info).is_ok() {}
        while let Some(ended) = sys::reap() {
            let is_it = |process: &Forked| process.pid == ended.pid;
            let exec = self.execs.iter().find(|(_, exec)| is_it(&exec.process));
            let container = self.containers.iter().find(|(_, found)| is_it(&found.process));
            if let Some(id) = exec.map(|(id, _)| *id) {
                self.exec_ended(id, &ended);
            } else if let Some(id) = container.map(|(id, _)| id.clone()) {
                self.handle_container_exit(&id, &ended);
            }
        }
    }

    /// Reads an exited process's remaining messages, without waiting for EOF: an unannounced
    /// successor may hold the other end. Returns whether it has a successor.
    fn has_successor(&mut self, starting: &Starting, ended: &Reaped) -> bool {
        while let Some(source) = self.setup_of(starting).map(|setup| setup.source) {
            if self.read_child_message(source, starting) == Progress::Nothing {
                self.end_setup(source, starting);
            }

            let process = match starting {
                Starting::Container(id) => self.containers.get(id).map(|found| &found.process),
                Starting::Exec(id) => self.execs.get(id).map(|found| &found.process),
            };
            if process.is_some_and(|process| process.pid != ended.pid) {
                return true;
            }
        }
        false
    }

    fn exec_ended(&mut self, id: u64, ended: &Reaped) {
        if self.has_successor(&Starting::Exec(id), ended) {
            return;
        }
        let exec = self.execs.remove(&id).expect("the caller has found it");
        let reply = match exec.failure {
            Some(message) => Reply::StartFailed { message },
            None => Reply::ExecExited { code: ended.code, timed_out: exec.timed_out },
        };
        self.send_reply(exec.client, &reply);
    }

    fn handle_container_exit(&mut self, id: &str, ended: &Reaped) {
        if self.has_successor(&Starting::Container(id.to_string()), ended) {
            return;
        }

        let mut container = self.containers.remove(id).expect("the caller has found it");
        if container.spec.pid != NamespaceMode::Container {
            // Without its own PID namespace, its other processes outlive the first.
            let _ = self.hierarchies.kill(&container.spec.cgroup);
        }

        self.sources.retain(|_, source| {
            !matches!(source, Source::Output { container, .. }
                | Source::Tap { container, .. } if container == id)
        });
        for output in container.outputs.iter_mut().filter_map(Option::take) {
            let _ = epoll::delete(&self.epoll, output.fd());
            output.drain(&mut container.log);
        }

        let exit = self.exit_status(&container, ended.code);
        if let Some(oom) = self.hierarchies.oom_record(&container.spec.cgroup, exit.finished_at) {
            let _ = state::write(&container.dir.oom(), &oom);
        }
        let _ = self.hierarchies.remove(&container.spec.cgroup);
        let write_error = self.exits.save(id, &exit).err().map(|error| error.to_string());

        if let (Some(client), Some(message)) = (container.failure_client, container.failure) {
            self.send_reply(client, &Reply::StartFailed { message });
        }
        let reply = Reply::Exited { id: id.to_string(), exit, write_error };
        let waiting = container.stopping.into_iter().chain(self.subscribers.clone());
        for client in waiting.collect::<Vec<_>>() {
            self.send_reply(client, &reply);
        }
    }

    fn exit_status(&self, container: &Container, code: i32) -> Exit {
        let finished_at = state::now();
        let exit = |code, reason: &str, message: &str| Exit {
            started_at: container.started_at,
            finished_at,
            code,
            reason: reason.into(),
            message: message.into(),
        };

        match &container.failure {
            Some(message) => exit(child::NOT_STARTED, "StartError", message),
            None if self.hierarchies.oom_kills(&container.spec.cgroup) > 0 => {
                exit(code, "OOMKilled", "")
            }
            None if code == 0 => exit(code, "Completed", ""),
            None => exit(code, "Error", ""),
        }
    }

    pub(super) fn time_to_next_deadline(&self) -> Option<Duration> {
        let containers = self.containers.values().filter_map(|container| container.kill_at);
        let execs = self.execs.values().filter_map(|exec| exec.kill_at);
        let next = containers.chain(execs).chain(self.exits.retry_at()).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Gives the processes that are to be killed the time that a pause has taken from them.
    pub(super) fn postpone_kills(&mut self, by: Duration) {
        let containers = self.containers.values_mut().map(|container| &mut container.kill_at);
        let execs = self.execs.values_mut().map(|exec| &mut exec.kill_at);
        containers.chain(execs).flatten().for_each(|at| *at += by);
    }

    pub(super) fn kill_overdue(&mut self) {
        let now = Instant::now();
        for container in self.containers.values_mut() {
            if container.kill_at.take_if(|at| *at <= now).is_some() {
                let _ = sys::signal(container.process.pidfd.as_fd(), libc::SIGKILL);
            }
        }
        for exec in self.execs.values_mut() {
            if exec.kill_at.take_if(|at| *at <= now).is_some() {
                exec.timed_out = true;
                kill_session(exec.process.pid);
            }
        }
    }
}

/// Ends an exec whose client is gone. Its whole session gets SIGHUP, as when a terminal closes
/// (`nohup` survives), and its process group is killed.
pub(super) fn hang_up(hierarchies: &Hierarchies, exec: &Exec) {
    let session = rustix::process::Pid::from_raw(exec.process.pid);
    let ours = |pid: &i32| {
        let pid = rustix::process::Pid::from_raw(*pid);
        pid.is_some() && rustix::process::getsid(pid).ok() == session
    };
    for process in hierarchies.processes(&exec.cgroup).into_iter().filter(ours) {
        let _ = sys::kill(process, libc::SIGHUP);
        let _ = sys::kill(process, libc::SIGCONT);
    }
    kill_session(exec.process.pid);
}

/// Kills an unreaped process and its process group.
pub(super) fn kill_session(pid: i32) {
    // The process may not be a group leader yet.
    let _ = sys::kill(-pid, libc::SIGKILL);
    let _ = sys::kill(pid, libc::SIGKILL);
}

/// The rule that lets a container use a device of the node.
fn grant(
    node: &knarr_sandbox_core::spec::DeviceNode,
) -> Result<knarr_sandbox_core::spec::DeviceRule, Failure> {
    use knarr_sandbox_core::spec::{DeviceKind, DeviceRule};
    let rootfs::HostDevice { kind, number, .. } = rootfs::HostDevice::of(node)?;
    let is_block = kind == rustix::fs::FileType::BlockDevice;
    Ok(DeviceRule {
        allow: true,
        kind: if is_block { DeviceKind::Block } else { DeviceKind::Char },
        major: Some(rustix::fs::major(number)),
        minor: Some(rustix::fs::minor(number)),
        access: node.access.clone(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};
    use std::thread::JoinHandle;

    use knarr_cri_core::PodSandboxConfig;
    use knarr_sandbox_core::generate;
    use knarr_sandbox_core::spec::NetworkNs;

    use super::*;
    use crate::state::{SandboxDir, SandboxRecord};

    /// A shim with a starting exec whose process holds its socket and sends nothing.
    fn with_silent_exec(dir: &tempfile::TempDir) -> (Shim, OwnedFd) {
        let mut config = PodSandboxConfig::default();
        config.linux.cgroup_parent = "/silent".into();
        let spec = generate::sandbox_spec(&config, "id", NetworkNs::Node, None).unwrap();
        let record = SandboxRecord { version: 2, config, spec, created_at: 0 };
        let dir = SandboxDir(dir.path().into());
        let mut shim = Shim::new(dir, record, Hierarchies::detect().unwrap()).unwrap();

        let (socket, theirs) = protocol::pair().unwrap();
        let source = shim.watch(&socket, Source::Setup(Starting::Exec(1))).unwrap();
        let pid = i32::try_from(std::process::id()).unwrap();

        let exec = Exec {
            client: 0,
            process: Forked { pid, pidfd: sys::pidfd_open(pid).unwrap() },
            cgroup: String::new(),
            setup: Some(Setup { socket, source, client: 0, is_exposed: false }),
            failure: None,
            terminal: None,
            kill_at: None,
            timed_out: false,
        };
        shim.execs.insert(1, exec);
        (shim, theirs)
    }

    /// Closes a socket after a timeout. The thread returns whether it timed out.
    fn patience(socket: OwnedFd) -> (Sender<()>, JoinHandle<bool>) {
        let (done, waited) = channel();
        let late = move || {
            let late = waited.recv_timeout(Duration::from_secs(60)).is_err();
            drop(socket);
            late
        };
        (done, std::thread::spawn(late))
    }

    #[test]
    fn shim_does_not_block_on_a_starting_child() {
        let dir = tempfile::tempdir().unwrap();
        let (mut shim, theirs) = with_silent_exec(&dir);
        let (done, late) = patience(theirs);
        let source = shim.execs[&1].setup.as_ref().unwrap().source;

        // Simulates a stale epoll event, whose message was already read while reaping another
        // child.
        shim.handle(source);
        assert!(shim.execs[&1].setup.is_some(), "it is still starting");

        let ended = Reaped { pid: shim.execs[&1].process.pid, code: 0 };
        shim.exec_ended(1, &ended);
        let _ = done.send(());
        assert!(!late.join().unwrap(), "the shim has waited for the child");
        assert!(shim.execs.is_empty() && !shim.sources.contains_key(&source));
    }
}
