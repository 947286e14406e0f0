//! Provides the current credentials: fixed ones, a token file's, or a credential plugin's.

use std::io::IsTerminal;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use jiff::{SignedDuration, Timestamp};
use knarr_kubeconfig_core::{CredentialError, EXEC_INFO, Plugin, Stdin};
use knarr_os::clock::now;
use knarr_pki::Signed;
use tokio::sync::Mutex;

use crate::system::file_error;
use crate::{Kubeconfig, System};

/// The reload period of a token file; upstream's period.
const TOKEN_FILE_PERIOD: SignedDuration = SignedDuration::from_secs(50);

/// The credentials of a request.
#[derive(Debug, Default)]
pub struct Credentials {
    /// The `Authorization` header.
    pub authorization: Option<String>,
    /// A client certificate from a plugin. The kubeconfig's own is not repeated here.
    pub client: Option<Signed>,
    expires: Option<Timestamp>,
    is_rejected: AtomicBool,
}

impl Credentials {
    /// Records a 401 response, so that the next request gets new credentials.
    pub fn reject(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

    fn is_valid(&self) -> bool {
        !self.is_rejected.load(Ordering::Relaxed) && self.expires.is_none_or(|end| now() < end)
    }
}

/// Caches credentials, and renews them when they expire or are rejected.
#[derive(Debug, Default)]
pub struct Authenticator {
    fixed: Arc<Credentials>,
    source: Option<Arc<Source>>,
    cached: Arc<Mutex<Option<Arc<Credentials>>>>,
}

#[derive(Debug)]
enum Source {
    TokenFile(String),
    Plugin(Plugin),
}

impl Authenticator {
    /// An authenticator that has run no plugin yet. A server without TLS gets no credentials.
    pub fn new(config: &Kubeconfig) -> Self {
        if config.transport.plaintext {
            return Self::default();
        }
        let authorization = config.token.as_deref().map(bearer).or(config.auth.basic.clone());
        let token_file = config.auth.token_file.clone().map(Source::TokenFile);
        Self {
            fixed: Arc::new(Credentials { authorization, ..Credentials::default() }),
            source: token_file.or(config.auth.plugin.clone().map(Source::Plugin)).map(Arc::new),
            cached: Arc::default(),
        }
    }

    /// The credentials for the next request. Concurrent callers share one run of a plugin, which
    /// has no time limit because it may wait for a login.
    ///
    /// # Errors
    /// The plugin is not allowed, is missing, fails or prints something invalid.
    pub async fn current(&self) -> Result<Arc<Credentials>, CredentialError> {
        let Some(source) = self.source.clone() else { return Ok(self.fixed.clone()) };
        let mut cached = self.cached.clone().lock_owned().await;
        if let Some(valid) = cached.as_ref().filter(|it| it.is_valid()) {
            return Ok(valid.clone());
        }

        let previous = cached.as_ref().unwrap_or(&self.fixed).clone();
        // The task owns the lock, so a cancelled request does not start a second plugin.
        let renew = move || -> Result<Arc<Credentials>, CredentialError> {
            let renewed = Arc::new(match &*source {
                Source::TokenFile(file) => read_token(file, &previous),
                Source::Plugin(plugin) => run(plugin)?,
            });
            *cached = Some(renewed.clone());
            Ok(renewed)
        };

        let renewed = tokio::task::spawn_blocking(renew)
            .await
            .map_err(|error| CredentialError::Failed(error.to_string()))?;
        renewed.map_err(|error| error.context("getting credentials"))
    }
}

fn bearer(token: &str) -> String {
    format!("Bearer {}", token.trim())
}

/// Reads the token file. Keeps the previous token if the file is empty or unreadable.
fn read_token(file: &str, previous: &Credentials) -> Credentials {
    let authorization = match std::fs::read_to_string(file) {
        Ok(token) if !token.trim().is_empty() => Some(bearer(&token)),
        failed => {
            let why = failed.map_or_else(|error| error.to_string(), |_| "it is empty".to_owned());
            tracing::warn!(file, "failed to read the token file; keeping the old token: {why}");
            previous.authorization.clone()
        }
    };
    Credentials { authorization, expires: Some(now() + TOKEN_FILE_PERIOD), ..Default::default() }
}

fn run(plugin: &Plugin) -> Result<Credentials, CredentialError> {
    let stdin = if std::io::stdin().is_terminal() { Stdin::Terminal } else { Stdin::Other };
    let request = plugin.request(stdin)?;
    let program = plugin.program(&System)?;

    let output = Command::new(&program)
        .args(plugin.exec.args.iter().flatten())
        .envs(plugin.exec.env.iter().flatten().cloned())
        .env(EXEC_INFO, request)
        .stdin(if plugin.is_interactive(stdin)? { Stdio::inherit() } else { Stdio::null() })
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| {
            CredentialError::Config(format!("exec: fork/exec {program}: {}", file_error(error)))
        })?;
    if !output.status.success() {
        return Err(plugin.failure(output.status.code()));
    }

    let credential = plugin.response(&output.stdout)?;
    Ok(Credentials {
        authorization: credential.token.as_deref().map(bearer),
        client: credential.certificate.map(|(certificate, key)| Signed { certificate, key }),
        expires: credential.expires,
        is_rejected: AtomicBool::new(false),
    })
}
