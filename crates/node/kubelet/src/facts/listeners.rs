//! The sockets on which a Pod listens.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use knarr_cri_core::{ContainerState, EMBEDDED_RUNTIME};
use knarr_pod_facts_core::Listener;
use knarr_pod_inspection_core::sockets::{self, Dump, Protocol};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::Subject;
use crate::agent::blocking;

const MAX_LISTENERS: usize = 256;
/// The most bytes read of a socket table.
const MAX_TABLE: u64 = 8 << 20;
/// The most file descriptors read of a hostNetwork Pod.
const MAX_DESCRIPTORS: usize = 1 << 16;

/// Sockets with their inodes.
type Sockets = Vec<(u64, Listener)>;

pub(super) async fn of(subject: &Subject<'_>) -> Result<Vec<Listener>, String> {
    let node = subject.node;
    let sandbox = subject.ready_sandbox().ok_or("the Pod has no running sandbox")?;
    let is_external = node.runtime_version.runtime_name != EMBEDDED_RUNTIME;
    if is_external && subject.pod["spec"]["runtimeClassName"].is_string() {
        return Err("the Pod's runtime handler may have a network stack of its own".into());
    }

    let cgroups = node.cgroups.clone();
    let sockets = if subject.has_host_network() {
        let running =
            subject.runtime.containers.iter().filter(|it| it.state == ContainerState::Running);
        let groups: Vec<String> =
            running.map(|container| subject.cgroup_of(&container.id)).collect();
        blocking(move || of_processes(groups.iter().map(|it| cgroups.processes(it)))).await
    } else {
        let path = node.runtime.network_namespace(&sandbox.id);
        let group = subject.cgroup_of(&sandbox.id);
        blocking(move || {
            let pause_netns =
                || Some(format!("/proc/{}/ns/net", cgroups.processes(&group).first()?));
            let netns = path.or_else(pause_netns).ok_or(ErrorKind::NotFound)?;
            in_namespace(&netns)
        })
        .await
    };
    let sockets = sockets.map_err(|error| format!("failed to read the Pod's sockets: {error}"))?;

    let listeners = BTreeSet::from_iter(sockets.into_iter().map(|(_, listener)| listener));
    if listeners.len() > MAX_LISTENERS {
        return Err(format!("the Pod has more than {MAX_LISTENERS}"));
    }
    Ok(listeners.into_iter().collect())
}

fn in_namespace(path: &str) -> io::Result<Sockets> {
    let namespace = File::open(path)?;
    if namespace.metadata()?.ino() == fs::metadata("/proc/thread-self/ns/net")?.ino() {
        return Err(io::Error::other("its network namespace is the node's"));
    }
    // The thread is discarded, because it stays in the namespace.
    let reader = std::thread::Builder::new().spawn(move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        own_namespace()
    });
    reader?.join().map_err(|_| io::Error::other("a thread panicked"))?
}

/// The listeners in the node's namespace that these containers' processes hold.
fn of_processes(containers: impl Iterator<Item = Vec<i32>>) -> io::Result<Sockets> {
    let mut inodes = BTreeSet::new();
    let mut count = 0;
    for processes in containers {
        if processes.is_empty() {
            return Err(io::Error::other("a container's processes were not found"));
        }
        for pid in processes {
            let descriptors = match fs::read_dir(format!("/proc/{pid}/fd")) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                listed => listed?,
            };
            for descriptor in descriptors.flatten() {
                count += 1;
                if count > MAX_DESCRIPTORS {
                    return Err(io::Error::other("its processes have too many open files"));
                }
                inodes.extend(socket_inode(&descriptor)?);
            }
        }
    }

    Ok(own_namespace()?.into_iter().filter(|(inode, _)| inodes.contains(inode)).collect())
}

fn socket_inode(descriptor: &fs::DirEntry) -> io::Result<Option<u64>> {
    let target = match fs::read_link(descriptor.path()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        target => target?,
    };
    let inode = target.to_str().and_then(|it| it.strip_prefix("socket:[")?.strip_suffix(']'));
    Ok(inode.and_then(|inode| inode.parse().ok()))
}

/// The listeners in the calling thread's network namespace.
pub(crate) fn own_namespace() -> io::Result<Sockets> {
    let mut sockets = Sockets::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let [v4, v6] = protocol.tables().map(|name| table(protocol, name));
        let mut v6 = v6?;
        if v6.iter().any(|(_, listener)| listener.address == "::") {
            // Without `sock_diag` they count as dual-stack, which is the default.
            let inodes = ipv6_only(protocol).unwrap_or_default();
            for (inode, listener) in v6.iter_mut().filter(|(_, it)| it.address == "::") {
                listener.ipv6_only = inodes.contains(inode);
            }
        }
        sockets.extend(v4?.into_iter().chain(v6));
    }
    Ok(sockets)
}

fn table(protocol: Protocol, name: &str) -> io::Result<Sockets> {
    let file = match File::open(format!("/proc/thread-self/net/{name}")) {
        Err(error) if error.kind() == ErrorKind::NotFound && name.ends_with('6') => {
            return Ok(Sockets::new());
        }
        file => file?,
    };

    let mut reader = BufReader::new(file).take(MAX_TABLE);
    let mut sockets = Sockets::new();
    for line in reader.by_ref().lines().skip(1) {
        match sockets::listener(protocol, &line?) {
            Some(socket) => sockets.push(socket),
            // The kernel lists listening TCP sockets before all connections.
            None if protocol == Protocol::Tcp => break,
            None => {}
        }
    }

    if reader.limit() == 0 { Err(io::Error::other("there are too many")) } else { Ok(sockets) }
}

/// The inodes of the listeners with `IPV6_V6ONLY`.
fn ipv6_only(protocol: Protocol) -> io::Result<BTreeSet<u64>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let family = Some(netlink::SOCK_DIAG);
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, family)?;
    rustix::net::send(&socket, &sockets::diag_request(protocol), SendFlags::empty())?;

    let mut buffer = vec![0; 32 << 10];
    let mut inodes = BTreeSet::new();
    loop {
        let (length, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        match sockets::read_diag(&buffer[..length], &mut inodes) {
            Dump::More => {}
            Dump::Done => return Ok(inodes),
            Dump::Failed => return Err(ErrorKind::Unsupported.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn kernel_reports_listeners_but_not_connections() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        let [udp, connected] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        connected.connect(udp.local_addr().unwrap()).unwrap();
        let v6 = [false, true].map(|only| {
            let socket =
                rustix::net::socket(AddressFamily::INET6, SocketType::STREAM, None).unwrap();
            rustix::net::sockopt::set_ipv6_v6only(&socket, only).unwrap();
            rustix::net::listen(&socket, 1).unwrap();
            TcpListener::from(socket)
        });

        let sockets = of_processes([vec![std::process::id().cast_signed()]].into_iter()).unwrap();
        let find = |protocol: &str, address: io::Result<std::net::SocketAddr>| {
            let port = address.unwrap().port();
            let found = sockets.iter().find(|(_, it)| it.protocol == protocol && it.port == port);
            found.map(|(_, it)| (it.address.as_str(), it.ipv6_only))
        };

        assert_eq!(find("TCP", tcp.local_addr()), Some(("127.0.0.1", false)));
        assert_eq!(find("UDP", udp.local_addr()), Some(("127.0.0.1", false)));
        assert_eq!(find("UDP", connected.local_addr()), None);
        assert_eq!(
            v6.map(|it| find("TCP", it.local_addr())),
            [Some(("::", false)), Some(("::", true))]
        );
    }
}
