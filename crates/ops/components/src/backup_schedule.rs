//! Runs a server's scheduled backups.
//!
//! Each is a `knarr backup` process, which keeps its copy of the state out of the server's memory.
//! A failure is logged, counted and retried, and never stops the server.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io, thread};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use knarr_backup::retention::{Copy, Index};
use knarr_backup::timetable::{Scope, Timetable};
use knarr_backup::warnings::{Reason, Warnings};
use knarr_config::backup::BackupSchedule;
use knarr_metrics::apiserver::knarr_backup_failures_total as FAILURES;
use knarr_metrics::apiserver::knarr_backup_last_success_timestamp_seconds as LAST;
use knarr_metrics::apiserver::knarr_backup_last_warnings as WARNINGS;
use knarr_os::clock::now;
use knarr_os::files::{Durability, replace_file};
use knarr_process::process;
use tracing::{info, warn};

/// What a backup has of each volume.
type Copies = BTreeMap<String, Copy>;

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
    let first = last.map_or(Some(now()), next_after);
    let mut timetable = Timetable::new(configured_scope(config), first);
    while !timetable.has_ended() {
        let Some(scope) = timetable.poll(now(), next_after(now())) else {
            thread::sleep(TICK);
            continue;
        };

        match back_up(config, scope, now()) {
            Ok(()) => timetable.handle_success(scope, next_after(now())),
            Err(error) => {
                knarr_metrics::count(FAILURES, &[]);
                warn!(%error, ?scope, "failed to make a scheduled backup; will retry");
                timetable.handle_failure(scope, now(), next_after(now()));
            }
        }
    }

    warn!("--backup-schedule names no time in the future; no backups will be made");
}

fn configured_scope(config: &BackupSchedule) -> Scope {
    if config.volume_arguments.is_empty() { Scope::ControlPlane } else { Scope::WithVolumes }
}

fn back_up(config: &BackupSchedule, scope: Scope, time: Timestamp) -> io::Result<()> {
    let is_fallback = scope != configured_scope(config);
    let series = if is_fallback { config.series.fallback() } else { config.series.clone() };
    let (warnings, copies) =
        series.add(time, |destination| run_backup_command(config, scope, destination))?;

    // A fallback leaves the metrics alone, so that an alert on the age of the volumes' copy fires.
    if is_fallback {
        warn!(backup = series.location(time), "backed up the control plane without its volumes");
    } else {
        for (reason, label) in Reason::LABELS {
            knarr_metrics::set(WARNINGS, &[label], warnings.count(reason) as f64);
        }
        knarr_metrics::set(LAST, &[], time.as_second() as f64);
        info!(backup = series.location(time), "made a scheduled backup");
    }

    let index = match scope {
        Scope::WithVolumes => update_index(config, time, &copies),
        Scope::ControlPlane => Ok(Index::default()),
    };
    let prune =
        |index: Index| series.prune(time, config.retention, &index).map_err(io::Error::other);
    if let Err(error) = index.and_then(prune) {
        warn!(%error, "failed to delete old backups; will retry after the next one");
    }
    Ok(())
}

/// Adds a backup to the index of its destination. A new index protects all older backups for as
/// long as a volume has no complete copy.
fn update_index(config: &BackupSchedule, time: Timestamp, copies: &Copies) -> io::Result<Index> {
    let series = config.series.location(Timestamp::UNIX_EPOCH);
    let stored = fs::read(&config.index).ok();
    let stored = stored.and_then(|bytes| serde_json::from_slice::<(String, Index)>(&bytes).ok());
    let mut index = stored.filter(|(of, _)| *of == series).map(|(_, it)| it).unwrap_or_default();

    index.record(time.as_second(), copies);
    replace_file(&config.index, &serde_json::to_vec(&(series, &index))?, Durability::Durable)?;
    Ok(index)
}

fn run_backup_command(
    config: &BackupSchedule,
    scope: Scope,
    destination: &str,
) -> io::Result<(Warnings, Copies)> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["backup", "--config=/dev/null", "--print-warnings", "--print-copies"]);
    command.args(&config.arguments);
    if scope == Scope::WithVolumes {
        command.args(&config.volume_arguments);
    }
    process::clear_own_variables(&mut command);
    let output = command.args(["--", destination]).stdin(Stdio::null()).output()?;

    let errors = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(io::Error::other(format!("{}: {}", output.status, errors.trim())));
    }
    errors.lines().for_each(|line| warn!("scheduled backup: {line}"));
    let printed = String::from_utf8_lossy(&output.stdout);
    let (warnings, copies) = printed.split_once('\n').unwrap_or_default();
    Ok((serde_json::from_str(warnings)?, serde_json::from_str(copies)?))
}
