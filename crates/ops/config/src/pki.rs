//! The API server's certificates and keys that come from files instead of the cluster's own CA.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use knarr_apiserver::{Credentials, TokenKeys};
use knarr_apiserver_core::TokenPolicy;
use knarr_pki::{Clients, NamedCertificate, Roots, Signed};
use knarr_process::fatal::Fatal;
use knarr_process::parse::{parse_bool, read_file};
use rustls::ServerConfig;

/// Serving certificates and ServiceAccount keys.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Certificates and keys")]
pub struct PkiFlags {
    /// Path to a serving certificate of the API server, with its intermediate CAs.
    ///
    /// It is served to clients that ask for one of its DNS names; nodes and Pods keep getting the
    /// cluster's own. With --client-ca-file it is served to all. Changes apply without a restart.
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Path to the key of --tls-cert-file.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// A further serving certificate, for its DNS names or the listed ones. Can be repeated.
    #[arg(long, value_name = "CERT,KEY[:NAME,…]", value_parser = sni_entry)]
    tls_sni_cert_key: Vec<SniEntry>,
    /// Issuer of ServiceAccount tokens. If repeated, the first signs and all are accepted.
    #[arg(long, value_name = "URL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(default_value = "https://kubernetes.default.svc.cluster.local")]
    service_account_issuer: Vec<String>,
    /// Audiences of tokens for the API server [default: the issuers].
    #[arg(long, value_name = "AUDIENCE,…", value_delimiter = ',')]
    api_audiences: Vec<String>,
    /// URL of the public keys in the discovery document [default: ISSUER/openid/v1/jwks].
    #[arg(long, value_name = "URL")]
    service_account_jwks_uri: Option<String>,
    /// Path to the RSA or ECDSA key that signs tokens [default: DATA_DIR/pki/sa.key].
    #[arg(long, value_name = "FILE")]
    service_account_signing_key_file: Option<PathBuf>,
    /// Path to further keys that verify ServiceAccount tokens [default: DATA_DIR/pki/sa.key].
    #[arg(long, value_name = "FILE")]
    service_account_key_file: Vec<PathBuf>,
    /// Let the token that is mounted in Pods work for a year, for clients that do not reload it.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool, default_value = "true")]
    #[arg(action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    service_account_extend_token_expiration: bool,
}

#[derive(Clone, Debug)]
struct SniEntry {
    certificate: PathBuf,
    key: PathBuf,
    names: Vec<String>,
}

fn sni_entry(text: &str) -> Result<SniEntry, &'static str> {
    let (files, names) = text.split_once(':').unwrap_or((text, ""));
    let (certificate, key) = files.split_once(',').ok_or("expected CERT,KEY or CERT,KEY:NAME,…")?;
    let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
    let names: Vec<String> = names.map(str::to_owned).collect();
    if names.iter().any(|name| name.parse::<std::net::IpAddr>().is_ok()) {
        return Err("clients select a certificate by DNS name, not by IP address");
    }
    Ok(SniEntry { certificate: certificate.trim().into(), key: key.trim().into(), names })
}

/// The PKI of a cluster that knarr did not create.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Existing cluster")]
pub struct ExistingPkiFlags {
    /// Path to the CA of client certificates.
    ///
    /// With it, the server creates no CA, kubeconfig, join token or add-on, and the flags of this
    /// section have upstream's defaults.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["kubeconfig", "tls_san"])]
    #[arg(requires_all = ["etcd_servers", "tls_cert_file", "service_account_signing_key_file"])]
    #[arg(requires = "allow_privileged")]
    client_ca_file: Option<PathBuf>,
    /// Must be true; restrict privileged containers with Pod Security admission.
    #[arg(long, value_name = "BOOL", value_parser = ["true"])]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    allow_privileged: Option<String>,
    /// Accept bootstrap tokens.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool, requires = "client_ca_file")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    pub(super) enable_bootstrap_token_auth: Option<bool>,
    /// Path to the CA of kubelets' serving certificates. Without it they are not verified.
    #[arg(long, value_name = "FILE", requires = "client_ca_file")]
    kubelet_certificate_authority: Option<PathBuf>,
    /// Path to the client certificate for kubelets.
    #[arg(long, value_name = "FILE", requires_all = ["client_ca_file", "kubelet_client_key"])]
    kubelet_client_certificate: Option<PathBuf>,
    /// Path to the key of --kubelet-client-certificate.
    #[arg(long, value_name = "FILE", requires = "kubelet_client_certificate")]
    kubelet_client_key: Option<PathBuf>,
    /// Types of node addresses at which to reach kubelets, the preferred one first.
    #[arg(long, value_name = "TYPE,…", value_delimiter = ',', requires = "client_ca_file")]
    #[arg(default_value = "Hostname,InternalDNS,InternalIP,ExternalDNS,ExternalIP")]
    #[arg(value_parser = ["Hostname", "InternalDNS", "InternalIP", "ExternalDNS", "ExternalIP"])]
    pub(super) kubelet_preferred_address_types: Vec<String>,
    /// Path to the client certificate for aggregated API servers.
    #[arg(long, value_name = "FILE", requires_all = ["client_ca_file", "proxy_client_key_file"])]
    proxy_client_cert_file: Option<PathBuf>,
    /// Path to the key of --proxy-client-cert-file.
    #[arg(long, value_name = "FILE", requires = "proxy_client_cert_file")]
    proxy_client_key_file: Option<PathBuf>,
    /// Path to the CA of front proxies, which name the user in X-Remote-* headers.
    #[arg(long, value_name = "FILE", requires = "client_ca_file")]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Common names of the front proxies [default: any].
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(requires = "requestheader_client_ca_file")]
    requestheader_allowed_names: Vec<String>,
}

/// Reads a PEM file, and names the flag in errors.
pub(crate) fn read_pem<T, E: std::fmt::Display>(
    flag: &str,
    file: &Path,
    parse: impl FnOnce(String) -> Result<T, E>,
) -> Result<T, Fatal> {
    let failed = |why: String| Fatal(format!("--{flag} {}: {why}", file.display()));
    let bytes = read_file(file).map_err(|error| failed(error.to_string()))?;
    parse(String::from_utf8_lossy(&bytes).into_owned()).map_err(|why| failed(why.to_string()))
}

/// Reads a CA bundle.
pub(crate) fn read_ca(flag: &str, file: Option<&Path>) -> Result<Option<String>, Fatal> {
    let check = |pem: String| match Roots::from_readable(&pem).is_empty() {
        true => Err("expected a PEM certificate"),
        // Keep only certificates: the bundle is published, and the file may also hold a key.
        false => Ok(knarr_pki::only_certificates(&pem)),
    };
    file.map(|file| read_pem(flag, file, check)).transpose()
}

/// Reads a certificate and its key, which must match.
pub(crate) fn read_pair(
    flag: &str,
    certificate: Option<&Path>,
    key: Option<&Path>,
) -> Result<Option<Signed>, Fatal> {
    let Some((certificate, key)) = certificate.zip(key) else { return Ok(None) };
    let key = read_pem(flag, key, Ok::<_, String>)?;
    read_pem(flag, certificate, |certificate| {
        let signed = Signed { certificate, key };
        knarr_pki::key_of(&signed).map(|_| Some(signed))
    })
}

impl ExistingPkiFlags {
    /// Whether the server is part of a cluster that knarr did not create.
    pub fn is_set(&self) -> bool {
        self.client_ca_file.is_some()
    }

    fn read(&self, token_keys: TokenKeys) -> Result<Credentials, Fatal> {
        let ca = |flag, file: &Option<PathBuf>| read_ca(flag, file.as_deref());
        let pair = |flag, certificate: &Option<PathBuf>, key: &Option<PathBuf>| {
            read_pair(flag, certificate.as_deref(), key.as_deref())
        };

        let kubelet = &self.kubelet_client_certificate;
        let proxy = &self.proxy_client_cert_file;
        let front_proxies = &self.requestheader_client_ca_file;
        let names = self.requestheader_allowed_names.iter().filter(|name| !name.is_empty());

        Ok(Credentials {
            client_ca: ca("client-ca-file", &self.client_ca_file)?.unwrap_or_default(),
            kubelet_ca: ca("kubelet-certificate-authority", &self.kubelet_certificate_authority)?,
            kubelet_client: pair("kubelet-client-certificate", kubelet, &self.kubelet_client_key)?,
            front_proxy_client: pair("proxy-client-cert-file", proxy, &self.proxy_client_key_file)?,
            front_proxy_ca: ca("requestheader-client-ca-file", front_proxies)?.unwrap_or_default(),
            front_proxy_names: names.cloned().collect(),
            token_keys,
        })
    }
}

/// The API server's certificates from the cluster's own CA.
pub struct Issued {
    pub credentials: Credentials,
    pub serving: Signed,
    /// The names under which nodes and Pods reach the server.
    pub internal_names: Vec<String>,
}

/// The files of the API server's certificates and keys.
#[derive(Clone)]
pub struct PkiFiles {
    pub(super) flags: PkiFlags,
    pub existing: ExistingPkiFlags,
}

impl PkiFiles {
    pub(crate) fn token_policy(&self) -> TokenPolicy {
        let flags = &self.flags;
        let mut policy = TokenPolicy::new(flags.service_account_issuer.clone());
        if !flags.api_audiences.is_empty() {
            policy.audiences.clone_from(&flags.api_audiences);
        }
        policy.jwks_uri.clone_from(&flags.service_account_jwks_uri);
        policy.extends_expiration = flags.service_account_extend_token_expiration;
        policy
    }

    /// The files that are read again when they change.
    pub fn certificates(&self) -> Vec<PathBuf> {
        let Self { flags, existing } = self;
        let single = [
            &flags.tls_cert_file,
            &flags.tls_private_key_file,
            &existing.client_ca_file,
            &existing.kubelet_certificate_authority,
            &existing.kubelet_client_certificate,
            &existing.kubelet_client_key,
            &existing.proxy_client_cert_file,
            &existing.proxy_client_key_file,
            &existing.requestheader_client_ca_file,
        ];

        let named = flags.tls_sni_cert_key.iter().flat_map(|sni| [&sni.certificate, &sni.key]);
        single.into_iter().flatten().chain(named).cloned().collect()
    }

    /// The files of ServiceAccount keys.
    pub(super) fn token_keys(&self) -> impl Iterator<Item = &PathBuf> {
        self.flags
            .service_account_signing_key_file
            .iter()
            .chain(&self.flags.service_account_key_file)
    }

    /// Reads the files. `issued` is `None` in an existing cluster.
    pub fn load(&self, issued: Option<Issued>) -> Result<(Credentials, Arc<ServerConfig>), Fatal> {
        let PkiFlags { tls_cert_file: file, tls_private_key_file: key, .. } = &self.flags;
        let given = read_pair("tls-cert-file", file.as_deref(), key.as_deref())?;
        let mut named = self.named_certificates()?;

        let Some(Issued { mut credentials, serving, internal_names }) = issued else {
            let credentials = self.existing.read(self.read_token_keys(None)?)?;
            let clients = format!("{}{}", credentials.client_ca, credentials.front_proxy_ca);
            let serving = given.expect("--client-ca-file requires --tls-cert-file");
            let tls =
                knarr_pki::server_config_with_sni(&serving, named, Clients::MayShow(&clients));
            return Ok((credentials, tls?));
        };

        credentials.token_keys = self.read_token_keys(Some(credentials.token_keys))?;
        if let Some(given) = given {
            let given = NamedCertificate::new(&given, &[]);
            named.push(given.map_err(|error| Fatal(format!("--tls-cert-file: {error}")))?);
        }
        named.insert(0, NamedCertificate::new(&serving, &internal_names)?);

        let clients = Clients::MayShow(&credentials.client_ca);
        let tls = knarr_pki::server_config_with_sni(&serving, named, clients)?;
        Ok((credentials, tls))
    }

    fn named_certificates(&self) -> Result<Vec<NamedCertificate>, Fatal> {
        let read = |SniEntry { certificate, key, names }: &SniEntry| {
            let key = read_pem("tls-sni-cert-key", key, Ok::<_, String>)?;
            read_pem("tls-sni-cert-key", certificate, |certificate| {
                NamedCertificate::new(&Signed { certificate, key }, names)
            })
        };
        self.flags.tls_sni_cert_key.iter().map(read).collect()
    }

    /// Reads the ServiceAccount token keys. The `cluster_keys` still verify tokens unless
    /// other keys are listed, so that a new signing key leaves the tokens of running Pods valid.
    fn read_token_keys(&self, cluster_keys: Option<TokenKeys>) -> Result<TokenKeys, Fatal> {
        let verifying = &self.flags.service_account_key_file;
        let mut keys = match &self.flags.service_account_signing_key_file {
            Some(file) => {
                read_pem("service-account-signing-key-file", file, |it| TokenKeys::new(&it))?
            }
            None => cluster_keys.clone().expect("--client-ca-file requires a signing key"),
        };

        if verifying.is_empty()
            && let Some(cluster_keys) = cluster_keys
        {
            keys.trust_keys(cluster_keys);
        }
        for file in verifying {
            read_pem("service-account-key-file", file, |pem| keys.trust(&pem))?;
        }
        Ok(keys)
    }
}
