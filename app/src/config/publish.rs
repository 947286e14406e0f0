//! The value of `--publish`.

use std::net::{Ipv4Addr, SocketAddr};

/// A host address, and the LoadBalancer port or node port that it forwards to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) at: SocketAddr,
    pub(crate) port: u16,
}

impl Published {
    /// Parses `[IP:]PORT:SERVICE-PORT`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let bad = || format!("{text:?} is not [IP:]PORT:SERVICE-PORT, such as 8080:80");
        let (rest, port) = text.rsplit_once(':').ok_or_else(bad)?;
        let port = port.parse().map_err(|_| bad())?;
        let at = match rest.parse() {
            Ok(own) => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), own),
            Err(_) => rest.parse().map_err(|_| bad())?,
        };
        Ok(Self { at, port })
    }
}
