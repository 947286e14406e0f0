//! An IP address with a prefix length.

use alloc::format;
use alloc::string::String;
use core::fmt;
use core::net::IpAddr;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ip::{self, Cidr, Family};

/// An address with the length of its network's prefix: `10.1.2.3/24`. A range is a [`Cidr`].
///
/// This type keeps the host bits, as an interface address, a CNI result and CEL's `cidr()` must.
/// [`Cidr`] clears them, which its equality, order and arithmetic rely on. The parsers differ too:
/// this one accepts a prefix such as `/08`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct IpNet {
    /// The address.
    pub address: IpAddr,
    /// The prefix.
    pub prefix: u8,
}

impl IpNet {
    /// The address alone.
    pub fn host(address: IpAddr) -> Self {
        Self { address, prefix: Family::of(address).bits() }
    }

    /// Its network.
    pub fn network(&self) -> Cidr {
        Cidr::new(self.address, self.prefix).expect("the prefix was looked at")
    }

    /// The first address after the network address: the default gateway.
    pub fn first(&self) -> IpAddr {
        self.network().nth(1).unwrap_or(self.address)
    }

    /// Everything of a family.
    pub fn everything(family: Family) -> Self {
        Self { address: ip::address(family, 0), prefix: 0 }
    }
}

impl FromStr for IpNet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("invalid CIDR address: {text}");
        let (address, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let address = ip::parse(address).map_err(|_| wrong())?;
        let prefix = prefix.parse().map_err(|_| wrong())?;
        Cidr::new(address, prefix).ok_or_else(wrong)?;
        Ok(Self { address, prefix })
    }
}

impl TryFrom<String> for IpNet {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for IpNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl From<IpNet> for String {
    fn from(net: IpNet) -> Self {
        format!("{net}")
    }
}
