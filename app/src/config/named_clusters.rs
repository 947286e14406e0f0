//! Several clusters on one machine, selected by `--name`.
//!
//! Each has its own directory, ports and CIDR ranges. They are allocated at the first start, and
//! stored there as a configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use knarr_api_core::ip::Cidr;

use crate::base::fatal::Fatal;
use crate::base::parse::yaml_file;

/// The parent of the named clusters' directories.
const BASE: &str = "/var/lib";
const PREFIX: &str = "knarr-";
/// The file with the allocated ports and ranges. Its keys are a stored format.
const ALLOCATIONS_FILE: &str = "chosen.yaml";
/// Lower ports are left to the unnamed cluster and to upstream's components.
const SERVER_PORTS: RangeInclusive<u16> = 6444..=6999;
const NODE_PORTS: RangeInclusive<u16> = 10261..=10999;
/// The range of N, where Pods get 10.N.0.0/16 and Services the next /16.
const SECOND_BYTES: RangeInclusive<u8> = 64..=254;

/// A cluster's data directory.
pub(crate) fn dir(name: &str) -> PathBuf {
    Path::new(BASE).join(format!("{PREFIX}{name}"))
}

/// A cluster's node root.
pub(crate) fn root(name: &str) -> PathBuf {
    dir(name).join("root")
}

/// The names of all named clusters, sorted.
pub(crate) fn all() -> Vec<String> {
    let entries = fs::read_dir(BASE).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let own = names.filter_map(|name| Some(name.strip_prefix(PREFIX)?.to_owned()));
    let mut names: Vec<_> = own.filter(|name| dir(name).join(ALLOCATIONS_FILE).exists()).collect();
    names.sort();
    names
}

/// A cluster's flag values: its directories and, for `up` and `check host`, its ports and ranges.
/// `up` allocates none for the flags in `fixed`.
pub(crate) fn settings(
    name: &str,
    command: &str,
    fixed: &BTreeSet<&str>,
) -> Result<BTreeMap<String, String>, Fatal> {
    knarr_api_core::names::dns1123_label(name)
        .map_err(|why| Fatal(format!("invalid cluster name in --name {name:?}: {why}")))?;
    let place = [("data-dir", dir(name)), ("root-dir", root(name))];
    let kubeconfig = ("kubeconfig", knarr_paths::kubeconfig(&dir(name)));
    let place = place
        .into_iter()
        .chain(matches!(command, "network" | "why" | "trace" | "dashboard").then_some(kubeconfig));
    let mut settings: BTreeMap<String, String> =
        place.map(|(flag, path)| (flag.to_owned(), path.display().to_string())).collect();
    if command == "up" && rustix::process::geteuid().is_root() {
        settings.extend(allocate(name, fixed)?);
    } else if command == "host" {
        settings.extend(read_allocations(&dir(name)).unwrap_or_default());
    }
    Ok(settings)
}

type Allocations = BTreeMap<String, String>;

/// A cluster's allocated values; empty without the file.
fn read_allocations(dir: &Path) -> Result<Allocations, Fatal> {
    let file = dir.join(ALLOCATIONS_FILE);
    if !file.exists() {
        return Ok(Allocations::new());
    }
    yaml_file(&file).and_then(|document| document.decode()).map_err(|why| {
        let remedy = "restore it, or delete it and set the cluster's ports and ranges with flags";
        Fatal(format!("{}: {why}; {remedy}", file.display()))
    })
}

/// Allocates the values that are neither fixed nor allocated yet. A lock keeps two clusters from
/// choosing the same.
fn allocate(name: &str, fixed: &BTreeSet<&str>) -> Result<Allocations, Fatal> {
    let dir = dir(name);
    // Private, because it will hold keys.
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    made.map_err(|error| Fatal(format!("failed to create {}: {error}", dir.display())))?;
    let lock = File::open(BASE)?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
    let before = read_allocations(&dir)?;
    let mut own = before.clone();
    let others = all().into_iter().filter(|other| other != name);
    let taken: Vec<String> = others
        .filter_map(|other| read_allocations(&self::dir(&other)).ok())
        .flat_map(Allocations::into_values)
        .collect();
    let routes = routes(&fs::read_to_string("/proc/net/route").unwrap_or_default());
    let port = |ports: RangeInclusive<u16>| free_port(ports, &taken);
    let mut add = |flag: &str, value: Option<String>| -> Result<(), Fatal> {
        let value = value.ok_or_else(|| {
            Fatal(format!("failed to find a free value for --{flag}: set it explicitly"))
        })?;
        own.insert(flag.to_owned(), value);
        Ok(())
    };
    let is_open = |flag: &str| !fixed.contains(flag) && !before.contains_key(flag);
    if is_open("secure-port") {
        add("secure-port", port(SERVER_PORTS))?;
    }
    if is_open("node-port") {
        add("node-port", port(NODE_PORTS))?;
    }
    let mut taken = taken.clone();
    for flag in ["cluster-cidr", "service-cluster-ip-range"] {
        if is_open(flag) {
            let range = free_range(&taken, &routes);
            taken.extend(range.clone());
            add(flag, range)?;
        }
    }
    let text = knarr_yaml_core::to_string(&serde_json::to_value(&own)?);
    knarr_pki::write_public(&dir.join(ALLOCATIONS_FILE), text.as_bytes())?;
    own.retain(|flag, _| !fixed.contains(&**flag));
    Ok(own)
}

fn free_port(mut ports: RangeInclusive<u16>, taken: &[String]) -> Option<String> {
    let is_free = |port: &u16| {
        !taken.contains(&port.to_string())
            && TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok()
    };
    ports.find(is_free).map(|port| port.to_string())
}

/// The first range that overlaps neither another cluster nor a route of this machine.
fn free_range(taken: &[String], routes: &[Cidr]) -> Option<String> {
    let ranges = SECOND_BYTES.map(|byte| format!("10.{byte}.0.0/16"));
    let mut free = ranges.filter(|text| !taken.contains(text));
    free.find(|text| {
        let range: Cidr = text.parse().expect("it is written so");
        !routes.iter().any(|route| route.overlaps(&range))
    })
}

/// The destinations in `/proc/net/route`, but for the default route: addresses and masks are
/// hexadecimal words in the machine's byte order.
fn routes(text: &str) -> Vec<Cidr> {
    let word = |text: &str| u32::from_str_radix(text, 16).ok();
    let route = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let address = Ipv4Addr::from(word(columns.get(1)?)?.to_ne_bytes());
        let prefix = word(columns.get(7)?)?.count_ones();
        (prefix > 0).then(|| format!("{address}/{prefix}").parse().ok()).flatten()
    };
    text.lines().skip(1).filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_allocation_skips_routed_and_allocated_ranges() {
        let text = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\n\
            eth0\t00000000\t010200C0\t0003\t0\t0\t0\t00000000\n\
            tun0\t0000400A\t00000000\t0001\t0\t0\t0\t0000FEFF\n";
        let routes = routes(text);
        assert_eq!(routes, ["10.64.0.0/15".parse().expect("a range")]);
        assert_eq!(free_range(&[], &routes).as_deref(), Some("10.66.0.0/16"));
        let taken = ["10.66.0.0/16".to_owned()];
        assert_eq!(free_range(&taken, &routes).as_deref(), Some("10.67.0.0/16"));
    }

    #[test]
    fn corrupt_allocation_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_allocations(dir.path()).unwrap(), Allocations::new());
        fs::write(dir.path().join(ALLOCATIONS_FILE), "secure-port: 6444\n").unwrap();
        assert_eq!(read_allocations(dir.path()).unwrap()["secure-port"], "6444");
        fs::write(dir.path().join(ALLOCATIONS_FILE), "secure-port: [").unwrap();
        assert!(read_allocations(dir.path()).unwrap_err().0.contains("chosen.yaml: line "));
    }
}
