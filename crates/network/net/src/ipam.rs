//! Host-local IPAM: one file per allocated address, containing its owner.
//!
//! The files are the state: they survive a kubelet restart, and operators can inspect them.
//!
//! Addresses are allocated in turn, so that a released one rests while other nodes still send to
//! it. The position is the name of an empty file beside the directory, `DIR.last-ADDRESS`: renaming
//! that is atomic, and needs no data block on a full disk.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use knarr_api_core::ip::Cidr;
use tracing::warn;

/// Why an address cannot be allocated.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// All addresses of the subnet are in use.
    #[error("no free address in {0}")]
    Exhausted(Cidr),
    /// The files cannot be read or written.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, std::io::Error),
}

/// The number of addresses of a subnet that the pool uses: at most 65,536.
fn pool_size(subnet: Cidr) -> u32 {
    let host_bits = subnet.family().bits() - subnet.prefix();
    1 << host_bits.min(16)
}

fn pool_offset(subnet: Cidr, address: IpAddr) -> Option<u32> {
    let offset = u32::try_from(subnet.offset(address)?).ok()?;
    (offset < pool_size(subnet)).then_some(offset)
}

fn position_file(dir: &Path, address: IpAddr) -> PathBuf {
    dir.with_extension(format!("last-{address}"))
}

/// The addresses that have a position file.
fn read_positions(dir: &Path) -> std::io::Result<Vec<IpAddr>> {
    let mut positions = Vec::new();

    for entry in fs::read_dir(dir.with_file_name("."))? {
        let name = entry?.file_name();
        let address = name.to_str().and_then(|name| name.rsplit('-').next()?.parse().ok());
        positions.extend(address.filter(|address| position_file(dir, *address).ends_with(&name)));
    }
    Ok(positions)
}

/// Stores the last allocated address of a family.
fn write_position(dir: &Path, address: IpAddr) -> std::io::Result<()> {
    let file = position_file(dir, address);
    let previous = read_positions(dir)?.into_iter().find(|it| it.is_ipv4() == address.is_ipv4());

    match previous {
        Some(previous) => fs::rename(position_file(dir, previous), file),
        None => fs::write(file, ""),
    }
}

/// The addresses of one node.
#[derive(Debug)]
pub struct Pool {
    dir: PathBuf,
    /// At most one subnet per family, with the offset of the last allocated address.
    subnets: Vec<(Cidr, u32)>,
    used: BTreeMap<IpAddr, String>,
}

impl Pool {
    /// Loads the existing allocations.
    ///
    /// # Errors
    /// The directory cannot be made, or it or an allocation cannot be read.
    pub fn open(dir: &Path, subnets: &[Cidr]) -> Result<Self, PoolError> {
        let io = |error| PoolError::Io(dir.to_owned(), error);
        fs::create_dir_all(dir).map_err(io)?;
        let used = read_allocations(dir)?;

        // Earlier releases stored no position; the highest address in use is the best guess.
        let positions = read_positions(dir).map_err(io)?;
        let position = |subnet: &Cidr| {
            let mut candidates = positions.iter().chain(used.keys().rev());
            candidates.find_map(|address| pool_offset(*subnet, *address)).unwrap_or(1)
        };

        let subnets = subnets.iter().map(|subnet| (*subnet, position(subnet))).collect();
        Ok(Self { dir: dir.to_owned(), subnets, used })
    }

    /// Returns `owner`'s addresses, or allocates the next free one in each subnet. The first two
    /// and the last address of a subnet are reserved.
    ///
    /// # Errors
    /// [`PoolError`]; partial allocations are rolled back.
    pub fn allocate(&mut self, owner: &str) -> Result<Vec<IpAddr>, PoolError> {
        for at in 0..self.subnets.len() {
            if let Err(error) = self.allocate_of(at, owner) {
                self.release(owner)?;
                return Err(error);
            }
        }
        Ok(self.of(owner))
    }

    fn allocate_of(&mut self, subnet_index: usize, owner: &str) -> Result<(), PoolError> {
        let (subnet, last_offset) = self.subnets[subnet_index];
        let has_address =
            self.of(owner).iter().any(|ip| ip.is_ipv4() == subnet.network().is_ipv4());
        if has_address {
            return Ok(());
        }

        let size = pool_size(subnet);
        for step in 1..=size {
            let offset = (last_offset + step) % size;
            let address = subnet.nth(offset.into()).expect("the pool lies in the subnet");
            // The network, gateway and broadcast addresses.
            let is_reserved = offset < 2 || offset == size - 1;
            if is_reserved || self.used.contains_key(&address) {
                continue;
            }

            let path = self.dir.join(address.to_string());
            let mut file =
                fs::File::create_new(&path).map_err(|error| PoolError::Io(path.clone(), error))?;
            if let Err(error) = file.write_all(owner.as_bytes()) {
                // A full disk must not leave a file that every later attempt finds in its way.
                fs::remove_file(&path).ok();
                return Err(PoolError::Io(path, error));
            }

            self.used.insert(address, owner.to_owned());
            self.subnets[subnet_index].1 = offset;
            if let Err(error) = write_position(&self.dir, address) {
                warn!(%error, %address, "failed to store the last allocated Pod address");
            }
            return Ok(());
        }
        Err(PoolError::Exhausted(subnet))
    }

    /// Releases `owner`'s addresses.
    ///
    /// # Errors
    /// When its file cannot be removed.
    pub fn release(&mut self, owner: &str) -> Result<(), PoolError> {
        let owned = self.used.iter().filter(|(_, o)| *o == owner).map(|(address, _)| *address);
        for address in owned.collect::<Vec<_>>() {
            let path = self.dir.join(address.to_string());
            match fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(PoolError::Io(path, error));
                }
                _ => drop(self.used.remove(&address)),
            }
        }
        Ok(())
    }

    /// The addresses that `owner` has, in the order of the subnets.
    pub fn of(&self, owner: &str) -> Vec<IpAddr> {
        let owned = self.used.iter().filter(|(_, o)| *o == owner).map(|(address, _)| *address);
        let mut owned: Vec<IpAddr> = owned.collect();
        owned.sort_by_key(|ip| {
            self.subnets.iter().position(|(subnet, _)| subnet.network().is_ipv4() == ip.is_ipv4())
        });
        owned
    }

    /// The owners of all allocated addresses.
    pub fn owners(&self) -> impl Iterator<Item = &str> {
        self.used.values().map(String::as_str)
    }
}

/// The owner of each allocated address. Removes the allocations that a crash left incomplete.
fn read_allocations(dir: &Path) -> Result<BTreeMap<IpAddr, String>, PoolError> {
    let io = |error| PoolError::Io(dir.to_owned(), error);
    let mut used = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(io)? {
        let entry = entry.map_err(io)?;
        let Ok(address) = entry.file_name().to_string_lossy().parse() else { continue };
        let owner = fs::read(entry.path()).map_err(|error| PoolError::Io(entry.path(), error))?;

        if owner.iter().all(|byte| *byte == 0) {
            // A crash came before the owner was written, so no Pod has this address.
            fs::remove_file(entry.path()).map_err(io)?;
        } else {
            used.insert(address, String::from_utf8_lossy(&owner).into_owned());
        }
    }
    Ok(used)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(pool: &mut Pool, owner: &str) -> String {
        let given = pool.allocate(owner).expect("room");
        given.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn addresses_are_allocated_once_and_survive_a_restart() {
        let dir = tempfile::tempdir().expect("a folder");
        let subnet: Cidr = "10.1.2.0/29".parse().expect("a subnet");
        let mut pool = Pool::open(&dir.path().join("addresses"), &[subnet]).expect("a pool");
        let last: Vec<String> =
            ["a", "b", "c", "d", "e"].iter().map(|owner| given(&mut pool, owner)).collect();
        assert_eq!(last, ["10.1.2.2", "10.1.2.3", "10.1.2.4", "10.1.2.5", "10.1.2.6"]);
        assert!(matches!(pool.allocate("f"), Err(PoolError::Exhausted(_))));
        let mut again =
            Pool::open(&dir.path().join("addresses"), &[subnet]).expect("the same pool");
        assert_eq!(given(&mut again, "c"), "10.1.2.4");
        again.release("c").expect("released");
        assert_eq!(given(&mut again, "f"), "10.1.2.4");
    }

    #[test]
    fn dual_stack_allocation_is_all_or_nothing() {
        let dir = tempfile::tempdir().expect("a folder");
        let subnets = ["fd00:1::/64", "10.1.2.0/30"].map(|text| text.parse().expect("a subnet"));
        let mut pool = Pool::open(&dir.path().join("addresses"), &subnets).expect("a pool");
        assert_eq!(given(&mut pool, "a"), "fd00:1::2 10.1.2.2");
        assert!(matches!(pool.allocate("b"), Err(PoolError::Exhausted(_))));
        assert_eq!(pool.of("b"), [] as [IpAddr; 0], "half an allocation stayed");
        let mut again = Pool::open(&dir.path().join("addresses"), &subnets).expect("the same pool");
        assert_eq!(given(&mut again, "a"), "fd00:1::2 10.1.2.2");
        again.release("a").expect("released");
        assert_eq!(given(&mut again, "b"), "fd00:1::4 10.1.2.2");
    }

    #[test]
    fn unreadable_allocation_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("addresses/10.0.0.2")).unwrap();

        assert!(matches!(Pool::open(&dir.path().join("addresses"), &[]), Err(PoolError::Io(..))));
    }

    /// Mounts a file system with room for one file's content at /run, for this thread.
    fn small_disk() -> &'static Path {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("this test needs root");
        let script = "mount --make-rprivate /; mount -t tmpfs -o size=1 small /run";
        assert!(std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success());
        Path::new("/run")
    }

    fn open(state: &Path, subnet: &str) -> Pool {
        Pool::open(&state.join("addresses"), &[subnet.parse().unwrap()]).unwrap()
    }

    #[test]
    fn address_is_allocated_once_a_full_disk_has_room_again() {
        let disk = small_disk();
        fs::write(disk.join("filler"), "x").unwrap();
        let mut pool = open(disk, "10.0.0.0/30");

        pool.allocate("a").unwrap_err();
        fs::remove_file(disk.join("filler")).unwrap();

        assert_eq!(given(&mut pool, "b"), "10.0.0.2");
    }

    #[test]
    fn position_survives_restarts_when_each_allocation_fills_the_disk() {
        let disk = small_disk();

        for host in [2, 3, 4, 5, 6, 2, 3] {
            let mut pool = open(disk, "10.0.0.0/29");
            assert_eq!(given(&mut pool, "a"), format!("10.0.0.{host}"));
            pool.release("a").unwrap();
        }

        assert_eq!(given(&mut open(disk, "10.0.1.0/29"), "a"), "10.0.1.2");
        assert_eq!(fs::read_dir(disk.join("addresses")).unwrap().count(), 1);
        assert_eq!(fs::read_dir(disk).unwrap().count(), 2);
    }

    #[test]
    fn pool_of_an_earlier_release_continues_after_its_highest_address() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("addresses")).unwrap();
        fs::write(dir.path().join("addresses/10.0.0.7"), "a").unwrap();

        assert_eq!(given(&mut open(dir.path(), "10.0.0.0/24"), "b"), "10.0.0.8");
    }

    #[test]
    fn last_allocated_address_is_reused_if_no_other_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let mut pool = open(dir.path(), "10.0.0.0/30");

        pool.allocate("a").unwrap();
        pool.release("a").unwrap();

        assert_eq!(given(&mut pool, "b"), "10.0.0.2");
    }

    #[test]
    fn invalid_subnets_are_rejected() {
        for bad in ["10.0.0.0", "10.0.0.0/33", "x/8", "::/129", "10.0.0.0/"] {
            assert!(bad.parse::<Cidr>().is_err(), "{bad}");
        }
    }

    #[test]
    fn address_with_an_empty_allocation_file_is_free() {
        let dir = tempfile::tempdir().expect("a folder");
        let subnets = ["10.0.0.0/30".parse().expect("a subnet")];
        fs::create_dir(dir.path().join("addresses")).unwrap();
        fs::write(dir.path().join("addresses/10.0.0.2"), "").expect("written");
        let mut pool = Pool::open(&dir.path().join("addresses"), &subnets).expect("opened");
        assert_eq!(pool.allocate("a").expect("free"), [IpAddr::from([10, 0, 0, 2])]);
    }
}
