//! Runs a server's scheduled backups.
//!
//! Each is a `knarr backup` process, which keeps its copy of the state out of the server's memory.
//! A failure is logged, counted and retried, and never stops the server.

use std::process::{Command, Stdio};
use std::time::Duration;
use std::{io, thread};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use knarr_config::backup::BackupSchedule;
use knarr_metrics::apiserver::knarr_backup_failures_total as FAILURES;
use knarr_metrics::apiserver::knarr_backup_last_success_timestamp_seconds as LAST;
use knarr_os::clock::now;
use knarr_process::process;
use tracing::{info, warn};

/// The longest pause after a failure.
const RETRY: Duration = Duration::from_mins(10);
/// How often the schedule is checked, since the wall clock may step and the machine may sleep.
const TICK: Duration = Duration::from_secs(1);

/// Starts a thread that lasts as long as the process. `cluster` is the store's cluster ID.
pub(super) fn start(mut config: BackupSchedule, cluster: u64) {
    config.series = config.series.of_cluster(cluster);
    knarr_metrics::add(FAILURES, &[], 0);
    thread::spawn(move || run(&config));
}

fn run(config: &BackupSchedule) {
    let next_after = |time| config.schedule.next_after(time, &TimeZone::UTC);
    let backups = config.series.list().inspect_err(|error| warn!(%error, "failed to list backups"));
    let last = backups.unwrap_or_default().into_iter().rfind(|time| *time <= now());
    knarr_metrics::set(LAST, &[], last.map_or(0.0, |time| time.as_second() as f64));

    // The first backup, and one that was due while the server was stopped, are made at once.
    let mut due = last.map_or(Some(now()), next_after);
    while let Some(time) = due {
        if now() < time {
            thread::sleep(TICK);
            // The clock may have been set back meanwhile.
            due = due.min(next_after(now()));
            continue;
        }

        let retry_at = match back_up(config, now()) {
            Ok(()) => Timestamp::MAX,
            Err(error) => {
                knarr_metrics::count(FAILURES, &[]);
                warn!(%error, "failed to make a scheduled backup; will retry");
                now() + RETRY
            }
        };
        due = next_after(now()).map(|next| next.min(retry_at));
    }

    warn!("--backup-schedule names no time in the future; no backups will be made");
}

fn back_up(config: &BackupSchedule, time: Timestamp) -> io::Result<()> {
    config.series.add(time, |destination| run_backup_command(config, destination))?;
    knarr_metrics::set(LAST, &[], time.as_second() as f64);
    info!(backup = config.series.location(time), "made a scheduled backup");

    if let Err(error) = config.series.prune(time, config.retention) {
        warn!(%error, "failed to delete old backups; will retry after the next one");
    }
    Ok(())
}

fn run_backup_command(config: &BackupSchedule, destination: &str) -> io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["backup", "--config=/dev/null"]).args(&config.arguments);
    process::clear_own_variables(&mut command);
    let output = command.args(["--", destination]).stdin(Stdio::null()).output()?;

    let errors = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(io::Error::other(format!("{}: {}", output.status, errors.trim())));
    }
    errors.lines().for_each(|line| warn!("scheduled backup: {line}"));
    Ok(())
}
