//! Goes back to the previous release, after a failed upgrade or with `knarr upgrade --rollback`.
//! The state is not restored, so no write is lost.

use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_upgrade::{Installation, program, systemd};
use knarr_upgrade_core::plan::Record;

use super::services::Services;
use super::{UpgradeFlags, cluster, confirm};

/// `knarr upgrade --rollback`.
pub(super) async fn run(flags: &UpgradeFlags, installation: &Installation) -> Result<(), Fatal> {
    let no_record = "no previous version is kept: use --to or --file with --allow-downgrade";
    let record = installation.record()?.ok_or_else(|| Fatal(no_record.to_owned()))?;
    // A binary that does not run is a reason to go back.
    if let Ok(installed) = program::build_of(&installation.binary()).await {
        record.check_installed(&installed.version)?;
    }

    let services = Services::find(flags, installation, Some(&record)).await?;
    if let Some(name) = services.left_stopped.first() {
        return Err(Fatal(format!(
            "{name} is stopped since an interrupted upgrade or rollback, and --no-restart would \
             leave it so: repeat the command without that flag"
        )));
    }
    check(installation, &services, &record).await?;
    services.check_quorum().await?;

    let mut effect = vec![format!("This goes back from {} to {}:", record.to, record.from.version)];
    effect.push(format!("restore {} and its other files", installation.binary().display()));
    effect.extend(services.describe());
    if confirm(flags, &effect)? {
        print_line(roll_back(installation, &services, record).await?);
    }
    Ok(())
}

/// Rolls a failed upgrade back, and returns the error that says which version is installed now.
pub(super) async fn after_failure(
    installation: &Installation,
    services: &Services,
    record: Record,
    cause: Fatal,
) -> Fatal {
    let failure = format!("the upgrade to {} failed: {cause}", record.to);
    print_line("The upgrade failed.");

    let outcome = async {
        if let Err(error) = check(installation, services, &record).await {
            return Err(refused(installation, record, &error));
        }
        roll_back(installation, services, record).await
    };
    Fatal(format!("{failure}\n{}", outcome.await.unwrap_or_else(|Fatal(error)| error)))
}

/// Records a failed check. The upgrade stays pending: files or restarts may be missing, and the
/// failure may be temporary.
fn refused(installation: &Installation, record: Record, why: &Fatal) -> Fatal {
    let written = installation.write_record(&Record { is_rollback_refused: true, ..record });
    let unwritten = written.err().map(|error| format!("\n{error}")).unwrap_or_default();
    Fatal(format!(
        "the upgrade is unfinished: repeat it or its rollback, or install a newer \
         version\n{why}{unwritten}"
    ))
}

/// Fails unless the previous binary accepts the present state.
async fn check(
    installation: &Installation,
    services: &Services,
    record: &Record,
) -> Result<(), Fatal> {
    let checked = cluster::check_state(&installation.previous_binary(), &services.place).await;
    checked.map(drop).map_err(|error| {
        let backups = record.backups.iter().map(|file| format!("\nThe backup is {file}"));
        Fatal(format!(
            "cannot go back to {}, so {} stays installed: {error}\nThe previous binary is {}{}",
            record.from.version,
            record.to,
            installation.previous_binary().display(),
            backups.collect::<String>()
        ))
    })
}

/// Returns the message of a success.
async fn roll_back(
    installation: &Installation,
    services: &Services,
    mut record: Record,
) -> Result<String, Fatal> {
    // An attempt that restarts nothing must not forget the services of an unfinished one.
    if !record.is_pending || !services.names.is_empty() {
        record.services.clone_from(&services.names);
    }
    record.is_pending = true;
    let old_version = record.from.version.clone();

    let unfinished = |error: Fatal| {
        let previous = installation.previous_binary();
        Fatal(format!(
            "the rollback is incomplete, and the services may be stopped: {error}; repeat it with \
             `{} upgrade --rollback`",
            previous.display()
        ))
    };

    // An upgrade that has failed is pending already, and its disk may be full.
    if installation.record()?.as_ref() != Some(&record) {
        installation.write_record(&record)?;
    }

    services.stop().await.map_err(unfinished)?;
    // The new version could convert the state until it stopped.
    if let Err(error) = check(installation, services, &record).await {
        services.request_start().await?;
        return Err(refused(installation, record, &error));
    }

    installation.restore(&record).map_err(|error| unfinished(error.into()))?;
    systemd::reload().await.map_err(|error| unfinished(error.into()))?;

    let started = services.restart().await;
    // The services after one that has failed are still stopped.
    services.request_start().await.map_err(unfinished)?;

    let discarded = installation.discard_previous();
    let started = started.and(discarded.map_err(Fatal::from));
    started
        .map_err(|error| Fatal(format!("knarr {old_version} is installed again, but {error}")))?;
    Ok(format!("Rolled back to knarr {old_version}. {}", services.outcome()))
}
