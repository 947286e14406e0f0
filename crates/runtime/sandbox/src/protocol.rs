//! The protocol between the runtime and a shim: JSON, one message per packet on a Unix socket.
//!
//! A request that is too long for a packet is passed as an in-memory file attached to an empty
//! packet.
//!
//! A connection carries one request and its reply, except for a pause, a start with hooks, and
//! [`Request::Subscribe`], which is answered by [`Reply::Hello`] and then by [`Reply::Exited`] for
//! every exit. The standard streams of an `Exec` are passed with the request as descriptors, so the
//! shim copies none of their bytes; a terminal's master is passed back with [`Reply::Started`]. The
//! streams of an attachment, which lasts as long as its connection, are passed as descriptors too.
//! An older shim answers unknown requests with [`Reply::Refused`]. `Hello` carries [`VERSION`], and
//! the runtime must support every version that it may find.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_sandbox_core::hook::Stage;
use knarr_sandbox_core::spec::{ContainerSpec, MountKind, Process};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags,
    SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The version of this protocol and of the records that a shim reads. 2 added attach, 3 requests in
/// files, 4 an image's `VOLUME`s, 5 image volumes (whose Pods had no shim before), 6 hooks and
/// AppArmor, 7 pauses, 8 hooks of all stages.
pub(crate) const VERSION: u32 = 8;
/// How long a shim may take to answer: as long as the kubelet waits for a runtime.
pub(crate) const ANSWERS_WITHIN: Duration = Duration::from_secs(120);
/// Largest message in a packet.
const MAX_MESSAGE: usize = 128 * 1024;
/// The largest request, more than execve accepts.
const MAX_REQUEST: u64 = 16 << 20;
/// The most descriptors passed with a message.
const MAX_FDS: usize = 4;

/// A request from the agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Report exits from now on.
    Subscribe,
    /// Start a container, whose specification is in the state directory.
    Start { id: String },
    /// Continues a `Start` on its connection: after `Creating`, and after `Started` if there are
    /// `poststart` hooks. An error kills the container, as does closing the connection while this
    /// request is due.
    HooksEnded { id: String, error: Option<String> },
    /// Send `signal`, after `timeout_ms` SIGKILL; answered when the container has ended.
    Stop { id: String, signal: i32, timeout_ms: u64 },
    /// Open the log file again by its path.
    ReopenLog { id: String },
    /// Run a process in a container, with the passed descriptors as its streams. Answered by
    /// `Started`, then by `ExecExited`. Closing the connection kills it.
    Exec { id: String, process: Box<Process>, timeout_ms: Option<u64> },
    /// Copy the container's further output into the two passed pipes; answered by `Attached`. A
    /// reader that stalls blocks the container.
    AttachOutput { id: String },
    /// Pass back the write end of the container's standard input, or its terminal, if it has one;
    /// answered by `Attached`.
    AttachInput { id: String, at_end: AtEnd },
    /// Freeze all containers; answered by `Pausing`. The pause ends with `Resume`, with its
    /// connection, with a `Stop`, or after `timeout_ms`. `Start` and `Exec` wait for that.
    Pause { timeout_ms: u64 },
    /// End this connection's pause; answered by `Done` if that has lasted until now.
    Resume,
    /// End the shim; all containers must have ended.
    Shutdown,
}

/// What happens to a container's standard input when an attachment ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AtEnd {
    /// Standard input stays open for the next attachment.
    KeepInput,
    /// Standard input is closed (`stdinOnce`).
    CloseInput,
}

/// A reply from the shim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// Confirms the subscription, and lists the running containers.
    Hello {
        version: u32,
        running: Vec<Running>,
        /// The exits that have no `exit.json` yet, by container ID.
        #[serde(default)]
        unsaved_exits: BTreeMap<String, Exit>,
    },
    /// A container with hooks for the node has its namespaces and mounts, and waits for
    /// `HooksEnded`.
    Creating {
        pid: i32,
    },
    /// The process runs.
    Started {
        pid: i32,
        at: i64,
    },
    /// The process could not be started; the text is for the user.
    StartFailed {
        message: String,
    },
    /// A container ended.
    Exited {
        id: String,
        exit: Exit,
        /// Why `exit.json` could not be written.
        #[serde(default)]
        write_error: Option<String>,
    },
    /// The process of an exec ended.
    ExecExited {
        code: i32,
        timed_out: bool,
    },
    /// The attachment lasts until its connection is closed.
    Attached,
    /// The kernel is freezing the cgroups in these directories.
    Pausing {
        cgroups: Vec<PathBuf>,
    },
    Done,
    /// No such container runs.
    NotRunning,
    /// The shim does not know such a request, or cannot do it now.
    Refused {
        why: String,
    },
}

/// A running container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Running {
    pub(crate) id: String,
    pub(crate) pid: i32,
    pub(crate) started_at: i64,
}

/// How a container ended, as the shim keeps it in `exit.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exit {
    /// Nanoseconds since the epoch; 0 when it never ran.
    pub(crate) started_at: i64,
    /// Nanoseconds since the epoch.
    pub(crate) finished_at: i64,
    /// Exit code, 128 + signal when killed.
    pub(crate) code: i32,
    /// CRI's reason.
    pub(crate) reason: String,
    /// CRI's message.
    pub(crate) message: String,
}

/// Sends a message with file descriptors.
pub(crate) fn send(
    socket: impl AsFd,
    message: &impl Serialize,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    send_bytes(socket, &serde_json::to_vec(message)?, fds)
}

fn send_bytes(socket: impl AsFd, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(fds));
    }
    let flags = SendFlags::NOSIGNAL;
    let sent = rustix::net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, flags)?;
    if sent == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// A message and its file descriptors; `None` at EOF.
type Received<T> = io::Result<Option<(T, Vec<OwnedFd>)>>;

/// Receives a message.
pub(crate) fn receive<T: DeserializeOwned>(socket: impl AsFd) -> Received<T> {
    parsed(receive_bytes(socket, RecvFlags::empty())?)
}

/// Receives without blocking; [`io::ErrorKind::WouldBlock`] if no message is queued.
pub(crate) fn receive_now<T: DeserializeOwned>(socket: impl AsFd) -> Received<T> {
    // Linux checks the queue before the shutdown flag, so it reports EOF if the peer sends its last
    // message and exits in between. A second receive is conclusive.
    let receive = || receive_bytes(&socket, RecvFlags::DONTWAIT);
    parsed(receive()?.map_or_else(receive, |message| Ok(Some(message)))?)
}

fn parsed<T: DeserializeOwned>(received: Option<(Vec<u8>, Vec<OwnedFd>)>) -> Received<T> {
    let Some((bytes, fds)) = received else { return Ok(None) };
    Ok(Some((serde_json::from_slice(&bytes)?, fds)))
}

fn receive_bytes(socket: impl AsFd, flags: RecvFlags) -> Received<Vec<u8>> {
    let mut bytes = vec![0; MAX_MESSAGE];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let received = rustix::net::recvmsg(socket, &mut parts, &mut control, flags)?;

    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }

    if received.bytes == 0 {
        return Ok(None);
    }
    if received.flags.contains(ReturnFlags::TRUNC) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
    }
    bytes.truncate(received.bytes);
    Ok(Some((bytes, fds)))
}

/// The placeholder for a request whose text is in the last descriptor.
const IN_FILE: &[u8] = b"null";

/// Sends a request with file descriptors to a shim.
pub(crate) fn send_request(
    socket: impl AsFd,
    request: &Request,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let bytes = serde_json::to_vec(request)?;
    if bytes.len() <= MAX_MESSAGE {
        return send_bytes(socket, &bytes, fds);
    }

    // A request that is too long for one message is passed as an in-memory file.
    let memory = rustix::fs::memfd_create("request", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = fs::File::from(memory);
    file.write_all(&bytes)?;
    file.rewind()?;

    let fds: Vec<BorrowedFd<'_>> = fds.iter().copied().chain([file.as_fd()]).collect();
    send_bytes(socket, IN_FILE, &fds)
}

/// Receives a request. It may come in a file, whose read can block: the sender must be trusted.
pub(crate) fn receive_request(socket: impl AsFd) -> Received<knarr_json_core::Value> {
    let Some((mut bytes, mut fds)) = receive_bytes(socket, RecvFlags::empty())? else {
        return Ok(None);
    };
    if bytes == IN_FILE
        && let Some(file) = fds.pop()
    {
        bytes.clear();
        fs::File::from(file).take(MAX_REQUEST).read_to_end(&mut bytes)?;
    }
    Ok(Some((serde_json::from_slice(&bytes)?, fds)))
}

fn socket(flags: SocketFlags) -> io::Result<OwnedFd> {
    let flags = flags | SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}

/// The address of `shim.sock` through a directory descriptor, which avoids the limit on path
/// length.
fn address(dir: &OwnedFd) -> io::Result<SocketAddrUnix> {
    use std::os::fd::AsRawFd;
    Ok(SocketAddrUnix::new(format!("/proc/self/fd/{}/shim.sock", dir.as_raw_fd()))?)
}

fn open_dir(dir: &Path) -> io::Result<OwnedFd> {
    use rustix::fs::{Mode, OFlags};
    Ok(rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Connects to a sandbox's shim. A reply that times out gives [`io::ErrorKind::WouldBlock`].
pub(crate) fn connect(dir: &Path) -> io::Result<OwnedFd> {
    let dir = open_dir(dir)?;
    let socket = socket(SocketFlags::empty())?;
    set_socket_timeout(&socket, Timeout::Send, Some(ANSWERS_WITHIN))?;
    answer_within(&socket, ANSWERS_WITHIN)?;
    rustix::net::connect(&socket, &address(&dir)?)?;
    Ok(socket)
}

/// Sets the reply timeout.
pub(crate) fn answer_within(socket: &OwnedFd, time: Duration) -> io::Result<()> {
    // The kernel accepts no larger timeout.
    let time = time.min(Duration::from_secs(u32::MAX.into()));
    Ok(set_socket_timeout(socket, Timeout::Recv, Some(time))?)
}

/// Strips the fields that a shim of this version does not support from a container's spec.
pub(crate) fn spec_for_version(version: u32, mut spec: ContainerSpec) -> ContainerSpec {
    if version < 4 {
        spec.mounts.retain(|mount| mount.kind != MountKind::Volume);
    }
    spec
}

/// Whether a shim of this version supports a container's hooks. One that knows no stages would run
/// them all as `createContainer`.
pub(crate) fn runs_hooks(version: u32, spec: &ContainerSpec) -> bool {
    let since = |stage| if stage == Stage::CreateContainer { 6 } else { 8 };
    spec.hooks.iter().all(|hook| version >= since(hook.stage))
}

/// The version of `container.json` that a shim of some version reads.
pub(crate) fn record_version(version: u32) -> u32 {
    if version < 4 { 1 } else { knarr_sandbox_core::record::VERSION }
}

/// Whether an error of a connection shows that the shim has ended.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
    matches!(
        error.kind(),
        BrokenPipe | ConnectionRefused | ConnectionReset | NotFound | UnexpectedEof
    )
}

/// Listens in a sandbox folder.
pub(crate) fn listen(dir: &Path) -> io::Result<OwnedFd> {
    let dir = open_dir(dir)?;
    let socket = socket(SocketFlags::NONBLOCK)?;
    rustix::net::bind(&socket, &address(&dir)?)?;
    rustix::net::listen(&socket, 64)?;
    Ok(socket)
}

/// A socket pair between a shim and a process that it starts.
pub(crate) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC;
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}
