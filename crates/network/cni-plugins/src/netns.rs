//! Network namespaces, queried and changed from outside through a netlink socket opened inside
//! them.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;

use knarr_cni_plugins_core::Failure;
use knarr_net::rtnetlink::Rtnetlink;

pub(crate) struct Netns {
    file: File,
    pub(crate) netlink: Rtnetlink,
}

/// The path of the calling thread's network namespace.
const OWN: &str = "/proc/thread-self/ns/net";

/// `NSFS_MAGIC`, as `statfs` reports it.
const NSFS: i64 = 0x6e73_6673;

/// Refuses the host's own network namespace as a container's.
pub(crate) fn refuse_own(path: &str) -> Result<(), Failure> {
    let id = |path: &str| fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).ok();
    let host = id(OWN);
    match host.is_some() && id(path) == host {
        true => {
            let message = "plugin's netns and netns from CNI_NETNS should not be the same";
            Err(Failure::new(Failure::NETNS, message))
        }
        false => Ok(()),
    }
}

/// Adds the failed operation to an error.
pub(crate) fn during<E: std::fmt::Display>(what: impl Into<String>) -> impl FnOnce(E) -> Failure {
    let what = what.into();
    move |error| format!("{what}: {error}").into()
}

impl Netns {
    /// The host's network namespace.
    pub(crate) fn host() -> Result<Self, Failure> {
        Self::open(OWN)
    }

    pub(crate) fn open(path: &str) -> Result<Self, Failure> {
        Self::try_open(path).map_err(during(format!("failed to open netns {path:?}")))
    }

    fn try_open(path: &str) -> io::Result<Self> {
        let file = File::open(path)?;
        let netlink = knarr_net::inside(&file, Rtnetlink::open)??;
        Ok(Self { file, netlink })
    }

    /// As [`Self::open`]; `None` if the namespace is gone, although its mount point may remain.
    pub(crate) fn open_existing(path: &str) -> Result<Option<Self>, Failure> {
        match rustix::fs::statfs(path).is_ok_and(|found| found.f_type == NSFS) {
            true => Self::open(path).map(Some),
            false => Ok(None),
        }
    }

    /// The namespace's file descriptor, for moving links into it.
    pub(crate) fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Runs a closure inside the namespace.
    pub(crate) fn run<R: Send>(&self, job: impl FnOnce() -> R + Send) -> Result<R, Failure> {
        knarr_net::inside(&self.file, job).map_err(during("enter a network namespace"))
    }

    /// Sets a network sysctl such as `ipv4/ip_forward`, unless it has that value.
    pub(crate) fn set(&self, key: &str, value: &str) -> Result<(), Failure> {
        let path = format!("/proc/sys/net/{key}");
        let write = || match fs::read_to_string(&path)?.trim() == value {
            true => Ok(()),
            false => fs::write(&path, value),
        };
        self.run(write)?.map_err(during::<io::Error>(format!("write {path}")))
    }
}
