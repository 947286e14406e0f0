//! CoreDNS's `forward` plugin.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use crate::block::Reader;
use crate::syntax::Directive;
use crate::{Action, names};

const PORT: u16 = 53;
const TLS_PORT: u16 = 853;
/// CoreDNS's limit.
const MAX_SERVERS: usize = 15;
/// Options that tune CoreDNS's connections and change no answer.
const TUNING: [&str; 6] =
    ["expire", "health_check", "max_concurrent", "max_fails", "policy", "prefer_udp"];

/// A server that queries are forwarded to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Upstream {
    /// The server's address.
    pub address: SocketAddr,
    /// The name or address in its certificate; `None` for plain DNS.
    pub tls_name: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Forward {
    zone: String,
    except: Vec<String>,
    action: Action,
}

impl Forward {
    pub(crate) fn parse(directive: &Directive, reader: &mut Reader<'_>) -> Result<Self, String> {
        let arguments = directive.arguments();
        let (zone, servers) = match &arguments[..] {
            [zone, servers @ ..] if !servers.is_empty() => (zone, servers),
            _ => return Err("it needs a zone and a server".into()),
        };

        let mut except = Vec::new();
        let mut tls_name = None;
        for option in &directive.body {
            match (option.name(), &option.arguments()[..]) {
                ("except", zones) => except = names::zones(zones, &[])?,
                ("tls_servername", [name]) => tls_name = Some(names::name(name)?),
                ("tls", []) => {}
                (name, _) if TUNING.contains(&name) => {}
                _ => reader.report(option, "it is not supported"),
            }
        }

        // In CoreDNS's Pod, these name its default server block and the node's resolvers.
        let is_default = |it: &&str| ["127.0.0.1", "127.0.0.1:53", "/etc/resolv.conf"].contains(it);
        let upstreams = servers.iter().copied().filter(|it| !is_default(it));
        let upstreams = upstreams.map(|text| upstream(text, tls_name.as_deref()));
        let action = match upstreams.collect::<Result<Vec<_>, _>>()? {
            upstreams if upstreams.len() > MAX_SERVERS => {
                return Err("it has over 15 servers".into());
            }
            upstreams if upstreams.is_empty() => Action::Default,
            upstreams if upstreams.len() == servers.len() => Action::Forward(upstreams.into()),
            _ => return Err("the node's resolvers cannot be combined with other servers".into()),
        };

        Ok(Self { zone: names::zone(zone)?, except, action })
    }

    pub(crate) fn action(&self, name: &str) -> Option<Action> {
        let is_forwarded = names::is_below(name, &self.zone) && !names::is_in(name, &self.except);
        is_forwarded.then(|| self.action.clone())
    }
}

fn upstream(text: &str, tls_name: Option<&str>) -> Result<Upstream, String> {
    let (address, port) = match text.strip_prefix("tls://") {
        Some(address) => (address, TLS_PORT),
        None => (text.strip_prefix("dns://").unwrap_or(text), PORT),
    };
    let parsed = address.parse().map(|ip: IpAddr| (ip, port).into()).or_else(|_| address.parse());
    let address: SocketAddr = parsed.map_err(|_| format!("{text:?} is not an IP address"))?;
    let name = || tls_name.map_or_else(|| format!("{}", address.ip()), String::from);
    Ok(Upstream { address, tls_name: (port == TLS_PORT).then(name) })
}
