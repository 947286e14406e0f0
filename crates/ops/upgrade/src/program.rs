//! Runs other programs, including other releases of knarr, with a time limit.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use knarr_upgrade_core::Error;
use knarr_upgrade_core::release::Build;
use tokio::process::Command;

/// The longest steps are the backup and the check of a large store.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs a program, and returns its standard output. The error has its standard error.
pub async fn run<A: AsRef<OsStr>>(program: impl AsRef<Path>, args: &[A]) -> Result<String, Error> {
    run_with(program.as_ref(), args, &[]).await
}

/// Like [`run`], with more environment variables.
pub async fn run_with<A: AsRef<OsStr>>(
    program: &Path,
    args: &[A],
    variables: &[(&str, &str)],
) -> Result<String, Error> {
    let mut command = Command::new(program);
    command.args(args).envs(variables.iter().copied());
    output(command).await
}

pub(crate) async fn output(command: Command) -> Result<String, Error> {
    output_within(command, TIMEOUT).await
}

pub(crate) async fn output_within(command: Command, limit: Duration) -> Result<String, Error> {
    let ended = knarr_os::exec::run(command, &[], limit).await;
    let ended = ended.map_err(|error| Error(error.to_string()))?;
    let [stdout, stderr] = [&ended.stdout, &ended.stderr].map(|it| String::from_utf8_lossy(it));
    match stderr.trim() {
        _ if ended.status.success() => Ok(stdout.into_owned()),
        "" => Err(Error(ended.status.to_string())),
        why => Err(Error(why.strip_prefix("knarr: ").unwrap_or(why).to_owned())),
    }
}

/// Asks a knarr binary for its version.
pub async fn build_of(binary: &Path) -> Result<Build, Error> {
    let json = run(binary, &["version", "-o", "json"]).await;
    json.and_then(|json| Build::parse(&json))
}
