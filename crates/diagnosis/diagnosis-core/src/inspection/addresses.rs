//! Extracts network addresses from configuration and from error messages.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use crate::logs::mentions;

/// The schemes whose authority is a bucket or the like, not a host.
const NOT_HOSTS: [&str; 8] = ["s3", "s3a", "gs", "az", "azblob", "file", "unix", "vault"];
const DEFAULT_PORTS: [(&str, u16); 11] = [
    ("http", 80),
    ("ws", 80),
    ("https", 443),
    ("wss", 443),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("mysql", 3306),
    ("redis", 6379),
    ("mongodb", 27017),
    ("amqp", 5672),
    ("nats", 4222),
];
/// Smaller numbers after a colon are usually versions or times.
const MIN_BARE_PORT: u16 = 53;
/// Lower-case phrases of a failed lookup.
pub(super) const LOOKUP_FAILURES: [&str; 21] = [
    "not resolve ",
    "cannot resolve ",
    "'t resolve ",
    "failed to resolve ",
    "unable to resolve ",
    "nameresolutionerror",
    "gaierror",
    "not be resolved",
    "bad address",
    "no such host",
    "not known",
    "name resolution",
    "nxdomain",
    "enotfound",
    "eai_again",
    "unknownhost",
    "unknown host",
    "host not found",
    "can't find",
    "translate host",
    "unknown mysql server host",
];
/// Lower-case phrases of a failed connection.
const CONNECTION_FAILURES: [&str; 16] = [
    "timeout connecting",
    "refused",
    "econnrefused",
    "timed out",
    "i/o timeout",
    "connecttimeout",
    "connection timeout",
    "etimedout",
    "unreachable",
    "no route to host",
    "can't connect",
    "could not connect",
    "couldn't connect",
    "failed to connect",
    "unable to connect",
    "bad gateway",
];
/// Lower-case words that precede a host in the message of a failed lookup.
const HOST_MARKERS: [&str; 11] = [
    "resolve host",
    "bad address",
    "lookup ",
    "enotfound ",
    "eai_again ",
    "unknownhostexception:",
    "in upstream ",
    "can't find ",
    "host name ",
    "server host ",
    "resolve ",
];

/// A host and port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    /// In lower case, and without brackets.
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
    /// Whether the text marks it as a host, as a URL does. Any `word:number` looks like an address.
    pub(crate) is_explicit: bool,
}

impl Address {
    /// `HOST[:PORT]`.
    pub(super) fn parse(text: &str, is_explicit: bool) -> Option<Self> {
        (!text.contains("[redacted]")).then_some(())?;
        let split = text
            .rsplit_once(':')
            .filter(|_| text.parse::<IpAddr>().is_err() && !text.ends_with(']'));
        let (host, port) = split.map_or((text, None), |(host, port)| (host, port.parse().ok()));
        let host = host.trim_matches(['[', ']']).to_lowercase();
        let is_name = host.len() <= 253
            && host.starts_with(|c: char| c.is_ascii_alphabetic())
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        (is_name || host.parse::<IpAddr>().is_ok()).then_some(Self { host, port, is_explicit })
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// The address of a URL.
    pub(crate) fn of_url(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let scheme = scheme.rsplit(|c: char| !c.is_ascii_alphanumeric()).next()?;
        if NOT_HOSTS.contains(&scheme) {
            return None;
        }

        let authority = rest.rsplit('@').next()?.split(['/', '?', '#']).next()?;
        let address = Self::parse(authority, true)?;

        let default = DEFAULT_PORTS.iter().find(|(name, _)| *name == scheme).map(|(_, port)| *port);
        Some(Self {
            port: address.port.or(default.filter(|_| !authority.contains(':'))),
            ..address
        })
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| c.is_whitespace() || "\"'`,;=(){}<>|&\\".contains(c));
    words.map(|word| word.trim_end_matches([':', '.'])).filter(|word| !word.is_empty())
}

/// The URLs in a text, and what looks like `HOST:PORT`, `HOST PORT` or `-h HOST`.
pub(super) fn of_text(text: &str) -> Vec<Address> {
    let words: Vec<&str> = words(text).collect();
    (0..words.len()).filter_map(|index| address_at(&words, index)).collect()
}

/// The word at `index` as an address, if its form or its neighbours show that it is one.
fn address_at(words: &[&str], index: usize) -> Option<Address> {
    let word = words[index];
    if word.contains("://") {
        return Address::of_url(word);
    }
    let address = Address::parse(word.split('/').next()?, false)?;

    let previous = words[..index].last().copied().unwrap_or_default();
    let follows_host_flag = ["-h", "--host", "nslookup"].contains(&previous);
    // As in `nc -z -w 1 HOST PORT` and Redis's `replicaof HOST PORT`.
    let takes_bare_port = words[index.saturating_sub(5)..index].contains(&"nc")
        || mentions(previous, &["replicaof", "slaveof"]);

    let port_at =
        |index: usize| words.get(index)?.parse().ok().filter(|port| *port >= MIN_BARE_PORT);
    let separate_port = match words.get(index + 1).copied() {
        Some("port" | "-p" | "--port") => port_at(index + 2),
        _ if takes_bare_port => port_at(index + 1),
        _ => None,
    };

    let port = address.port.filter(|port| *port >= MIN_BARE_PORT).or(separate_port);
    (port.is_some() || follows_host_flag).then_some(Address { port, ..address })
}

pub(super) fn is_failure(line: &str) -> bool {
    mentions(line, &LOOKUP_FAILURES) || mentions(line, &CONNECTION_FAILURES)
}

/// The addresses that a line reports as unresolved or unreachable.
pub(super) fn of_failure(line: &str) -> Vec<Address> {
    // nginx's lines end with the client's request, and Go's name the DNS server.
    let (message, request) = line.split_once(", client: ").unwrap_or((line, ""));
    let upstream = request.split_once("upstream: ").and_then(|(_, it)| words(it).next());

    let mut addresses = of_text(message);
    addresses.extend(upstream.and_then(Address::of_url));
    addresses.retain(|address| address.port != Some(53));

    let lower = message.to_lowercase();
    if mentions(message, &LOOKUP_FAILURES) {
        let marked =
            HOST_MARKERS.iter().find_map(|marker| words(lower.split_once(marker)?.1).next());
        addresses.extend(marked.and_then(|host| Address::parse(host, true)));
    } else if addresses.is_empty() {
        let hosts = words(&lower).filter_map(|word| Address::parse(word, false));
        addresses.extend(hosts.filter(|it| it.ip().is_some() || it.is_loopback()));
    }
    addresses
}
