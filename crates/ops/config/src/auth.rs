//! Authentication and authorization flags, with upstream's names, and the reloadable configuration
//! files that replace them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use clap::{Args, ValueEnum};
use jsonwebtoken::Algorithm;
use knarr_apiserver::{AuthenticationConfig, ConfigHashes, Server, config_hash};
use knarr_apiserver_core::Access;
use knarr_auth_core::{Anonymous, Authorizer, Configuration};
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_process::fatal::Fatal;
use knarr_process::parse::{duration, parse_bool, read_file};
use knarr_yaml_core::{Decoder, Document};
use tracing::{info, warn};

/// The accepted JWT algorithms. All are asymmetric.
const ALGORITHMS: [Algorithm; 8] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];
/// How often the configuration files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Authentication and authorization.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Authentication")]
pub struct AuthFlags {
    /// Accept requests without credentials as system:anonymous.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool, default_value = "true")]
    #[arg(action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    anonymous_auth: bool,
    /// Path to an `AuthenticationConfiguration`.
    ///
    /// It lists JWT issuers and maps their claims to users. Changes apply without a restart.
    #[arg(long, value_name = "FILE", conflicts_with = "oidc_issuer_url")]
    pub(super) authentication_config: Option<PathBuf>,
    /// URL of an OpenID Connect issuer, https://HOST.
    #[arg(long, value_name = "URL", requires = "oidc_client_id")]
    oidc_issuer_url: Option<String>,
    /// Client ID that OIDC tokens must have as their audience.
    #[arg(long, value_name = "ID", requires = "oidc_issuer_url")]
    oidc_client_id: Option<String>,
    /// OIDC claim to use as the user name.
    #[arg(long, value_name = "CLAIM", default_value = "sub")]
    oidc_username_claim: String,
    /// Prefix for OIDC user names; `-` for none.
    ///
    /// By default the issuer's URL followed by #, unless the claim is email.
    #[arg(long, value_name = "PREFIX", default_value = "", allow_hyphen_values = true)]
    oidc_username_prefix: String,
    /// OIDC claim that lists the user's groups.
    #[arg(long, value_name = "CLAIM", default_value = "")]
    oidc_groups_claim: String,
    /// Prefix for OIDC group names.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    oidc_groups_prefix: String,
    /// Claim that OIDC tokens must have, as KEY=VALUE.
    #[arg(long, value_name = "CLAIM", value_delimiter = ',')]
    oidc_required_claim: Vec<String>,
    /// Accepted signing algorithms of OIDC tokens.
    #[arg(long, value_name = "ALGORITHM", value_delimiter = ',', default_value = "RS256")]
    oidc_signing_algs: Vec<Algorithm>,
    /// CA certificate to verify the OIDC issuer with [default: the system's CAs].
    #[arg(long, value_name = "FILE", requires = "oidc_issuer_url")]
    pub(super) oidc_ca_file: Option<PathBuf>,
    /// Path to the kubeconfig of a token authentication webhook.
    #[arg(long, value_name = "FILE")]
    pub(super) authentication_token_webhook_config_file: Option<PathBuf>,
    /// Time to cache responses of the token webhook.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2m")]
    authentication_token_webhook_cache_ttl: Duration,
    /// Authorizers, in the order in which they are consulted.
    #[arg(long, value_name = "MODE", value_enum, value_delimiter = ',')]
    #[arg(default_value = "Node,RBAC")]
    #[arg(help_heading = "Authorization")]
    authorization_mode: Vec<Mode>,
    /// Path to an `AuthorizationConfiguration`, instead of --authorization-mode.
    ///
    /// Changes apply without a restart.
    #[arg(long, value_name = "FILE", conflicts_with = "authorization_mode")]
    #[arg(help_heading = "Authorization")]
    pub(super) authorization_config: Option<PathBuf>,
    /// Path to the kubeconfig of the authorization webhook, for the mode Webhook.
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Authorization")]
    authorization_webhook_config_file: Option<PathBuf>,
    /// Time to cache "authorized" responses of the authorization webhook.
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    #[arg(help_heading = "Authorization")]
    authorization_webhook_cache_authorized_ttl: String,
    /// Time to cache "unauthorized" responses of the authorization webhook.
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    #[arg(help_heading = "Authorization")]
    authorization_webhook_cache_unauthorized_ttl: String,
    #[arg(skip = true)]
    pub(super) has_bootstrap_tokens: bool,
}

/// An entry of `--authorization-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Authorize kubelets by the Pods on their node.
    #[value(name = "Node")]
    Node,
    /// Role-based access control.
    #[value(name = "RBAC")]
    Rbac,
    /// Ask an external webhook.
    #[value(name = "Webhook")]
    Webhook,
    /// Allow all requests.
    #[value(name = "AlwaysAllow")]
    AlwaysAllow,
    /// Deny all requests that no earlier authorizer allowed.
    #[value(name = "AlwaysDeny")]
    AlwaysDeny,
}

/// Decodes a file, and sets `hash` to that of the same bytes.
fn read<T>(
    flag: &str,
    file: &Path,
    hash: &mut Option<String>,
    decode: impl Fn(Decoder<'_>) -> Result<T, String>,
) -> Result<T, Fatal> {
    let decoded = read_file(file).map_err(|error| error.to_string()).and_then(|text| {
        *hash = Some(config_hash(&text));
        Document::strict(&text)?.decode_with(decode)
    });
    decoded.map_err(|why| Fatal(format!("{flag} {}: {why}", file.display())))
}

impl AuthFlags {
    /// The configuration files that the flags name.
    pub fn files(&self) -> [&Option<PathBuf>; 5] {
        [
            &self.authentication_config,
            &self.oidc_ca_file,
            &self.authentication_token_webhook_config_file,
            &self.authorization_config,
            &self.authorization_webhook_config_file,
        ]
    }

    /// Reads the files and builds the configuration. `issuers` are those of ServiceAccount tokens.
    pub fn read(&self, issuers: &[String]) -> Result<(Access, AuthenticationConfig), Fatal> {
        let primary_issuer = &issuers[0];
        let mut hashes = ConfigHashes::default();
        let (parsed, algorithms) = match (&self.authentication_config, &self.oidc_issuer_url) {
            (Some(file), _) => {
                let flag = "--authentication-config";
                let hash = &mut hashes.authentication;
                let parsed =
                    read(flag, file, hash, |tree| Configuration::read(tree, primary_issuer))?;
                (parsed, ALGORITHMS.to_vec())
            }
            (None, Some(issuer)) => {
                let parsed = Configuration::read(&self.openid_connect(issuer)?, primary_issuer);
                let parsed = parsed.map_err(|error| Fatal(format!("--oidc-*: {error}")))?;
                (parsed, self.oidc_signing_algs.clone())
            }
            (None, None) => (Configuration::default(), Vec::new()),
        };

        if let Some(jwt) = parsed.jwt.iter().find(|jwt| issuers.contains(&jwt.issuer.url)) {
            let url = &jwt.issuer.url;
            return Err(Fatal(format!("{url} cannot be both a JWT and a ServiceAccount issuer")));
        }
        if algorithms.iter().any(|algorithm| !ALGORITHMS.contains(algorithm)) {
            return Err(Fatal(format!("--oidc-signing-algs must be among {ALGORITHMS:?}")));
        }

        let webhook = match &self.authentication_token_webhook_config_file {
            Some(file) => {
                Some((Kubeconfig::read(file)?, self.authentication_token_webhook_cache_ttl))
            }
            None => None,
        };

        let authorizers = self.authorizers(&mut hashes.authorization)?;
        // With AlwaysAllow, anonymous requests would be allowed everything.
        let allows_all = authorizers.iter().any(|it| matches!(it, Authorizer::AlwaysAllow));
        let anonymous_from_file = if allows_all { None } else { parsed.anonymous };
        let flag_allows_anonymous = self.anonymous_auth && !allows_all;

        let access = Access {
            anonymous: anonymous_from_file.unwrap_or(Anonymous::everywhere(flag_allows_anonymous)),
            has_bootstrap_tokens: self.has_bootstrap_tokens,
            has_other_tokens: webhook.is_some() || !parsed.jwt.is_empty(),
            authorizers,
        };
        Ok((access, AuthenticationConfig { issuers: parsed.jwt, algorithms, webhook, hashes }))
    }

    /// Reloads the two configuration files when they change. An invalid file changes nothing.
    pub async fn reload_on_change(self, issuers: Vec<String>, server: Weak<Server>) {
        let hash = |file: &Option<PathBuf>| Some(config_hash(&read_file(file.as_ref()?).ok()?));
        let mut last_error = String::new();

        while self.authentication_config.is_some() || self.authorization_config.is_some() {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let Some(server) = server.upgrade() else { return };

            let hashes = ConfigHashes {
                authentication: hash(&self.authentication_config),
                authorization: hash(&self.authorization_config),
            };
            if hashes == server.config_hashes() {
                last_error.clear();
                continue;
            }

            let replaced = match self.read(&issuers) {
                Ok((access, authentication)) => {
                    let replaced = server.replace_access(access, authentication).await;
                    replaced.map_err(|error| error.to_string())
                }
                Err(Fatal(error)) => Err(error),
            };
            match replaced {
                Ok(()) => {
                    info!("reloaded authentication and authorization configuration");
                    last_error.clear();
                }
                // Retried at the next poll: the issuer may be temporarily unreachable.
                Err(why) if why != last_error => {
                    warn!(%why, "failed to reload authentication and authorization configuration; \
                                 keeping the old one");
                    last_error = why;
                }
                Err(_) => {}
            }
        }
    }

    /// Converts the `--oidc-*` flags to an `AuthenticationConfiguration`.
    fn openid_connect(&self, issuer: &str) -> Result<Value, Fatal> {
        // `-` turns the prefix off. By default, all names but email addresses get the issuer.
        let prefix = match (&*self.oidc_username_prefix, &*self.oidc_username_claim) {
            ("-", _) | ("", "email") => String::new(),
            ("", _) => format!("{issuer}#"),
            (prefix, _) => prefix.to_owned(),
        };
        let ca = self.oidc_ca_file.as_ref().map(fs::read_to_string).transpose();
        let ca = ca.map_err(|error| Fatal(format!("--oidc-ca-file: {error}")))?;

        let rules = self.oidc_required_claim.iter().map(|claim| {
            let (claim, value) = claim.split_once('=').unwrap_or((claim, ""));
            json!({"claim": claim, "requiredValue": value})
        });

        let mut mappings =
            json!({"username": {"claim": self.oidc_username_claim, "prefix": prefix}});
        if !self.oidc_groups_claim.is_empty() {
            mappings["groups"] =
                json!({"claim": self.oidc_groups_claim, "prefix": self.oidc_groups_prefix});
        }

        Ok(json!({"apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthenticationConfiguration", "jwt": [{
            "issuer": {"url": issuer, "audiences": [self.oidc_client_id],
                "certificateAuthority": ca.unwrap_or_default()},
            "claimMappings": mappings,
            "claimValidationRules": rules.collect::<Vec<_>>(),
        }]}))
    }

    fn authorizers(&self, hash: &mut Option<String>) -> Result<Vec<Authorizer>, Fatal> {
        match &self.authorization_config {
            Some(file) => read("--authorization-config", file, hash, |tree| Authorizer::read(tree)),
            None => Authorizer::read(&self.modes()?)
                .map_err(|why| Fatal(format!("--authorization-mode: {why}"))),
        }
    }

    /// Converts `--authorization-mode` to an `AuthorizationConfiguration`.
    fn modes(&self) -> Result<Value, Fatal> {
        let authorizers = self.authorization_mode.iter().map(|mode| self.authorizer_entry(mode));
        let authorizers = authorizers.collect::<Result<Vec<_>, Fatal>>()?;
        Ok(json!({"apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthorizationConfiguration", "authorizers": authorizers}))
    }

    fn authorizer_entry(&self, mode: &Mode) -> Result<Value, Fatal> {
        let kind = mode.to_possible_value().expect("no mode is hidden");
        let kind = kind.get_name();
        let mut authorizer = json!({"type": kind, "name": kind.to_lowercase()});
        if *mode != Mode::Webhook {
            return Ok(authorizer);
        }

        let Some(file) = &self.authorization_webhook_config_file else {
            let message = "--authorization-mode=Webhook needs --authorization-webhook-config-file";
            return Err(Fatal(message.to_owned()));
        };
        authorizer["webhook"] = json!({
            "timeout": "30s",
            "failurePolicy": "NoOpinion",
            "subjectAccessReviewVersion": "v1",
            "authorizedTTL": self.authorization_webhook_cache_authorized_ttl,
            "unauthorizedTTL": self.authorization_webhook_cache_unauthorized_ttl,
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": file},
        });
        Ok(authorizer)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        access: AuthFlags,
    }

    #[test]
    fn anonymous_auth_is_disabled_by_its_flag_or_by_always_allow() {
        let takes_anybody = |flags: &[&str]| {
            let line = Line::parse_from([&["knarr"], flags].concat());
            let (access, _) = line.access.read(&["https://own".into()]).expect("flags that fit");
            access.anonymous.takes("/api")
        };
        assert!(takes_anybody(&[]));
        assert!(!takes_anybody(&["--anonymous-auth=false"]));
        assert!(!takes_anybody(&["--authorization-mode=RBAC,AlwaysAllow"]));
    }
}
