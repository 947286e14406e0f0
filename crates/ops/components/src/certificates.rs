//! Issues the control plane's certificates and kubeconfigs from the cluster's own CA. They are due
//! for renewal after two thirds of their lifetime.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_apiserver::Credentials;
use knarr_config::control_plane::ControlPlaneConfig;
use knarr_config::pki::Issued;
use knarr_config::ranges::Ranges;
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::rotation::{self, Phase};
use knarr_pki::{Authority, Identity, Signed, Usage};
use knarr_process::fatal::Fatal;
use knarr_process::{kubeconfig, process, state_file};

use crate::{controller_manager, scheduler};

/// The API server's names for clients that trust the cluster's CA.
const INTERNAL_NAMES: [&str; 5] = [
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
    "localhost",
];

/// The file in `pki` with the issuers of an imported CA. Clients may trust only their root.
pub const CA_CHAIN: &str = "ca-chain.pem";

/// The certificates of [`CA_CHAIN`], unless a rotation has replaced the imported CA.
pub(super) fn ca_chain(pki: &Path, authority: &Authority) -> String {
    let chain = fs::read_to_string(pki.join(CA_CHAIN)).ok();
    chain.filter(|it| knarr_pki::is_signed_by(authority.certificate(), it)).unwrap_or_default()
}

/// How often a server checks for the next step of a CA rotation.
const ROTATION_POLL: Duration = Duration::from_secs(1);

/// Restarts the process once the CA rotation in a `pki` directory has left the `loaded` phase.
pub(super) async fn restart_after_rotation_step(dir: PathBuf, loaded: Phase) {
    while !has_taken_step(&dir, loaded) {
        tokio::time::sleep(ROTATION_POLL).await;
    }
    tracing::info!("the cluster's CAs have changed; restarting");
    process::restart();
}

/// Whether the rotation has left the `loaded` phase. A new CA that is damaged or still being copied
/// does not count: the server could not start again.
fn has_taken_step(dir: &Path, loaded: Phase) -> bool {
    let phase = rotation::phase(dir);
    phase != loaded && (phase != Phase::Prepared || rotation::next(dir).is_ok())
}

/// The inputs from which the control plane's certificates are issued.
#[derive(Clone)]
pub struct Certificates {
    authority: Arc<Authority>,
    data_dir: PathBuf,
    /// The cluster's name in kubeconfigs.
    name: String,
    urls: Urls,
    serving: Identity,
}

/// The API server's URLs.
#[derive(Clone)]
pub struct Urls {
    /// The API server address for the controller manager and the scheduler.
    pub server: String,
    /// The API server address for users: the virtual IP, if there is one.
    pub endpoint: String,
}

impl Certificates {
    pub fn new(
        authority: Arc<Authority>,
        config: &ControlPlaneConfig,
        urls: Urls,
        local_nodes: &LocalNodes,
        ranges: &Ranges,
    ) -> Self {
        Self {
            authority,
            data_dir: config.data_dir.clone(),
            name: config.cluster_name.clone(),
            urls,
            serving: serving_identity(config, local_nodes, ranges),
        }
    }

    /// The API server's certificates. Those that are missing or due are issued.
    pub(crate) fn for_api_server(&self) -> Result<Issued, Fatal> {
        let dir = knarr_os::paths::pki(&self.data_dir);
        let mut serving =
            self.authority.issue_to(&dir, "apiserver", &self.serving, Usage::Server)?;
        serving.certificate.push_str(&ca_chain(&dir, &self.authority));
        // Send the CA last, so that a joining node can verify it against its token's hash.
        serving.certificate.push_str(self.authority.certificate());

        let kubelet_client = Some(self.client("kube-apiserver-kubelet-client")?);
        let credentials = Credentials { kubelet_client, ..Credentials::issue(&self.authority)? };
        Ok(Issued {
            credentials,
            serving,
            internal_names: INTERNAL_NAMES.map(str::to_owned).into(),
        })
    }

    fn client(&self, user: &str) -> Result<Signed, Fatal> {
        let identity = Identity { name: user.to_owned(), ..Identity::default() };
        let file = user.rsplit(':').next().unwrap_or(user);
        let dir = knarr_os::paths::pki(&self.data_dir);
        Ok(self.authority.issue_to(&dir, file, &identity, Usage::Client)?)
    }

    fn admin(&self) -> Result<Signed, Fatal> {
        // The same name as kubeadm's.
        let identity = Identity {
            name: "kubernetes-admin".to_owned(),
            groups: vec!["system:masters".to_owned()],
            ..Identity::default()
        };
        let dir = knarr_os::paths::pki(&self.data_dir);
        Ok(self.authority.issue_to(&dir, "admin", &identity, Usage::Client)?)
    }

    /// Issues the certificates for [`Self::write_kubeconfigs`] on another thread, so that their
    /// fsyncs overlap with other work.
    pub(crate) async fn issue_client_certificates(self) -> Result<(), Fatal> {
        let issued = tokio::task::spawn_blocking(move || {
            self.client(controller_manager::USER)?;
            self.client(scheduler::USER)?;
            self.admin().map(drop)
        });
        issued.await.map_err(|error| Fatal(error.to_string()))?
    }

    /// Writes the kubeconfigs of the admin, the controller manager and the scheduler.
    pub(crate) fn write_kubeconfigs(&self) -> Result<(), Fatal> {
        let write = |path: &Path, url: &str, name: &str, client: Signed| {
            let config = Kubeconfig::new(url, self.authority.bundle()).with_client(client);
            state_file::update_private(path, config.render(name).as_bytes())
        };
        let parts =
            [("controller-manager", controller_manager::USER), ("scheduler", scheduler::USER)];
        for (file, user) in parts {
            let path = self.data_dir.join(format!("{file}.kubeconfig"));
            write(&path, &self.urls.server, user, self.client(user)?)?;
        }
        let path = knarr_os::paths::kubeconfig(&self.data_dir);
        Ok(write(&path, &self.urls.endpoint, &self.name, self.admin()?)?)
    }

    /// Whether a certificate has to be renewed.
    pub(crate) fn are_due(&self) -> bool {
        let files = fs::read_dir(knarr_os::paths::pki(&self.data_dir)).into_iter().flatten();
        let files = files.flatten().map(|entry| entry.path());
        let mut old = files.filter(|path| path.extension().is_some_and(|end| end == "crt"));
        let is_fresh = |path: &PathBuf| {
            fs::read_to_string(path).is_ok_and(|certificate| knarr_pki::is_fresh(&certificate))
        };
        !old.all(|path| path.ends_with("ca.crt") || is_fresh(&path))
    }

    /// Renews the kubeconfigs, and the copies of the admin's.
    pub(crate) fn renew_kubeconfigs(&self) -> Result<(), Fatal> {
        self.write_kubeconfigs()?;
        kubeconfig::reinstall(&self.data_dir);
        Ok(())
    }
}

fn serving_identity(
    config: &ControlPlaneConfig,
    local_nodes: &LocalNodes,
    ranges: &Ranges,
) -> Identity {
    let mut dns = INTERNAL_NAMES.map(str::to_owned).to_vec();
    let mut addresses = vec![IpAddr::from([127, 0, 0, 1]), config.advertise];
    let listen_address = config.listen_address();
    if !addresses.contains(&listen_address) {
        addresses.push(listen_address);
    }
    addresses.extend(local_nodes.addresses.iter().chain(&config.virtual_ip));
    addresses.extend(ranges.services.iter().filter_map(|range| range.nth(1)));

    for san in &config.tls_sans {
        match san.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => dns.push(san.clone()),
        }
    }
    Identity { name: "kube-apiserver".to_owned(), dns, addresses, ..Identity::default() }
}

/// Settings of the nodes that share the control plane's machine.
#[derive(Debug, Default)]
pub struct LocalNodes {
    /// Additional addresses to listen on.
    pub addresses: Vec<IpAddr>,
    /// The cluster domain, if it is not the default.
    pub domain: Option<String>,
    /// The port of the built-in registry, which a `hostPort` must not take over.
    pub registry_port: Option<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partially_written_new_ca_is_not_a_rotation_step() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join(rotation::NEXT);
        let dir = dir.path();
        Authority::load_or_create(dir).expect("a CA");
        rotation::prepare(&[dir]).expect("prepared");
        assert!(has_taken_step(dir, Phase::Idle) && !has_taken_step(dir, Phase::Prepared));
        fs::write(&file, &fs::read(&file).expect("read")[..200]).expect("written");
        assert!(!has_taken_step(dir, Phase::Idle));
    }
}
