//! The value of `--publish`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A host port, and the port in the cluster that it forwards to. Its keys are a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Published {
    /// `None` for the loopback addresses.
    pub address: Option<IpAddr>,
    pub host_port: u16,
    pub port: u16,
    /// The number of the node on which `port` may be a Pod's hostPort.
    pub node: Option<u16>,
    /// That node's address, once known, unless it is this process's node.
    #[serde(skip)]
    pub node_address: Option<IpAddr>,
}

impl Published {
    /// Whether it names an address other than the wildcard.
    pub fn has_one_address(&self) -> bool {
        self.address.is_some_and(|it| !it.is_unspecified())
    }

    /// Parses `[IP:]PORT:SERVICE-PORT[@NODE]`.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parts(text).ok_or_else(|| {
            format!("{text:?} is not [IP:]PORT:SERVICE-PORT[@NODE], such as 8080:80")
        })
    }

    /// The host's side, as `HOST:PORT`.
    pub fn on_host(&self) -> String {
        match self.address {
            Some(address) => SocketAddr::new(address, self.host_port).to_string(),
            None => format!("localhost:{}", self.host_port),
        }
    }

    fn parts(text: &str) -> Option<Self> {
        let (ports, node) = match text.split_once('@') {
            Some((ports, node)) => (ports, Some(node.parse().ok().filter(|node| *node > 0)?)),
            None => (text, None),
        };
        let (host, port) = ports.rsplit_once(':')?;
        let (address, host_port) = match host.parse::<SocketAddr>() {
            Ok(at) => (Some(at.ip()), at.port()),
            Err(_) => (None, host.parse().ok()?),
        };
        Some(Self { address, host_port, port: port.parse().ok()?, node, node_address: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_are_parsed_in_docker_syntax() {
        let read = |text| Published::parse(text).map(|p| (p.address, p.host_port, p.port, p.node));
        assert_eq!(read("8080:80"), Ok((None, 8080, 80, None)));
        assert_eq!(read("0.0.0.0:8080:80"), Ok(("0.0.0.0".parse().ok(), 8080, 80, None)));
        assert_eq!(read("[::1]:8080:80@2"), Ok(("::1".parse().ok(), 8080, 80, Some(2))));
        for bad in
            ["80", "x:80", "8080:x", "8080:80:x", "99999:80", "", "1:2@0", "1:2@loadbalancer"]
        {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
