//! The `facts` subresource of a Pod: what its node observes and the API does not show.
//!
//! The kubelet writes it and `knarr why` reads it. The two may be of different releases, so every
//! field has a default and unknown fields are ignored. Times are in RFC 3339. An `Option` that is
//! `None` was not observed, which differs from an empty list.
#![no_std]

extern crate alloc;

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// The name of the subresource.
pub const SUBRESOURCE: &str = "facts";

/// The response of `GET /api/v1/namespaces/NAMESPACE/pods/NAME/facts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodFacts {
    /// The Pod's listening TCP sockets and bound, unconnected UDP sockets. With `hostNetwork`, only
    /// those of its own processes. `None` if the list is unknown or would be incomplete.
    pub listeners: Option<Vec<Listener>>,
    /// The names that the cluster's DNS recently failed to resolve for it, newest first.
    pub unresolved: Option<Vec<UnresolvedName>>,
    /// The connections from or to it that a network policy recently dropped, newest first.
    pub dropped: Option<Vec<DroppedConnection>>,
    /// The latest instance of each container that has been created, or has failed to be.
    pub containers: Vec<ContainerFacts>,
    /// The facts that could not be collected, each with the reason.
    pub unchecked: Vec<String>,
}

/// A socket that accepts connections or datagrams.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The bound address, such as `0.0.0.0`, `::` or `127.0.0.1`.
    pub address: String,
    /// The bound port.
    pub port: u16,
    /// Whether a socket on `::` refuses IPv4 (`IPV6_V6ONLY`).
    pub ipv6_only: bool,
}

/// A name for which every entry of the search path gave NXDOMAIN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UnresolvedName {
    /// The name as the program gave it, without a search domain: `db`, `db.shop.svc`.
    pub name: String,
    /// The time of the last failure.
    pub last_seen: String,
}

/// Connection attempts with the same direction, peer and port that a network policy dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DroppedConnection {
    /// Whether the Pod was the client.
    pub outbound: bool,
    /// The other end's IP address, after Service translation. It is empty if that is a Pod of
    /// another namespace, or cannot be told from one.
    pub peer: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The destination port.
    pub port: u16,
}

/// Facts about one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerFacts {
    /// Its name in the Pod's spec.
    pub name: String,
    /// The user ID of its process, from the spec or the image.
    pub uid: Option<u32>,
    /// The primary and supplementary group IDs of its process.
    pub groups: Vec<u32>,
    /// The first word of the image's entrypoint; empty if it has none.
    pub image_entrypoint: String,
    /// The first word of the image's default arguments; empty if it has none.
    pub image_cmd: String,
    /// Whether its image's name now refers to another image on this node.
    pub image_replaced: bool,
    /// The files that it may have failed on. A container that is ready, and has not restarted, has
    /// only those in its log.
    pub files: Vec<FileFacts>,
    /// CFS throttling since it started, if it runs with a CPU limit.
    pub throttling: Option<Throttling>,
    /// Its last out-of-memory kill, in this instance or an earlier one.
    pub oom_kill: Option<OomKill>,
}

/// The source of a path in [`FileFacts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PathSource {
    /// The program that the runtime executes, after a search in `PATH`.
    Program,
    /// The working directory.
    WorkingDir,
    /// A path among the arguments, such as the script of `sh -c /app/run.sh`.
    Argument,
    /// The program of an exec probe or a lifecycle hook.
    Probe,
    /// A path in an error message at the end of the log.
    Log,
    /// A source of a later release.
    #[default]
    #[serde(other)]
    Other,
}

/// The state of a path, as the container sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FileFacts {
    /// The absolute path, or the bare name of a program that is not in `PATH`.
    pub path: String,
    /// The reason that it was examined.
    pub source: PathSource,
    /// Whether it exists, after symbolic links are followed.
    pub exists: bool,
    /// The file, or else the deepest directory above it that exists. If the container's user cannot
    /// search a directory above it, that directory instead.
    pub inode: Option<Inode>,
    /// The `mountPath` of the innermost volume mount that contains it; empty for the image's files.
    pub mount: String,
    /// Whether the image has a file or a non-empty directory at this path, which `mount` hides.
    pub hidden: bool,
    /// The reason that it cannot be executed, if it is an existing file that is meant to be.
    pub exec_error: Option<ExecError>,
}

/// The metadata of a file or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inode {
    /// Its path in the container.
    pub path: String,
    /// Whether it is a directory.
    pub directory: bool,
    /// The permission bits.
    pub mode: u32,
    /// The owner, as the container sees it.
    pub uid: u32,
    /// The group, as the container sees it.
    pub gid: u32,
}

/// The reason that `execve` fails for a file that exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "camelCase")]
pub enum ExecError {
    /// It is a directory.
    Directory,
    /// The container's user has no execute permission.
    NotExecutable,
    /// Its `#!` line ends with a carriage return.
    CarriageReturn,
    /// It is neither an ELF file nor starts with `#!`; an empty file or a byte order mark counts.
    UnknownFormat,
    /// The interpreter of its `#!` line, also behind `env`, or its ELF loader does not exist.
    MissingInterpreter {
        /// The interpreter, if it is a well-known one such as `/bin/bash`; otherwise empty,
        /// because it is content of the file.
        interpreter: String,
    },
    /// It is built for another machine.
    Architecture {
        /// Its architecture in Go's terms, such as `arm64`, or `darwin` or `windows`.
        file: String,
        /// The node's architecture.
        node: String,
    },
    /// A reason of a later release.
    #[serde(other)]
    Other,
}

/// CFS throttling counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Throttling {
    /// The scheduling periods in which it ran.
    pub periods: u64,
    /// The periods in which it used up its quota.
    pub throttled_periods: u64,
}

/// The memory of a container at an out-of-memory kill, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OomKill {
    /// The time of the kill; empty if unknown.
    pub time: String,
    /// The highest use of its cgroup.
    pub peak: Option<u64>,
    /// The limit of its cgroup.
    pub limit: Option<u64>,
    /// Its files in tmpfs, such as `/dev/shm` and an emptyDir in memory, which count as use.
    pub shared: Option<u64>,
}
