//! Identifies the user and the processes behind a loopback connection.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use knarr_net::{SocketOwner, host_socket_owner};
use knarr_registry_core::Error;
use knarr_registry_core::access::{Holder, Writers, is_in_pod};

const OWN_PROCESS: &str = "/proc/self";

/// The client of one connection.
pub(crate) struct Client {
    /// `None` also for the connections that the supervisor of a rootless cluster makes for Pods.
    owner: Option<SocketOwner>,
    verdict: OnceLock<Result<(), Error>>,
}

impl Client {
    /// Looks up the socket at once: later, another one could have its address.
    pub(crate) fn new(address: SocketAddr, server: SocketAddr) -> Self {
        Self { owner: host_socket_owner(address, server).ok(), verdict: OnceLock::new() }
    }

    /// The user who owns the client's socket, if that is known.
    pub(crate) fn uid(&self) -> Option<u32> {
        self.owner.map(|owner| owner.uid)
    }

    /// Authorizes a write. The first call blocks while it searches `/proc`.
    pub(crate) fn check(&self, writers: Writers) -> Result<(), Error> {
        let check = || writers.check(self.uid(), &self.holders(writers));
        self.verdict.get_or_init(check).clone()
    }

    fn holders(&self, writers: Writers) -> Vec<Holder> {
        let Some(owner) = self.owner else { return Vec::new() };
        let socket = PathBuf::from(format!("socket:[{}]", owner.inode));
        match holds(Path::new(OWN_PROCESS), &socket) {
            Some(false) if writers.is_rootless => Vec::new(),
            Some(false) => {
                let holders = processes().filter(|it| holds(it, &socket) == Some(true));
                holders.map(|process| classify(&process)).collect()
            }
            Some(true) | None => vec![Holder::Knarr],
        }
    }
}

fn processes() -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let is_process =
        |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit();
    entries.filter(is_process).map(|entry| entry.path())
}

/// Whether a process has a socket open; `None` if its files cannot be listed.
fn holds(process: &Path, socket: &Path) -> Option<bool> {
    let mut files = fs::read_dir(process.join("fd")).ok()?.flatten();
    Some(files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket)))
}

fn classify(process: &Path) -> Holder {
    let read = |process: &Path, file| fs::read_to_string(process.join(file));
    match (read(process, "cgroup"), read(Path::new(OWN_PROCESS), "cgroup")) {
        (Ok(cgroups), Ok(registry)) if !is_in_pod(&cgroups, &registry) => {
            match read(process, "comm") {
                // Not the process of another cluster.
                Ok(name) if name.trim_end() != "knarr" => Holder::Host,
                _ => Holder::Knarr,
            }
        }
        _ => Holder::Pod,
    }
}
