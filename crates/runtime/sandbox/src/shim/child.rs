//! Container process setup, from fork to exec.
//!
//! This runs in the child. On its socket to the shim it waits for the signal to proceed, and sends
//! one message on failure (or the terminal's master, if there is one); execve closes the socket.
//!
//! If the target PID namespace has other processes, this process does not enter it: they could
//! inspect it (`/proc/PID/root`) or take it over while it has the shim's privileges. It first drops
//! everything that the program must not have, then forks an unprivileged sibling into that
//! namespace.

use std::ffi::CString;
use std::fs;
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use knarr_mount::beneath;
use knarr_sandbox_core::seccomp::Arch;
use knarr_sandbox_core::spec::{IdRange, MountKind, Process, Stdio};
use knarr_sandbox_core::user;
use knarr_sandbox_core::user::Identity;
use rustix::fs::{CWD, FileType, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use rustix::process::{chdir, getcwd};
use serde::{Deserialize, Serialize};

use super::hooks::Bundle;
use super::rootfs::{self, Failure, FailureContext};
use super::single_user::OwnProcess;
use crate::apparmor::NextProgram;
use crate::cgroup::Hierarchies;
use crate::protocol;
use crate::selinux::NextContext;
use crate::state::UserRecord;
use crate::sys::{self, Forked};

/// Most bytes read of /etc/passwd and /etc/group.
const MAX_ACCOUNTS: u64 = 4 << 20;
/// Exit code of a child that never became the user's program.
pub(super) const NOT_STARTED: i32 = 128;

/// A message from a child to the shim.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ChildMessage {
    /// It failed; the text is for the user.
    Failed(String),
    /// Passes a terminal's master.
    Terminal,
    /// The PID of the sibling that takes over from the child; its pidfd is passed with the message.
    Successor(i32),
    /// The container has its mounts. The child waits while the node's hooks run.
    Creating,
    /// A program of the container is about to run beside the child.
    Exposed,
}

/// How a child enters its container, in runc's terms.
pub(super) enum InitType<'a> {
    /// Creates the container.
    Standard { bundle: Bundle<'a>, hierarchies: &'a Hierarchies },
    /// Joins a running container, by a pidfd of its first process.
    Setns { container: BorrowedFd<'a> },
}

impl InitType<'_> {
    /// Whether the child mounts a `/dev` of the container's own, and no volume takes its place.
    fn makes_dev(&self) -> bool {
        let Self::Standard { bundle, .. } = self else { return false };
        let mounts = &bundle.spec.mounts;
        let dev = mounts.iter().rfind(|mount| mount.target.trim_end_matches('/') == "/dev");
        dev.is_some_and(|mount| matches!(mount.kind, MountKind::Fs { .. }))
    }
}

/// An existing PID namespace.
pub(super) struct Processes<'a> {
    /// A pidfd of one of its processes.
    pub(super) member: BorrowedFd<'a>,
    /// The PID of that process.
    pub(super) pid: i32,
    /// Where the namespace's procfs is mounted, if a new root file system needs it.
    pub(super) proc: Option<std::path::PathBuf>,
}

/// A user namespace and its host ID range.
#[derive(Clone, Copy)]
pub(super) struct Users<'a> {
    pub(super) namespace: BorrowedFd<'a>,
    pub(super) range: IdRange,
}

/// Standard input, output and error; none for a terminal.
pub(super) type Streams = Option<[OwnedFd; 3]>;

/// The process that a child is to become.
pub(super) struct Task<'a> {
    pub(super) init_type: InitType<'a>,
    pub(super) process: &'a Process,
    /// The PID namespace to join, if any.
    pub(super) processes: Option<Processes<'a>>,
    pub(super) users: Option<Users<'a>>,
}

/// Executes the user's program, or exits.
pub(super) fn run(socket: &OwnedFd, task: &Task<'_>, streams: Streams) -> ! {
    let failure = match prepare(socket, task, streams) {
        Err(failure) => failure,
        Ok(Program { path, args, env }) => {
            let error = sys::execve(&path, &args, &env);
            format!("exec {}: {}", path.to_string_lossy(), lower(&error))
        }
    };
    let _ = protocol::send(socket, &ChildMessage::Failed(failure), &[]);
    sys::exit_now(NOT_STARTED)
}

/// Everything execve needs.
struct Program {
    path: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

fn prepare(socket: &OwnedFd, task: &Task<'_>, streams: Streams) -> Result<Program, Failure> {
    let process = task.process;
    die_with_the_shim(socket)?;
    sys::reset_signals();

    // Wait until the shim has put this process into its cgroups.
    match protocol::receive::<()>(socket) {
        Ok(Some(_)) => {}
        _ => sys::exit_now(NOT_STARTED),
    }

    set_oom_score(process.oom_score_adj)?;
    // Re-enable transparent huge pages, which the agent may have disabled. The call fails on a
    // kernel without them.
    let _ = sys::prctl(libc::PR_SET_THP_DISABLE, 0, 0);
    // The container's CPUs are those of its cgroup, whichever the node's process is pinned to. As
    // in runc, a refusal is no reason not to start.
    let _ = sys::reset_cpu_affinity();

    // Open these files now: after `enter`, every path is the container's.
    let selinux = process.selinux_label.as_ref().map(|label| (label, NextContext::open()));
    let apparmor = process.apparmor.as_ref().map(|profile| (profile, NextProgram::open()));
    let user_file = match &task.init_type {
        InitType::Standard { bundle, .. } => Some(fs::File::create(bundle.dir.user())),
        InitType::Setns { .. } => None,
    };
    let single_user = knarr_mount::has_one_user().then(OwnProcess::open);
    let single_user = single_user.transpose().context(|| "open /proc/self".into())?;

    enter(socket, task)?;
    if let Some((profile, next)) = apparmor {
        let applied = next.and_then(|next| next.confine(profile));
        applied.context(|| format!("apply AppArmor profile {profile:?}"))?;
    }
    if let Some((label, next)) = selinux {
        let applied = next.and_then(|next| next.set(label));
        applied.context(|| format!("apply SELinux context {label:?}"))?;
    }
    // Isolate it from the keyrings of the node and of other Pods. The new one gets the SELinux
    // context that was just set.
    sys::join_new_keyring().context(|| "make a keyring".into())?;

    let identity = identity(process, open_own)?;
    if let Some(file) = user_file {
        file.and_then(|file| record_user(file, &identity)).context(|| "write user.json".into())?;
    }
    take_streams(socket, task, streams, node_user(task, &identity)?)?;

    join(task)?;
    if let Some(this_process) = single_user {
        let container = match task.init_type {
            InitType::Standard { .. } => None,
            InitType::Setns { container } => Some(container),
        };
        this_process
            .become_user(&identity, container)
            .context(|| format!("become user {}", identity.uid))?;
    }

    // Close the shim's files before a seccomp filter can deny it. Close-on-exec would be too late:
    // `/proc/self/fd` could lead the working directory or the program's path to them.
    sys::close_from(3, &[socket.as_fd()]).context(|| "close files".into())?;
    drop_privileges(process, &identity)?;

    if task.processes.is_some() {
        fork_successor(socket)?;
    }
    lead_session(process.stdio)?;
    // Again, because a change of user and a fork both clear the parent-death signal.
    die_with_the_shim(socket)?;

    finish(socket, task, &identity)
}

/// The last steps, which the container's own process takes without privileges.
fn finish(socket: &OwnedFd, task: &Task<'_>, identity: &Identity) -> Result<Program, Failure> {
    let process = task.process;
    let env = environment(process, identity);
    let program = program(process, &env)?;

    // Without no_new_privs, `drop_privileges` has already loaded the filter.
    if process.no_new_privs {
        load_filter(process)?;
    }
    if let InitType::Standard { bundle, .. } = &task.init_type {
        bundle.start(socket, &env)?;
    }
    Ok(program)
}

/// The node's ID of the container's user.
fn node_user(task: &Task<'_>, identity: &Identity) -> Result<u32, Failure> {
    match knarr_mount::UserNamespace::current() {
        Some(namespace) if namespace.has_one_user() => Ok(0),
        Some(namespace) => {
            let mapped = namespace.check(identity.uid, &identity.groups);
            mapped.map(|()| identity.uid).map_err(|error| error.to_string())
        }
        None => Ok(task.users.map_or(0, |users| users.range.first).saturating_add(identity.uid)),
    }
}

/// Writes `user.json` and closes it: a host file must not be open once a container can see this
/// process.
fn record_user(mut file: fs::File, identity: &Identity) -> std::io::Result<()> {
    let Identity { uid, gid, groups, .. } = identity.clone();
    file.write_all(&serde_json::to_vec(&UserRecord { uid, gid, groups })?)
}

/// Enters the container's mounts; from here on every path is the container's.
fn enter(socket: &OwnedFd, task: &Task<'_>) -> Result<(), Failure> {
    match &task.init_type {
        InitType::Standard { bundle, hierarchies } => {
            let processes = task.processes.as_ref();
            let proc = processes.map(|processes| rootfs::proc_of(processes)).transpose()?;
            let member = processes.map(|processes| processes.pid);
            let run_hooks = |identity: &Identity| bundle.create(socket, identity, member);
            rootfs::enter(bundle.dir, bundle.spec, hierarchies, proc, task.users, run_hooks)
        }
        InitType::Setns { container } => {
            // A node in a user namespace may share with its containers a cgroup namespace that it
            // does not own, and so cannot join.
            let joined = match sys::setns(*container, libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP) {
                Err(_) if knarr_mount::UserNamespace::current().is_some() => {
                    sys::setns(*container, libc::CLONE_NEWNS)
                }
                joined => joined,
            };
            joined.context(|| "join the container".into())
        }
    }
}

/// Joins the user namespace, which drops privileges, and the PID namespace, which only children
/// enter.
fn join(task: &Task<'_>) -> Result<(), Failure> {
    if let Some(processes) = &task.processes {
        sys::setns(processes.member, libc::CLONE_NEWPID)
            .context(|| "join the PID namespace".into())?;
    }
    let Some(users) = task.users else { return Ok(()) };
    sys::setns(users.namespace, libc::CLONE_NEWUSER)
        .context(|| "join the user namespace".into())?;
    match task.init_type {
        // In a new mount namespace, the container's root user can add mounts but not remove
        // existing ones.
        InitType::Standard { .. } => {
            sys::unshare(libc::CLONE_NEWNS).context(|| "own mounts".into())
        }
        InitType::Setns { .. } => Ok(()),
    }
}

/// Forks a sibling into the joined PID namespace. The sibling continues, and this process exits.
fn fork_successor(socket: &OwnedFd) -> Result<(), Failure> {
    let (wait_end, release_end) =
        rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).context(|| "pipe".into())?;

    match sys::fork_sibling().context(|| "fork into the container".into())? {
        Some(Forked { pid, pidfd }) => {
            let sent = protocol::send(socket, &ChildMessage::Successor(pid), &[pidfd.as_fd()]);
            if sent.is_ok() {
                let _ = rustix::io::write(&release_end, b"x");
            }
            sys::exit_now(0)
        }
        None => {
            drop(release_end);
            // A sibling that the shim was not told about must exit.
            match rustix::io::read(&wait_end, &mut [0u8; 1]) {
                Ok(1) => Ok(()),
                _ => sys::exit_now(NOT_STARTED),
            }
        }
    }
}

/// Sets the parent-death signal to SIGKILL, and checks that the shim has not died already.
///
/// Must be repeated after a change of user, which clears the setting, and in a forked sibling.
fn die_with_the_shim(socket: &OwnedFd) -> Result<(), Failure> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    sys::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as u64, 0)
        .context(|| "set the parent-death signal".into())?;
    let mut fds = [PollFd::new(socket, PollFlags::empty())];
    let _ = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }));
    if fds[0].revents().contains(PollFlags::HUP) {
        sys::exit_now(NOT_STARTED);
    }
    Ok(())
}

/// A score below the current one needs CAP_SYS_RESOURCE; without it the current one stays.
fn set_oom_score(score: i64) -> Result<(), Failure> {
    match fs::write("/proc/self/oom_score_adj", score.to_string()) {
        Err(error) if error.kind() != std::io::ErrorKind::PermissionDenied => {
            Err(format!("oom_score_adj {score}: {error}"))
        }
        _ => Ok(()),
    }
}

/// Installs the standard streams. Pipes and terminals are chowned to the container's user, who may
/// reopen them (`/dev/stdout`); a device of the node never is.
fn take_streams(
    socket: &OwnedFd,
    task: &Task<'_>,
    streams: Streams,
    owner: u32,
) -> Result<(), Failure> {
    let stdio = task.process.stdio;
    let mut streams = match streams {
        Some(streams) => streams,
        None if stdio == Stdio::Terminal => open_terminal(socket)?,
        None => return Err("no standard streams".into()),
    };
    if stdio == Stdio::Terminal && task.init_type.makes_dev() {
        rootfs::mount_console(&streams[0]).context(|| "mount /dev/console".into())?;
    }
    if stdio == Stdio::Pipes
        && task.init_type.makes_dev()
        && let Some(null) = own_null_device()
    {
        streams[0] = null;
    }

    for (stream, number) in streams.iter().zip(0..) {
        let stat = rustix::fs::fstat(stream).context(|| format!("standard stream {number}"))?;
        let is_pipe = FileType::from_raw_mode(stat.st_mode) == FileType::Fifo;
        if is_pipe || stdio == Stdio::Terminal {
            rustix::fs::fchown(stream, Some(Uid::from_raw(owner)), None)
                .context(|| format!("owner of standard stream {number}"))?;
        }
        sys::dup_to(stream.as_fd(), number).context(|| format!("standard stream {number}"))?;
    }
    Ok(())
}

/// The container's own /dev/null, unless a volume has replaced it. Unlike the node's, it may be
/// chowned, which entrypoints do through `/proc/self/fd/0`.
fn own_null_device() -> Option<OwnedFd> {
    let stat = rustix::fs::lstat("/dev/null").ok()?;
    let is_device = FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice;
    if !is_device || stat.st_rdev != rustix::fs::makedev(1, 3) {
        return None;
    }
    open_own("/dev/null", OFlags::RDWR | OFlags::CLOEXEC).ok()
}

/// Opens a pseudo-terminal in the container, and sends its master to the shim.
///
/// The container may have replaced /dev/ptmx, so the file is used only if it is the multiplexer.
fn open_terminal(socket: &OwnedFd) -> Result<[OwnedFd; 3], Failure> {
    use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, unlockpt};
    let open = || -> std::io::Result<[OwnedFd; 3]> {
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let master = open_own("/dev/ptmx", flags)?;
        let stat = rustix::fs::fstat(&master)?;
        if stat.st_rdev != rustix::fs::makedev(5, 2) {
            return Err(std::io::Error::other("/dev/ptmx is not the pseudoterminal multiplexer"));
        }

        rustix::io::ioctl_fionbio(&master, false)?;
        grantpt(&master)?;
        unlockpt(&master)?;

        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let slave = ioctl_tiocgptpeer(&master, flags)?;
        protocol::send(socket, &ChildMessage::Terminal, &[master.as_fd()])?;
        Ok([slave.try_clone()?, slave.try_clone()?, slave])
    };

    open().context(|| "open a terminal".into())
}

/// Starts a new session, with the terminal if there is one.
fn lead_session(stdio: Stdio) -> Result<(), Failure> {
    rustix::process::setsid().context(|| "new session".into())?;
    match stdio {
        Stdio::Terminal => sys::control_terminal(std::io::stdin().as_fd())
            .context(|| "set the controlling terminal".into()),
        Stdio::Pipes | Stdio::PipesWithInput => Ok(()),
    }
}

/// Opens a path in the container without following magic links.
fn open_own(path: &str, flags: OFlags) -> Result<OwnedFd, Errno> {
    beneath::resolve(CWD, path, flags, ResolveFlags::NO_MAGICLINKS)
}

/// Reads the container's /etc/passwd or /etc/group, up to a limit and only if it is a regular file.
fn read_accounts(path: &str, open: impl Fn(&str, OFlags) -> Result<OwnedFd, Errno>) -> String {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let Ok(file) = open(path, flags).map(fs::File::from) else { return String::new() };
    let mut bytes = Vec::new();
    if file.metadata().is_ok_and(|meta| meta.is_file()) {
        let _ = file.take(MAX_ACCOUNTS).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The user of a process; `open` opens a path of the container.
pub(super) fn identity(
    process: &Process,
    open: impl Fn(&str, OFlags) -> Result<OwnedFd, Errno>,
) -> Result<Identity, Failure> {
    let [passwd, group] = ["/etc/passwd", "/etc/group"].map(|path| read_accounts(path, &open));
    user::resolve(&process.user, &passwd, &group)
}

/// Drops privileges. The order follows from what each step requires.
fn drop_privileges(process: &Process, identity: &Identity) -> Result<(), Failure> {
    let sets = process.capabilities;
    drop_bounds(sets.bounding);
    if process.no_new_privs {
        sys::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0).context(|| "no_new_privs".into())?;
    } else {
        // Without no_new_privs, loading a filter needs CAP_SYS_ADMIN, so do it before changing the
        // user.
        load_filter(process)?;
    }

    // Try as root first, and again as the user for a directory that root cannot enter.
    let entered = enter_cwd(&process.cwd);
    sys::prctl(libc::PR_SET_KEEPCAPS, 1, 0).context(|| "keep capabilities".into())?;
    if !knarr_mount::has_one_user() {
        sys::set_identity(identity.uid, identity.gid, &identity.groups)
            .context(|| format!("become user {}", identity.uid))?;
    }
    entered.or_else(|_| enter_cwd(&process.cwd))?;
    sys::prctl(libc::PR_SET_KEEPCAPS, 0, 0).context(|| "keep capabilities".into())?;

    // Every user keeps the permitted set until execve, as with runc: under no_new_privs a file
    // capability applies only if it is already permitted. For a user other than root, execve then
    // clears all but the file's and the ambient capabilities.
    // Root itself may lack some capabilities on this machine.
    let available = sys::permitted_capabilities().context(|| "capabilities".into())?;
    sys::set_capabilities(available & sets.permitted, available & sets.ambient)
        .context(|| "set capabilities".into())?;
    for bit in (0..=63).filter(|bit| sets.ambient >> bit & 1 == 1) {
        sys::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE as u64, bit)
            .context(|| format!("raise capability {bit}"))?;
    }
    Ok(())
}

/// Drops the capabilities outside `kept` from the bounding set.
pub(crate) fn drop_bounds(kept: u64) {
    for bit in (0..=63).filter(|bit| kept >> bit & 1 == 0) {
        // Past the last capability of this kernel the call fails, with nothing to drop.
        let _ = sys::prctl(libc::PR_CAPBSET_DROP, bit, 0);
    }
}

/// The architecture that filters are made for.
pub(crate) const ARCH: Arch =
    if cfg!(target_arch = "aarch64") { Arch::Aarch64 } else { Arch::X86_64 };

fn load_filter(process: &Process) -> Result<(), Failure> {
    let Some(profile) = &process.seccomp else { return Ok(()) };
    sys::load_seccomp(&profile.compile(ARCH), profile.flag_bits())
        .context(|| "load the seccomp filter".into())
}

/// Enters the working directory, and checks that it is inside the container: a path such as
/// `/proc/1/root` or `/proc/self/fd/7` can lead out of its root.
fn enter_cwd(cwd: &str) -> Result<(), Failure> {
    chdir(cwd).context(|| format!("chdir to cwd ({cwd:?})"))?;
    match getcwd(Vec::new()) {
        Ok(path) if path.as_bytes().starts_with(b"/") => Ok(()),
        _ => {
            let _ = chdir("/");
            Err("current working directory is outside of container mount namespace root -- \
                 possible container breakout detected"
                .into())
        }
    }
}

/// The configured environment, with the user's `HOME` if it has none.
fn environment(process: &Process, identity: &Identity) -> Vec<String> {
    let mut env = process.env.clone();
    if env.iter().find_map(|pair| pair.strip_prefix("HOME=")).is_none_or(str::is_empty) {
        env.retain(|pair| !pair.starts_with("HOME="));
        env.push(format!("HOME={}", identity.home));
    }
    env
}

fn program(process: &Process, env: &[String]) -> Result<Program, Failure> {
    let name = process.args.first().ok_or("no command specified")?;
    let search = env.iter().find_map(|pair| pair.strip_prefix("PATH="));
    let path = find_program(name, search.unwrap_or_default())?;

    let path = CString::new(path).context(|| "the path has a zero byte".into())?;
    Ok(Program { path, args: to_c_strings(&process.args)?, env: to_c_strings(env)? })
}

fn to_c_strings(texts: &[String]) -> Result<Vec<CString>, Failure> {
    let converted = texts.iter().map(|text| CString::new(text.as_str()));
    converted.collect::<Result<_, _>>().context(|| "an argument has a zero byte".into())
}

/// Searches `PATH` as a shell does, with runc's error messages.
fn find_program(name: &str, search: &str) -> Result<String, Failure> {
    if name.contains('/') {
        return match executable(name) {
            Ok(()) => Ok(name.to_string()),
            Err(why) => Err(format!("exec: {name:?}: {why}")),
        };
    }
    let dirs = search.split(':').map(|dir| if dir.is_empty() { "." } else { dir });
    dirs.map(|dir| format!("{dir}/{name}"))
        .find(|path| executable(path).is_ok())
        .ok_or_else(|| format!("exec: {name:?}: executable file not found in $PATH"))
}

fn executable(path: &str) -> Result<(), String> {
    use rustix::fs::{Access, AtFlags, CWD, accessat};
    let meta = fs::metadata(path).map_err(|error| format!("stat {path}: {}", lower(&error)))?;
    if meta.is_dir() {
        return Err("is a directory".into());
    }
    match accessat(CWD, path, Access::EXEC_OK, AtFlags::EACCESS) {
        // A seccomp filter denies the check, so the mode decides.
        Err(Errno::PERM | Errno::NOSYS) if meta.mode() & 0o111 != 0 => Ok(()),
        checked => checked.map_err(|error| lower(&error.into())),
    }
}

/// An OS error in lower case and without its number, as Go prints it.
fn lower(error: &std::io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}
