//! The machine's capacity, topology and available resources.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::LazyLock;

use knarr_api_core::quantity::Quantity;
use knarr_kubelet_core::cpu_manager::{CpuInfo, CpuTopology, parse_cpus};
use knarr_kubelet_core::eviction::Observation;
use knarr_kubelet_core::node_resources::{PIDS, ResourceList};
use knarr_kubelet_core::topology_manager::NumaNode;

use crate::NodeConfig;
use crate::files::unreadable;
use crate::stats::bytes_of;

/// The CPUs' thermal throttling counters, a side channel between containers.
pub(crate) static THERMAL_THROTTLE_PATHS: LazyLock<Vec<String>> =
    LazyLock::new(|| thermal_throttle_paths(Path::new("/sys/devices/system/cpu")));

fn thermal_throttle_paths(cpus: &Path) -> Vec<String> {
    let entries = fs::read_dir(cpus).into_iter().flatten().flatten();
    let paths = entries.map(|cpu| cpu.path().join("thermal_throttle"));
    paths.filter(|path| path.exists()).map(|path| path.display().to_string()).collect()
}

/// The node's capacity.
///
/// # Errors
/// The memory, or the file system that holds Pods' volumes, cannot be queried.
pub(crate) fn capacity(config: &NodeConfig) -> io::Result<ResourceList> {
    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get() as i64);
    let disk = file_system(&config.pods_dir)?.bytes.capacity;
    let amounts = [
        ("cpu", Quantity::from_units(cpus)),
        ("memory", Quantity::from_bytes(memory()?.capacity)),
        ("ephemeral-storage", Quantity::from_bytes(disk)),
        ("pods", Quantity::from_units(config.max_pods.into())),
    ];

    let pids = pids().map(|pids| (PIDS, Quantity::from_units(pids.capacity)));
    let amounts = amounts.into_iter().chain(pids).map(|(name, amount)| (name.to_owned(), amount));

    let huge_pages = huge_pages(Path::new("/sys/kernel/mm/hugepages")).into_iter();
    let bytes = |bytes| Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX));
    Ok(amounts.chain(huge_pages.map(|(name, total)| (name, bytes(total)))).collect())
}

/// The online CPUs, read from sysfs.
pub(crate) fn cpu_topology(folder: &Path) -> io::Result<CpuTopology> {
    let read_cpus = |file: &Path| {
        let text = fs::read_to_string(file)?;
        parse_cpus(text.trim()).map_err(io::Error::other)
    };

    let mut infos = BTreeMap::new();
    for cpu in read_cpus(&folder.join("online"))? {
        let cpu_dir = folder.join(format!("cpu{cpu}"));
        let siblings = read_cpus(&cpu_dir.join("topology/thread_siblings_list"))?;
        let socket = fs::read_to_string(cpu_dir.join("topology/physical_package_id"))?;
        // Some firmware reports no socket.
        let socket = socket.trim().parse().unwrap_or(0);
        let numa_node = fs::read_dir(&cpu_dir)?
            .flatten()
            .find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok());

        let core = siblings.first().copied().unwrap_or(cpu);
        let uncore_cache = last_cache(&cpu_dir).unwrap_or(socket);
        let numa_node = numa_node.unwrap_or(socket);
        infos.insert(cpu, CpuInfo { numa_node, socket, core, uncore_cache });
    }
    Ok(CpuTopology::new(infos))
}

/// The ID of a CPU's L3 cache.
fn last_cache(cpu: &Path) -> Option<u32> {
    let word = |file: &Path| Some(fs::read_to_string(file).ok()?.trim().to_owned());
    let caches = fs::read_dir(cpu.join("cache")).ok()?.flatten().map(|entry| entry.path());
    let last = { caches }.find(|cache| word(&cache.join("level")).as_deref() == Some("3"))?;
    word(&last.join("id"))?.parse().ok()
}

/// The NUMA nodes, read from sysfs. Without NUMA support the machine is one node.
pub(crate) fn numa_nodes(folder: &Path) -> io::Result<Vec<NumaNode>> {
    let online = match fs::read_to_string(folder.join("online")) {
        Ok(online) => parse_cpus(online.trim()).map_err(io::Error::other)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let memory = u64::try_from(memory()?.capacity).unwrap_or(0);
            return Ok([NumaNode { memory, ..NumaNode::default() }].into());
        }
        Err(error) => return Err(error),
    };

    let mut nodes = Vec::new();
    for id in &online {
        let node_dir = folder.join(format!("node{id}"));
        let meminfo = fs::read_to_string(node_dir.join("meminfo"))?;
        let distances = fs::read_to_string(node_dir.join("distance")).unwrap_or_default();
        let distances = distances.split_whitespace().filter_map(|it| it.parse().ok());

        nodes.push(NumaNode {
            id: *id,
            memory: mem_total_kib(&meminfo).unwrap_or(0) * 1024,
            huge_pages: huge_pages(&node_dir.join("hugepages")),
            distances: online.iter().copied().zip(distances).collect(),
        });
    }
    Ok(nodes)
}

fn mem_total_kib(meminfo: &str) -> Option<u64> {
    let (_, total) = meminfo.lines().find_map(|line| line.split_once("MemTotal:"))?;
    total.trim().trim_end_matches("kB").trim().parse().ok()
}

/// Bytes of huge pages by resource name, from sysfs directories such as `hugepages-2048kB`.
fn huge_pages(folder: &Path) -> BTreeMap<String, u64> {
    let pages = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let size: i64 =
            name.to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        let count = fs::read_to_string(entry.path().join("nr_hugepages")).ok()?;
        let bytes = count.trim().parse::<u64>().ok()?.checked_mul(size.unsigned_abs() * 1024)?;
        Some((format!("hugepages-{}", Quantity::from_bytes(size * 1024)), bytes))
    };
    fs::read_dir(folder).into_iter().flatten().flatten().filter_map(pages).collect()
}

/// The machine's memory. As upstream, everything outside the working set counts as available.
pub(crate) fn memory() -> io::Result<Observation> {
    let memory = fs::read_to_string("/proc/meminfo").and_then(|text| parse_meminfo(&text));
    memory.map_err(unreadable(Path::new("/proc/meminfo")))
}

/// The machine's swap, in bytes.
pub fn swap_capacity() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    bytes_of(&text, "SwapTotal:").unwrap_or(0)
}

fn parse_meminfo(text: &str) -> io::Result<Observation> {
    let bytes = |name: &str| i64::try_from(bytes_of(text, name)?).ok();
    let required = |name: &str| {
        bytes(name).ok_or_else(|| io::Error::other(format!("there is no line {name:?}")))
    };

    // As the root cgroup counts it: process and file pages, without the kernel's.
    let used = ["AnonPages:", "Cached:", "Buffers:", "SwapCached:"];
    let usage: i64 = used.into_iter().filter_map(bytes).sum();

    let capacity = required("MemTotal:")?;
    let reclaimable = required("Inactive(file):")?;
    Ok(Observation { available: capacity - usage + reclaimable, capacity })
}

/// The machine's PID capacity and availability; `None` if the kernel does not report them.
pub(crate) fn pids() -> Option<Observation> {
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let limit = |file| fs::read_to_string(file).ok()?.trim().parse::<i64>().ok();
    let capacity = limits.into_iter().filter_map(limit).min()?;
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    Some(Observation { available: capacity - tasks(&load)?, capacity })
}

/// The task count in `/proc/loadavg`: 3518 in `1.36 3.49 4.53 2/3518 3715089`.
fn tasks(load: &str) -> Option<i64> {
    load.split(' ').nth(3)?.split_once('/')?.1.parse().ok()
}

/// A file system's bytes, and its inodes if it counts them.
pub(crate) struct FileSystem {
    pub(crate) bytes: Observation,
    /// The free bytes that only root may use.
    pub(crate) reserved: i64,
    pub(crate) inodes: Option<Observation>,
    /// The device number.
    pub(crate) device: u64,
}

pub(crate) fn file_system(folder: &Path) -> io::Result<FileSystem> {
    let found = rustix::fs::statvfs(folder)?;
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let bytes = |blocks: u64| number(blocks.saturating_mul(found.f_frsize));
    let inodes = Observation { available: number(found.f_favail), capacity: number(found.f_files) };
    Ok(FileSystem {
        bytes: Observation { available: bytes(found.f_bavail), capacity: bytes(found.f_blocks) },
        reserved: bytes(found.f_bfree.saturating_sub(found.f_bavail)),
        inodes: (inodes.capacity > 0).then_some(inodes),
        device: rustix::fs::stat(folder)?.st_dev,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_topology_is_read_from_sysfs() {
        let dir = tempfile::tempdir().expect("a folder");
        let write = |file: &str, text: &str| {
            let file = dir.path().join(file);
            fs::create_dir_all(file.parent().expect("a folder")).expect("made");
            fs::write(file, text).expect("written");
        };

        write("online", "0-3\n");
        let info = |cpu| CpuInfo {
            numa_node: cpu % 2 + 4,
            socket: cpu % 2,
            core: cpu % 2,
            uncore_cache: cpu % 2 + 7,
        };
        for cpu in 0..4 {
            let siblings = format!("{},{}\n", cpu % 2, cpu % 2 + 2);
            write(&format!("cpu{cpu}/topology/thread_siblings_list"), &siblings);
            write(&format!("cpu{cpu}/topology/physical_package_id"), &format!("{}\n", cpu % 2));
            write(&format!("cpu{cpu}/node{}/cpulist", cpu % 2 + 4), "");
            write(&format!("cpu{cpu}/cache/index2/level"), "2\n");
            write(&format!("cpu{cpu}/cache/index3/level"), "3\n");
            write(&format!("cpu{cpu}/cache/index3/id"), &format!("{}\n", cpu % 2 + 7));
        }

        let expected = CpuTopology::new((0..4).map(|cpu| (cpu, info(cpu))).collect());
        assert_eq!(cpu_topology(dir.path()).expect("read"), expected);
        let host = cpu_topology(Path::new("/sys/devices/system/cpu")).expect("Linux tells");
        assert!(!host.cpus().is_empty());
    }

    #[test]
    fn numa_nodes_are_read_from_sysfs() {
        let dir = tempfile::tempdir().expect("a folder");
        let write = |file: &str, text: &str| {
            let file = dir.path().join(file);
            fs::create_dir_all(file.parent().expect("a folder")).expect("made");
            fs::write(file, text).expect("written");
        };

        write("online", "0,2\n");
        for id in [0, 2] {
            write(
                &format!("node{id}/meminfo"),
                "Node 0 MemTotal:       2097152 kB\nNode 0 MemFree: 1 kB\n",
            );
            write(&format!("node{id}/distance"), if id == 0 { "10 21\n" } else { "21 10\n" });
            write(&format!("node{id}/hugepages/hugepages-2048kB/nr_hugepages"), "3\n");
            write(&format!("node{id}/hugepages/hugepages-1048576kB/nr_hugepages"), "1\n");
        }

        let nodes = numa_nodes(dir.path()).expect("read");
        let pages = [("hugepages-2Mi".to_owned(), 6 << 20), ("hugepages-1Gi".to_owned(), 1 << 30)];
        let expected = NumaNode {
            id: 2,
            memory: 2 << 30,
            huge_pages: pages.into(),
            distances: [(0, 21), (2, 10)].into(),
        };
        assert_eq!((nodes.len(), &nodes[1]), (2, &expected));

        let host = numa_nodes(Path::new("/sys/devices/system/node")).expect("Linux tells");
        assert!(host.iter().all(|node| node.memory > 0), "{host:?}");
        assert_eq!(numa_nodes(&dir.path().join("none")).expect("one").len(), 1);
    }

    #[test]
    fn memory_pid_and_filesystem_stats_are_read_from_the_kernel() {
        let text = "MemTotal:       99 kB\nMemFree:  4 kB\nBuffers: 1 kB\nCached: 20 kB\n\
                    SwapCached: 2 kB\nInactive(anon): 9 kB\nInactive(file):    7 kB\n\
                    AnonPages: 30 kB\n";
        // 99 - (30 + 20 + 1 + 2) + 7
        let expected = Observation { available: 53 * 1024, capacity: 99 * 1024 };
        assert_eq!(parse_meminfo(text).unwrap(), expected);
        assert!(parse_meminfo("").is_err() && parse_meminfo("MemTotal: 99 kB\n").is_err());

        assert_eq!(tasks("1.36 3.49 4.53 2/3518 3715089\n"), Some(3518));
        assert_eq!(tasks(""), None);

        let host = pids().expect("Linux tells");
        assert!(0 < host.available && host.available < host.capacity, "{host:?}");
        let root = file_system(Path::new("/")).expect("there is one");
        assert!(root.bytes.available <= root.bytes.capacity && root.bytes.capacity > 0);
    }

    #[test]
    fn thermal_throttle_is_found_for_the_cpus_that_have_it() {
        let cpus = tempfile::tempdir().unwrap();
        for dir in ["cpu0", "cpu1/thermal_throttle", "cpufreq"] {
            fs::create_dir_all(cpus.path().join(dir)).unwrap();
        }
        let expected = format!("{}/cpu1/thermal_throttle", cpus.path().display());
        assert_eq!(thermal_throttle_paths(cpus.path()), [expected]);
    }
}
