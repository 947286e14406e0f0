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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_are_parsed_in_docker_syntax() {
        let read = |text: &str| Published::parse(text).map(|p| (p.at.to_string(), p.port));
        assert_eq!(read("8080:80"), Ok(("127.0.0.1:8080".to_owned(), 80)));
        assert_eq!(read("0.0.0.0:8080:80"), Ok(("0.0.0.0:8080".to_owned(), 80)));
        assert_eq!(read("[::1]:8080:80"), Ok(("[::1]:8080".to_owned(), 80)));
        for bad in ["80", "x:80", "8080:x", "8080:80:x", "99999:80", ""] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
