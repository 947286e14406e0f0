//! Raises the size of the conntrack table. It belongs to the machine: the kernel lets only the
//! initial network namespace change it.

use std::{fs, io};

use knarr_kube_proxy_core::{ConntrackSize, ConntrackSizing};
use knarr_net::HostNetwork;
use tracing::info;

const MAX: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
/// Not the module's parameter `hashsize`, which any network namespace could write.
const BUCKETS: &str = "/proc/sys/net/netfilter/nf_conntrack_buckets";

/// Call it once rules use conntrack, because they load its module.
pub(crate) fn raise(sizing: ConntrackSizing) {
    let current = match read_size() {
        Ok(current) => current,
        Err(error) => return info!(%error, "failed to read the size of the conntrack table"),
    };

    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    let wanted = sizing.raise(current, cpus);
    if wanted == current {
        return;
    }

    match write_size(current, wanted) {
        Ok(()) => info!(entries = wanted.entries, "raised the size of the conntrack table"),
        Err(error) if sizing.is_too_small(current.entries) => {
            let message = format!(
                "failed to raise the conntrack table from {} entries: {error}; a full table drops \
                 connections, so set net.netfilter.nf_conntrack_max={} on the host",
                current.entries, wanted.entries
            );
            HostNetwork::current().warn("ConntrackTableSmall", message);
        }
        // Usual in a container, on a machine with many CPUs.
        Err(error) => {
            info!(entries = current.entries, %error, "the conntrack table keeps its size");
        }
    }
}

fn read_size() -> io::Result<ConntrackSize> {
    let read = |path: &str| -> io::Result<u64> {
        fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
    };
    Ok(ConntrackSize { entries: read(MAX)?, buckets: read(BUCKETS)? })
}

fn write_size(current: ConntrackSize, wanted: ConntrackSize) -> io::Result<()> {
    if wanted.entries > current.entries {
        fs::write(MAX, wanted.entries.to_string())?;
    }
    if wanted.buckets > current.buckets {
        fs::write(BUCKETS, wanted.buckets.to_string())?;
    }
    Ok(())
}
