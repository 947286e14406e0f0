//! TLS bootstrap and certificate rotation of `knarr kubelet`, in upstream's files: either kubelet
//! continues with what the other has stored.

use std::fs;
use std::future::ready;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_api_core::{Feature, Features};
use knarr_client::Client;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_os::clock::now;
use knarr_pki::{Clients, Identity, Signed, Validity};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::rotation::{RETRY, repeat};
use crate::{Certificates, Error, request};

/// The interval of expiry checks and reloads.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CLIENT: &str = "kubelet-client";
const SERVER: &str = "kubelet-server";

/// Where the kubelet's credentials come from.
pub struct CredentialSettings {
    /// `--kubeconfig`; TLS bootstrap writes it.
    pub kubeconfig: PathBuf,
    /// `--bootstrap-kubeconfig`.
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// `--cert-dir`.
    pub cert_dir: PathBuf,
    /// `--rotate-certificates`.
    pub rotates_client: bool,
    /// `--rotate-server-certificates`.
    pub rotates_serving: bool,
    /// A given serving certificate and its key.
    pub serving_files: Option<(PathBuf, PathBuf)>,
    /// `--client-ca-file`.
    pub client_ca_file: Option<PathBuf>,
    /// Decide whether those files are reloaded.
    pub features: Features,
}

/// A kubelet's client and certificates.
pub struct Credentials {
    settings: CredentialSettings,
    name: String,
    config: Kubeconfig,
    client: Client,
    current: watch::Sender<Certificates>,
    client_ca: watch::Sender<String>,
}

impl Credentials {
    /// Needs an API server only for TLS bootstrap.
    pub async fn load(settings: CredentialSettings, name: &str) -> Result<Self, Error> {
        let config = client_config(&settings, name).await?;
        let client = Client::connect(&config)?.named("kubelet");
        let none = Signed { certificate: String::new(), key: String::new() };
        let current = watch::Sender::new(Certificates {
            client: config.client.clone().unwrap_or(none),
            serving: serving_certificate(&settings, name)?,
        });
        let client_ca = watch::Sender::new(client_ca(&settings, &current.borrow().serving)?);
        Ok(Self { settings, name: name.to_owned(), config, client, current, client_ca })
    }

    /// The API server's URL.
    pub fn server(&self) -> &str {
        &self.config.server
    }

    /// A client that follows the rotation.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The current certificates, and those that replace them.
    pub fn certificates(&self) -> watch::Receiver<Certificates> {
        self.current.subscribe()
    }

    /// Empty without `--client-ca-file`.
    pub fn client_ca(&self) -> watch::Receiver<String> {
        self.client_ca.subscribe()
    }

    /// Renews both certificates independently: a serving certificate may wait long for approval.
    pub async fn rotate(self, addresses: Vec<IpAddr>) {
        let report = |operation: &'static str| {
            move |error: Error| {
                warn!(%error, "failed to {operation}; the previous one stays in use; will retry");
            }
        };

        let renew_client = || self.renew_client();
        let renew_serving = || self.renew_serving(&addresses);
        let reload_serving = || ready(self.reload_serving());

        tokio::join!(
            repeat(CHECK_INTERVAL, renew_client, report("renew the client certificate")),
            repeat(CHECK_INTERVAL, renew_serving, report("renew the serving certificate")),
            repeat(CHECK_INTERVAL, reload_serving, report("reload the serving certificate")),
            repeat(CHECK_INTERVAL, || ready(self.reload_ca()), report("reload the client CA")),
        );
    }

    /// An invalid or half-replaced pair is an error, and the previous one stays in use.
    fn reload_serving(&self) -> Result<(), Error> {
        let CredentialSettings { features, rotates_serving, .. } = self.settings;
        if rotates_serving || !features.has(Feature::ReloadKubeletServerCertificateFile) {
            return Ok(());
        }
        let serving = read_serving(&self.settings)?;
        if serving != self.current.borrow().serving {
            self.current.send_modify(|current| current.serving = serving);
            info!("reloaded the serving certificate");
        }
        Ok(())
    }

    /// An invalid file is an error, and the previous CA stays in use.
    fn reload_ca(&self) -> Result<(), Error> {
        if !self.settings.features.has(Feature::ReloadKubeletClientCaFile) {
            return Ok(());
        }
        let ca = client_ca(&self.settings, &self.current.borrow().serving)?;
        if ca != *self.client_ca.borrow() {
            self.client_ca.send_replace(ca);
            info!("reloaded the client CA");
        }
        Ok(())
    }

    async fn renew_client(&self) -> Result<(), Error> {
        if !self.settings.rotates_client || !is_due(&self.current.borrow().client) {
            return Ok(());
        }
        let renewed = request::client_certificate(&self.client, &self.name).await?;
        store(&self.settings.cert_dir, CLIENT, &renewed)?;
        self.client.set_credentials(&self.config.with_client(renewed.clone()))?;
        self.current.send_modify(|current| current.client = renewed);
        Ok(())
    }

    async fn renew_serving(&self, addresses: &[IpAddr]) -> Result<(), Error> {
        let dir = &self.settings.cert_dir;
        if !self.settings.rotates_serving || stored(dir, SERVER).is_some_and(|it| !is_due(&it)) {
            return Ok(());
        }
        let renewed = request::serving_certificate(&self.client, &self.name, addresses).await?;
        store(dir, SERVER, &renewed)?;
        self.current.send_modify(|current| current.serving = renewed);
        Ok(())
    }
}

/// The kubeconfig with the newest valid certificate, after TLS bootstrap if there is none.
async fn client_config(settings: &CredentialSettings, name: &str) -> Result<Kubeconfig, Error> {
    let CredentialSettings { kubeconfig, cert_dir, .. } = settings;
    let rotated = if settings.rotates_client { stored(cert_dir, CLIENT) } else { None };
    let cause = match (Kubeconfig::read(kubeconfig), rotated) {
        (Ok(config), Some(rotated)) => return Ok(config.with_client(rotated)),
        (Ok(config), None) if config.client.as_ref().is_none_or(is_valid) => {
            // kubeadm points kubelet.conf to the stored certificate once it exists.
            if settings.rotates_client
                && let Some(certificate) = &config.client
            {
                store(cert_dir, CLIENT, certificate)?;
            }
            return Ok(config);
        }
        (Ok(_), None) => format!("the certificate in {} has expired", kubeconfig.display()),
        (Err(error), _) => error.to_string(),
    };

    let Some(file) = &settings.bootstrap_kubeconfig else { return Err(Error::File(cause)) };
    let bootstrap = Kubeconfig::read(file)
        .map_err(|error| Error::File(format!("{cause}; TLS bootstrap failed too: {error}")))?;
    let client = Client::connect(&bootstrap)?.named("kubelet");

    let signed = loop {
        match request::client_certificate(&client, name).await {
            Ok(signed) => break signed,
            Err(error) => warn!(%error, "TLS bootstrap failed; will retry"),
        }
        tokio::time::sleep(RETRY).await;
    };
    store(cert_dir, CLIENT, &signed)?;

    // Write a kubeconfig that refers to the current pair, and so follows its rotation.
    let mut tree: Value = serde_json::from_str(&bootstrap.render("default"))
        .map_err(|it| Error::File(it.to_string()))?;
    let pair = current(cert_dir, CLIENT);
    tree["users"][0]["user"] = json!({"client-certificate": pair, "client-key": pair});
    knarr_pki::write_private(kubeconfig, format!("{tree:#}\n").as_bytes())?;
    Ok(bootstrap.with_client(signed))
}

/// The given certificate, the one that the cluster signed, or a self-signed one.
fn serving_certificate(settings: &CredentialSettings, name: &str) -> Result<Signed, Error> {
    let dir = &settings.cert_dir;
    if let Some(signed) = stored(dir, SERVER).filter(|_| settings.rotates_serving) {
        return Ok(signed);
    }
    let (certificate, key) = &serving_files(settings);
    if settings.serving_files.is_none() && !certificate.exists() {
        let names = Identity { name: name.into(), dns: vec![name.into()], ..Identity::default() };
        let signed = knarr_pki::self_signed(&names)?;
        knarr_pki::write_private(key, signed.key.as_bytes())?;
        knarr_pki::write_public(certificate, signed.certificate.as_bytes())?;
    }
    read_serving(settings)
}

/// The paths of the serving certificate and its key.
fn serving_files(settings: &CredentialSettings) -> (PathBuf, PathBuf) {
    let default_files =
        || (settings.cert_dir.join("kubelet.crt"), settings.cert_dir.join("kubelet.key"));
    settings.serving_files.clone().unwrap_or_else(default_files)
}

/// Writes nothing: an operator may be replacing the files.
fn read_serving(settings: &CredentialSettings) -> Result<Signed, Error> {
    let (certificate, key) = &serving_files(settings);
    let signed = Signed { certificate: read(certificate)?, key: read(key)? };
    knarr_pki::server_config(&signed, Clients::Anyone).map_err(|error| {
        Error::File(format!("invalid serving certificate {}: {error}", certificate.display()))
    })?;
    Ok(signed)
}

/// The client CA bundle; empty without `--client-ca-file`.
fn client_ca(settings: &CredentialSettings, serving: &Signed) -> Result<String, Error> {
    let Some(file) = &settings.client_ca_file else { return Ok(String::new()) };
    let ca = read(file)?;
    knarr_pki::server_config(serving, Clients::MayShow(&ca))
        .map_err(|error| Error::File(format!("invalid CA in {}: {error}", file.display())))?;
    Ok(ca)
}

fn read(file: &Path) -> Result<String, Error> {
    fs::read_to_string(file)
        .map_err(|error| Error::File(format!("failed to read {}: {error}", file.display())))
}

fn current(dir: &Path, prefix: &str) -> PathBuf {
    dir.join(format!("{prefix}-current.pem"))
}

/// The current pair, if it is valid. One file holds the certificate and the key.
fn stored(dir: &Path, prefix: &str) -> Option<Signed> {
    let text = fs::read_to_string(current(dir, prefix)).ok()?;
    let key_at = text[..text.find("PRIVATE KEY-----")?].rfind("-----BEGIN")?;
    let (certificate, key) = text.split_at(key_at);
    Some(Signed { certificate: certificate.into(), key: key.into() }).filter(is_valid)
}

/// Writes a dated file, and points the link of the current pair to it.
fn store(dir: &Path, prefix: &str, Signed { certificate, key }: &Signed) -> Result<(), Error> {
    let file = dir.join(format!("{prefix}-{}.pem", now().strftime("%Y-%m-%d-%H-%M-%S")));
    knarr_pki::write_private(&file, format!("{}\n{key}", certificate.trim_end()).as_bytes())?;

    let link = dir.join(format!("{prefix}-updated.pem"));
    let unlinked = match fs::remove_file(&link) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    };
    unlinked
        .and_then(|()| std::os::unix::fs::symlink(&file, &link))
        .and_then(|()| fs::rename(&link, current(dir, prefix)))
        .map_err(|error| Error::File(format!("failed to link {}: {error}", file.display())))?;

    info!(file = %file.display(), "stored a certificate");
    Ok(())
}

fn is_valid(signed: &Signed) -> bool {
    Validity::of(&signed.certificate).is_some_and(|it| now().as_second() < it.not_after)
}

/// Whether 80 % of a certificate's lifetime is over; upstream renews between 70 and 90 %.
fn is_due(signed: &Signed) -> bool {
    Validity::of(&signed.certificate).is_none_or(|Validity { not_before, not_after }| {
        now().as_second() >= not_after - (not_after - not_before) / 5
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a new self-signed pair, which is also the client CA.
    fn write_files(dir: &Path) -> Signed {
        let identity = Identity { name: "n".into(), dns: vec!["n".into()], ..Identity::default() };
        let signed = knarr_pki::self_signed(&identity).unwrap();
        fs::write(dir.join("crt"), &signed.certificate).unwrap();
        fs::write(dir.join("ca"), &signed.certificate).unwrap();
        fs::write(dir.join("key"), &signed.key).unwrap();
        signed
    }

    async fn load(dir: &Path, features: Features) -> Credentials {
        let kubeconfig = json!({"current-context": "c", "users": [{"name": "c", "user": {}}],
            "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1"}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]});
        fs::write(dir.join("kubeconfig"), kubeconfig.to_string()).unwrap();

        let settings = CredentialSettings {
            kubeconfig: dir.join("kubeconfig"),
            bootstrap_kubeconfig: None,
            cert_dir: dir.to_owned(),
            rotates_client: false,
            rotates_serving: false,
            serving_files: Some((dir.join("crt"), dir.join("key"))),
            client_ca_file: Some(dir.join("ca")),
            features,
        };
        Credentials::load(settings, "n").await.unwrap()
    }

    /// The serving certificate and the client CA after a reload, and whether both files were valid.
    fn reload(credentials: &Credentials) -> ([String; 2], [bool; 2]) {
        let results = [credentials.reload_serving().is_ok(), credentials.reload_ca().is_ok()];
        let serving = credentials.certificates().borrow().serving.certificate.clone();
        ([serving, credentials.client_ca().borrow().clone()], results)
    }

    #[tokio::test]
    async fn tls_files_are_reloaded_if_they_are_valid_and_their_gates_are_enabled() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let both = |it: &Signed| [0, 1].map(|_| it.certificate.clone());
        let first = write_files(dir);
        let disabled = Features::default()
            .with(Feature::ReloadKubeletServerCertificateFile, false)
            .with(Feature::ReloadKubeletClientCaFile, false);
        let enabled = load(dir, Features::default()).await;
        let disabled = load(dir, disabled).await;

        let second = write_files(dir);
        assert_eq!(reload(&enabled), (both(&second), [true; 2]));
        assert_eq!(reload(&disabled), (both(&first), [true; 2]));

        fs::write(dir.join("crt"), &first.certificate).unwrap();
        fs::write(dir.join("ca"), "").unwrap();
        assert_eq!(reload(&enabled), (both(&second), [false; 2]));
    }
}
