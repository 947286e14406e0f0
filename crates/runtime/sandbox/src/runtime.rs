//! The kubelet's side of the embedded runtime: CRI's RuntimeService as blocking calls.
//!
//! This side owns the configuration, stored in the state directory. The shims own the process state
//! and report it on one subscription each; one thread waits on all subscriptions. Nothing is
//! polled, and nothing here outlives the call: a kubelet that dies leaves the shims running and
//! finds them again.

mod adopt;
mod details;
mod hooks;
mod labels;
mod pause;
mod pod_resources;
mod resolv_conf;
mod start;
mod status;
mod unreadable;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio as ChildStdio};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use knarr_cri_core as cri;
use knarr_cri_core::{
    ContainerState, NamespaceMode, PodSandboxState, SecurityProfile, UserNamespace,
};
use knarr_gostd_core::hex;
use knarr_images_core::image::ImageConfig;
use knarr_sandbox_core::capability;
use knarr_sandbox_core::cdi::ContainerEdits;
use knarr_sandbox_core::generate;
use knarr_sandbox_core::generate::ContainerRequest;
use knarr_sandbox_core::hook::Stage;
use knarr_sandbox_core::oci;
use knarr_sandbox_core::selinux::ContainerContexts;
use knarr_sandbox_core::spec::{IdRange, NetworkNs, Process, Rootfs, Stdio};

use crate::apparmor::AppArmor;
use crate::cgroup::Hierarchies;
use crate::overlay::MountReference;
use crate::protocol::{self, Exit, Reply, Request};
use crate::selinux;
use crate::state::{self, ContainerDir, ContainerRecord, SandboxDir, SandboxRecord};
use crate::watch::Watcher;
use crate::{Error, cleanup, netns, poststop, sys};

/// How long a shim may take to end a container after SIGKILL.
const ENDS_WITHIN: Duration = Duration::from_secs(20);
/// Most bytes read of a seccomp profile.
const MAX_PROFILE: u64 = 1 << 20;

/// Where a runtime keeps its state and how it starts shims.
#[derive(Clone, Debug)]
pub struct Config {
    /// State directory; everything below it belongs to this runtime.
    pub state_dir: PathBuf,
    /// Executable and leading arguments of a shim, normally `/proc/self/exe pod-shim`. They are
    /// followed by the arguments of [`crate::shim_main`]. The executable is held from the start on:
    /// another may take its place on the disk while this process runs.
    pub shim: Vec<String>,
    /// The node's index on this machine (0 … 99). Nodes that share a machine use different user ID
    /// ranges for their Pods.
    pub node: u16,
    /// Whether containers get SELinux contexts.
    pub selinux: bool,
}

/// An asynchronous runtime event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A container's first process ended; the status says how.
    ContainerExited(Box<cri::ContainerStatus>),
    /// A sandbox is not ready any more, because its shim died.
    SandboxNotReady(String),
}

/// The arguments of `create_container`.
pub struct CreateContainer<'a> {
    /// The sandbox to create it in.
    pub sandbox_id: &'a str,
    /// The requested configuration.
    pub config: &'a cri::ContainerConfig,
    /// Configuration of the image.
    pub image: &'a ImageConfig,
    /// Read-only layers of the image.
    pub rootfs: Rootfs,
    /// The layers of its image volumes, by image ID.
    pub image_volumes: BTreeMap<String, Rootfs>,
    /// The CDI edits of its devices.
    pub edits: ContainerEdits,
}

/// The embedded runtime. Calls block; share it by `Arc` and call from blocking tasks.
pub struct Runtime {
    inner: Arc<Inner>,
    /// The shim's executable, and its leading arguments.
    shim: Option<(OwnedFd, Vec<String>)>,
    _watcher: Watcher,
}

/// The state that calls and the watcher thread share.
pub(crate) struct Inner {
    dir: PathBuf,
    hierarchies: Hierarchies,
    state: Mutex<State>,
    /// Notified when a pause ends.
    resumed: Condvar,
    events: Sender<Event>,
    node: u16,
    apparmor: AppArmor,
    selinux: Option<ContainerContexts>,
}

#[derive(Default)]
struct State {
    sandboxes: BTreeMap<String, Sandbox>,
    /// Ids of user namespaces, by sandbox.
    users: BTreeMap<String, IdRange>,
    containers: BTreeMap<String, Container>,
    unreadable: BTreeMap<String, unreadable::Unreadable>,
    /// The volumes whose writers are paused.
    paused_volumes: Vec<String>,
    /// The sandboxes of those writers.
    paused_sandboxes: BTreeSet<String>,
    /// When the last pause of a sandbox has ended, or will at the latest.
    pause_ends: BTreeMap<String, Instant>,
}

struct Sandbox {
    record: SandboxRecord,
    state: PodSandboxState,
    netns: Option<String>,
    /// Version of the protocol that its shim speaks.
    version: u32,
    /// The shim, if this agent started it and must reap it.
    shim: Option<Child>,
}

struct Container {
    sandbox: String,
    record: ContainerRecord,
    status: cri::ContainerStatus,
    /// The PID of the container's first process while it runs, else 0.
    pid: i32,
    /// Its root file system, while it runs.
    root: Option<MountReference>,
}

/// Receiving end of the events; blocking `recv`.
pub type Events = std::sync::mpsc::Receiver<Event>;

/// Adds the failed operation to an I/O error.
pub(crate) fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let what = what.into();
    move |error| Error::Io(what, error)
}

/// 64 hex digits.
fn new_id() -> Result<String, Error> {
    let mut bytes = [0u8; 32];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| Error::Io("random id".into(), error.into()))?;
    Ok(hex::encode(&bytes))
}

/// Sends a request on a new connection, and returns the connection to read the reply from.
fn send_to_shim(dir: &SandboxDir, request: &Request) -> Result<OwnedFd, Error> {
    let socket = protocol::connect(&dir.0).map_err(io_error("connect to the pod shim"))?;
    protocol::send_request(&socket, request, &[])
        .map_err(io_error("send a request to the pod shim"))?;
    Ok(socket)
}

/// Waits for a shim's reply to a stop.
fn receive_stop_reply(socket: &OwnedFd, grace: Duration) -> Result<Reply, Error> {
    protocol::answer_within(socket, grace.saturating_add(ENDS_WITHIN))
        .map_err(io_error("wait for the pod shim"))?;
    receive_reply(socket)
}

/// Receives a shim's next reply.
fn receive_reply(socket: &OwnedFd) -> Result<Reply, Error> {
    let received = protocol::receive(socket).map_err(io_error("read from the pod shim"))?;
    let gone = || Error::Io("pod shim".into(), io::ErrorKind::UnexpectedEof.into());
    received.map(|(reply, _)| reply).ok_or_else(gone)
}

/// Converts an unexpected reply to an error.
pub(crate) fn unexpected(reply: &Reply) -> Error {
    match reply {
        Reply::Refused { why } => Error::Invalid(why.clone()),
        Reply::StartFailed { message } => Error::Start(message.clone()),
        Reply::ExecExited { timed_out: true, .. } => Error::Timeout,
        Reply::NotRunning => Error::Invalid("the container is not running".into()),
        other => Error::Invalid(format!("unexpected reply from the pod shim: {other:?}")),
    }
}

impl Runtime {
    /// Opens the state directory, adopts running sandboxes, and reports exits since the last run as
    /// events.
    ///
    /// # Errors
    /// The state directory or the cgroups cannot be read.
    pub fn open(config: Config) -> Result<(Runtime, Events), Error> {
        // Opened read-only: a container that sees a shim process can reach its executable
        // (`/proc/PID/exe`).
        let shim = match config.shim.split_first() {
            Some((program, args)) => {
                let program =
                    sys::read_only(program).map_err(io_error("seal the pod shim's executable"))?;
                Some((program, args.to_vec()))
            }
            None => None,
        };

        fs::create_dir_all(config.state_dir.join("sandboxes"))
            .map_err(io_error("create the state directory"))?;
        // Unbounded, since nothing receives before this returns. There are never more events than
        // containers and sandboxes.
        let (events, receiver) = std::sync::mpsc::channel();
        let inner = Arc::new(Inner {
            hierarchies: Hierarchies::detect().map_err(io_error("find the cgroup hierarchy"))?,
            dir: config.state_dir,
            state: Mutex::default(),
            resumed: Condvar::new(),
            events,
            node: config.node,
            apparmor: AppArmor::detect(),
            selinux: config.selinux.then(selinux::container_contexts).transpose()?,
        });

        let ids = state::folder_names(&inner.dir.join("sandboxes"))
            .map_err(io_error("list the sandboxes"))?;
        for id in &ids {
            if let Err(error) = inner.load(id) {
                // The next start tries again.
                tracing::error!(sandbox = id, %error, "failed to adopt a sandbox");
            }
        }

        let watcher = Watcher::start(inner.clone()).map_err(io_error("watch the pod shims"))?;
        for id in ids {
            if inner.lock().sandboxes.contains_key(&id) {
                watcher.adopt(&id);
            }
        }
        Ok((Runtime { inner, shim, _watcher: watcher }, receiver))
    }

    /// Creates a sandbox and its shim, and returns its ID.
    ///
    /// # Errors
    /// The shim could not start; nothing is left of it.
    pub fn run_pod_sandbox(
        &self,
        config: &cri::PodSandboxConfig,
        netns: NetworkNs,
    ) -> Result<String, Error> {
        let id = new_id()?;
        let config = &generate::with_cgroup_parent(config, &id);
        let users = self.inner.reserve_users(&id, config)?;

        let started = generate::sandbox_spec(config, &id, netns, users)
            .map_err(|error| Error::Invalid(error.to_string()))
            .and_then(|mut spec| {
                spec.mount_label = self.inner.shared_label(&id, config);
                let record = SandboxRecord {
                    version: knarr_sandbox_core::record::VERSION,
                    config: config.clone(),
                    spec,
                    created_at: state::now(),
                };
                self.start_sandbox(&id, record)
            });

        if started.is_err() {
            // The first error is reported; `cleanup` finds what cannot be removed now.
            let _ = cleanup::remove_sandbox(&self.inner.hierarchies, &self.inner.sandbox_dir(&id));
            self.inner.lock().users.remove(&id);
        }
        started.map(|()| id)
    }

    fn start_sandbox(&self, id: &str, record: SandboxRecord) -> Result<(), Error> {
        let dir = self.inner.sandbox_dir(id);
        fs::create_dir_all(dir.0.join("containers"))
            .map_err(io_error("create the sandbox directory"))?;
        state::write(&dir.record(), &record).map_err(io_error("write sandbox.json"))?;
        resolv_conf::write(&dir, record.config.dns_config.as_ref())
            .map_err(io_error("write resolv.conf"))?;

        let limits = record.spec.resources.clone().unwrap_or_default();
        self.inner
            .hierarchies
            .create(&record.spec.cgroup_parent, &limits, &[])
            .map_err(io_error("create the Pod's cgroup"))?;

        let shim = self.spawn_shim(&dir)?;
        let netns = match &record.spec.network {
            NetworkNs::Node => None,
            NetworkNs::Path(path) => Some(path.clone()),
            NetworkNs::New => {
                if let Err(error) = netns::pin(id, shim.id().cast_signed()) {
                    tracing::warn!(sandbox = id, %error, "failed to pin a network namespace");
                }
                Some(netns::path(id, shim.id().cast_signed()))
            }
        };

        let state = PodSandboxState::Ready;
        let version = protocol::VERSION;
        let sandbox = Sandbox { record, state, netns, version, shim: Some(shim) };
        self.inner.lock().sandboxes.insert(id.to_string(), sandbox);
        self._watcher.adopt(id);
        Ok(())
    }

    /// Starts a shim and waits until it is ready.
    fn spawn_shim(&self, dir: &SandboxDir) -> Result<Child, Error> {
        let (executable, args) =
            self.shim.as_ref().ok_or_else(|| Error::Invalid("no shim configured".into()))?;
        let mut child = Command::new(format!("/proc/self/fd/{}", executable.as_raw_fd()))
            .args(args)
            .arg(&dir.0)
            .arg(std::process::id().to_string())
            .current_dir("/")
            .env_clear()
            .stdin(ChildStdio::null())
            .stdout(ChildStdio::piped())
            .stderr(ChildStdio::null())
            .spawn()
            .map_err(io_error("start the pod shim"))?;

        let mut answer = String::new();
        let read = child.stdout.take().map(|mut out| out.read_to_string(&mut answer));
        if let (Some(Ok(_)), "ok") = (read, answer.as_str()) {
            return Ok(child);
        }

        let _ = child.kill();
        let _ = child.wait();
        let message =
            if answer.is_empty() { "the pod shim exited without a message".into() } else { answer };
        Err(Error::Start(format!("pod shim: {message}")))
    }

    /// Kills the sandbox's containers, ends its shim, and waits for their `poststop` hooks.
    /// Stopping twice is fine.
    ///
    /// # Errors
    /// Its processes do not exit.
    pub fn stop_pod_sandbox(&self, id: &str) -> Result<(), Error> {
        self.end_processes(id)?;

        // The kubelet releases the Pod's devices next.
        for container in self.inner.containers_of(id) {
            poststop::finish(&self.inner.sandbox_dir(id).container(&container));
        }
        Ok(())
    }

    fn end_processes(&self, id: &str) -> Result<(), Error> {
        if self.inner.is_unreadable(id) {
            return self.inner.take_down(id);
        }
        if self.inner.lock().sandboxes.get(id).is_none_or(|s| s.state == PodSandboxState::NotReady)
        {
            return Ok(());
        }

        for container in self.inner.containers_of(id) {
            // A container that its shim fails to stop is killed with the sandbox.
            let _ = self.stop_container(&container, Duration::ZERO);
        }

        let dir = self.inner.sandbox_dir(id);
        if let Some(sandbox) = self.inner.lock().sandboxes.get_mut(id) {
            sandbox.state = PodSandboxState::NotReady;
        }
        // A shim that does not answer is killed with its group.
        let _ = send_to_shim(&dir, &Request::Shutdown)
            .and_then(|shim| receive_stop_reply(&shim, Duration::ZERO));
        self.inner.take_down(id)
    }

    /// Stops a sandbox and removes it with its containers. Removing twice is fine.
    ///
    /// # Errors
    /// Its processes do not exit, or a directory cannot be removed.
    pub fn remove_pod_sandbox(&self, id: &str) -> Result<(), Error> {
        self.stop_pod_sandbox(id)?;
        let dir = self.inner.sandbox_dir(id);
        cleanup::remove_sandbox(&self.inner.hierarchies, &dir)
            .map_err(io_error("remove the sandbox"))?;
        let mut state = self.inner.lock();
        state.containers.retain(|_, container| container.sandbox != id);
        state.sandboxes.remove(id);
        state.unreadable.remove(id);
        state.pause_ends.remove(id);
        state.users.remove(id);
        Ok(())
    }

    /// The status of a sandbox, without its addresses, which networking knows.
    ///
    /// # Errors
    /// The ID is unknown.
    pub fn pod_sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatus, Error> {
        let state = self.inner.lock();
        if let Some(unreadable) = state.unreadable.get(id) {
            return Err(unreadable.error(id));
        }
        Ok(state.sandboxes.get(id).ok_or_else(|| not_found("sandbox", id))?.status(id))
    }

    /// All sandboxes, by id.
    #[must_use]
    pub fn list_pod_sandbox(&self) -> Vec<cri::PodSandbox> {
        let state = self.inner.lock();
        let unreadable = state.unreadable.iter().map(|(id, sandbox)| sandbox.listed(id));
        state.sandboxes.iter().map(|(id, sandbox)| sandbox.listed(id)).chain(unreadable).collect()
    }

    /// A sandbox's configuration and the path of its network namespace; `None` for the host's.
    ///
    /// # Errors
    /// The ID is unknown.
    pub fn config_and_netns(
        &self,
        id: &str,
    ) -> Result<(cri::PodSandboxConfig, Option<String>), Error> {
        let state = self.inner.lock();
        if let Some(unreadable) = state.unreadable.get(id) {
            return Ok((unreadable.config.clone(), None));
        }
        let sandbox = state.sandboxes.get(id).ok_or_else(|| not_found("sandbox", id))?;
        Ok((sandbox.record.config.clone(), sandbox.netns.clone()))
    }

    /// Resolves and stores a container's full specification, and returns its ID. Nothing runs yet.
    ///
    /// # Errors
    /// The request contradicts itself.
    pub fn create_container(&self, request: CreateContainer<'_>) -> Result<String, Error> {
        let id = new_id()?;
        let CreateContainer { sandbox_id, config, image, rootfs, image_volumes, edits } = request;
        let (sandbox, shim_version) = self.inner.ready_sandbox(sandbox_id)?;
        let dir = self.inner.sandbox_dir(sandbox_id);

        let seccomp_profile = match &config.linux.security_context.seccomp {
            SecurityProfile::Localhost(path) => read_profile(path)?,
            SecurityProfile::RuntimeDefault | SecurityProfile::Unconfined => String::new(),
        };
        let users = sandbox.spec.users;
        let sandbox_label = sandbox.spec.mount_label.clone();
        let shm = match sandbox.spec.ipc {
            NamespaceMode::Node => "/dev/shm".into(),
            _ => dir.shm().to_string_lossy().into_owned(),
        };

        let sandbox_config = &sandbox.config;
        let uname = rustix::system::uname();
        let effective_config = resolv_conf::mounted(&dir, config);
        let request = ContainerRequest {
            id: &id,
            sandbox: sandbox_config,
            config: &effective_config,
            image,
            rootfs,
            image_volumes: &image_volumes,
            node_hostname: &uname.nodename().to_string_lossy(),
            shm: &shm,
            profile: &seccomp_profile,
            users,
        };
        let mut spec = generate::container_spec(&request)
            .map_err(|error| Error::Invalid(error.to_string()))?;
        edits.apply(&mut spec);
        if !spec.hooks.is_empty() {
            spec.annotations = oci::annotations(sandbox_id, sandbox_config, config);
        }

        warn_of_unknown_capabilities(sandbox_config, config);

        self.inner.label(&mut spec, &effective_config, sandbox_label.as_deref())?;
        spec.process.apparmor = self.inner.apparmor.profile(&config.linux.security_context)?;

        // Shims before protocol version 6 do not support AppArmor.
        let is_confined = spec.process.apparmor.is_some();
        let requires_apparmor = config.linux.security_context.apparmor.is_some() && is_confined;
        if (shim_version < 6 && requires_apparmor) || !protocol::runs_hooks(shim_version, &spec) {
            let message = "the sandbox predates the node's upgrade; recreate the Pod";
            return Err(Error::Invalid(message.into()));
        }

        let spec = protocol::spec_for_version(shim_version, spec);
        let version = protocol::record_version(shim_version);
        let record =
            ContainerRecord { version, config: config.clone(), spec, created_at: state::now() };
        self.register_container(&id, sandbox_id, record)?;
        Ok(id)
    }

    /// Writes a new container's record, and adds the container to the state.
    fn register_container(
        &self,
        id: &str,
        sandbox_id: &str,
        record: ContainerRecord,
    ) -> Result<(), Error> {
        let container_dir = self.inner.sandbox_dir(sandbox_id).container(id);
        fs::create_dir_all(&container_dir.0).map_err(io_error("create the container directory"))?;
        state::write(&container_dir.record(), &record.to_json())
            .map_err(io_error("write container.json"))?;

        self.inner.inherit_oom_record(sandbox_id, &record.config.metadata.name, &container_dir);
        let container = Container::new(id, sandbox_id, record);
        self.inner.lock().containers.insert(id.to_owned(), container);
        Ok(())
    }

    /// Sends a container its stop signal, and SIGKILL after `timeout`. Returns when it has exited;
    /// if the shim is unresponsive, the whole sandbox is killed.
    ///
    /// # Errors
    /// The shim is gone.
    pub fn stop_container(&self, id: &str, timeout: Duration) -> Result<(), Error> {
        let Some(socket) = self.signal(id, timeout)? else { return Ok(()) };
        let sandbox = self.pod_sandbox_id(id)?;
        match self.inner.kill_on_timeout(&sandbox, receive_stop_reply(&socket, timeout)) {
            Ok(Reply::Exited { exit, .. }) => self.inner.record_exit(id, &exit),
            Ok(Reply::NotRunning) => {}
            Ok(other) => return Err(unexpected(&other)),
            Err(error) => {
                let ended = self.container_status(id)?.state == ContainerState::Exited;
                return if ended { Ok(()) } else { Err(error) };
            }
        }
        Ok(())
    }

    /// Starts stopping a container as [`Runtime::stop_container`] does; its exit is reported as an
    /// event.
    ///
    /// # Errors
    /// The shim does not answer.
    pub fn begin_stop(&self, id: &str, timeout: Duration) -> Result<(), Error> {
        self.signal(id, timeout).map(drop)
    }

    /// Asks the shim to stop a container. It replies on the returned socket when that is done.
    fn signal(&self, id: &str, timeout: Duration) -> Result<Option<OwnedFd>, Error> {
        let (sandbox, status) = self.inner.container(id)?;
        if status.state == ContainerState::Exited {
            return Ok(None);
        }
        let signal = self.inner.lock().containers.get(id).map(|c| c.record.spec.stop_signal);
        let Some(signal) = signal else { return Ok(None) };

        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let request = Request::Stop { id: id.to_string(), signal, timeout_ms };
        let sent = send_to_shim(&self.inner.sandbox_dir(&sandbox), &request);
        match status.state {
            ContainerState::Running => sent.map(Some),
            // An earlier agent's start of the container may still be in progress, unless the shim
            // is gone.
            _ => Ok(sent.ok()),
        }
    }

    /// Stops a container and removes all of it. Removing twice is fine.
    ///
    /// # Errors
    /// It does not end, or its cgroup or directory cannot be removed.
    pub fn remove_container(&self, id: &str) -> Result<(), Error> {
        let Ok(dir) = self.inner.container_dir(id) else { return Ok(()) };
        self.stop_container(id, Duration::ZERO)?;

        // The shim cannot remove the cgroup while it holds a process from outside the container's
        // PID namespace, such as one that starts an exec. Without the directory, nothing finds it.
        let cgroup = self.inner.lock().containers.get(id).map(|it| it.record.spec.cgroup.clone());
        if let Some(cgroup) = cgroup {
            let hierarchies = &self.inner.hierarchies;
            hierarchies.kill(&cgroup).map_err(io_error("empty the container's cgroup"))?;
            hierarchies.remove(&cgroup).map_err(io_error("remove the container's cgroup"))?;
        }
        poststop::finish(&dir);
        state::remove_dir(&dir.0).map_err(io_error("remove the container"))?;
        self.inner.lock().containers.remove(id);
        Ok(())
    }

    /// The status of a container.
    ///
    /// # Errors
    /// The ID is unknown.
    pub fn container_status(&self, id: &str) -> Result<cri::ContainerStatus, Error> {
        self.inner.container(id).map(|(_, status)| status)
    }

    /// The sandbox that a container lives in.
    ///
    /// # Errors
    /// The ID is unknown.
    pub fn pod_sandbox_id(&self, id: &str) -> Result<String, Error> {
        self.inner.container(id).map(|(sandbox, _)| sandbox)
    }

    /// The PID of a container's first process while it runs, else 0.
    ///
    /// # Errors
    /// The ID is unknown.
    pub fn pid(&self, id: &str) -> Result<i32, Error> {
        let state = self.inner.lock();
        state
            .containers
            .get(id)
            .map(|container| container.pid)
            .ok_or_else(|| not_found("container", id))
    }

    /// The layers used by containers, for the image store's `remove`.
    ///
    /// # Errors
    /// The records of a sandbox cannot be read, so any layer may be in use.
    pub fn layers_in_use(&self) -> Result<std::collections::BTreeSet<String>, Error> {
        let state = self.inner.lock();
        if let Some((id, unreadable)) = state.unreadable.first_key_value() {
            return Err(unreadable.error(id));
        }
        Ok(state.containers.values().flat_map(|c| state::layers_of(&c.record.spec)).collect())
    }

    /// Updates a container's limits; unset limits are unchanged.
    ///
    /// # Errors
    /// The kernel refuses a limit.
    pub fn update_container_resources(
        &self,
        id: &str,
        resources: &cri::LinuxContainerResources,
    ) -> Result<(), Error> {
        let dir = self.inner.container_dir(id)?;
        let mut state = self.inner.lock();
        let container = state.containers.get_mut(id).ok_or_else(|| not_found("container", id))?;
        let spec = &mut container.record.spec;

        if container.status.state == ContainerState::Running {
            self.inner
                .hierarchies
                .update(&spec.cgroup, resources)
                .map_err(io_error("change the limits"))?;
        }

        spec.resources = generate::merge_resources(&spec.resources, resources);
        container.status.resources = spec.resources.clone();
        let written = state::write(&dir.record(), &container.record.to_json());
        written.map_err(io_error("write container.json"))?;

        let sandbox = container.sandbox.clone();
        drop(state);
        self.inner.bound_memory(&sandbox)
    }

    /// Reopens a container's log file after a rotation.
    ///
    /// # Errors
    /// It is not running, or the file cannot be opened.
    pub fn reopen_container_log(&self, id: &str) -> Result<(), Error> {
        let sandbox = self.pod_sandbox_id(id)?;
        match self.inner.ask(&sandbox, &Request::ReopenLog { id: id.to_string() })? {
            Reply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// A container's sandbox directory, and the process specification for an exec.
    pub(crate) fn process_in(
        &self,
        id: &str,
        command: &[String],
        stdio: Stdio,
    ) -> Result<(SandboxDir, Box<Process>), Error> {
        let dir = self.inner.sandbox_dir(&self.pod_sandbox_id(id)?);
        let state = self.inner.lock();
        let container = state.containers.get(id).ok_or_else(|| not_found("container", id))?;
        let process = generate::exec_process(&container.record.spec, command, stdio);
        Ok((dir, Box::new(process)))
    }

    /// A container's sandbox directory and CRI configuration.
    pub(crate) fn folder_and_config(
        &self,
        id: &str,
    ) -> Result<(SandboxDir, cri::ContainerConfig), Error> {
        let dir = self.inner.sandbox_dir(&self.pod_sandbox_id(id)?);
        let state = self.inner.lock();
        let container = state.containers.get(id).ok_or_else(|| not_found("container", id))?;
        Ok((dir, container.record.config.clone()))
    }
}

fn warn_of_unknown_capabilities(sandbox: &cri::PodSandboxConfig, config: &cri::ContainerConfig) {
    for name in capability::unknown(&config.linux.security_context.capabilities) {
        let pod = format!("{}/{}", sandbox.metadata.namespace, sandbox.metadata.name);
        let container = &config.metadata.name;
        tracing::warn!(pod, container, capability = name, "ignoring an unknown capability");
    }
}

/// Reads a localhost seccomp profile, with containerd's error messages.
fn read_profile(path: &str) -> Result<String, Error> {
    let failed =
        |error: io::Error| Error::Invalid(format!("cannot load seccomp profile {path:?}: {error}"));
    let mut text = String::new();
    let file = fs::File::open(path).map_err(failed)?;
    file.take(MAX_PROFILE).read_to_string(&mut text).map_err(failed)?;
    Ok(text)
}

fn not_found(kind: &str, id: &str) -> Error {
    Error::NotFound(format!("{kind} {id}"))
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while it holds the state")
    }

    pub(crate) fn sandbox_dir(&self, id: &str) -> SandboxDir {
        SandboxDir::new(&self.dir, id)
    }

    /// Reserves an ID range for a sandbox with a user namespace, until it is removed.
    fn reserve_users(
        &self,
        id: &str,
        config: &cri::PodSandboxConfig,
    ) -> Result<Option<IdRange>, Error> {
        if config.linux.security_context.namespace_options.users == UserNamespace::Node {
            return Ok(None);
        }
        if knarr_mount::UserNamespace::current().is_some() {
            let message =
                "hostUsers: false is not supported on a node that runs in a user namespace";
            return Err(Error::Invalid(message.into()));
        }

        let mut state = self.lock();
        let taken: Vec<IdRange> = state.users.values().copied().collect();
        let range = IdRange::unused(self.node, &taken)
            .ok_or_else(|| Error::Invalid("no free user ID range for a user namespace".into()))?;
        state.users.insert(id.to_string(), range);
        Ok(Some(range))
    }

    /// A ready sandbox, and its shim's version.
    fn ready_sandbox(&self, id: &str) -> Result<(SandboxRecord, u32), Error> {
        let state = self.lock();
        let sandbox = state.sandboxes.get(id).ok_or_else(|| not_found("sandbox", id))?;
        match sandbox.state {
            PodSandboxState::Ready => Ok((sandbox.record.clone(), sandbox.version)),
            PodSandboxState::NotReady => Err(Error::Invalid(format!("sandbox {id} is not ready"))),
        }
    }

    /// The sandbox of a container, and its status.
    fn container(&self, id: &str) -> Result<(String, cri::ContainerStatus), Error> {
        let state = self.lock();
        let container = state.containers.get(id).ok_or_else(|| not_found("container", id))?;
        Ok((container.sandbox.clone(), container.status.clone()))
    }

    fn container_dir(&self, id: &str) -> Result<ContainerDir, Error> {
        self.container(id).map(|(sandbox, _)| self.sandbox_dir(&sandbox).container(id))
    }

    /// Sends a request to a shim on a new connection, and returns the reply.
    fn ask(&self, sandbox: &str, request: &Request) -> Result<Reply, Error> {
        send_to_shim(&self.sandbox_dir(sandbox), request).and_then(|shim| receive_reply(&shim))
    }

    /// Passes on a shim's reply to a stop request. On a timeout, kills the sandbox: nothing else
    /// could stop the container.
    fn kill_on_timeout(&self, sandbox: &str, answer: Result<Reply, Error>) -> Result<Reply, Error> {
        let late = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
        if matches!(&answer, Err(Error::Io(_, error)) if late(error)) {
            tracing::error!(sandbox, "pod shim is unresponsive; killing it");
            self.handle_shim_exit(sandbox);
        }
        answer
    }

    fn record_start(&self, id: &str, pid: i32, at: i64) {
        // This fails if the container has already exited.
        let root = MountReference::open(Path::new(&format!("/proc/{pid}/root"))).ok();

        self.load_user(id);
        if let Some(container) = self.lock().containers.get_mut(id)
            && container.status.state == ContainerState::Created
        {
            container.status.state = ContainerState::Running;
            (container.pid, container.status.started_at) = (pid, at);
            container.root = root;
        }
    }

    /// Records a container's exit, and emits an event the first time.
    fn record_exit(&self, id: &str, exit: &Exit) {
        self.load_user(id);
        let mut state = self.lock();
        let Some(container) = state.containers.get_mut(id) else { return };
        let Container { sandbox, record, status, pid, root } = container;
        if status.state == ContainerState::Exited {
            return;
        }

        status.state = ContainerState::Exited;
        *pid = 0;
        *root = None;
        (status.started_at, status.finished_at) = (exit.started_at, exit.finished_at);
        status.exit_code = exit.code;
        (status.reason, status.message) = (exit.reason.clone(), exit.message.clone());

        let event = Event::ContainerExited(Box::new(status.clone()));
        let has_poststop = Stage::Poststop.is_in(&record.spec.hooks);
        let dir = self.sandbox_dir(sandbox).container(id);
        drop(state);

        if has_poststop {
            poststop::begin(dir);
        }
        self.report(event);
    }

    fn report(&self, event: Event) {
        // There may be no receiver.
        let _ = self.events.send(event);
    }

    /// Handles a message on a shim's subscription.
    pub(crate) fn handle_notification(&self, sandbox: &str, reply: &Reply) {
        match reply {
            Reply::Exited { id, exit, write_error } => {
                if let Some(error) = write_error {
                    tracing::warn!(
                        container = id,
                        error,
                        "failed to save an exit status; will retry"
                    );
                }
                self.record_exit(id, exit);
            }
            Reply::Hello { version, running, unsaved_exits } => {
                self.reconcile(sandbox, *version, running, unsaved_exits);
            }
            _ => {}
        }
    }

    fn containers_of(&self, sandbox: &str) -> Vec<String> {
        let state = self.lock();
        let of_it = state.containers.iter().filter(|(_, c)| c.sandbox == sandbox);
        of_it.map(|(id, _)| id.clone()).collect()
    }

    /// Kills the processes that outlived a shim, and reports its containers' exits.
    pub(crate) fn handle_shim_exit(&self, sandbox: &str) {
        let was_ready = {
            let mut state = self.lock();
            let Some(entry) = state.sandboxes.get_mut(sandbox) else { return };
            std::mem::replace(&mut entry.state, PodSandboxState::NotReady) == PodSandboxState::Ready
        };
        if !was_ready {
            return;
        }

        if let Err(error) = self.take_down(sandbox) {
            tracing::error!(sandbox, %error, "failed to tear down a sandbox whose shim died");
        }
        for id in self.containers_of(sandbox) {
            self.load_exit(&id, &self.sandbox_dir(sandbox).container(&id));
        }
        self.report(Event::SandboxNotReady(sandbox.to_string()));
    }

    /// Kills whatever is left of a sandbox, reaps its shim, removes its groups and mounts.
    fn take_down(&self, id: &str) -> Result<(), Error> {
        let shim = self.lock().sandboxes.get_mut(id).and_then(|sandbox| sandbox.shim.take());
        let dir = self.sandbox_dir(id);
        cleanup::take_down(&self.hierarchies, &dir).map_err(io_error("tear down the sandbox"))?;
        if let Some(mut shim) = shim {
            let _ = shim.wait();
        }
        knarr_mount::unmount_below(&dir.0).map_err(io_error("unmount"))
    }
}
