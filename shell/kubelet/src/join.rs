//! Kubelet TLS bootstrap and certificate renewal, by bootstrap token and CertificateSigningRequest.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::names::node_server_name;
use knarr_api_core::{ObjectKey, Reason, Status, node_key};
use knarr_client::{Client, ClientError, PatchType, StreamItem};
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::{Identity, PkiError, Signed, Signer, Usage};
use serde_json::{Value, json};
use tracing::info;

use crate::{NODES, REQUESTS, now};

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// The wait for a certificate, which knarr's controller approves at once.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long upstream's kubelet waits for a request that a person may have to approve.
const APPROVAL: Duration = Duration::from_mins(15);
/// The validity of certificates from [`issue`]: the controller manager's default.
const ISSUED_LIFE: Duration = Duration::from_hours(365 * 24);

/// Why a node could not obtain certificates.
#[derive(Debug)]
pub enum JoinError {
    /// Keys could not be made or used.
    Pki(PkiError),
    /// The API server refused.
    Api(ClientError),
    /// A request was denied.
    NotSigned(String),
    /// The request of this name was not approved in time.
    TimedOut(String),
}

impl JoinError {
    /// Whether a later request for `node` may succeed, as when an admission webhook is back.
    pub fn is_retryable(&self, node: &str) -> bool {
        match self {
            Self::Api(error @ ClientError::Refused(_)) => {
                !error.is(Reason::Unauthorized) && !is_name_taken(error, node)
            }
            Self::TimedOut(_) => true,
            _ => false,
        }
    }
}

/// Whether a request failed because the Node is bound to another machine.
pub(crate) fn is_name_taken(error: &ClientError, node: &str) -> bool {
    matches!(error, ClientError::Refused(it) if it.message.ends_with(&node_key::name_taken(node)))
}

impl std::error::Error for JoinError {}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pki(error) => error.fmt(f),
            Self::Api(error) => write!(f, "failed to request the node's certificates: {error}"),
            Self::NotSigned(why) => write!(f, "failed to request the node's certificates: {why}"),
            Self::TimedOut(name) => write!(
                f,
                "failed to request the node's certificates: timed out waiting for certificate \
                 request {name} to be signed"
            ),
        }
    }
}

/// A node's certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificates {
    /// For the API server and other nodes.
    pub client: Signed,
    /// For the node's own server.
    pub serving: Signed,
}

/// Gets a node's first certificates with the bootstrap token in `bootstrap`. The client certificate
/// is for `node_key` (PEM), which is how the API server recognises a machine that joins again.
///
/// # Errors
/// [`JoinError`].
pub async fn join(
    bootstrap: &Kubeconfig,
    name: &str,
    node_key: &str,
) -> Result<Certificates, JoinError> {
    request_both(bootstrap, name, node_key.to_owned()).await
}

/// Gets new keys and certificates with the client certificate in `current`, as a kubelet does.
///
/// # Errors
/// [`JoinError`].
pub async fn renew(current: &Kubeconfig, name: &str) -> Result<Certificates, JoinError> {
    request_both(current, name, knarr_pki::new_key().map_err(JoinError::Pki)?).await
}

/// Gets a client certificate for a new key.
///
/// # Errors
/// [`JoinError`].
pub async fn request_client_certificate(client: &Client, name: &str) -> Result<Signed, JoinError> {
    let key = knarr_pki::new_key().map_err(JoinError::Pki)?;
    signed(client, &node_identity(name), key, CLIENT_SIGNER, "client auth", APPROVAL).await
}

/// Gets a serving certificate for the node's name and addresses.
///
/// # Errors
/// [`JoinError`].
pub async fn request_serving_certificate(
    client: &Client,
    name: &str,
    addresses: &[IpAddr],
) -> Result<Signed, JoinError> {
    let (dns, addresses) = (vec![name.to_owned()], addresses.to_vec());
    let identity = Identity { dns, addresses, ..node_identity(name) };
    let key = knarr_pki::new_key().map_err(JoinError::Pki)?;
    signed(client, &identity, key, SERVING_SIGNER, "server auth", APPROVAL).await
}

fn node_identity(name: &str) -> Identity {
    let groups = vec!["system:nodes".to_owned()];
    Identity { name: format!("system:node:{name}"), groups, ..Identity::default() }
}

/// The serving certificate's identity: only the node's name, which is approved automatically.
fn serving_identity(name: &str) -> Identity {
    match name.parse() {
        Ok(address) => Identity { addresses: vec![address], ..node_identity(name) },
        Err(_) => Identity { dns: vec![node_server_name(name)], ..node_identity(name) },
    }
}

/// Signs the certificates that [`join`] would get, without the API.
///
/// # Errors
/// The key is invalid, or the CA has expired.
pub fn issue(signer: &Signer, name: &str, node_key: String) -> Result<Certificates, PkiError> {
    let sign = |identity: Identity, key: String, usage| {
        let request = knarr_pki::request_for_key(&identity, &key)?;
        Ok::<_, PkiError>(Signed { certificate: signer.sign(&request, usage, ISSUED_LIFE)?, key })
    };
    Ok(Certificates {
        client: sign(node_identity(name), node_key, Usage::Client)?,
        serving: sign(serving_identity(name), knarr_pki::new_key()?, Usage::Server)?,
    })
}

async fn request_both(
    config: &Kubeconfig,
    name: &str,
    client_key: String,
) -> Result<Certificates, JoinError> {
    let identity = node_identity(name);
    let first = Client::connect(config).map_err(JoinError::Pki)?.named("kubelet");
    let client =
        signed(&first, &identity, client_key, CLIENT_SIGNER, "client auth", PATIENCE).await?;
    info!(node = name, "obtained the node's client certificate");
    let config = config.with_client(client.clone());
    let own = first.with_credentials(&config).map_err(JoinError::Pki)?;
    let identity = serving_identity(name);
    let key = knarr_pki::new_key().map_err(JoinError::Pki)?;
    let serving = signed(&own, &identity, key, SERVING_SIGNER, "server auth", PATIENCE).await?;
    Ok(Certificates { client, serving })
}

/// Records the machine's key on an existing Node, unless that is bound to another machine.
pub(crate) async fn claim_name(client: &Client, name: &str, key: &str) -> Result<(), ClientError> {
    let object = ObjectKey::new("", name);
    loop {
        let node = client.get(NODES, &object).await?;
        if node_key::is_bound_to_other(&node, key) {
            let status = Status::new(Reason::Forbidden, node_key::name_taken(name));
            return Err(ClientError::Refused(status));
        }
        if node_key::recorded(&node) == Some(key) {
            return Ok(());
        }
        let patch = json!({"metadata": {"annotations": {node_key::ANNOTATION: key},
            "resourceVersion": node["metadata"]["resourceVersion"]}});
        match client.patch(NODES, &object, "", PatchType::Merge, &patch).await {
            Err(error) if error.is(Reason::Conflict) => {}
            result => return result.map(drop),
        }
    }
}

/// Requests a certificate for a key, and waits for it.
async fn signed(
    client: &Client,
    identity: &Identity,
    key: String,
    signer: &str,
    usage: &str,
    timeout: Duration,
) -> Result<Signed, JoinError> {
    let request = knarr_pki::request_for_key(identity, &key).map_err(JoinError::Pki)?;
    let name = format!("node-csr-{:x}", now().as_nanosecond());
    let object = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": name},
        "spec": {"request": STANDARD.encode(request), "signerName": signer,
            "usages": ["digital signature", usage]},
    });
    client.create(REQUESTS, "", &object).await.map_err(JoinError::Api)?;
    let waited = tokio::time::timeout(timeout, certificate(client, &name)).await;
    let certificate = waited.map_err(|_| JoinError::TimedOut(name))??;
    Ok(Signed { certificate, key })
}

/// Waits for a request's certificate.
async fn certificate(client: &Client, name: &str) -> Result<String, JoinError> {
    let fields = format!("fieldSelector=metadata.name%3D{name}");
    loop {
        let watch = client.watch(REQUESTS, "", &fields).await;
        let mut watch = watch.map_err(JoinError::Api)?;
        while let Ok(item) = watch.next().await {
            let StreamItem::Event { object, .. } = item else { continue };
            let request: Value = serde_json::from_slice(&object).unwrap_or_default();
            if let Some(found) = verdict(&request, name)? {
                return Ok(found);
            }
        }
        // The watch ended; the request may have been answered meanwhile.
        let key = ObjectKey::new("", name);
        let request = client.get(REQUESTS, &key).await.map_err(JoinError::Api)?;
        if let Some(found) = verdict(&request, name)? {
            return Ok(found);
        }
    }
}

fn verdict(request: &Value, name: &str) -> Result<Option<String>, JoinError> {
    let conditions = request.pointer("/status/conditions").and_then(Value::as_array);
    for condition in conditions.into_iter().flatten() {
        if matches!(condition["type"].as_str(), Some("Denied" | "Failed")) {
            let why = condition["message"].as_str().unwrap_or("denied");
            return Err(JoinError::NotSigned(format!("certificate request {name}: {why}")));
        }
    }
    let certificate = request.pointer("/status/certificate").and_then(Value::as_str);
    let decoded = certificate.and_then(|text| STANDARD.decode(text).ok());
    Ok(decoded.and_then(|bytes| String::from_utf8(bytes).ok()))
}
