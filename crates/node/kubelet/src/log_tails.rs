//! Keeps the end of each removed container's log, for `kubectl logs --at`.
//!
//! A failure to save one is only logged: on a full disk, the removal matters more.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_kubelet_core::log_tails::{MAX_BYTES, Tail, surplus, tail_name};
use knarr_os::files::{Durability, replace_file};
use tracing::warn;

use crate::agent::{NodeConfig, blocking};
use crate::files::{absent, dir, entry_names};
use crate::logs::{Log, LogOptions};

const PRUNE_PERIOD: Duration = Duration::from_mins(10);

/// The node's directory of log tails. It is not among the Pods' logs, where collectors would read
/// the lines again.
#[derive(Clone)]
pub(crate) struct LogTails(PathBuf);

impl LogTails {
    pub(crate) fn of(config: &NodeConfig) -> Self {
        Self(config.state_dir.join("log-tails"))
    }

    fn path(&self, log: &Path) -> Option<PathBuf> {
        Some(self.0.join(tail_name(log.to_str()?)?))
    }

    /// Saves the tail of a log that is about to be removed.
    pub(crate) fn save(&self, log: &Path) {
        if let Err(error) = self.try_save(log).or_else(absent) {
            warn!(path = %log.display(), %error, "failed to keep the tail of a log");
        }
    }

    /// Saves the tails of the logs that are left in a Pod's log directory.
    pub(crate) fn save_all(&self, pod_logs: &Path) {
        let saved = entry_names(pod_logs).and_then(|containers| {
            for container in containers.iter().map(|name| pod_logs.join(name)) {
                entry_names(&container)?.iter().for_each(|name| self.save(&container.join(name)));
            }
            Ok(())
        });
        if let Err(error) = saved {
            warn!(%error, "failed to keep the tails of a Pod's logs");
        }
    }

    fn try_save(&self, log: &Path) -> io::Result<()> {
        let Some(path) = self.path(log) else { return Ok(()) };
        let records = last_records(log)?;

        dir(&self.0, 0o700)?;
        replace_file(&path, &records, Durability::Volatile)?;
        self.prune()
    }

    /// Opens a container's log, or its tail if it has been removed.
    pub(crate) fn open(&self, log: &Path, options: LogOptions) -> io::Result<Log> {
        let tail = self.path(log).ok_or(io::ErrorKind::NotFound)?;
        match Log::open(log, options.clone()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Log::open(&tail, options),
            opened => opened,
        }
    }

    fn prune(&self) -> io::Result<()> {
        let mut tails = Vec::new();
        for name in entry_names(&self.0)? {
            match fs::metadata(self.0.join(&name)).and_then(|metadata| metadata.modified()) {
                // After the clock was set back, a tail counts as new.
                Ok(saved) => tails.push(Tail { name, age: saved.elapsed().unwrap_or_default() }),
                Err(error) => absent(error)?,
            }
        }

        for tail in surplus(&tails) {
            fs::remove_file(self.0.join(&tail.name)).or_else(absent)?;
        }
        Ok(())
    }

    /// Removes expired tails for as long as the node runs.
    pub(crate) async fn expire(self) {
        loop {
            let tails = self.clone();
            if let Err(error) = blocking(move || tails.prune()).await {
                warn!(%error, "failed to remove expired log tails; will retry");
            }
            tokio::time::sleep(PRUNE_PERIOD).await;
        }
    }
}

/// The whole records in the last [`MAX_BYTES`] of a log.
fn last_records(log: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(log)?;
    let start = file.metadata()?.len().saturating_sub(MAX_BYTES);
    file.seek(SeekFrom::Start(start))?;

    let mut reader = BufReader::new(file.take(MAX_BYTES));
    if start > 0 {
        reader.skip_until(b'\n')?;
    }
    let mut records = Vec::new();
    reader.read_to_end(&mut records)?;
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_tail_of_whole_lines_outlives_the_log() {
        let root = tempfile::tempdir().unwrap();
        let tails = LogTails(root.path().join("tails"));
        let pod_logs = root.path().join("ns_pod_uid");
        let log = pod_logs.join("c/0.log");
        let record = |number: u32| format!("2026-01-01T00:00:01Z stdout F {number:069}\n");
        fs::create_dir_all(pod_logs.join("c")).unwrap();
        fs::write(&log, (1..=1000).map(record).collect::<String>()).unwrap();

        tails.save_all(&pod_logs);
        fs::remove_dir_all(&pod_logs).unwrap();

        // 655 records of 100 bytes fit.
        let bytes = tails.open(&log, LogOptions::default()).unwrap().read().unwrap().unwrap();
        let text = String::from_utf8_lossy(&bytes);
        assert!(text.lines().map(|line| line.parse::<u32>().unwrap()).eq(346..=1000));
    }
}
