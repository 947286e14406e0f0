//! Client and peer URLs in etcd's syntax.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use knarr_peers::Address;

/// A client or peer URL, in etcd's syntax.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenUrl {
    /// `http://HOST:PORT`, or `https://HOST:PORT`.
    Tcp {
        /// Whether the scheme is `https`.
        secure: bool,
        /// A name or an IP address, without brackets.
        host: String,
        /// The TCP port.
        port: u16,
    },
    /// `unix://PATH`.
    Unix(PathBuf),
}

impl FromStr for ListenUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("invalid URL {text:?}: expected one such as http://127.0.0.1:2379");
        match text.split_once("://") {
            Some(("unix", path)) if !path.is_empty() => Ok(Self::Unix(path.into())),
            _ => {
                let Address { host, port, is_secure } = text.parse().map_err(|_| bad())?;
                Ok(Self::Tcp { secure: is_secure, host, port })
            }
        }
    }
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp { secure, host, port } => {
                let scheme = if *secure { "https" } else { "http" };
                match host.contains(':') {
                    true => write!(f, "{scheme}://[{host}]:{port}"),
                    false => write!(f, "{scheme}://{host}:{port}"),
                }
            }
        }
    }
}
