//! Audit logging flags, with upstream's names.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use knarr_apiserver::{AuditConfig, AuditFormat, AuditLog, AuditWebhook};
use knarr_audit_core::Policy;
use knarr_kubeconfig::Kubeconfig;
use knarr_process::fatal::Fatal;
use knarr_process::parse::{duration, yaml_file};

/// Audit logging flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Audit")]
pub struct AuditFlags {
    /// Path to the audit policy (`Policy` in audit.k8s.io/v1).
    ///
    /// Without it, nothing is audited.
    #[arg(long, value_name = "FILE")]
    pub(super) audit_policy_file: Option<PathBuf>,
    /// Path of the audit log; `-` for standard output.
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    pub(super) audit_log_path: Option<PathBuf>,
    /// Format of the audit log.
    #[arg(long, value_enum, default_value_t = Format::Json, value_name = "FORMAT")]
    audit_log_format: Format,
    /// Days to keep rotated audit logs; 0 keeps them forever.
    #[arg(long, value_name = "DAYS", default_value_t = 366)]
    pub(super) audit_log_maxage: u64,
    /// Number of rotated audit logs to keep; 0 keeps all.
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    pub(super) audit_log_maxbackup: usize,
    /// Size at which the audit log is rotated.
    #[arg(long, value_name = "MEGABYTES", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) audit_log_maxsize: u64,
    /// Path to the kubeconfig of the audit webhook.
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    pub(super) audit_webhook_config_file: Option<PathBuf>,
    /// Delay before the first retry of a failed webhook request.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    audit_webhook_initial_backoff: Duration,
    /// Maximum time that events are batched before they are sent.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "30s")]
    audit_webhook_batch_max_wait: Duration,
}

/// The value of `--audit-log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One JSON object per line.
    Json,
    /// One line of text per event.
    Legacy,
}

impl AuditFlags {
    /// The configuration files that the flags name.
    pub fn files(&self) -> [&Option<PathBuf>; 2] {
        [&self.audit_policy_file, &self.audit_webhook_config_file]
    }

    /// Reads the policy, if there is one.
    pub(super) fn policy(&self) -> Result<Option<Policy>, Fatal> {
        let Some(file) = &self.audit_policy_file else { return Ok(None) };
        let bad = |why: String| Fatal(format!("--audit-policy-file {}: {why}", file.display()));
        let document = yaml_file(file).map_err(bad)?;
        document.decode_with(|tree| Policy::read(tree)).map(Some).map_err(bad)
    }

    /// Reads the files. Returns `None` without a policy.
    pub fn read(&self) -> Result<Option<AuditConfig>, Fatal> {
        let Some(policy) = self.policy()? else { return Ok(None) };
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
