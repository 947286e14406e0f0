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
    yaml_file(file)?.decode_with(|tree| Configuration::read(tree))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_unknown_fields_are_listed_with_their_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "kind: KubeSchedulerConfiguration\nextenders:\n- urlPrefix: a\n  wieght: 1\n\
                    paralelism: 1\nprofiles:\n- pluginConfig:\n  - name: VolumeBinding\n    \
                    args:\n      shape: []\n---\n";
        std::fs::write(&file, text).unwrap();
        let expected = [
            "line 4, column 3: unknown field `wieght`; did you mean `weight`?",
            "line 5, column 1: paralelism is not supported; did you mean `parallelism`?",
            "line 10, column 7: profiles[0].pluginConfig[0].args.shape is not supported; remove it",
        ];
        let error = configuration(file.path().to_str().unwrap()).unwrap_err();
        assert_eq!(error.lines().collect::<Vec<_>>(), expected);
    }
}
