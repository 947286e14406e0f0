//! Test support: a runtime in a temporary directory, a root file system with the probe program, and
//! a check for leftovers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use knarr_cri_core::*;
use knarr_images_core::image::ImageConfig;
use knarr_sandbox::{
    Config, CreateContainer, Error, Event, Events, Hierarchies, Runtime, Session, StreamOptions,
};
use knarr_sandbox_core::cdi::ContainerEdits;
use knarr_sandbox_core::spec::{NetworkNs, Rootfs};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// The start of `/proc/PID/status` for strace.
const TRACER: &str = "Name:\tstrace\n";
/// The timeout of every wait in these tests.
const PATIENCE: Duration = Duration::from_secs(60);

/// An instance's directory.
pub(crate) enum Folder {
    Own(tempfile::TempDir),
    /// Created and removed by another process.
    Shared(PathBuf),
}

impl Folder {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Folder::Own(dir) => dir.path(),
            Folder::Shared(path) => path,
        }
    }
}

/// A test instance. Everything that it creates carries its directory's name.
pub(crate) struct Fixture {
    pub(crate) dir: Folder,
    pub(crate) runtime: Option<Runtime>,
    pub(crate) events: Option<Events>,
    pub(crate) name: String,
    pub(crate) selinux: bool,
    /// The state directory: absolute, or relative to `dir`.
    state: PathBuf,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture::with_state("state".into())
    }

    /// An instance whose state directory has a path of more than 600 bytes.
    pub(crate) fn with_long_path() -> Fixture {
        Fixture::with_state(format!("{0}/{0}/{0}/state", "long".repeat(50)).into())
    }

    pub(crate) fn with_state(state: PathBuf) -> Fixture {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let dir = tempfile::Builder::new().prefix("knarr-sandbox-").tempdir().unwrap();
        let mut fixture = Fixture::at(Folder::Own(dir));
        fixture.state = state;
        build_rootfs(&fixture.layer());
        fixture.opened()
    }

    pub(crate) fn at(dir: Folder) -> Fixture {
        let name = dir.path().file_name().unwrap().to_str().unwrap().to_string();
        Fixture { dir, runtime: None, events: None, name, selinux: false, state: "state".into() }
    }

    fn opened(mut self) -> Fixture {
        self.open();
        self
    }

    /// Opens the runtime, as an agent that starts does.
    pub(crate) fn open(&mut self) {
        self.open_with(&[env!("CARGO_BIN_EXE_knarr-pod-shim")]);
    }

    /// The same, with another command for shims.
    pub(crate) fn open_with(&mut self, shim: &[&str]) {
        let shim = shim.iter().map(|word| (*word).into()).collect();
        let config = Config { state_dir: self.state_dir(), shim, node: 0, selinux: self.selinux };
        let (runtime, events) = Runtime::open(config).unwrap();
        (self.runtime, self.events) = (Some(runtime), Some(events));
    }

    /// Drops the runtime, as when an agent dies.
    pub(crate) fn close(&mut self) {
        (self.runtime, self.events) = (None, None);
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().unwrap()
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.dir.path().join(&self.state)
    }

    pub(crate) fn layer(&self) -> PathBuf {
        self.dir.path().join("layer")
    }

    pub(crate) fn group(&self) -> String {
        format!("/{}/pod", self.name)
    }

    pub(crate) fn sandbox_config(&self) -> PodSandboxConfig {
        PodSandboxConfig {
            metadata: PodSandboxMetadata {
                name: "probe".into(),
                uid: "uid".into(),
                namespace: "default".into(),
                attempt: 0,
            },
            hostname: "probe-host".into(),
            log_directory: self.dir.path().join("logs").to_str().unwrap().into(),
            linux: LinuxPodSandboxConfig {
                cgroup_parent: self.group(),
                security_context: LinuxSandboxSecurityContext {
                    namespace_options: own_processes(),
                    ..Default::default()
                },
                ..Default::default()
            },
            ..Default::default()
        }
    }

    pub(crate) fn sandbox(&self) -> String {
        self.runtime().run_pod_sandbox(&self.sandbox_config(), NetworkNs::New).unwrap()
    }

    pub(crate) fn create(&self, sandbox: &str, config: &ContainerConfig) -> String {
        self.create_with_volumes(sandbox, config, &[])
    }

    /// A container of an image with `VOLUME`s. The image `two-layers` can be mounted.
    pub(crate) fn create_with_volumes(
        &self,
        sandbox: &str,
        config: &ContainerConfig,
        volumes: &[&str],
    ) -> String {
        self.try_create(sandbox, config, volumes).unwrap()
    }

    pub(crate) fn try_create(
        &self,
        sandbox: &str,
        config: &ContainerConfig,
        volumes: &[&str],
    ) -> Result<String, Error> {
        self.try_create_edited(sandbox, config, volumes, ContainerEdits::default())
    }

    pub(crate) fn try_create_edited(
        &self,
        sandbox: &str,
        config: &ContainerConfig,
        volumes: &[&str],
        edits: ContainerEdits,
    ) -> Result<String, Error> {
        let mut image = ImageConfig::default();
        image.config.env.push("PATH=/bin".into());
        image.config.volumes =
            volumes.iter().map(|path| ((*path).into(), Default::default())).collect();

        let rootfs = Rootfs { lower: vec![self.layer().to_str().unwrap().into()] };
        let layers = ["upper-layer", "layer"].map(|name| self.dir.path().join(name));
        let lower = layers.map(|path| path.to_str().unwrap().into()).into();
        let image_volumes = [("two-layers".into(), Rootfs { lower })].into();

        let request = CreateContainer {
            sandbox_id: sandbox,
            config,
            image: &image,
            rootfs,
            image_volumes,
            edits,
        };
        self.runtime().create_container(request)
    }

    pub(crate) fn start(&self, sandbox: &str, config: &ContainerConfig) -> String {
        let id = self.create(sandbox, config);
        self.runtime().start_container(&id).unwrap();
        id
    }

    /// Waits for a container's exit event.
    pub(crate) fn exit_of(&self, id: &str) -> ContainerStatus {
        loop {
            match self.event() {
                Event::ContainerExited(status) if status.id == id => return *status,
                _ => {}
            }
        }
    }

    pub(crate) fn event(&self) -> Event {
        match self.events.as_ref().unwrap().recv_timeout(PATIENCE) {
            Ok(event) => event,
            Err(RecvTimeoutError::Timeout) => panic!("no event came"),
            Err(RecvTimeoutError::Disconnected) => panic!("the runtime is gone"),
        }
    }

    /// Runs a container to completion, and returns its status and standard output.
    pub(crate) fn run(&self, sandbox: &str, config: &ContainerConfig) -> (ContainerStatus, String) {
        self.run_created(&self.create(sandbox, config))
    }

    pub(crate) fn run_created(&self, id: &str) -> (ContainerStatus, String) {
        self.runtime().start_container(id).unwrap();
        let status = self.exit_of(id);
        let log = fs::read_to_string(&status.log_path).unwrap();
        self.runtime().remove_container(id).unwrap();
        (status, output(&log))
    }

    /// Removes the sandboxes and checks that nothing is left.
    pub(crate) fn finish(mut self) {
        self.remove_all();
    }

    /// Removes the sandboxes, forgets the runtime, and checks that nothing is left.
    pub(crate) fn remove_all(&mut self) {
        for sandbox in self.runtime().list_pod_sandbox() {
            self.runtime().remove_pod_sandbox(&sandbox.id).unwrap();
            assert!(!fs::exists(netns_pin(&sandbox.id)).unwrap(), "a network namespace is left");
        }
        self.close();
        self.assert_clean();
    }

    /// Asserts that this instance left no mounts, cgroups or processes (and so no namespaces).
    pub(crate) fn assert_clean(&self) {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let left: Vec<&str> = mounts.lines().filter(|line| line.contains(&self.name)).collect();
        assert_eq!(left, Vec::<&str>::new(), "mounts are left");
        assert_eq!(groups_named(Path::new("/sys/fs/cgroup"), &self.name, 0), Vec::<PathBuf>::new());
        assert_eq!(self.processes(), Vec::<String>::new(), "processes are left");
        assert_eq!(dir_names(&self.state_dir().join("sandboxes")), Vec::<String>::new());
    }

    /// This instance's live processes, found by command line and cgroup. Zombies of killed shims,
    /// whose parent is this process, do not count.
    pub(crate) fn processes(&self) -> Vec<String> {
        let me = std::process::id().to_string();
        let read = |pid: &str, file: &str| {
            let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };

        let ours = |pid: &String| {
            let status = read(pid, "status");
            let is_over = status.contains("State:\tZ") || status.starts_with(TRACER);
            !is_over
                && ["cmdline", "cgroup"].iter().any(|file| read(pid, file).contains(&self.name))
        };

        let pids = dir_names(Path::new("/proc")).into_iter();
        pids.filter(|pid| pid.parse::<i32>().is_ok() && *pid != me).filter(ours).collect()
    }

    /// Waits for the strace processes, which exit after their shims.
    pub(crate) fn wait_for_tracers(&self) {
        for pid in dir_names(Path::new("/proc")).iter().filter_map(|pid| pid.parse().ok()) {
            let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let is_ours = String::from_utf8_lossy(&read("cmdline")).contains(&self.name);
            if !is_ours || !read("status").starts_with(TRACER.as_bytes()) {
                continue;
            }
            let process = Pid::from_raw(pid).unwrap();
            if let Ok(process) = pidfd_open(process, PidfdFlags::empty()) {
                poll(&mut [PollFd::new(&process, PollFlags::IN)], None).unwrap();
            }
        }
    }

    pub(crate) fn shim_of(&self, sandbox: &str) -> i32 {
        let group = format!("{}/{sandbox}", self.group());
        Hierarchies::detect().unwrap().processes(&group)[0]
    }
}

/// Runs a command to its end and waits for it.
pub(crate) trait ExecSync {
    fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<ExecSyncResponse, Error>;
}

impl ExecSync for Runtime {
    fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<ExecSyncResponse, Error> {
        let streams = StreamOptions { stdout: true, stderr: true, ..Default::default() };
        let session = self.exec(id, command, streams, timeout)?;
        let mut answer = ExecSyncResponse::default();

        loop {
            let exit = Session::read_exit_code(session.control())?;
            read(&session.output, &mut answer.stdout);
            read(&session.error, &mut answer.stderr);
            if let Some(exit_code) = exit {
                return Ok(ExecSyncResponse { exit_code, ..answer });
            }

            let soon = rustix::event::Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
            poll(&mut [PollFd::new(&session.control(), PollFlags::IN)], Some(&soon)).unwrap();
        }
    }
}

/// Reads the available output.
fn read(stream: &Option<std::os::fd::OwnedFd>, into: &mut Vec<u8>) {
    let mut chunk = [0; 4096];
    while let Ok(count @ 1..) = rustix::io::read(stream.as_ref().unwrap(), &mut chunk) {
        into.extend_from_slice(&chunk[..count]);
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.close();
        // Only a failed test leaves anything to clean up.
        let _ = knarr_sandbox::cleanup(&self.state_dir());
        let _ = Hierarchies::detect().unwrap().remove(&format!("/{}", self.name));
    }
}

/// Where a sandbox's network namespace is pinned.
pub(crate) fn netns_pin(sandbox: &str) -> String {
    format!("/var/run/netns/knarr-{sandbox}")
}

fn dir_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// The cgroups below the one named after the instance. That one itself belongs to the caller.
fn groups_named(dir: &Path, name: &str, depth: u32) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if !path.is_dir() || path.is_symlink() || depth > 2 {
            continue;
        }

        if path.ends_with(name) {
            found.extend(
                fs::read_dir(&path).unwrap().flatten().map(|e| e.path()).filter(|p| p.is_dir()),
            );
        } else {
            found.extend(groups_named(&path, name, depth + 1));
        }
    }
    found
}

pub(crate) fn own_processes() -> NamespaceOption {
    NamespaceOption { pid: NamespaceMode::Container, ..Default::default() }
}

/// A container that runs commands of the probe.
pub(crate) fn probe(commands: &[&str]) -> ContainerConfig {
    let mut config = ContainerConfig {
        metadata: ContainerMetadata { name: "c".into(), attempt: 0 },
        command: vec!["probe".into()],
        args: commands.iter().map(|arg| (*arg).into()).collect(),
        log_path: "c/0.log".into(),
        ..Default::default()
    };

    config.linux.security_context.namespace_options = own_processes();
    config.linux.security_context.seccomp = SecurityProfile::RuntimeDefault;
    config.linux.security_context.masked_paths =
        knarr_sandbox_core::generate::DEFAULT_MASKED_PATHS.map(Into::into).into();
    config.linux.security_context.readonly_paths =
        knarr_sandbox_core::generate::DEFAULT_READONLY_PATHS.map(Into::into).into();

    // Each container of a test needs its own log.
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    config.log_path = format!("c/{number}.log");
    config
}

/// The standard output in a log.
pub(crate) fn output(log: &str) -> String {
    let line = |line: &str| -> Option<String> {
        let mut parts = line.splitn(4, ' ');
        let (_, stream, tag, text) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        let end = if tag == "F" { "\n" } else { "" };
        (stream == "stdout").then(|| format!("{text}{end}"))
    };
    log.lines().filter_map(line).collect()
}

/// The probe program that runs in the containers. It is built if missing or out of date.
pub(crate) fn probe_program() -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/probe.c");
    let built = Path::new(env!("CARGO_TARGET_TMPDIR")).join("probe");
    let newer = |a: &Path, b: &Path| {
        let time = |path: &Path| fs::metadata(path).and_then(|meta| meta.modified()).ok();
        time(a) > time(b)
    };

    if !newer(&built, &source) {
        let next = built.with_extension(std::process::id().to_string());
        let ok =
            Command::new("gcc").args(["-static", "-O1", "-o"]).arg(&next).arg(&source).status();
        assert!(ok.unwrap().success(), "gcc cannot build the probe");
        fs::rename(&next, &built).unwrap();
    }
    built
}

fn build_rootfs(layer: &Path) {
    for name in ["bin", "etc", "tmp"] {
        fs::create_dir_all(layer.join(name)).unwrap();
    }
    fs::copy(probe_program(), layer.join("bin/probe")).unwrap();
    fs::write(layer.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n")
        .unwrap();
    fs::write(layer.join("etc/group"), "root:x:0:\nweb:x:34:\nextra:x:77:web,other\n").unwrap();
    std::os::unix::fs::symlink("/../../../../etc", layer.join("escape")).unwrap();
}
