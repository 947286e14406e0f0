//! Brings back the remembered flags of a backup.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use knarr_backup::flags::{Flags, Machine, Restored, restore};
use knarr_config::remembered::{FILE, Remembered};
use knarr_process::address::source_for;
use knarr_process::fatal::Fatal;

/// A restore's plan for the backup's flags.
#[derive(Default)]
pub(super) struct FlagsPlan {
    restored: Restored,
    /// The file with the data directory's own flags, which then stay, as a configuration file does.
    existing: Option<PathBuf>,
}

impl FlagsPlan {
    /// `node` is this machine's, if it is known to be one of the backup's. `replaced` are the files
    /// that the restore removes first.
    pub(super) fn new(
        saved: &Flags,
        data: &Path,
        node: Option<&str>,
        replaced: &[PathBuf],
    ) -> Self {
        let file = data.join(FILE);
        if !saved.is_empty() && file.exists() && !replaced.contains(&file) {
            return Self { existing: Some(file), ..Self::default() };
        }

        let has_address = |ip: IpAddr| ip.is_loopback() || source_for(ip) == Some(ip);
        Self { restored: restore(saved, &Machine { has_address, node }), existing: None }
    }

    /// The name that the flags give this machine's node.
    pub(super) fn node_name(&self) -> Option<String> {
        self.restored.kept.get("node-name")?.last().cloned()
    }

    /// Lines, each after a line break.
    pub(super) fn effect(&self) -> String {
        let Restored { kept, left_out } = &self.restored;
        let mut lines = String::new();
        if let Some(file) = &self.existing {
            lines += &format!("\nKeeps the flags in {}, instead of the backup's.", file.display());
        }
        if !kept.is_empty() {
            lines += &format!("\nRestores the remembered flags {}", describe(kept));
        }
        if !left_out.is_empty() {
            lines += &format!(
                "\nLeaves out the flags of the original's machine and group: {}",
                describe(left_out)
            );
        }
        lines
    }

    /// Returns the file, if it has created one.
    pub(super) fn write(self, data: &Path) -> Result<Option<PathBuf>, Fatal> {
        if self.restored.kept.is_empty() {
            return Ok(None);
        }

        Remembered::restored(self.restored.kept).write(data)?;
        Ok(Some(data.join(FILE)))
    }
}

fn describe(flags: &Flags) -> String {
    let words = flags.iter().map(|(name, values)| match &values[..] {
        [] => format!("--{name}"),
        _ => format!("--{name}={}", values.join(",")),
    });
    Vec::from_iter(words).join(" ").escape_debug().to_string()
}
