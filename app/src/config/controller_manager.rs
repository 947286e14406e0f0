//! Controller manager flags.

use std::time::Duration;

use clap::Args;
use knarr_api_core::Features;
use knarr_reconcile_core::Config;

use crate::base::parse::duration;

/// Controller flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Controllers and scheduler")]
pub(crate) struct ControllerFlags {
    /// Controllers to run: `*` for all, NAME to enable one, -NAME to disable one.
    ///
    /// For example, `*,-service-lb-controller` where another controller implements load balancers.
    #[arg(long, default_value = "*", value_name = "NAMES", value_delimiter = ',')]
    #[arg(allow_hyphen_values = true, value_parser = controller)]
    pub(crate) controllers: Vec<String>,
    /// Time without a heartbeat before a node becomes NotReady.
    #[arg(long, default_value = "50s", value_name = "DURATION", value_parser = duration)]
    pub(crate) node_monitor_grace_period: Duration,
}

impl ControllerFlags {
    /// The controllers' configuration, without the cluster's CA, ranges and kinds.
    pub(crate) fn config(&self, features: Features) -> Config {
        Config {
            controllers: self.controllers.clone(),
            node_monitor_grace_period: Some(self.node_monitor_grace_period),
            features,
            ..Config::default()
        }
    }
}

/// Validates an entry of `--controllers`.
fn controller(word: &str) -> Result<String, String> {
    let name = word.strip_prefix('-').unwrap_or(word);
    let known =
        knarr_controllers_core::all(&Config { features: Features::ALL, ..Config::default() });
    match word == "*" || known.iter().any(|row| row.name == name) {
        true => Ok(word.to_owned()),
        false => Err(format!("{name:?} is not in the list of known controllers")),
    }
}
