//! The names under which Pods reach the machine of a local cluster.

use alloc::vec::Vec;
use core::net::IpAddr;

use crate::lookup::Record;
use crate::wire::{Code, Query, Reply, addresses_in};

const OWN: &str = "host.knarr.internal";
const OF_OTHER_TOOLS: [&str; 3] =
    ["host.docker.internal", "host.k3d.internal", "host.containers.internal"];
/// In seconds; short, because a laptop's address changes.
const TTL: u32 = 5;

/// A name of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostName {
    /// knarr's own, which is never forwarded.
    Own,
    /// Another tool's. An upstream resolver that knows it takes precedence, as in Docker Desktop.
    Alias,
}

impl HostName {
    /// Classifies a name, given in lower case without the trailing dot.
    pub fn of(name: &str) -> Option<Self> {
        let alias = OF_OTHER_TOOLS.contains(&name).then_some(Self::Alias);
        (name == OWN).then_some(Self::Own).or(alias)
    }

    /// The domain that a client may have appended to a name of the host, from its search path.
    pub fn search_domain(name: &str) -> Option<&str> {
        let mut names = OF_OTHER_TOOLS.into_iter().chain([OWN]);
        names.find_map(|host| name.strip_prefix(host)?.strip_prefix('.'))
    }
}

/// Whether an address can stand for the host. In a Pod, a loopback address is the Pod itself.
pub fn is_host_address(address: IpAddr) -> bool {
    !address.to_canonical().is_loopback() && !address.is_unspecified()
}

/// The response for a name of the host: upstream's if that is usable, or else `addresses`.
pub fn host_reply(query: &Query, upstream: Option<Vec<u8>>, addresses: &[IpAddr]) -> Vec<u8> {
    let is_usable = |reply: &Vec<u8>| {
        reply.get(3).is_some_and(|flags| flags & 15 == Code::NoError as u8)
            && addresses_in(reply).into_iter().all(is_host_address)
    };
    upstream.filter(is_usable).unwrap_or_else(|| address_reply(query, addresses))
}

/// The response for a name that has only these addresses.
pub fn address_reply(query: &Query, addresses: &[IpAddr]) -> Vec<u8> {
    let mut reply = Reply::new(query, Code::NoError, query.udp_limit);
    let records = addresses.iter().copied().map(Record::Address);
    records.filter(|it| it.is_wanted(query.kind)).for_each(|it| reply.answer(None, &it, TTL));
    reply.finish()
}
