//! Thin wrappers for system calls that no safe library provides.
#![allow(unsafe_code)] // raw system calls; every block says why it is sound

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use knarr_sandbox_core::seccomp::Instruction;

/// New mount namespace.
pub(crate) const NEWNS: u64 = libc::CLONE_NEWNS as u64;
/// New PID namespace.
pub(crate) const NEWPID: u64 = libc::CLONE_NEWPID as u64;

/// Layout of capget(2) and capset(2).
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;

#[repr(C)]
#[derive(Default)]
struct CloneArgs {
    flags: u64,
    pidfd: u64,
    child_tid: u64,
    parent_tid: u64,
    exit_signal: u64,
    stack: u64,
    stack_size: u64,
    tls: u64,
}

/// A new child process.
pub(crate) struct Forked {
    /// Its PID in our PID namespace.
    pub(crate) pid: i32,
    /// A pidfd, which never refers to another process.
    pub(crate) pidfd: OwnedFd,
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Forks with namespace flags. `None` in the child.
///
/// Only for single-threaded processes: the child goes on with a copy of this one.
pub(crate) fn fork(flags: u64) -> io::Result<Option<Forked>> {
    let mut pidfd: RawFd = -1;
    let args = CloneArgs {
        flags: flags | libc::CLONE_PIDFD as u64,
        pidfd: &raw mut pidfd as u64,
        exit_signal: libc::SIGCHLD as u64,
        ..CloneArgs::default()
    };

    // SAFETY: no stack is given, so this is fork(2) with flags; the caller has one thread, so no
    // lock is held by a thread that the child lacks. `args` outlives the call.
    let pid =
        check(unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of_val(&args)) })?;
    if pid == 0 {
        return Ok(None);
    }

    // SAFETY: the kernel has just put a new descriptor there, which nobody else owns.
    let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
    Ok(Some(Forked { pid: i32::try_from(pid).expect("pids are 32 bits"), pidfd }))
}

/// Forks a sibling (`CLONE_PARENT`). Returns `None` in the sibling.
///
/// Uses clone(2), whose flags seccomp can inspect, so that it works under a loaded filter.
pub(crate) fn fork_sibling() -> io::Result<Option<Forked>> {
    let mut pidfd: RawFd = -1;
    let flags = libc::CLONE_PARENT | libc::CLONE_PIDFD | libc::SIGCHLD;
    let none = 0usize;

    // SAFETY: no stack is given, so this is fork(2) with another parent; see `fork`. The third
    // argument is where the descriptor goes, on every architecture.
    let pid =
        check(unsafe { libc::syscall(libc::SYS_clone, flags, none, &raw mut pidfd, none, none) })?;
    if pid == 0 {
        return Ok(None);
    }

    // SAFETY: the kernel has just put a new descriptor there, which nobody else owns.
    let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
    Ok(Some(Forked { pid: i32::try_from(pid).expect("pids are 32 bits"), pidfd }))
}

/// Leaves the process at once, without running destructors or flushing.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: ends the process; nothing runs after it.
    unsafe { libc::_exit(code) }
}

/// Joins namespaces: `fd` is a namespace, or a pidfd with `kinds`.
pub(crate) fn setns(fd: BorrowedFd<'_>, kinds: i32) -> io::Result<()> {
    // SAFETY: takes two integers.
    check(unsafe { libc::setns(fd.as_raw_fd(), kinds) }.into()).map(drop)
}

pub(crate) fn unshare(kinds: i32) -> io::Result<()> {
    // SAFETY: takes an integer.
    check(unsafe { libc::unshare(kinds) }.into()).map(drop)
}

/// `prctl` with integer arguments.
pub(crate) fn prctl(option: i32, a: u64, b: u64) -> io::Result<()> {
    // SAFETY: only options with integer arguments are passed by this module's callers.
    check(unsafe { libc::prctl(option, a, b, 0u64, 0u64) }.into()).map(drop)
}

/// Sends a signal to the process behind a pidfd.
pub(crate) fn signal(pidfd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    let no_info = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a null siginfo is allowed.
    check(unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, no_info, 0)
    })
    .map(drop)
}

/// Opens a pidfd for a PID of our namespace.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: takes integers.
    let fd = check(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
    // SAFETY: a new descriptor that nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(RawFd::try_from(fd).expect("descriptors are 32 bits")) })
}

/// Sends a signal to a PID.
pub(crate) fn kill(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: takes integers.
    check(unsafe { libc::kill(pid, signal) }.into()).map(drop)
}

/// Returns the soft `RLIMIT_LOCKS` of a process, and sets it if `new` is given.
pub(crate) fn locks_limit(pid: i32, new: Option<u64>) -> io::Result<u64> {
    let limit = |rlim_cur| libc::rlimit { rlim_cur, rlim_max: libc::RLIM_INFINITY };
    let new = new.map(limit);
    let mut old = limit(0);
    let new = new.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: `new` is null or points to a limit that outlives the call, as does `old`.
    check(unsafe { libc::prlimit(pid, libc::RLIMIT_LOCKS, new, &raw mut old) }.into())?;
    Ok(old.rlim_cur)
}

/// A child that ended.
pub(crate) struct Reaped {
    pub(crate) pid: i32,
    /// Exit code, or 128 + signal.
    pub(crate) code: i32,
}

/// Reaps one exited child, if there is one.
pub(crate) fn reap() -> Option<Reaped> {
    let mut status = 0;
    // SAFETY: `status` is a valid place for the result.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    let code = if libc::WIFSIGNALED(status) {
        128 + libc::WTERMSIG(status)
    } else {
        libc::WEXITSTATUS(status)
    };
    (pid > 0).then_some(Reaped { pid, code })
}

/// Blocks SIGCHLD and SIGTERM, and returns a signalfd for them.
pub(crate) fn signal_fd() -> io::Result<OwnedFd> {
    // SAFETY: the set is initialised by sigemptyset before it is read; the result is a new
    // descriptor.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGCHLD);
        check(libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()).into())?;
        let fd = libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        check(fd.into())?;
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Resets the signal mask and dispositions for a new program.
pub(crate) fn reset_signals() {
    // The kernel's `struct sigaction` for SIG_DFL, without flags or a mask.
    let default_action = [0_u64; 4];

    // SAFETY: sets default dispositions and an initialised, empty mask.
    unsafe {
        // The C library refuses to change its own signals, which `posix_spawn` leaves ignored.
        for signal in 1..=64 {
            let previous = std::ptr::null_mut::<u64>();
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default_action.as_ptr(),
                previous,
                8_usize,
            );
        }
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut());
    }
}

/// Makes a command start with default signals, and be killed when the calling thread ends.
pub(crate) fn tie_to_this_thread(command: &mut std::process::Command) {
    let prepare = || {
        reset_signals();
        prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as u64, 0)
    };
    // SAFETY: the closure makes only system calls, and neither allocates nor locks.
    unsafe { std::os::unix::process::CommandExt::pre_exec(command, prepare) };
}

/// Sleeps forever as PID 1 of a shared namespace. With SIGCHLD ignored, the kernel reaps its
/// orphans.
pub(crate) fn adopt_orphans() -> ! {
    // SAFETY: sets a disposition.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
    wait_for_ever()
}

/// Does nothing until it is killed.
pub(crate) fn wait_for_ever() -> ! {
    loop {
        // SAFETY: only waits.
        unsafe { libc::pause() };
    }
}

/// Sets the umask to 0.
pub(crate) fn clear_umask() {
    // SAFETY: takes an integer, cannot fail.
    unsafe { libc::umask(0) };
}

/// Restores the usual umask.
pub(crate) fn usual_umask() {
    // SAFETY: takes an integer, cannot fail.
    unsafe { libc::umask(0o022) };
}

/// Sets the supplementary groups, the group and the user, in that order.
pub(crate) fn set_identity(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    // -1 would succeed and change nothing.
    if uid == u32::MAX || gid == u32::MAX {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: `groups` is valid for its length; the rest are integers.
    unsafe {
        check(libc::setgroups(groups.len(), groups.as_ptr()).into())?;
        check(libc::setresgid(gid, gid, gid).into())?;
        check(libc::setresuid(uid, uid, uid).into())?;
    }
    Ok(())
}

/// Replaces the capability sets of this thread.
pub(crate) fn set_capabilities(permitted: u64, inheritable: u64) -> io::Result<()> {
    let header = [CAPABILITY_VERSION_3, 0];
    let half = |mask: u64, high: bool| (if high { mask >> 32 } else { mask }) as u32;
    // Two rows of (effective, permitted, inheritable).
    let rows = [false, true]
        .map(|high| [half(permitted, high), half(permitted, high), half(inheritable, high)]);
    // SAFETY: the header and the two rows have the layout of version 3.
    check(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), rows.as_ptr()) }).map(drop)
}

/// This thread's permitted capability set.
pub(crate) fn permitted_capabilities() -> io::Result<u64> {
    let header = [CAPABILITY_VERSION_3, 0];
    let mut rows = [[0u32; 3]; 2];
    // SAFETY: the header and the two rows have the layout of version 3.
    check(unsafe { libc::syscall(libc::SYS_capget, header.as_ptr(), rows.as_mut_ptr()) })?;
    Ok(u64::from(rows[1][1]) << 32 | u64::from(rows[0][1]))
}

/// Loads a seccomp filter for this process, with the flags of seccomp(2).
pub(crate) fn load_seccomp(program: &[Instruction], flags: u32) -> io::Result<()> {
    #[repr(C)]
    struct Program {
        len: u16,
        filter: *const Instruction,
    }
    let len = u16::try_from(program.len())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "the filter is too long"))?;
    let program = Program { len, filter: program.as_ptr() };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: `Instruction` has the layout of sock_filter and the program outlives the call.
    check(unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) }).map(drop)
}

/// mount_setattr(2): sets attributes and the propagation type (0 leaves it unchanged).
pub(crate) fn mount_setattr(
    mount: BorrowedFd<'_>,
    attributes: u64,
    propagation: u64,
    recursive: Recursion,
) -> io::Result<()> {
    set_mount(mount, [attributes, 0, propagation, 0], recursive)
}

/// Opens the node's null device through a read-only mount, so that a container can write to it but
/// not change its mode or owner.
pub(crate) fn open_null() -> io::Result<OwnedFd> {
    use rustix::fs::{CWD, Mode, OFlags, openat};
    use rustix::mount::{MountAttrFlags, OpenTreeFlags as Flags, open_tree};
    let clone = Flags::OPEN_TREE_CLONE | Flags::OPEN_TREE_CLOEXEC | Flags::AT_RECURSIVE;
    let devices = open_tree(CWD, "/dev", clone)?;
    let readonly = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
    mount_setattr(devices.as_fd(), readonly, 0, Recursion::Tree)?;
    Ok(openat(devices, "null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)
}

/// ID-maps a detached mount tree with a user namespace.
pub(crate) fn map_ids(mount: BorrowedFd<'_>, users: BorrowedFd<'_>) -> io::Result<()> {
    const IDMAP: u64 = 0x0010_0000;
    let users = u64::try_from(users.as_raw_fd()).expect("descriptors are not negative");
    set_mount(mount, [IDMAP, 0, 0, users], Recursion::Tree)
}

/// `attr` is the kernel's `struct mount_attr`: `attr_set`, `attr_clr`, `propagation`, `userns_fd`.
fn set_mount(mount: BorrowedFd<'_>, attr: [u64; 4], recursive: Recursion) -> io::Result<()> {
    let depth = if recursive == Recursion::Tree { libc::AT_RECURSIVE } else { 0 };
    let flags = libc::AT_EMPTY_PATH | depth;
    // SAFETY: the path is an empty C string and `attr` has the size given.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            flags,
            attr.as_ptr(),
            size_of_val(&attr),
        )
    })
    .map(drop)
}

/// Opens a file through its own read-only mount, so that it cannot be written through this
/// descriptor's /proc link.
pub(crate) fn read_only(path: &str) -> io::Result<OwnedFd> {
    use rustix::mount::{MountAttrFlags, OpenTreeFlags, open_tree};
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let file = open_tree(rustix::fs::CWD, path, flags)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY.bits().into();
    mount_setattr(file.as_fd(), attributes, 0, Recursion::Top)?;
    Ok(file)
}

/// Joins a new session keyring, if the kernel supports keyrings.
pub(crate) fn join_new_keyring() -> io::Result<()> {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: no name is given, so that the keyring is a new one.
    let joined = check(unsafe {
        libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, std::ptr::null::<libc::c_char>())
    });
    match joined {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => Ok(()),
        joined => joined.map(drop),
    }
}

/// Whether a mount change is recursive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recursion {
    /// Only the mount itself.
    Top,
    /// All mounts below it too.
    Tree,
}

/// Makes a terminal the controlling one of this session.
pub(crate) fn control_terminal(fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCSCTTY, 0) }.into()).map(drop)
}

/// The bytes written to a TCP socket that its peer has not acknowledged.
///
/// # Errors
/// The descriptor is not a connection.
pub fn unacknowledged_bytes(socket: BorrowedFd<'_>) -> io::Result<i32> {
    let mut count: libc::c_int = 0;
    // SAFETY: TIOCOUTQ writes one integer.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) }.into())?;
    Ok(count)
}

/// Lets this process run on all CPUs of its cpuset, including those that are added later.
pub(crate) fn reset_cpu_affinity() -> io::Result<()> {
    // One bit for each of the 8192 CPUs that Linux supports; `cpu_set_t` has only 1024.
    let all = [u64::MAX; 128];
    // SAFETY: the mask has the size given and outlives the call.
    check(unsafe { libc::syscall(libc::SYS_sched_setaffinity, 0, size_of_val(&all), all.as_ptr()) })
        .map(drop)
}

/// Replaces the program. Returns only when that fails.
pub(crate) fn execve(path: &CString, args: &[CString], env: &[CString]) -> io::Error {
    let list = |texts: &[CString]| -> Vec<*const libc::c_char> {
        texts.iter().map(|t| t.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let args = list(args);
    let env = list(env);
    // SAFETY: both lists end with null and outlive the call, as do the texts they point to.
    unsafe { libc::execve(path.as_ptr(), args.as_ptr(), env.as_ptr()) };
    io::Error::last_os_error()
}

/// Duplicates a descriptor to a number, without close-on-exec.
pub(crate) fn dup_to(fd: BorrowedFd<'_>, number: RawFd) -> io::Result<()> {
    if fd.as_raw_fd() == number {
        // SAFETY: clears the close-on-exec mark of a valid descriptor.
        return check(unsafe { libc::fcntl(number, libc::F_SETFD, 0) }.into()).map(drop);
    }
    // SAFETY: `number` is one of the standard streams, which the caller gives up.
    check(unsafe { libc::dup2(fd.as_raw_fd(), number) }.into()).map(drop)
}

/// Closes every descriptor from `first` on, except `kept`.
///
/// The owners of the closed descriptors must never be dropped: the caller ends in execve or
/// `_exit`.
pub(crate) fn close_from(first: u32, kept: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut kept: Vec<u32> = kept.iter().filter_map(|fd| fd.as_raw_fd().try_into().ok()).collect();
    kept.retain(|fd| *fd >= first);
    kept.sort_unstable();

    let close = |first: u32, last: u32| {
        // SAFETY: see above.
        check(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) }).map(drop)
    };

    let mut gap_start = first;
    for fd in kept {
        if fd > gap_start {
            close(gap_start, fd - 1)?;
        }
        gap_start = fd + 1;
    }
    close(gap_start, u32::MAX)
}

/// Loads a BPF device filter and attaches it to a cgroup v2.
pub(crate) fn attach_device_filter(group: BorrowedFd<'_>, program: &[u64]) -> io::Result<()> {
    const PROG_LOAD: i32 = 5;
    const PROG_ATTACH: i32 = 8;
    const TYPE_CGROUP_DEVICE: u32 = 15;
    const ATTACH_CGROUP_DEVICE: u32 = 6;
    const ALLOW_MULTI: u32 = 2;

    #[repr(C)]
    struct Load {
        kind: u32,
        count: u32,
        program: u64,
        license: u64,
        /// Log level and size, log buffer, kernel version and flags: all unused.
        rest: [u64; 3],
    }

    let count = u32::try_from(program.len()).expect("a program has some hundred instructions");
    let load = Load {
        kind: TYPE_CGROUP_DEVICE,
        count,
        program: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        rest: [0; 3],
    };
    let size = size_of_val(&load);
    // SAFETY: `load` has the layout of the kernel's attributes for loading, and what it points to
    // outlives the call.
    let fd = check(unsafe { libc::syscall(libc::SYS_bpf, PROG_LOAD, &raw const load, size) })?;
    // SAFETY: a new descriptor that nobody else owns.
    let loaded = unsafe { OwnedFd::from_raw_fd(RawFd::try_from(fd).expect("32 bits")) };

    let number = |fd: RawFd| u32::try_from(fd).expect("descriptors are not negative");
    let attach =
        [number(group.as_raw_fd()), number(loaded.as_raw_fd()), ATTACH_CGROUP_DEVICE, ALLOW_MULTI];
    let size = size_of_val(&attach);
    // SAFETY: four numbers, as the kernel's attributes for attaching begin.
    check(unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attach.as_ptr(), size) }).map(drop)
}
