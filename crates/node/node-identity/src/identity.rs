//! The certificates of a node that joins with a token.
//!
//! A node's identity on disk is its name, the key that binds the name to this machine, and its
//! certificates. The join token is needed only when no certificate is accepted.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::node_key::NodeKey;
use knarr_api_core::{ObjectKey, Reason, node_key};
use knarr_client::{Client, PatchType, START_TIMEOUT, is_transient, retry};
use knarr_informer::KnownServers;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_metrics::{Metric, add, count, kubelet};
use knarr_os::clock::now;
use knarr_pki::{Clients, Signed, Signer, Validity};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::request::{both_certificates, issue};
use crate::rotation::repeat;
use crate::trust::INTERVAL;
use crate::{Certificates, Error, NODES, RequestError};

/// Both certificates are renewed together.
const RENEWAL_ERRORS: [&Metric; 2] = [
    kubelet::kubelet_certificate_manager_client_expiration_renew_errors,
    kubelet::kubelet_server_expiration_renew_errors,
];
/// The message for a node that needs a join token and has none.
pub const NO_TOKEN: &str = "a join token is needed: copy DATA_DIR/token from a server, or \
    the output of `knarr token create`, to a file and pass --token-file";

/// A file of the identity below a node's state directory.
pub fn file(state: &Path, name: &str) -> PathBuf {
    state.join("node").join(name)
}

/// The node's name at the last start. Format 1 appends the node's address.
pub fn stored_name(state: &Path) -> Option<String> {
    fs::read_to_string(file(state, "for")).ok()?.split_whitespace().next().map(str::to_owned)
}

/// The CA of the cluster that this machine joined last.
pub fn stored_ca(state: &Path) -> Option<String> {
    Kubeconfig::read(&file(state, "kubeconfig")).ok().map(|config| config.ca)
}

/// The part of a join token that TLS bootstrap needs.
pub struct BootstrapToken {
    /// The bearer token.
    pub bearer: String,
    /// The message to show if the API server rejects it.
    pub rejection: String,
}

/// Reads the join token. It is called only when one is needed, and again each time.
pub type ReadToken = Box<dyn Fn() -> Result<BootstrapToken, Error> + Send + Sync>;

/// One node of one cluster.
pub struct Identity {
    /// The Node's name.
    pub name: String,
    /// The node's state directory.
    pub state: PathBuf,
    /// The configured API server URLs, comma-separated.
    pub server: String,
    /// The trusted CAs; the first signs.
    pub ca: String,
    /// The source of the join token.
    pub read_token: ReadToken,
    /// The CA, if the node runs in a server's process.
    pub signer: Option<Arc<Signer>>,
}

impl Identity {
    /// Connects with the stored certificates while they are valid, and with new ones otherwise.
    pub async fn connect(&self) -> Result<(Client, watch::Sender<Certificates>), Error> {
        let mut certificates = match self.stored() {
            Some(stored) if is_usable(&stored, is_valid) => stored,
            _ if self.signer.is_some() => self.request(Duration::ZERO).await?,
            _ => self.request(Duration::MAX).await?,
        };
        let client = Client::connect(&self.kubeconfig(Some(&certificates.client)))?;
        // Another machine may have replaced this one while it was down.
        self.check_name(&client).await?;

        if self.is_refused(&client, &certificates.client).await? {
            warn!("the node's certificate is not for the node key; joining again");
            certificates = self.request(Duration::ZERO).await?;
            client.set_credentials(&self.kubeconfig(Some(&certificates.client)))?;
        }
        Ok((client.named("kubelet").multiplexed(), watch::Sender::new(certificates)))
    }

    /// Whether the Node requires another key than the certificate's. That happens after a
    /// downgrade, during which release 0.3.0 has renewed it.
    async fn is_refused(&self, client: &Client, certificate: &Signed) -> Result<bool, Error> {
        if self.load_key()?.as_ref() == Some(&certificate.key) {
            return Ok(false);
        }

        let key = node_key::encode(&knarr_pki::public_key(&certificate.key)?);
        match client.get_with_retry(NODES, &ObjectKey::new("", &self.name)).await {
            Err(error) if error.is(Reason::NotFound) => Ok(false),
            node => Ok(node_key::requires_other(&node?["metadata"]["annotations"], &key)),
        }
    }

    /// A kubeconfig for all known API servers.
    pub(crate) fn kubeconfig(&self, client: Option<&Signed>) -> Kubeconfig {
        let anonymous = Kubeconfig::new(self.known_servers().urls(), self.ca.clone());
        Kubeconfig { client: client.cloned(), ..anonymous }
    }

    /// The configured API servers, and those discovered in earlier runs.
    pub fn known_servers(&self) -> KnownServers {
        KnownServers::new(&self.server, Some(file(&self.state, "servers")))
    }

    /// Renews the certificates when a third of their life is left, and hands them to the running
    /// components. Never returns.
    pub async fn rotate(
        &self,
        client: &Client,
        current: watch::Sender<Certificates>,
        interval: Duration,
    ) {
        // The server that signs may not have switched to the new CA yet.
        let interval = if self.is_rotating() { interval.min(INTERVAL) } else { interval };

        RENEWAL_ERRORS.iter().for_each(|metric| add(metric, &[], 0));
        let report = |error| {
            RENEWAL_ERRORS.iter().for_each(|metric| count(metric, &[]));
            warn!(%error, "failed to renew the node's certificates; will retry");
        };

        repeat(interval, || self.renew_if_due(client, &current), report).await;
    }

    async fn renew_if_due(
        &self,
        client: &Client,
        current: &watch::Sender<Certificates>,
    ) -> Result<(), Error> {
        let is_fresh = self.stored().is_some_and(|it| is_usable(&it, knarr_pki::is_fresh));
        if is_fresh && !self.has_retired_issuer() {
            return Ok(());
        }

        let renewed = self.request(Duration::ZERO).await?;
        client.set_credentials(&self.kubeconfig(Some(&renewed.client)))?;
        current.send_replace(renewed);
        info!("renewed the node's certificates");
        Ok(())
    }

    /// Gets and stores new certificates. A refused request is repeated for `retry_for`.
    async fn request(&self, retry_for: Duration) -> Result<Certificates, Error> {
        let certificates = match (self.request_from_api(retry_for).await, &self.signer) {
            // A webhook that refuses the request may need a Pod on this node.
            (Err(error), Some(signer)) => {
                let issued = issue(signer, &self.name, self.load_or_create_key()?)?;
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
    async fn request_from_api(&self, retry_for: Duration) -> Result<Certificates, Error> {
        let Some(current) = self.stored_client() else { return self.join(retry_for).await };
        let config = self.kubeconfig(Some(&current));
        // The API server recognises this machine by the key of its certificate.
        let key = self.load_key()?.unwrap_or(current.key);

        match both_certificates(&config, &self.name, key).await {
            Ok(renewed) => Ok(renewed),
            Err(first) => {
                self.join(retry_for).await.map_err(|second| Error::Renewal((first, second).into()))
            }
        }
    }

    /// TLS bootstrap. The client certificate is for the node key, by which the API server
    /// recognises a machine that joins again.
    async fn join(&self, retry_for: Duration) -> Result<Certificates, Error> {
        let token = (self.read_token)()?;
        let config = self.kubeconfig(None).with_token(token.bearer);
        let key = self.load_or_create_key()?;

        // Transient errors are retried for `START_TIMEOUT`, even if `retry_for` is zero.
        let request_once = || both_certificates(&config, &self.name, key.clone());
        let is_transient = |it: &_| matches!(it, RequestError::Api(it) if is_transient(it));
        let request_with_retries = || retry(START_TIMEOUT, request_once, is_transient);
        let result = retry(retry_for, request_with_retries, |it| it.is_retryable(&self.name)).await;

        let joined = match result {
            Err(RequestError::Api(error)) if error.is(Reason::Unauthorized) => {
                return Err(Error::Token(token.rejection));
            }
            result => result?,
        };

        // Check before storing the certificates: once stored, they count as proof that the Node is
        // ours.
        self.check_name(&Client::connect(&self.kubeconfig(Some(&joined.client)))?).await?;
        info!(node = self.name, "node joined the cluster");
        Ok(joined)
    }

    /// Fails if the Node of this name belongs to another machine.
    async fn check_name(&self, client: &Client) -> Result<(), Error> {
        match self.foreign_node(client).await? {
            Some(_) => Err(Error::NameTaken(self.name.clone())),
            None => Ok(()),
        }
    }

    /// The Node of this name, if it exists and this machine cannot prove that it owns it.
    pub async fn foreign_node(&self, client: &Client) -> Result<Option<Value>, Error> {
        let node = match client.get_with_retry(NODES, &ObjectKey::new("", &self.name)).await {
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
    pub async fn release_name(&self, admin: &Client) -> Result<(), Error> {
        warn!(node = self.name, "the node key is missing; binding the Node to a new key");
        let patch = json!({"metadata": {"annotations": {node_key::ANNOTATION: ""}}});
        admin.patch(NODES, &ObjectKey::new("", &self.name), "", PatchType::Merge, &patch).await?;
        Ok(())
    }

    /// The key that binds the Node to this machine.
    pub fn node_key(&self) -> Result<NodeKey, Error> {
        let public_key = knarr_pki::public_key(&self.load_or_create_key()?)?;
        let certified = self.stored_client().and_then(|it| knarr_pki::public_key(&it.key).ok());

        Ok(NodeKey {
            is_certified: certified.as_ref() == Some(&public_key),
            public_key: node_key::encode(&public_key),
        })
    }

    fn load_key(&self) -> Result<Option<String>, Error> {
        let path = file(&self.state, "name.key");
        let cause = match fs::read_to_string(&path) {
            Ok(key) if knarr_pki::public_key(&key).is_ok() => return Ok(Some(key)),
            // A power cut can leave the file empty or full of zeros.
            Ok(text) if text.bytes().all(|byte| byte == 0) => return Ok(None),
            Ok(_) => "it holds no key".to_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => error.to_string(),
        };

        let path = path.display();
        let name = &self.name;
        Err(Error::File(format!(
            "failed to read {path}: {cause}; restore it, or delete it and the Node {name}"
        )))
    }

    fn load_or_create_key(&self) -> Result<String, Error> {
        if let Some(key) = self.load_key()? {
            return Ok(key);
        }
        let key = knarr_pki::new_key()?;
        knarr_pki::write_private(&file(&self.state, "name.key"), key.as_bytes())?;
        Ok(key)
    }

    fn store(&self, Certificates { client, serving }: &Certificates) -> Result<(), Error> {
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
    pub(crate) fn stored_client(&self) -> Option<Signed> {
        let config = Kubeconfig::read(&file(&self.state, "kubeconfig")).ok()?;
        let client = config.client?;
        let is_ours =
            config.ca == self.ca || knarr_pki::is_signed_by(&client.certificate, &self.ca);
        (is_ours && stored_name(&self.state)? == self.name).then_some(client)
    }

    pub(crate) fn stored(&self) -> Option<Certificates> {
        // A serving certificate of format 1 is for an address, and has to be renewed.
        self.read("for").filter(|name| *name == self.name)?;
        let serving =
            Signed { certificate: self.read("serving.crt")?, key: self.read("serving.key")? };
        Some(Certificates { client: self.stored_client()?, serving })
    }
}

/// Whether both certificates pass `test` and match their keys, which a crash between two file
/// writes can break.
fn is_usable(Certificates { client, serving }: &Certificates, test: fn(&str) -> bool) -> bool {
    [client, serving].into_iter().all(|signed| {
        test(&signed.certificate) && knarr_pki::server_config(signed, Clients::Anyone).is_ok()
    })
}

fn is_valid(certificate: &str) -> bool {
    let now = now().as_second();
    Validity::of(certificate).is_some_and(|it| (it.not_before..it.not_after).contains(&now))
}

#[cfg(test)]
mod tests {
    use knarr_pki::Authority;

    use super::*;

    fn identity(name: &str, state: &Path, authority: &Authority) -> Identity {
        Identity {
            name: name.to_owned(),
            state: state.to_owned(),
            server: "https://127.0.0.1:1".to_owned(),
            ca: authority.bundle(),
            read_token: Box::new(|| Err(Error::Token(NO_TOKEN.to_owned()))),
            signer: None,
        }
    }

    #[tokio::test]
    async fn stored_certificates_are_used_only_for_their_node_and_cluster() {
        let [state, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [authority, foreign] =
            [&state, &other].map(|it| Authority::load_or_create(it.path()).unwrap());
        let node = identity("a", state.path(), &authority);
        let issued = issue(&authority.signer(), "a", node.load_or_create_key().unwrap()).unwrap();
        node.store(&issued).unwrap();

        assert!(node.stored().is_some_and(|it| is_usable(&it, is_valid)));
        for other in
            [identity("b", state.path(), &authority), identity("a", state.path(), &foreign)]
        {
            assert!(matches!(other.connect().await, Err(Error::Token(_))));
        }

        // Simulates a crash between the writes of a certificate and its key.
        fs::write(file(state.path(), "serving.key"), knarr_pki::new_key().unwrap()).unwrap();
        assert!(!is_usable(&node.stored().unwrap(), is_valid));
    }

    #[test]
    fn node_key_is_replaced_if_blank_but_not_if_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let node = identity("a", dir.path(), &Authority::load_or_create(dir.path()).unwrap());
        let first = node.node_key().unwrap();
        let path = file(dir.path(), "name.key");
        assert_eq!(node.node_key().unwrap(), first);
        fs::write(&path, "damaged").unwrap();
        assert!(matches!(node.node_key(), Err(Error::File(_))));
        fs::write(&path, [0; 100]).unwrap();
        assert_ne!(node.node_key().unwrap(), first);
    }
}
