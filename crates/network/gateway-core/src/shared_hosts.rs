//! The hostnames that an administrator lets several namespaces share.
//!
//! They are listed on the Namespace `kube-system`. A tenant's own Namespace would not do: a Role
//! in a namespace can allow changes to that Namespace.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::names::{dns1123_label, dns1123_subdomain};

use crate::host::{covers, hostname};

/// The annotation, with entries `HOST=NAMESPACE,NAMESPACE` that are separated by white space.
pub const SHARED_HOSTS: &str = "network.knarr.io/shared-hosts";

/// A set of namespaces.
pub(crate) type Namespaces = BTreeSet<Box<str>>;

/// The content of [`SHARED_HOSTS`].
#[derive(Debug, Default, PartialEq)]
pub struct SharedHosts {
    entries: Vec<(Box<str>, Namespaces)>,
    /// The first malformed entry, and the reason. Such entries share nothing.
    pub(crate) malformed: Option<(String, &'static str)>,
}

impl SharedHosts {
    /// Parses the annotation's value.
    pub fn parse(text: &str) -> Self {
        let words = text.split_whitespace();
        Self {
            entries: words.clone().flat_map(parse_entry).collect(),
            malformed: words.clone().find_map(|word| Some((word.into(), parse_entry(word).err()?))),
        }
    }

    /// The namespaces that share a host with its owner.
    pub fn namespaces(&self, host: &str, owner: &str) -> Namespaces {
        let host = hostname(host);
        let entries = self.entries.iter();
        let matching =
            entries.filter(|(name, sharers)| covers(name, &host) && sharers.contains(owner));
        matching.flat_map(|(_, sharers)| sharers).cloned().collect()
    }
}

fn parse_entry(word: &str) -> Result<(Box<str>, Namespaces), &'static str> {
    let (host, list) = word.split_once('=').ok_or("expected HOST=NAMESPACE,NAMESPACE")?;
    let namespaces: Namespaces = list.split(',').map(Box::from).collect();

    if dns1123_subdomain(host.strip_prefix("*.").unwrap_or(host)).is_err() {
        return Err("its host is not a lower-case DNS name");
    }
    if namespaces.iter().any(|namespace| dns1123_label(namespace).is_err()) {
        return Err("it has an empty or invalid namespace name");
    }
    if namespaces.len() < 2 {
        return Err("it needs at least two namespaces, including the owner");
    }
    Ok((hostname(host), namespaces))
}
