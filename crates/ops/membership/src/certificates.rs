//! Generates a CA and certificates for etcd client and peer listeners.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use knarr_etcd::TlsFiles;
use knarr_os::clock::{now, sleep_until};
use knarr_pki::{Authority, Identity, Usage};
use tracing::warn;

use crate::Error;

/// Loads or creates a CA in `dir`, and issues a client certificate and a server certificate for
/// loopback and `hosts`. A background task renews them for the life of the process.
pub fn issue<'a>(
    dir: &Path,
    name: &str,
    hosts: impl IntoIterator<Item = &'a str>,
) -> Result<TlsFiles, Error> {
    let authority = Authority::load_or_create(dir)?;

    let mut addresses =
        vec![IpAddr::from([127, 0, 0, 1]), IpAddr::from(std::net::Ipv6Addr::LOCALHOST)];
    let mut dns = vec!["localhost".to_owned()];
    for host in hosts {
        match host.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => dns.push(host.to_owned()),
        }
    }
    let server = Identity { name: "etcd".to_owned(), dns, addresses, ..Identity::default() };
    let client = Identity { name: "root".to_owned(), ..Identity::default() };

    let folder = dir.to_owned();
    let stem = name.to_owned();
    let issue = move || {
        authority.issue_to(&folder, &stem, &server, Usage::Server)?;
        authority.issue_to(&folder, "client", &client, Usage::Client)
    };
    issue()?;

    tokio::spawn(async move {
        loop {
            sleep_until(now() + Duration::from_hours(1)).await;
            if let Err(error) = issue() {
                warn!(%error, "failed to renew certificates; will retry");
            }
        }
    });

    let file = |kind: &str| dir.join(format!("{name}.{kind}"));
    Ok(TlsFiles { certificate: file("crt"), key: file("key"), client_ca: None })
}
