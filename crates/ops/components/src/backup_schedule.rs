//! Runs a server's scheduled backups.
//!
//! Each is a `knarr backup` process, which keeps its copy of the state out of the server's memory.
//! A failure is logged, counted, published and retried, and never stops the server. An incomplete
//! backup is kept and counts as a failure, but is not repeated before the next scheduled time: its
//! repetitions would displace the older backups. The exception is one during the server's start,
//! when other machines may be starting too.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use knarr_apiserver::Server;
use knarr_backup::retention::{Copy, Index, Latest};
use knarr_backup::timetable::{Scope, Timetable};
use knarr_backup::volumes::are_nodes_running;
use knarr_backup::warnings::{Reason, Warnings};
use knarr_config::backup::BackupSchedule;
use knarr_diagnosis_core::server_status::failure_key;
use knarr_metrics::apiserver::knarr_backup_failures_total as FAILURES;
use knarr_metrics::apiserver::knarr_backup_last_success_timestamp_seconds as LAST;
use knarr_metrics::apiserver::knarr_backup_last_warnings as WARNINGS;
use knarr_os::clock::now;
use knarr_os::files::{Durability, replace_file};
use knarr_process::parse::read_optional;
use knarr_process::process::{self, ShutdownSignal};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::control_plane::bootstrap_client;
use crate::server_status;

/// What a backup has of each volume.
type Copies = BTreeMap<String, Copy>;

/// How often the schedule is checked, since the wall clock may step and the machine may sleep.
const TICK: Duration = Duration::from_secs(1);
/// The time that a cluster gets to start. A backup that no setting has asked for leaves it the CPU,
/// and others wait this long at most for the remembered flags and the machine's nodes.
const START_DELAY: SignedDuration = SignedDuration::from_mins(1);
/// The file with the [`Index`], in the data directory.
const INDEX: &str = "backup-index.json";
/// The file with the [`Latest`] backup, in the data directory.
const LATEST: &str = "last-backup.json";

/// A server's schedule.
struct Runner {
    config: BackupSchedule,
    /// True while this cluster is a restored copy whose original answers.
    is_held: watch::Receiver<bool>,
    /// Why the last backup as configured has failed, if it has.
    failure: watch::Sender<Option<String>>,
}

/// Starts a thread that lasts as long as the process.
pub(super) fn start(
    mut config: BackupSchedule,
    server: &Arc<Server>,
    is_held: watch::Receiver<bool>,
    shutdown: ShutdownSignal,
) {
    if !config.is_needed() {
        return;
    }
    config.series = config.series.of_cluster(server.store().identity().cluster);
    knarr_metrics::add(FAILURES, &[], 0);

    let (failure, failures) = watch::channel(None);
    let client = bootstrap_client(server.clone());
    let publish = server_status::publish_failures(client, failure_key(&config.server), failures);
    tokio::spawn(process::unless_shutdown(shutdown, publish));
    thread::spawn(move || Runner { config, is_held, failure }.run());
}

/// The location of a server's newest scheduled backup, if it has recorded one.
pub fn newest(data: &Path) -> io::Result<Option<String>> {
    Ok(read_latest(data)?.map(|latest| latest.location))
}

/// When a server got its cluster's CA: by creating, joining or restoring the cluster.
fn created_at(data: &Path) -> Option<Timestamp> {
    let key = fs::metadata(knarr_os::paths::pki(data).join("ca.key")).ok()?;
    key.modified().ok()?.try_into().ok()
}

fn read_latest(data: &Path) -> io::Result<Option<Latest>> {
    let file = data.join(LATEST);
    let latest = read_optional(&file)?.map(|text| serde_json::from_str(&text)).transpose();
    latest.map_err(|error| io::Error::other(format!("{} is damaged: {error}", file.display())))
}

impl Runner {
    fn run(&self) {
        let config = &self.config;
        let next_after = |time| config.schedule.next_after(time, &TimeZone::UTC);
        let backups =
            config.series.list().inspect_err(|error| warn!(%error, "failed to list backups"));
        let last = backups.unwrap_or_default().into_iter().rfind(|time| *time <= now());
        let mut latest = self.resume(last);
        let started = now() + START_DELAY;

        // The first backup, and one that was due while the server was stopped, are made at once. By
        // default, the first is due one period after the cluster's creation.
        let (since, earliest) = match config.is_default {
            true => (last.or_else(|| created_at(&config.data_dir)), started),
            false => (last, now()),
        };
        let first = since.map_or(Some(earliest), next_after).map(|due| due.max(earliest));
        let mut timetable = Timetable::new(configured_scope(config), first);

        // Containers outlive a restart, and only their node can pause them.
        let awaits_node = || {
            configured_scope(config) == Scope::WithVolumes
                && are_nodes_running(&config.root_dir).is_ok_and(|are_running| !are_running)
        };
        while now() < started && (awaits_node() || config.awaits_flags()) {
            thread::sleep(TICK);
        }

        while !timetable.has_ended() {
            let is_suspended = config.is_shared && *self.is_held.borrow();
            let Some(scope) = timetable.poll(now(), next_after(now())).filter(|_| !is_suspended)
            else {
                thread::sleep(TICK);
                continue;
            };

            let time = now();
            match self.back_up(scope, time, &mut latest) {
                Ok(())
                    if scope == Scope::WithVolumes
                        && time < started
                        && self.failure.borrow().is_some() =>
                {
                    timetable.repeat_soon(now(), next_after(now()));
                }
                Ok(()) => timetable.handle_success(scope, next_after(now())),
                Err(error) => {
                    warn!(%error, ?scope, "failed to make a scheduled backup; will retry");
                    self.report_failure(error.to_string());
                    timetable.handle_failure(scope, now(), next_after(now()));
                }
            }
        }

        warn!("--backup-schedule names no time in the future; no backups will be made");
    }

    /// Sets the metric of the last success. `last` is the newest backup at the destination, which
    /// counts as complete unless this server's record says otherwise.
    fn resume(&self, last: Option<Timestamp>) -> Latest {
        let series = &self.config.series;
        let recorded = read_latest(&self.config.data_dir).unwrap_or_else(|error| {
            warn!(%error, "failed to read the record of the last backup; using the destination's");
            None
        });
        let latest = match (recorded.filter(|it| it.series == series.id()), last) {
            (Some(recorded), Some(_)) => recorded,
            (_, None) => Latest { series: series.id(), ..Latest::default() },
            (None, Some(time)) => {
                let location = series.location(time);
                let listed =
                    Latest { series: series.id(), location, last_success: time.as_second() };
                self.record(&listed);
                listed
            }
        };

        knarr_metrics::set(LAST, &[], latest.last_success as f64);
        latest
    }

    fn record(&self, latest: &Latest) {
        let file = self.config.data_dir.join(LATEST);
        let text = serde_json::json!(latest).to_string();
        if let Err(error) = replace_file(&file, text.as_bytes(), Durability::Complete) {
            warn!(%error, "failed to record the last backup");
        }
    }

    fn report_failure(&self, why: String) {
        knarr_metrics::count(FAILURES, &[]);
        self.failure.send_replace(Some(why));
    }

    fn back_up(&self, scope: Scope, time: Timestamp, latest: &mut Latest) -> io::Result<()> {
        let config = &self.config;
        if let Some(why) = config.refusal {
            return Err(io::Error::other(why));
        }

        let is_fallback = scope != configured_scope(config);
        let series = if is_fallback { config.series.fallback() } else { config.series.clone() };
        let (warnings, copies) =
            series.add(time, |destination| run_backup_command(config, scope, destination))?;

        let backup = series.location(time);
        let lack = warnings.incompleteness();
        latest.location.clone_from(&backup);
        if !is_fallback && lack.is_none() {
            latest.last_success = time.as_second();
        }
        self.record(latest);

        // A fallback leaves the metrics alone, so that an alert on the volumes' age fires.
        if !is_fallback {
            for (reason, label) in Reason::LABELS {
                knarr_metrics::set(WARNINGS, &[label], warnings.count(reason) as f64);
            }
            knarr_metrics::set(LAST, &[], latest.last_success as f64);
        }
        match lack {
            _ if is_fallback => warn!(backup, "backed up the control plane without its volumes"),
            Some(lack) => {
                self.report_failure(format!("{backup} is incomplete: {lack}"));
                warn!(backup, "made an incomplete scheduled backup: {lack}");
            }
            None => {
                self.failure.send_replace(None);
                info!(backup, "made a scheduled backup");
            }
        }

        let index = match scope {
            Scope::WithVolumes => update_index(config, time, &copies),
            Scope::ControlPlane => Ok(Index::default()),
        };
        let prune = |mut index: Index| {
            // The last complete backup may have the only copy of the missing key.
            if warnings.count(Reason::Undecryptable) > 0 {
                index.pin(latest.last_success);
            }
            series.prune(time, config.retention, &index).map_err(io::Error::other)
        };
        if let Err(error) = index.and_then(prune) {
            warn!(%error, "failed to delete old backups; will retry after the next one");
        }
        Ok(())
    }
}

fn configured_scope(config: &BackupSchedule) -> Scope {
    if config.volume_arguments.is_empty() { Scope::ControlPlane } else { Scope::WithVolumes }
}

/// Adds a backup to the index of its destination. A new index protects all older backups for as
/// long as a volume has no complete copy.
fn update_index(config: &BackupSchedule, time: Timestamp, copies: &Copies) -> io::Result<Index> {
    let series = config.series.id();
    let file = config.data_dir.join(INDEX);
    let stored = fs::read(&file).ok();
    let stored = stored.and_then(|bytes| serde_json::from_slice::<(String, Index)>(&bytes).ok());
    let mut index = stored.filter(|(of, _)| *of == series).map(|(_, it)| it).unwrap_or_default();

    index.record(time.as_second(), copies);
    replace_file(&file, &serde_json::to_vec(&(series, &index))?, Durability::Durable)?;
    Ok(index)
}

fn run_backup_command(
    config: &BackupSchedule,
    scope: Scope,
    destination: &str,
) -> io::Result<(Warnings, Copies)> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["backup", "--config=/dev/null", "--print-warnings", "--print-copies"]);
    command.arg("--allow-incomplete").args(&config.arguments);
    match scope {
        // Their destination may be sized for compressed backups.
        Scope::WithVolumes => command.args(&config.volume_arguments).arg("--skip-space-check"),
        Scope::ControlPlane => command.arg("--no-volumes"),
    };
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
