//! Container log rotation: which files to compress and which to delete.
//!
//! Upstream: `pkg/kubelet/logs`. A full log is renamed to `LOG.TIME` and reopened. It is compressed
//! to `LOG.TIME.gz` only at the next rotation, so that readers can finish it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;

/// Ends the name of a compressed log.
pub const COMPRESSED: &str = ".gz";
/// The suffix of a file that is being written.
pub const TEMPORARY: &str = ".tmp";

/// The limits on a container's log size and number of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The size in bytes at which a log is rotated; negative disables rotation.
    pub max_size: i64,
    /// The maximum number of files, including the current one; at least 2.
    pub max_files: usize,
}

/// The actions on previously rotated log files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    /// Names of files to remove.
    pub remove: Vec<String>,
    /// Names of files to compress.
    pub compress: Vec<String>,
}

/// Makes room for one more rotated file. `rotated` holds the names of the existing ones.
pub fn rotation(policy: Policy, mut rotated: Vec<String>) -> Rotation {
    // The names differ only in their timestamp, so the oldest sorts first.
    rotated.sort();
    let names = rotated.clone();
    let left_over =
        |name: &String| name.ends_with(TEMPORARY) || names.contains(&format!("{name}{COMPRESSED}"));
    let (mut remove, mut keep): (Vec<_>, Vec<_>) = rotated.into_iter().partition(left_over);
    // Leave room for two more files: the log being rotated and its successor.
    let surplus = keep.len().saturating_sub(policy.max_files.saturating_sub(2));
    remove.extend(keep.drain(..surplus));
    keep.retain(|name| !name.ends_with(COMPRESSED));
    Rotation { remove, compress: keep }
}

/// The name that a log has after its rotation.
pub fn rotated_name(log: &str, now: Timestamp) -> String {
    format!("{log}.{}", now.strftime("%Y%m%d-%H%M%S"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_rotation_keeps_and_compresses_the_newest_files() {
        let policy = Policy { max_size: 1, max_files: 5 };
        let names = |list: &[&str]| list.iter().map(|name| String::from(*name)).collect::<Vec<_>>();
        let files = ["0.log.4", "0.log.1.gz", "0.log.3.gz", "0.log.3", "0.log.2.gz", "0.log.4.tmp"];
        let Rotation { remove, compress } = rotation(policy, names(&files));
        assert_eq!(remove, names(&["0.log.3", "0.log.4.tmp", "0.log.1.gz"]));
        assert_eq!(compress, names(&["0.log.4"]));

        let at = "2026-01-02T03:04:05Z".parse().expect("a time");
        assert_eq!(rotated_name("0.log", at), "0.log.20260102-030405");
    }
}
