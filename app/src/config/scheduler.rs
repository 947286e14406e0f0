//! Scheduler flags.

use clap::Args;
use knarr_scheduler_core::Configuration;

/// Scheduler flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Controllers and scheduler")]
pub(crate) struct SchedulerFlags {
    /// Path to a `KubeSchedulerConfiguration` with profiles, plugins and extenders.
    #[arg(long, value_name = "FILE", value_parser = configuration)]
    scheduler_config: Option<Configuration>,
}

impl SchedulerFlags {
    pub(crate) fn configuration(&self) -> Configuration {
        self.scheduler_config.clone().unwrap_or_default()
    }
}

/// Reads a KubeSchedulerConfiguration.
fn configuration(file: &str) -> Result<Configuration, String> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    let tree: serde_json::Value = knarr_pki::yaml(&text)?;
    Configuration::read(&tree)
}
