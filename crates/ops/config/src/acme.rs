//! Flags of automatic certificates.

use std::path::PathBuf;

use clap::Args;
use knarr_acme::Config;
use knarr_api_core::names;
use knarr_process::fatal::Fatal;

use crate::pki::read_ca;

/// Flags of automatic certificates.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Ingress and Gateway API")]
pub struct AcmeFlags {
    /// Order certificates by ACME with this contact address; accepts the CA's terms of service.
    ///
    /// Those of Let's Encrypt, the default CA, are at <https://letsencrypt.org/repository/>. Give
    /// all servers the same ACME flags.
    #[arg(long, value_name = "ADDRESS", requires = "acme_domains", value_parser = email)]
    acme_email: Option<String>,
    /// Domains for which certificates may be ordered, with all their subdomains.
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',', requires = "acme_email")]
    #[arg(value_parser = domain)]
    acme_domains: Vec<String>,
    /// URL of the ACME directory [default: that of Let's Encrypt].
    #[arg(long, value_name = "URL", requires = "acme_email", value_parser = directory)]
    acme_directory: Option<String>,
    /// Path to a CA certificate to trust for the ACME directory, besides the system's.
    #[arg(long, value_name = "FILE", requires = "acme_email")]
    acme_ca_file: Option<PathBuf>,
}

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

fn email(text: &str) -> Result<String, &'static str> {
    let parts = text.split_once('@').filter(|(user, _)| !user.is_empty());
    let is_valid = parts.is_some_and(|(_, host)| domain(host).is_ok());
    is_valid.then(|| text.to_owned()).ok_or("must be an e-mail address")
}

fn domain(text: &str) -> Result<String, &'static str> {
    let domain = text.trim_end_matches('.').to_ascii_lowercase();
    let is_valid = names::dns1123_subdomain(&domain).is_ok();
    is_valid.then_some(domain).ok_or("must be a domain without a wildcard, such as example.com")
}

fn directory(text: &str) -> Result<String, &'static str> {
    text.starts_with("https://").then(|| text.to_owned()).ok_or("must be an https:// URL")
}

impl AcmeFlags {
    /// `None` if automatic certificates are off.
    pub fn config(&self) -> Result<Option<Config>, Fatal> {
        let Some(email) = self.acme_email.clone() else { return Ok(None) };
        let directory = self.acme_directory.as_deref().unwrap_or(LETS_ENCRYPT).to_owned();
        let authorities = read_ca("acme-ca-file", self.acme_ca_file.as_deref())?;
        Ok(Some(Config { email, domains: self.acme_domains.clone(), directory, authorities }))
    }
}
