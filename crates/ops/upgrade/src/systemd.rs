//! Queries and controls the knarr services with `systemctl`.

use std::path::Path;
use std::time::Duration;

use knarr_upgrade_core::Error;
use knarr_upgrade_core::service::{PROPERTIES, UNITS, Unit};
use tokio::process::Command;

use crate::program;

/// As `sd_booted(3)`.
fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

async fn systemctl(args: &[&str]) -> Result<String, Error> {
    let output = program::run("systemctl", args).await;
    output.map_err(|why| Error(format!("`systemctl {}` failed: {why}", args.join(" "))))
}

/// The state of a unit.
pub async fn show(name: &str) -> Result<Unit, Error> {
    Ok(Unit::parse(&systemctl(&["show", "--property", PROPERTIES, name]).await?))
}

/// The installer's units that are running or starting; none without systemd.
pub async fn started() -> Result<Vec<(&'static str, Unit)>, Error> {
    let mut units = Vec::new();
    for name in UNITS.into_iter().filter(|_| is_booted()) {
        units.push((name, show(name).await?));
    }
    units.retain(|(_, unit)| unit.is_started());
    Ok(units)
}

/// Makes systemd read the unit files again, if it runs.
pub async fn reload() -> Result<(), Error> {
    if is_booted() { systemctl(&["daemon-reload"]).await.map(drop) } else { Ok(()) }
}

/// Requests a restart, or the start of a stopped unit, and does not wait for it.
pub async fn request_restart(name: &str) -> Result<(), Error> {
    systemctl(&["restart", "--no-block", name]).await.map(drop)
}

/// Requests the start of a unit unless it runs, and does not wait for it.
pub async fn request_start(name: &str) -> Result<(), Error> {
    systemctl(&["start", "--no-block", name]).await.map(drop)
}

/// Stops a unit, and waits until its main process has exited.
pub async fn stop(name: &str) -> Result<(), Error> {
    stop_within(name, program::TIMEOUT).await
}

/// As [`stop`], for a unit that may take longer.
pub async fn stop_within(name: &str, limit: Duration) -> Result<(), Error> {
    let mut command = Command::new("systemctl");
    command.args(["stop", name]);
    let output = program::output_within(command, limit).await;
    output.map(drop).map_err(|why| Error(format!("`systemctl stop {name}` failed: {why}")))
}
