//! `knarr upgrade`: installs another release, restarts the services, and rolls back if they do not
//! become ready.
//!
//! A signal may end it at any point: the record and the previous files are durable before the first
//! file is replaced, so the command can be repeated, or undone with `--rollback`.

mod cluster;
mod rollback;
mod services;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use knarr_config::instance::InstanceFlags;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::parse::duration;
use knarr_process::selection;
use knarr_upgrade::{Installation, Package, Source, Staging, Trust, program, systemd};
use knarr_upgrade_core::Version;
use knarr_upgrade_core::plan::{Downgrade, Record, is_needed};
use knarr_upgrade_core::release::{Build, parse_digest, parse_version};
use rustix::fs::Mode;
use tokio::signal::unix::{SignalKind, signal};

use self::services::Services;
use crate::commands::version::architecture;

/// Flags of `knarr upgrade`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("target").required(true))]
pub(crate) struct UpgradeFlags {
    /// Download and install this version.
    #[arg(long, group = "target", value_name = "VERSION", value_parser = parse_version)]
    to: Option<Version>,
    /// Install this tarball of a release.
    ///
    /// Without --sha256, the release's SHA256SUMS must be beside it, and with a public key also
    /// SHA256SUMS.minisig.
    #[arg(long, group = "target", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Go back to the version that the last upgrade replaced.
    #[arg(long, group = "target", conflicts_with_all = ["sha256", "allow_downgrade", "no_backup"])]
    rollback: bool,
    /// Base URL of the releases [default: the one that get.sh used].
    #[arg(long, value_name = "URL", env = "INSTALL_KNARR_URL", hide_env_values = true)]
    release_url: Option<String>,
    /// The minisign public key that signed the release [default: the one that get.sh used].
    #[arg(long, value_name = "KEY", env = "INSTALL_KNARR_PUBLIC_KEY", hide_env_values = true)]
    release_public_key: Option<String>,
    /// SHA-256 digest of the tarball, in place of SHA256SUMS and its signature.
    #[arg(long, value_name = "DIGEST", value_parser = parse_digest)]
    sha256: Option<String>,
    /// Allow an older version, if it can use the state.
    #[arg(long)]
    allow_downgrade: bool,
    /// Do not back up the control planes.
    #[arg(long)]
    no_backup: bool,
    /// Only replace the files; running processes keep their version.
    #[arg(long)]
    no_restart: bool,
    /// Time for each service to become ready before the upgrade is rolled back.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    wait: Duration,
    #[command(flatten)]
    confirm: ConfirmFlags,
    #[command(flatten)]
    place: InstanceFlags,
}

impl UpgradeFlags {
    /// Refuses a typed flag that would have no effect. The parser cannot: it also gets the flags
    /// from the configuration and the environment, which are only defaults.
    fn refuse_unused(&self) -> Result<(), Fatal> {
        let is_typed = |flag: &str| {
            std::env::args_os().any(|arg| arg.to_string_lossy().split('=').next() == Some(flag))
        };
        let unused = [
            ("--release-url", "--file", self.file.is_some()),
            ("--release-url", "--rollback", self.rollback),
            ("--release-public-key", "--rollback", self.rollback),
            ("--release-public-key", "--sha256", self.sha256.is_some()),
            ("--wait", "--no-restart", self.no_restart),
        ];

        match unused.into_iter().find(|&(flag, _, is_unused)| is_unused && is_typed(flag)) {
            Some((flag, other, _)) => {
                Err(Fatal(format!("{flag} has no effect with {other}: remove one of them")))
            }
            None => Ok(()),
        }
    }

    fn source(&self, installation: &Installation) -> Result<Source, Fatal> {
        let Some(version) = self.to.clone() else {
            return Ok(Source::File(self.file.clone().unwrap_or_default()));
        };
        let missing = "the address of the releases is unknown: pass --release-url, or use --file";
        let url = setting(&self.release_url, "release-url", installation)?;
        Ok(Source::Release(url.ok_or_else(|| Fatal(missing.to_owned()))?, version))
    }

    fn trust(&self, installation: &Installation) -> Result<Trust, Fatal> {
        let key = setting(&self.release_public_key, "release-public-key", installation)?;
        Ok(self
            .sha256
            .clone()
            .map(Trust::Digest)
            .or(key.map(Trust::Key))
            .unwrap_or(Trust::Checksums))
    }

    /// The services' cluster: that of an earlier upgrade, unless the user names one.
    fn place(&self, record: Option<&Record>) -> InstanceFlags {
        let Some(record) = record.filter(|_| !selection::is_explicit()) else {
            return self.place.clone();
        };
        let [data_dir, root_dir] = [&record.data_dir, &record.root_dir].map(PathBuf::from);
        InstanceFlags { name: None, data_dir, root_dir }
    }
}

/// A flag's value, or else the installer's. An empty variable does not switch a recorded key off.
fn setting(
    given: &Option<String>,
    flag: &str,
    installation: &Installation,
) -> Result<Option<String>, Fatal> {
    match given.as_ref().filter(|value| !value.is_empty()) {
        Some(value) => Ok(Some(value.clone())),
        None => Ok(installation.recorded(flag)?),
    }
}

pub(crate) fn run(flags: &UpgradeFlags) -> Result<(), Fatal> {
    flags.refuse_unused()?;
    if !rustix::process::geteuid().is_root() {
        return Err(Fatal("an upgrade needs root: run it with sudo".to_owned()));
    }

    // Every user runs the installed files.
    rustix::process::umask(Mode::from_raw_mode(0o022));
    // `process::run` would keep Ctrl-C from ending the prompt.
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let installation = Installation::open(&std::env::current_exe()?).await?;
        match flags.rollback {
            true => rollback::run(flags, &installation).await,
            false => upgrade(flags, &installation).await,
        }
    })
}

/// Asks for confirmation. From then on, a lost SSH connection does not end the process.
fn confirm(flags: &UpgradeFlags, effect: &[String]) -> Result<bool, Fatal> {
    let proceeds = flags.confirm.confirm(&effect.join("\n  "), Unattended::Proceed)?;
    drop(signal(SignalKind::hangup())?);
    Ok(proceeds)
}

async fn upgrade(flags: &UpgradeFlags, installation: &Installation) -> Result<(), Fatal> {
    let installed = program::build_of(&installation.binary()).await;
    let version = installed.as_ref().ok().map(|build| &build.version);
    let pending = installation.record()?.filter(|record| record.is_pending_for(version));
    // An interrupted upgrade can be repeated although the installed binary does not run.
    let from = match &pending {
        Some(record) if installed.is_err() => record.from.clone(),
        _ => installed.clone()?,
    };

    let downgrade = if flags.allow_downgrade { Downgrade::Allow } else { Downgrade::Refuse };
    // Skips the download if the requested version is known already.
    if let Some(to) = &flags.to
        && !is_needed(&from.version, to, pending.as_ref(), downgrade)?
    {
        println!("knarr {to} is already installed.");
        return Ok(());
    }

    let source = flags.source(installation)?;
    let trust = flags.trust(installation)?;
    let staging = installation.staging()?;
    let package = Package::fetch(&source, &trust, architecture(), &staging).await?;
    let to = &package.build.version;
    if !is_needed(&from.version, to, pending.as_ref(), downgrade)? {
        println!("knarr {to} is already installed.");
        return Ok(());
    }

    match trust {
        Trust::Key(_) => println!("Verified the signature and the checksum of knarr {to}."),
        Trust::Digest(_) => println!("Verified the checksum of knarr {to}."),
        Trust::Checksums => println!("Verified only the checksum of knarr {to}: no public key."),
    }

    let services = Services::find(flags, installation, pending.as_ref()).await?;
    let report = cluster::check_state(&package.binary(), &services.place).await;
    print!("{}", report.map_err(|error| Fatal(format!("knarr {to} cannot take over: {error}")))?);

    let files = installation.stage(&package, &staging).await?;
    let upgrade = Upgrade { flags, installation, services, staging };
    match pending.filter(|record| record.to == *to) {
        Some(record) => upgrade.resume(record, &package).await,
        None => upgrade.begin(installed?, &package.build, files).await,
    }
}

fn conversion_warning(from: &Build, to: &Build) -> Option<String> {
    let warning = format!("no rollback once {} has converted the state, at its start", to.version);
    to.converts_state_of(from).then_some(warning)
}

/// An upgrade whose release is verified and staged.
struct Upgrade<'a> {
    flags: &'a UpgradeFlags,
    installation: &'a Installation,
    services: Services,
    staging: Staging,
}

impl Upgrade<'_> {
    /// The clusters to back up, with their files. Adds their lines to `effect`.
    fn plan_backups(
        &self,
        version: &Version,
        effect: &mut Vec<String>,
    ) -> Vec<(InstanceFlags, PathBuf)> {
        let (backups, omitted) = cluster::plan_backups(&self.services.place, version);
        let backups = if self.flags.no_backup { Vec::new() } else { backups };
        effect.extend(backups.iter().map(|(_, file)| format!("back up to {}", file.display())));
        effect.extend(omitted);
        backups
    }

    async fn begin(self, from: Build, to: &Build, files: Vec<String>) -> Result<(), Fatal> {
        let Self { flags, installation, services, .. } = &self;
        services.check_ready().await?;

        let binary = installation.binary();
        let (old, new) = (&from.version, &to.version);
        let mut effect = vec![format!("This replaces knarr {old} with {new}:")];
        let backups = self.plan_backups(old, &mut effect);
        effect.push(format!("install {} and {} other files", binary.display(), files.len() - 1));
        effect.extend(services.describe());
        effect.extend(conversion_warning(&from, to));
        if !confirm(flags, &effect)? {
            return Ok(());
        }

        for (place, file) in &backups {
            cluster::back_up(&binary, place, file).await?;
        }
        // The prompt and the backups may have taken long.
        services.check_ready().await?;

        let InstanceFlags { data_dir, root_dir, .. } = &services.place;
        let record = Record {
            from,
            to: to.version.clone(),
            is_pending: true,
            is_rollback_refused: false,
            services: services.names.clone(),
            data_dir: std::path::absolute(data_dir)?.display().to_string(),
            root_dir: std::path::absolute(root_dir)?.display().to_string(),
            backups: backups.iter().map(|(_, file)| file.display().to_string()).collect(),
            files,
        };

        installation.keep_previous(&record)?;
        let untouched = services.without_restart();
        self.finish(record, to, Some(untouched)).await
    }

    /// Keeps the first attempt's backups and previous files: the new version may have run since.
    async fn resume(self, mut record: Record, package: &Package) -> Result<(), Fatal> {
        // The services need not be ready: the first attempt may have left them in any state.
        self.services.check_quorum().await?;

        let old = &record.from.version;
        let new = &record.to;
        let mut effect = vec![format!("This repeats the interrupted upgrade from {old} to {new}:")];
        // The previous binary makes the backup for as long as it can use the state.
        let previous = self.installation.previous_binary();
        let is_usable = cluster::check_state(&previous, &self.services.place).await.is_ok();
        let (binary, version) = if is_usable { (previous, old) } else { (package.binary(), new) };

        let backups = self.plan_backups(version, &mut effect);
        effect.extend(self.services.describe());
        effect.extend(conversion_warning(&record.from, &package.build));
        if !confirm(self.flags, &effect)? {
            return Ok(());
        }

        for (place, file) in &backups {
            cluster::back_up(&binary, place, file).await?;
            if is_usable {
                record.backups.push(file.display().to_string());
            }
        }
        // The prompt and the backups may have taken long.
        self.services.check_quorum().await?;

        record.is_rollback_refused = false;
        self.installation.write_record(&record)?;
        self.finish(record, &package.build, None).await
    }

    /// `untouched` stands for the services until the first restart: a rollback that early need
    /// not stop them.
    async fn finish(
        self,
        record: Record,
        to: &Build,
        untouched: Option<Services>,
    ) -> Result<(), Fatal> {
        let Self { installation, services, staging, .. } = self;
        let installed = installation.install(&record, &staging);
        drop(staging);

        if let Err(error) = installed.and(systemd::reload().await) {
            let services = untouched.unwrap_or(services);
            return Err(
                rollback::after_failure(installation, &services, record, error.into()).await
            );
        }
        if let Err(error) = services.restart().await {
            return Err(rollback::after_failure(installation, &services, record, error).await);
        }

        let advice = record.rollback_advice(to);
        let new = record.to.clone();
        installation.write_record(&Record { is_pending: false, ..record })?;
        print_line(format_args!("Installed knarr {new}. {}", services.outcome()));
        print_line(advice);
        Ok(())
    }
}
