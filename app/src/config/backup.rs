//! Encryption and S3 flags of `knarr backup` and `knarr restore`.

use std::path::{Path, PathBuf};

use age::Encryptor;
use clap::Args;
use knarr_backup::encryption::{Keys, encryptor, read_keys};
use knarr_backup::s3::Object;

use crate::base::fatal::Fatal;

/// Backup encryption flags.
#[derive(Clone, Debug, Args)]
pub(crate) struct EncryptFlags {
    /// Encrypt to this age public key (age1…, from `age-keygen`). May be repeated.
    #[arg(long, value_name = "KEY", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,
    /// Encrypt with the passphrase in this file.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

/// Backup decryption flags.
#[derive(Clone, Debug, Args)]
pub(crate) struct DecryptFlags {
    /// Decrypt with the age private keys in this file.
    #[arg(long, value_name = "FILE")]
    identity_file: Option<PathBuf>,
    /// Decrypt with the passphrase in this file.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl EncryptFlags {
    /// Returns `None` if the backup is not to be encrypted.
    pub(crate) fn encryptor(&self) -> Result<Option<Encryptor>, Fatal> {
        Ok(encryptor(&self.recipient, self.passphrase_file.as_deref())?)
    }
}

impl DecryptFlags {
    pub(crate) fn keys(&self) -> Result<Keys, Fatal> {
        Ok(read_keys(self.identity_file.as_deref(), self.passphrase_file.as_deref())?)
    }
}

/// S3 flags.
#[derive(Clone, Debug, Args)]
pub(crate) struct S3Flags {
    /// URL of an S3-compatible server [default: AWS].
    ///
    /// Credentials and region come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN
    /// and AWS_REGION.
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    endpoint_url: Option<String>,
}

impl S3Flags {
    /// Returns `None` unless `file` is an `s3://` URL.
    pub(crate) fn object(&self, file: &Path) -> Result<Option<Object>, Fatal> {
        Ok(Object::named(&file.to_string_lossy(), self.endpoint_url.as_deref())?)
    }
}
