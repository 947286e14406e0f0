//! Executes a CNI plugin in its own environment.

use std::path::Path;
use std::time::Duration;

use knarr_cni_core::failure;
use tokio::process::Command;

/// The `PATH` in which plugins find iptables and similar programs.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs a plugin, and returns its output or its error message. `name` is its `argv[0]`, because one
/// binary may be several plugins.
pub(crate) async fn run(
    (program, name): (&Path, &str),
    environment: Vec<(&'static str, String)>,
    input: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, String> {
    let mut command = Command::new(program);
    command.arg0(name);
    command.env_clear().env("PATH", PATH).envs(environment).current_dir("/");

    let output = knarr_os::exec::run(command, input, timeout).await;
    let output = output.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(failure(&output.stdout, &output.stderr, &output.status.to_string())),
    }
}
