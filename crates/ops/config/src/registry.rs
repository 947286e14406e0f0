//! The flag of the built-in registry.

use clap::Args;

const DEFAULT_PORT: u16 = 5001;

/// Flags of the built-in registry.
#[derive(Clone, Debug, Args)]
pub struct RegistryFlags {
    /// Run an image registry on localhost, on port 5001 unless another is given.
    ///
    /// Root and the user who starts the cluster can push, and all nodes on this machine can pull.
    /// Images are stored in DATA_DIR/registry. `--registry=false` turns it off.
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = port)]
    registry: Option<u16>,
}

/// Parses a port, or the boolean of a configuration file. Port 0 stands for no registry.
fn port(text: &str) -> Result<u16, String> {
    match text {
        "true" => Ok(DEFAULT_PORT),
        "false" => Ok(0),
        _ => {
            text.parse().ok().filter(|port| *port > 0).ok_or("must be a port, true or false".into())
        }
    }
}

impl RegistryFlags {
    /// The registry's port, if it runs.
    pub fn port(&self) -> Option<u16> {
        self.registry.filter(|port| *port > 0)
    }
}
