//! Encryption and S3 flags of `knarr backup` and `knarr restore`, and a server's backup schedule.

use std::path::{Path, PathBuf};

use age::Encryptor;
use clap::Args;
use knarr_backup::encryption::{Keys, encryptor, read_keys};
use knarr_backup::s3::Object;
use knarr_backup::series::Series;
use knarr_cron_core::Schedule;
use knarr_process::fatal::Fatal;

use crate::remembered::Remembered;

/// The default of `--backup-dir`, in the data directory.
const DEFAULT_DIR: &str = "backups";
/// The default of `--backup-schedule`.
const DEFAULT_SCHEDULE: &str = "@every 12h";

const S3_NEEDS_CHOICE: &str = "a backup in S3 would give its readers the cluster's keys: set \
    backup-recipient to an age public key, or set backup-unencrypted";

/// Backup encryption flags.
#[derive(Clone, Debug, Args)]
pub struct EncryptFlags {
    /// Encrypt to this age public key (age1…, from `age-keygen`). May be repeated.
    #[arg(long, value_name = "KEY", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,
    /// Encrypt with the passphrase in this file.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

/// Backup decryption flags.
#[derive(Clone, Debug, Args)]
pub struct DecryptFlags {
    /// Decrypt with the age private keys in this file.
    #[arg(long, value_name = "FILE")]
    identity_file: Option<PathBuf>,
    /// Decrypt with the passphrase in this file.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl EncryptFlags {
    /// Returns `None` if the backup is not to be encrypted.
    pub fn encryptor(&self) -> Result<Option<Encryptor>, Fatal> {
        Ok(encryptor(&self.recipient, self.passphrase_file.as_deref())?)
    }
}

impl DecryptFlags {
    pub fn keys(&self) -> Result<Keys, Fatal> {
        Ok(read_keys(self.identity_file.as_deref(), self.passphrase_file.as_deref())?)
    }
}

/// S3 flags.
#[derive(Clone, Debug, Args)]
pub struct S3Flags {
    /// URL of an S3-compatible server [default: AWS].
    ///
    /// Credentials and region come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN
    /// and AWS_REGION.
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    endpoint_url: Option<String>,
}

impl S3Flags {
    /// Returns `None` unless `file` is an `s3://` URL.
    pub fn object(&self, file: &Path) -> Result<Option<Object>, Fatal> {
        Ok(Object::from_url(&file.to_string_lossy(), self.endpoint_url.as_deref())?)
    }
}

/// The value of `--backup-schedule`.
#[derive(Clone, Debug)]
enum When {
    Never,
    At(Schedule),
}

fn when(text: &str) -> Result<When, String> {
    match text {
        "never" => Ok(When::Never),
        _ => Schedule::parse(text).map(When::At),
    }
}

/// Flags of scheduled backups.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Scheduled backups")]
pub struct ScheduleFlags {
    /// Cron schedule of backups in UTC, such as "0 3 * * *", or "never" [default: "@every 12h"].
    ///
    /// A cluster of `knarr create cluster`, or with an external etcd, has none by default.
    #[arg(long, value_name = "CRON", value_parser = when)]
    backup_schedule: Option<When>,
    /// Destination: a directory, or s3://BUCKET/FOLDER [default: DATA_DIR/backups].
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<String>,
    /// Number of this server's scheduled backups to keep.
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    backup_retention: u16,
    /// Include this machine's local volumes in scheduled backups.
    ///
    /// Each backup is a full copy, so --backup-dir should be on another disk.
    #[arg(long, requires = "backup_dir")]
    backup_volumes: bool,
    /// Include the local volumes of all nodes in scheduled backups.
    #[arg(long, requires = "backup_dir")]
    backup_all_volumes: bool,
    /// Encrypt scheduled backups to this age public key. May be repeated.
    #[arg(long, value_name = "KEY")]
    backup_recipient: Vec<String>,
    /// Upload scheduled backups to S3 even without --backup-recipient.
    #[arg(long)]
    backup_unencrypted: bool,
    /// URL of an S3-compatible server [default: AWS_ENDPOINT_URL, or AWS].
    #[arg(long, value_name = "URL", requires = "backup_dir")]
    backup_endpoint_url: Option<String>,
}

/// The configuration of scheduled backups.
pub struct BackupSchedule {
    pub schedule: Schedule,
    /// Whether no setting has asked for these backups.
    pub is_default: bool,
    /// Whether the destination is outside the data directory, where another cluster may use it.
    pub is_shared: bool,
    /// Why no backup may be made, if the settings lack a choice.
    pub refusal: Option<&'static str>,
    pub series: Series,
    pub retention: usize,
    /// The flags of `knarr backup`.
    pub arguments: Vec<String>,
    /// The flags that select the volumes; none if they are not included.
    pub volume_arguments: Vec<String>,
    /// The server's name in the names of its backups.
    pub server: String,
    pub data_dir: PathBuf,
    /// The root directory of the machine's node.
    pub root_dir: PathBuf,
    /// The flags that this start has yet to store.
    pub pending_flags: Option<Remembered>,
}

impl ScheduleFlags {
    /// The local directories that may hold backups. The default one may have earlier backups.
    pub fn directories(&self, data_dir: &Path) -> Vec<PathBuf> {
        let given = self.backup_dir.iter().filter(|dir| !dir.contains("://"));
        given.map(PathBuf::from).chain([data_dir.join(DEFAULT_DIR)]).collect()
    }

    /// `server` distinguishes this server's backups from others at the same destination. `root` is
    /// that of the machine's node.
    pub fn config(
        &self,
        data_dir: &Path,
        root: &Path,
        server: &str,
    ) -> Result<Option<BackupSchedule>, Fatal> {
        let is_default = self.backup_schedule.is_none() && self.backup_dir.is_none();
        let schedule = match &self.backup_schedule {
            Some(When::Never) => return Ok(None),
            Some(When::At(schedule)) => schedule.clone(),
            None => Schedule::parse(DEFAULT_SCHEDULE).expect("it is valid"),
        };
        // Fails now, not at the first backup, if a recipient is invalid.
        encryptor(&self.backup_recipient, None)?;

        let default = || data_dir.join(DEFAULT_DIR).display().to_string();
        let destination = self.backup_dir.clone().unwrap_or_else(default);
        if destination.contains("://") && !destination.starts_with("s3://") {
            return Err(Fatal("--backup-dir takes a directory, or s3://BUCKET/FOLDER".into()));
        }

        let endpoint = self.backup_endpoint_url.clone();
        let endpoint = endpoint.or_else(|| std::env::var("AWS_ENDPOINT_URL").ok());
        let mut arguments = vec![format!("--data-dir={}", data_dir.display())];
        arguments.extend(self.backup_recipient.iter().map(|key| format!("--recipient={key}")));
        arguments.extend(endpoint.iter().map(|url| format!("--endpoint-url={url}")));
        arguments.extend(self.backup_unencrypted.then(|| "--unencrypted".to_owned()));

        let mut volume_arguments = Vec::new();
        if self.backup_volumes || self.backup_all_volumes {
            let scope = if self.backup_all_volumes { "--all-volumes" } else { "--volumes" };
            volume_arguments = vec![scope.to_owned(), format!("--root-dir={}", root.display())];
        }

        let has_choice = self.backup_unencrypted || !self.backup_recipient.is_empty();
        Ok(Some(BackupSchedule {
            schedule,
            is_default,
            is_shared: !Path::new(&destination).starts_with(data_dir),
            refusal: (destination.starts_with("s3://") && !has_choice).then_some(S3_NEEDS_CHOICE),
            series: Series::new(&destination, server, endpoint),
            retention: self.backup_retention.into(),
            arguments,
            volume_arguments,
            server: server.to_owned(),
            data_dir: data_dir.to_owned(),
            root_dir: root.to_owned(),
            pending_flags: None,
        }))
    }
}

impl BackupSchedule {
    /// Whether a backup would still lack the flags of this start.
    pub fn awaits_flags(&self) -> bool {
        let is_written =
            || Remembered::read(&self.data_dir).is_ok_and(|it| it == self.pending_flags);
        self.pending_flags.is_some() && !is_written()
    }

    /// False for the default schedule of a cluster that `knarr create cluster` has made. That is
    /// recorded only once its API server serves.
    pub fn is_needed(&self) -> bool {
        let cluster = Remembered::read(&self.data_dir).ok().flatten();
        !(self.is_default && cluster.is_some_and(|cluster| cluster.is_disposable))
    }
}
