//! The `host-local` IPAM plugin: one file per allocated address, in the reference plugin's
//! directory and format. Changes are made under a lock.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use knarr_cni_plugins_core::{Addresses, Call, Dns, Failure, Ip, Offer, Success};
use rustix::fs::{FlockOperation, flock};

use crate::netns::during;
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "host-local",
    about: "IPAM: allocates addresses from ranges local to this host",
    add,
    del,
    check,
    gc,
    ..PLAIN
};

const DATA_DIR: &str = "/var/lib/cni/networks";
/// The name prefix of the files with the last reserved address; a range set's index follows.
const LAST: &str = "last_reserved_ip.";

/// The locked directory of a network.
struct Store {
    dir: PathBuf,
    _lock: File,
}

/// The possible contents of a reservation file. Old ones lack the interface name.
fn owner(container: &str, interface: &str) -> [String; 2] {
    [format!("{container}\r\n{interface}"), container.to_owned()]
}

impl Store {
    fn open(call: &Call, data_dir: &str) -> Result<Self, Failure> {
        let dir = if data_dir.is_empty() { DATA_DIR } else { data_dir };
        let dir = Path::new(dir).join(&call.network);
        let open = || -> io::Result<File> {
            fs::create_dir_all(&dir)?;
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).mode(0o750);
            let lock = options.open(dir.join("lock"))?;
            flock(&lock, FlockOperation::LockExclusive)?;
            Ok(lock)
        };
        let lock = open().map_err(during(format!("{}", dir.display())))?;
        Ok(Self { dir, _lock: lock })
    }

    /// All reserved addresses with their owners.
    fn reservations(&self) -> Result<Vec<(IpAddr, String)>, Failure> {
        let entries = fs::read_dir(&self.dir).map_err(during("list addresses"))?;
        let addresses = entries.flatten().filter_map(|entry| {
            let ip = entry.file_name().to_str()?.parse().ok()?;
            Some((ip, fs::read_to_string(entry.path()).ok()?.trim().to_owned()))
        });
        Ok(addresses.collect())
    }

    /// The addresses reserved for a container's interface.
    fn reserved_for(&self, call: &Call) -> Result<Vec<IpAddr>, Failure> {
        let reservations = self.reservations()?;
        for wanted in owner(&call.container, &call.interface) {
            let owned =
                reservations.iter().filter(|(_, owner)| *owner == wanted).map(|(ip, _)| *ip);
            let owned: Vec<_> = owned.collect();
            if !owned.is_empty() {
                return Ok(owned);
            }
        }
        Ok(Vec::new())
    }

    fn release(&self, ips: impl IntoIterator<Item = IpAddr>) -> Result<(), Failure> {
        for ip in ips {
            match fs::remove_file(self.dir.join(ip.to_string())) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(during(format!("release {ip}"))(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Reserves an address; false if it is taken.
    fn reserve(&self, call: &Call, ip: IpAddr, set: usize) -> Result<bool, Failure> {
        let [owner, _] = owner(&call.container, &call.interface);
        let reservation = self.dir.join(ip.to_string());
        match write_or_remove(&reservation, OpenOptions::new().create_new(true), &owner) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(false),
            written => written.map_err(during(format!("reserve {ip}")))?,
        }

        let last_reserved = self.dir.join(format!("{LAST}{set}"));
        write_or_remove(
            &last_reserved,
            OpenOptions::new().create(true).truncate(true),
            &ip.to_string(),
        )
        .map_err(during("save the last reserved address"))?;
        Ok(true)
    }

    fn last(&self, set: usize) -> Option<IpAddr> {
        fs::read_to_string(self.dir.join(format!("{LAST}{set}"))).ok()?.trim().parse().ok()
    }

    /// Allocates from a range set: the requested address, or the next free one.
    fn allocate_from_set(
        &self,
        call: &Call,
        addresses: &mut Addresses,
        set: usize,
    ) -> Result<Offer, Failure> {
        if let Some(wanted) = addresses.take_requested(set)? {
            let ip = wanted.address.address;
            if self.reserve(call, ip, set)? {
                return Ok(wanted);
            }
            let set = addresses.describe(set);
            let message = format!("requested IP address {ip} is not available in range set");
            return Err(format!("{message} {set}").into());
        }

        for offer in addresses.offers(set, self.last(set)) {
            if self.reserve(call, offer.address.address, set)? {
                return Ok(offer);
            }
        }
        let set = addresses.describe(set);
        Err(format!("no IP addresses available in range set: {set}").into())
    }
}

/// Writes a private file. A partly written file is removed.
fn write_or_remove(path: &Path, options: &mut OpenOptions, text: &str) -> io::Result<()> {
    let mut file = options.write(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes()).inspect_err(|_| drop(fs::remove_file(path)))
}

fn add(call: &Call) -> Result<Success, Failure> {
    let mut addresses = Addresses::read(call)?;
    let dns = match &*addresses.resolv_conf {
        "" => Dns::default(),
        path => parse_resolv_conf(&fs::read_to_string(path).map_err(during(path))?),
    };

    let store = Store::open(call, &addresses.data_dir)?;
    if let Some(ip) = store.reserved_for(call)?.first() {
        let id = &call.container;
        let reason =
            format!("{ip} has been allocated to {id}, duplicate allocation is not allowed");
        return Err(format!("failed to allocate for range 0: {reason}").into());
    }

    let mut ips = Vec::new();
    if let Err(failure) = allocate_all(&store, call, &mut addresses, &mut ips) {
        store.release(ips.iter().map(|ip| ip.address.address))?;
        return Err(failure);
    }
    Ok(Success { ips, routes: addresses.routes, dns, ..Success::default() })
}

/// Allocates one address from each range set. After a failure, `ips` has those to release.
fn allocate_all(
    store: &Store,
    call: &Call,
    addresses: &mut Addresses,
    ips: &mut Vec<Ip>,
) -> Result<(), Failure> {
    for set in 0..addresses.sets.len() {
        let offer = store.allocate_from_set(call, addresses, set);
        let Offer { address, gateway } =
            offer.map_err(during(format!("failed to allocate for range {set}")))?;
        ips.push(Ip { interface: None, address, gateway: Some(gateway) });
    }

    if addresses.requested.is_empty() {
        return Ok(());
    }
    let unmet: Vec<_> = addresses.requested.iter().map(ToString::to_string).collect();
    Err(format!("failed to allocate all requested IPs: {}", unmet.join(" ")).into())
}

/// Parses a `resolv.conf`.
fn parse_resolv_conf(text: &str) -> Dns {
    let mut dns = Dns::default();
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    for line in lines {
        let mut words = line.split_whitespace().map(str::to_owned);
        match (words.next().as_deref(), words) {
            (Some("nameserver"), words) => dns.nameservers.extend(words.take(1)),
            (Some("domain"), mut words) => dns.domain = words.next().unwrap_or(dns.domain),
            (Some("search"), words) => dns.search.extend(words),
            (Some("options"), words) => dns.options.extend(words),
            _ => {}
        }
    }
    dns
}

/// Opens the store. It reads only `dataDir`, so that DEL also works after ADD refused the ranges.
fn store(call: &Call) -> Result<Store, Failure> {
    let dir = call.config.get("ipam").and_then(|ipam| ipam.get("dataDir"));
    Store::open(call, dir.and_then(knarr_json_core::Value::as_str).unwrap_or_default())
}

fn del(call: &Call) -> Result<(), Failure> {
    let store = store(call)?;
    store.release(store.reserved_for(call)?)
}

fn check(call: &Call) -> Result<(), Failure> {
    match store(call)?.reserved_for(call)?.is_empty() {
        true => {
            let id = &call.container;
            Err(format!("host-local: Failed to find address added by container {id}").into())
        }
        false => Ok(()),
    }
}

fn gc(call: &Call) -> Result<(), Failure> {
    let store = store(call)?;
    let valid = call.valid()?;
    let is_valid = |text: &String| {
        valid.iter().any(|valid| owner(&valid.container, &valid.interface).contains(text))
    };
    let gone = store.reservations()?.into_iter().filter(|(_, owner)| !is_valid(owner));
    store.release(gone.map(|(ip, _)| ip))
}
