//! Free ports and CIDR ranges for the clusters that share a machine.
//!
//! They are allocated at a cluster's first start, and stored in its directory as a configuration
//! file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use knarr_api_core::ip::Cidr;
use knarr_process::fatal::Fatal;
use knarr_process::parse::yaml_file;
use knarr_process::state_file;

use crate::named_clusters::{Cluster, Owner};

/// The file with the allocated ports and ranges. Its keys are a stored format.
const ALLOCATIONS_FILE: &str = "chosen.yaml";
/// Lower ports are left to the default cluster and to upstream's components.
const SERVER_PORTS: RangeInclusive<u16> = 6444..=6999;
const DEFAULT_SERVER_PORT: u16 = 6443;
const NODE_PORTS: RangeInclusive<u16> = 10261..=10999;
/// Each flag of the gateway, its default, and the first alternative for root and for a user.
/// Root's gateway binds all addresses, so it avoids the ports that people publish.
pub(crate) const GATEWAY_PORTS: [(&str, u16, u16, u16); 2] =
    [("gateway-http-port", 80, 18080, 8080), ("gateway-https-port", 443, 18443, 8443)];
/// The number of alternatives for each of those.
const GATEWAY_ALTERNATIVES: u16 = 300;
/// The range of N, where Pods get 10.N.0.0/16 and Services the next /16.
const SECOND_BYTES: RangeInclusive<u8> = 64..=254;
/// The same for 172.N.0.0/16. Docker allocates its networks upward from 172.17.
const SPARE_SECOND_BYTES: RangeInclusive<u8> = 24..=31;

/// Values by flag name.
pub type Allocations = BTreeMap<String, String>;

/// The allocations of one cluster.
#[derive(Debug)]
pub struct Allocator {
    pub cluster: Cluster,
    /// The directory of the file.
    pub dir: PathBuf,
    /// The flags that are set otherwise, under their names in the file.
    pub(crate) fixed: BTreeSet<String>,
}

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

/// Creates a data directory. It is private, because it will hold keys.
pub(crate) fn create_data_dir(dir: &Path) -> Result<(), Fatal> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| {
        let remedy = "set --data-dir to a directory that this user can write, or run as root";
        Fatal(format!("failed to create {}: {error}; {remedy}", dir.display()))
    })
}

impl Allocator {
    /// The values from earlier starts, except for the fixed flags.
    pub fn existing(&self) -> Result<Allocations, Fatal> {
        let mut allocations = read_allocations(&self.dir)?;
        allocations.retain(|flag, _| !self.fixed.contains(flag));
        Ok(allocations)
    }

    /// Allocates and returns the values that are neither fixed nor allocated yet, avoiding the
    /// `published` host ports. A lock keeps two clusters from choosing the same.
    pub(crate) fn allocate(&self, published: &[u16]) -> Result<Allocations, Fatal> {
        create_data_dir(&self.dir)?;
        let lock = File::open(&self.cluster.home.base).or_else(|_| File::open(&self.dir))?;
        rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;

        let mut allocations = read_allocations(&self.dir)?;
        let mut added = Allocations::new();
        let mut taken = self.taken_by_others();
        taken.extend(published.iter().map(u16::to_string));
        let routes = routes(&fs::read_to_string("/proc/net/route").unwrap_or_default());

        for (flag, ports) in self.wanted(allocations.is_empty()) {
            if self.fixed.contains(flag) || allocations.contains_key(flag) {
                continue;
            }

            let value = match ports {
                Some(ports) => free_port(&ports, &taken),
                None => free_range(&taken, &routes),
            };
            let value = value.ok_or_else(|| {
                Fatal(format!("failed to find a free value for --{flag}: set it explicitly"))
            })?;
            taken.push(value.clone());
            added.insert(flag.to_owned(), value);
        }

        allocations.extend(added.clone());
        let text = knarr_yaml_core::to_string(&knarr_json_core::to_value(&allocations)?);
        state_file::update_public(&self.dir.join(ALLOCATIONS_FILE), text.as_bytes())?;
        Ok(added)
    }

    /// Each flag and its ports in order of preference; `None` for a range. A rootless cluster has
    /// its own network. A cluster of an earlier release keeps the gateway's default ports.
    fn wanted(&self, is_new: bool) -> Vec<(&'static str, Option<Vec<u16>>)> {
        let default_port = self.cluster.name.is_none().then_some(DEFAULT_SERVER_PORT);
        let mut candidates =
            vec![("secure-port", Some(default_port.into_iter().chain(SERVER_PORTS).collect()))];
        let ports_from = |first: u16| first..first + GATEWAY_ALTERNATIVES;

        if self.cluster.home.owner == Owner::User {
            for (flag, .., first_user_port) in GATEWAY_PORTS {
                candidates.push((flag, Some(ports_from(first_user_port).collect())));
            }
            return candidates;
        }

        candidates.push(("node-port", Some(NODE_PORTS.collect())));
        candidates.extend([("cluster-cidr", None), ("service-cluster-ip-range", None)]);
        if is_new {
            for (flag, default, first_root_port, _) in GATEWAY_PORTS {
                let mut ports = vec![default];
                ports.extend(ports_from(first_root_port));
                candidates.push((flag, Some(ports)));
            }
        }
        candidates
    }

    /// The values of the owner's other clusters, which may be stopped or have no Ingress yet.
    fn taken_by_others(&self) -> Vec<String> {
        let others = self.cluster.home.clusters().into_iter().filter(|it| it.dir() != self.dir);
        let values = others.flat_map(|other| {
            let mut values = read_allocations(&other.dir()).unwrap_or_default();
            for (flag, default, ..) in GATEWAY_PORTS {
                values.entry(flag.to_owned()).or_insert(default.to_string());
            }
            values.into_values()
        });
        values.collect()
    }
}

fn free_port(ports: &[u16], taken: &[String]) -> Option<String> {
    let is_free = |port: &&u16| {
        !taken.contains(&port.to_string())
            && TcpListener::bind((Ipv4Addr::UNSPECIFIED, **port)).is_ok()
    };
    ports.iter().find(is_free).map(u16::to_string)
}

/// The first range that overlaps neither another cluster nor a route of this machine. If a VPN
/// routes all of them, it is one inside that wider route, and the node warns of the overlap.
fn free_range(taken: &[String], routes: &[Cidr]) -> Option<String> {
    let usual = SECOND_BYTES.map(|byte| format!("10.{byte}.0.0/16"));
    let spare = SPARE_SECOND_BYTES.map(|byte| format!("172.{byte}.0.0/16"));
    let free: Vec<String> = usual.chain(spare).filter(|text| !taken.contains(text)).collect();

    let avoiding = |shortest_prefix: u8| {
        free.iter().find(|text| {
            let range: Cidr = text.parse().expect("it is written so");
            !routes.iter().any(|route| route.prefix() >= shortest_prefix && route.overlaps(&range))
        })
    };
    avoiding(0).or_else(|| avoiding(16)).cloned()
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
    use crate::named_clusters::Home;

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
    fn rootless_clusters_get_distinct_host_ports_and_no_ranges() {
        let base = tempfile::tempdir().unwrap();
        let home = Home { base: base.path().to_owned(), owner: Owner::User };
        let [one, two] = [None, Some("two")].map(|name| {
            let cluster = home.cluster(name);
            let allocator = Allocator { dir: cluster.dir(), cluster, fixed: BTreeSet::new() };
            let added = allocator.allocate(&[8080]).unwrap();
            assert!(allocator.allocate(&[]).unwrap().is_empty());
            assert_eq!(allocator.existing().unwrap(), added);
            added
        });
        assert!(one.keys().eq(["gateway-http-port", "gateway-https-port", "secure-port"]));
        assert!(one.iter().all(|(flag, port)| *port != two[flag] && port != "8080"), "{one:?}");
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

    #[test]
    fn range_is_found_under_the_routes_of_a_vpn() {
        for (routes, expected) in [
            ("10.0.0.0/8", "172.24.0.0/16"),
            ("0.0.0.0/1 128.0.0.0/1 10.64.7.0/24", "10.65.0.0/16"),
        ] {
            let routes: Vec<Cidr> = routes.split(' ').map(|it| it.parse().unwrap()).collect();
            assert_eq!(free_range(&[], &routes).as_deref(), Some(expected));
        }
    }
}
