//! TLS bootstrapping and kubelet certificate rotation.
//!
//! A node's identity on disk is its name, the key that binds the name to this machine, and its
//! certificates. The join token is needed only when no certificate is accepted.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{ObjectKey, Reason, Resource, node_key};
use knarr_client::{Client, PatchType, is_transient, retry};
use knarr_clock::{now, until_next_check};
use knarr_kubeconfig::Kubeconfig;
use knarr_kubelet::{Certificates, JoinError};
use knarr_membership::token::{JoinToken, TokenSource};
use knarr_metrics::{Metric, add, count, kubelet};
use knarr_pki::{Clients, Signed, Signer, Validity};
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::base::fatal::Fatal;
use crate::components::connection::{self, KnownServers, START_TIMEOUT};
use crate::components::node_trust::INTERVAL;

const NODES: Resource = Resource::new("v1", "nodes");
/// The longest pause after a failed renewal.
const RETRY: Duration = Duration::from_secs(10);
/// Both certificates are renewed together.
const RENEWAL_ERRORS: [&Metric; 2] = [
    kubelet::kubelet_certificate_manager_client_expiration_renew_errors,
    kubelet::kubelet_server_expiration_renew_errors,
];
pub(crate) const NO_TOKEN: &str = "a join token is needed: copy DATA_DIR/token from a server, or \
    the output of `knarr token create`, to a file and pass --token-file";

/// A file of the identity below a node's state directory.
pub(crate) fn file(state: &Path, name: &str) -> PathBuf {
    state.join("node").join(name)
}

/// The node's name at the last start. Format 1 has the node's address behind it.
pub(crate) fn stored_name(state: &Path) -> Option<String> {
    fs::read_to_string(file(state, "for")).ok()?.split_whitespace().next().map(str::to_owned)
}

/// The CA of the cluster that this machine joined last.
pub(crate) fn stored_ca(state: &Path) -> Option<String> {
    Kubeconfig::read(&file(state, "kubeconfig")).ok().map(|config| config.ca)
}

/// One node of one cluster.
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) state: PathBuf,
    /// The configured API server URLs, comma-separated.
    pub(crate) server: String,
    /// The trusted CAs; the first signs.
    pub(crate) ca: String,
    pub(crate) token: TokenSource,
    /// The CA, if the node runs in a server's process.
    pub(crate) signer: Option<Arc<Signer>>,
}

impl Identity {
    /// Connects with the stored certificates while they are valid, and with new ones otherwise.
    pub(super) async fn connect(&self) -> Result<(Client, watch::Sender<Certificates>), Fatal> {
        let certificates = match self.stored() {
            Some(stored) if is_usable(&stored, is_valid) => stored,
            _ if self.signer.is_some() => self.request(Duration::ZERO).await?,
            _ => self.request(Duration::MAX).await?,
        };
        let client = Client::connect(&self.kubeconfig(Some(&certificates.client)))?;
        // Another machine may have replaced this one while it was down.
        self.check_name(&client).await?;
        Ok((client.named("kubelet"), watch::Sender::new(certificates)))
    }

    /// A kubeconfig for all known API servers.
    pub(super) fn kubeconfig(&self, client: Option<&Signed>) -> Kubeconfig {
        let anonymous = Kubeconfig::new(self.known_servers().urls(), self.ca.clone());
        Kubeconfig { client: client.cloned(), ..anonymous }
    }

    pub(super) fn known_servers(&self) -> KnownServers {
        KnownServers::new(&self.server, Some(file(&self.state, "servers")))
    }

    /// Renews the certificates when a third of their life is left, and hands them to the running
    /// components. Never returns.
    pub(super) async fn renew(
        &self,
        client: &Client,
        current: watch::Sender<Certificates>,
        interval: Duration,
    ) {
        let is_fresh = || self.stored().is_some_and(|it| is_usable(&it, knarr_pki::is_fresh));
        let is_due = || !is_fresh() || self.has_retired_issuer();
        // The server that signs may not have switched to the new CA yet.
        let interval = if self.is_rotating() { interval.min(INTERVAL) } else { interval };
        RENEWAL_ERRORS.iter().for_each(|metric| add(metric, &[], 0));
        loop {
            while is_due() {
                let renewed = self.request(Duration::ZERO).await.and_then(|renewed| {
                    client.set_credentials(&self.kubeconfig(Some(&renewed.client)))?;
                    Ok(renewed)
                });
                match renewed {
                    Ok(renewed) => {
                        current.send_replace(renewed);
                        info!("renewed the node's certificates");
                        // They may be due again at once, if this clock is behind the server's.
                        break;
                    }
                    Err(error) => {
                        RENEWAL_ERRORS.iter().for_each(|metric| count(metric, &[]));
                        warn!(%error, "failed to renew the node's certificates; will retry")
                    }
                }
                tokio::time::sleep(interval.min(RETRY)).await;
            }
            until_next_check(interval).await;
        }
    }

    /// Gets and stores new certificates. A refused request is repeated for `patience`.
    async fn request(&self, patience: Duration) -> Result<Certificates, Fatal> {
        let certificates = match (self.request_from_api(patience).await, &self.signer) {
            // A webhook that refuses the request may need a Pod on this node.
            (Err(error), Some(signer)) => {
                let issued = knarr_kubelet::issue(signer, &self.name, self.load_or_create_key()?)?;
                self.check_name(&Client::connect(&self.kubeconfig(Some(&issued.client)))?).await?;
                warn!(%error, "signed the node's certificates without a certificate request");
                issued
            }
            (result, _) => result?,
        };
        self.store(&certificates)?;
        Ok(certificates)
    }

    /// Uses the current certificate if the server accepts that, and the join token otherwise.
    async fn request_from_api(&self, patience: Duration) -> Result<Certificates, Fatal> {
        let Some(own) = self.stored_client() else { return self.join(patience).await };
        match knarr_kubelet::renew(&self.kubeconfig(Some(&own)), &self.name).await {
            Ok(renewed) => Ok(renewed),
            Err(error) => self.join(patience).await.map_err(|second| {
                Fatal(format!("with the current certificate: {error}; with a token: {second}"))
            }),
        }
    }

    async fn join(&self, patience: Duration) -> Result<Certificates, Fatal> {
        let token = self.token.read()?.ok_or_else(|| Fatal(NO_TOKEN.to_owned()))?;
        let token = JoinToken::parse(&token)?;
        let config = self.kubeconfig(None).with_token(token.bootstrap.clone());
        let key = self.load_or_create_key()?;
        let join = || knarr_kubelet::join(&config, &self.name, &key);
        let is_transient = |it: &JoinError| matches!(it, JoinError::Api(it) if is_transient(it));
        let join = || retry(START_TIMEOUT, join, is_transient);
        let joined =
            retry(patience, join, |it| it.is_retryable(&self.name)).await.map_err(|error| {
                match error {
                    JoinError::Api(error) if error.is(Reason::Unauthorized) => {
                        Fatal::from(token.rejected())
                    }
                    error => error.into(),
                }
            })?;
        // Before they are stored: stored certificates count as proof that the Node is ours.
        self.check_name(&Client::connect(&self.kubeconfig(Some(&joined.client)))?).await?;
        info!(node = self.name, "node joined the cluster");
        Ok(joined)
    }

    /// Fails if the Node of this name belongs to another machine.
    async fn check_name(&self, client: &Client) -> Result<(), Fatal> {
        match self.foreign_node(client).await? {
            Some(_) => Err(Fatal(node_key::name_taken(&self.name))),
            None => Ok(()),
        }
    }

    /// The Node of this name, if it exists and this machine cannot prove that it owns it.
    pub(crate) async fn foreign_node(&self, client: &Client) -> Result<Option<Value>, Fatal> {
        let node = match connection::get(client, NODES, &ObjectKey::new("", &self.name)).await {
            Err(error) if error.is(Reason::NotFound) => return Ok(None),
            node => node?,
        };
        let key = self.load_key()?.map(|key| knarr_pki::public_key(&key)).transpose()?;
        let is_foreign =
            node_key::is_bound_to_other(&node, &node_key::encode(&key.unwrap_or_default()))
                || node_key::is_in_use_without_key(&node) && self.stored_client().is_none();
        Ok(is_foreign.then_some(node))
    }

    /// Lets the next machine that joins take the Node; `admin` may patch it.
    pub(crate) async fn release_name(&self, admin: &Client) -> Result<(), Fatal> {
        warn!(node = self.name, "the node key is missing; binding the Node to a new key");
        let patch = json!({"metadata": {"annotations": {node_key::ANNOTATION: ""}}});
        admin.patch(NODES, &ObjectKey::new("", &self.name), "", PatchType::Merge, &patch).await?;
        Ok(())
    }

    /// The value of the Node's key annotation.
    pub(super) fn public_key(&self) -> Result<String, Fatal> {
        Ok(node_key::encode(&knarr_pki::public_key(&self.load_or_create_key()?)?))
    }

    fn load_key(&self) -> Result<Option<String>, Fatal> {
        let path = file(&self.state, "name.key");
        let cause = match fs::read_to_string(&path) {
            Ok(key) if knarr_pki::public_key(&key).is_ok() => return Ok(Some(key)),
            Ok(_) if knarr_membership::is_blank(&path) => return Ok(None),
            Ok(_) => "it holds no key".to_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => error.to_string(),
        };
        let (path, name) = (path.display(), &self.name);
        Err(Fatal(format!(
            "failed to read {path}: {cause}; restore it, or delete it and the Node {name}"
        )))
    }

    fn load_or_create_key(&self) -> Result<String, Fatal> {
        if let Some(key) = self.load_key()? {
            return Ok(key);
        }
        let key = knarr_pki::new_key()?;
        knarr_pki::write_private(&file(&self.state, "name.key"), key.as_bytes())?;
        Ok(key)
    }

    fn store(&self, Certificates { client, serving }: &Certificates) -> Result<(), Fatal> {
        let write = |name: &str, text: &str| {
            knarr_pki::write_private(&file(&self.state, name), text.as_bytes())
        };
        write("serving.crt", &serving.certificate)?;
        write("serving.key", &serving.key)?;
        write("for", &self.name)?;
        Ok(write("kubeconfig", &self.kubeconfig(Some(client)).render("node"))?)
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(file(&self.state, name)).ok()
    }

    /// The stored client certificate, if it is for this node and cluster. It may have expired.
    pub(super) fn stored_client(&self) -> Option<Signed> {
        let config = Kubeconfig::read(&file(&self.state, "kubeconfig")).ok()?;
        let client = config.client?;
        let is_ours =
            config.ca == self.ca || knarr_pki::is_signed_by(&client.certificate, &self.ca);
        (is_ours && stored_name(&self.state)? == self.name).then_some(client)
    }

    pub(super) fn stored(&self) -> Option<Certificates> {
        // A serving certificate of format 1 is for an address, and has to be renewed.
        self.read("for").filter(|name| *name == self.name)?;
        let serving =
            Signed { certificate: self.read("serving.crt")?, key: self.read("serving.key")? };
        Some(Certificates { client: self.stored_client()?, serving })
    }
}

/// Whether both certificates pass a test and match their keys: a crash may come between two files.
fn is_usable(Certificates { client, serving }: &Certificates, test: fn(&str) -> bool) -> bool {
    [client, serving].into_iter().all(|signed| {
        test(&signed.certificate) && knarr_pki::server_config(signed, Clients::Anyone).is_ok()
    })
}

fn is_valid(certificate: &str) -> bool {
    let now = now().as_second();
    Validity::of(certificate).is_some_and(|it| (it.not_before..it.not_after).contains(&now))
}
