//! What the audit log is told, and where it is: upstream's flags.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use knarr_apiserver::{AuditConfig, AuditFormat, AuditLog, AuditWebhook};
use knarr_audit_core::Policy;
use knarr_pki::Kubeconfig;

use crate::flags::duration;
use crate::process::Fatal;

/// The audit log.
#[derive(Clone, Debug, Args)]
pub(crate) struct AuditFlags {
    /// The policy that says how much is told of which requests (`Policy` of audit.k8s.io/v1);
    /// nothing is told without.
    #[arg(long, value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// The file to which events are written; - is the standard output.
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    audit_log_path: Option<PathBuf>,
    /// How events are written there.
    #[arg(long, value_enum, default_value_t = Format::Json)]
    audit_log_format: Format,
    /// How many days old files are kept; 0 is for ever.
    #[arg(long, value_name = "DAYS", default_value_t = 366)]
    audit_log_maxage: u64,
    /// How many old files are kept; 0 is all.
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    audit_log_maxbackup: usize,
    /// How many megabytes a file has before the next begins.
    #[arg(long, value_name = "MEGABYTES", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    audit_log_maxsize: u64,
    /// A kubeconfig that names a server to which events are sent.
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    audit_webhook_config_file: Option<PathBuf>,
    /// How long to wait before that is tried again.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    audit_webhook_initial_backoff: Duration,
    /// How long events wait for others to be sent with them.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "30s")]
    audit_webhook_batch_max_wait: Duration,
}

/// How events are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// An object a line.
    Json,
    /// A line of text.
    Legacy,
}

impl AuditFlags {
    /// The files of configuration that these name.
    pub(crate) fn files(&self) -> [&Option<PathBuf>; 2] {
        [&self.audit_policy_file, &self.audit_webhook_config_file]
    }

    /// What these say, if there is a policy.
    pub(crate) fn read(&self) -> Result<Option<AuditConfig>, Fatal> {
        let Some(file) = &self.audit_policy_file else { return Ok(None) };
        let bad = |why: String| Fatal(format!("--audit-policy-file {}: {why}", file.display()));
        let text = fs::read_to_string(file).map_err(|error| bad(error.to_string()))?;
        let tree = knarr_pki::yaml(&text).map_err(bad)?;
        let policy = Policy::read(&tree).map_err(bad)?;
        let format = match self.audit_log_format {
            Format::Json => AuditFormat::Json,
            Format::Legacy => AuditFormat::Legacy,
        };
        let log = self.audit_log_path.clone().map(|path| AuditLog {
            path,
            format,
            max_size: self.audit_log_maxsize << 20,
            max_age: Duration::from_secs(self.audit_log_maxage * 24 * 3600),
            max_backups: self.audit_log_maxbackup,
        });
        let webhook = self.audit_webhook_config_file.as_ref().map(|file| {
            Ok::<_, Fatal>(AuditWebhook {
                config: Kubeconfig::read(file)?,
                initial_backoff: self.audit_webhook_initial_backoff,
                batch_max_wait: self.audit_webhook_batch_max_wait,
            })
        });
        Ok(Some(AuditConfig { policy, log, webhook: webhook.transpose()? }))
    }
}
