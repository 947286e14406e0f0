//! Scheduler flags.

use clap::Args;
use knarr_scheduler_core::Configuration;

use crate::base::parse::yaml_file;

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
    Configuration::read(&yaml_file(file)?.root.to_json()?)
}
