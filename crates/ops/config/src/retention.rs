//! Flags for the store's memory quota, history retention and automatic compaction.

use std::time::Duration;

use clap::{Args, ValueEnum};
use knarr_backup::history::LEASES;
use knarr_process::parse::{duration, duration_or_zero, parse_bool};
use knarr_store::{ArchiveConfig, AutoCompaction, HistoryCache, Renewals, StoreConfig};

/// The memory quota and history retention of a control plane's store.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub struct RetentionFlags {
    /// Memory quota for state and recent history [default: half of the available memory].
    ///
    /// Writes that would exceed it are rejected.
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    store_memory: Option<u64>,
    /// Time to keep history on disk; 0 disables it.
    ///
    /// History serves old watches and lists, `knarr store log` and point-in-time recovery.
    #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = duration_or_zero)]
    history_retention: Duration,
    /// Keep the local volumes of deleted claims for --history-retention.
    ///
    /// It is on by default, and also covers the snapshots of deleted namespaces. The StorageClass
    /// parameter keepDeleted overrides it.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    pub(crate) keep_deleted_volumes: Option<bool>,
    /// Maximum disk space for history.
    #[arg(long, default_value = "1Gi", value_name = "BYTES", value_parser = bytes)]
    history_size: u64,
    /// Time to keep Lease renewals in the history on disk.
    ///
    /// They take at most a quarter of --history-size.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = duration)]
    lease_history_retention: Duration,
}

/// Parses a size in bytes, Ki, Mi or Gi.
fn bytes(text: &str) -> Result<u64, String> {
    let units = [("Ki", 1 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30)];
    let found = units.into_iter().find_map(|(unit, size)| Some((text.strip_suffix(unit)?, size)));
    let (number, size) = found.unwrap_or((text, 1u64));
    let bytes = number.parse().ok().and_then(|number: u64| number.checked_mul(size));
    bytes.ok_or_else(|| format!("invalid size {text:?}: expected a value such as 512Mi"))
}

impl RetentionFlags {
    /// How long history is kept; zero if either of its limits turns it off.
    pub(crate) fn history_age(&self) -> Duration {
        if self.history_size == 0 { Duration::ZERO } else { self.history_retention }
    }

    /// Applies the flags to `config`.
    pub fn apply_to(&self, config: StoreConfig) -> StoreConfig {
        let renewals = Some(Renewals { prefix: LEASES, age: self.lease_history_retention });
        let archive = ArchiveConfig {
            bytes: self.history_size,
            age: self.history_retention,
            renewals,
            trims_writers: true,
        };
        let memory = self.store_memory.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let memory_bytes = memory.unwrap_or(config.memory_bytes);
        StoreConfig { archive, memory_bytes, history_cache: HistoryCache::API_SERVER, ..config }
    }
}

/// The quota and compaction flags of `knarr etcd`.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub struct EtcdRetentionFlags {
    /// Memory quota for keys and recent history; 0 or less for half of the available memory.
    #[arg(long, default_value_t = 0, value_name = "BYTES")]
    quota_backend_bytes: i64,
    /// How --auto-compaction-retention is interpreted.
    #[arg(long, value_enum, default_value_t = CompactionMode::Periodic, value_name = "MODE")]
    auto_compaction_mode: CompactionMode,
    /// History to keep in automatic compaction; 0 disables it.
    ///
    /// Hours or a duration in periodic mode, or a number of revisions in revision mode.
    #[arg(long, default_value = "0", value_name = "N")]
    auto_compaction_retention: String,
}

/// The value of `--auto-compaction-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CompactionMode {
    /// Keep a period of time.
    Periodic,
    /// Keep a number of revisions.
    Revision,
}

impl EtcdRetentionFlags {
    /// Applies the flags to `config`.
    pub fn apply_to(&self, mut config: StoreConfig) -> Result<StoreConfig, String> {
        let text = self.auto_compaction_retention.as_str();
        config.auto_compaction = match (self.auto_compaction_mode, text.parse::<u64>()) {
            (_, Ok(0)) => AutoCompaction::Off,
            (CompactionMode::Revision, Ok(keep)) => AutoCompaction::Revisions(keep),
            (CompactionMode::Periodic, Ok(hours)) => AutoCompaction::Periodic(hours * 3_600_000),
            (CompactionMode::Periodic, Err(_)) => {
                let period = duration(text)?.as_millis();
                AutoCompaction::Periodic(u64::try_from(period).unwrap_or(u64::MAX))
            }
            (CompactionMode::Revision, Err(_)) => {
                return Err(format!(
                    "--auto-compaction-retention {text:?} must be a number of revisions"
                ));
            }
        };

        if self.quota_backend_bytes > 0 {
            let bytes = usize::try_from(self.quota_backend_bytes);
            config.memory_bytes = bytes.unwrap_or(usize::MAX);
        }
        Ok(config)
    }
}
