//! Gets a kubelet's certificates with CertificateSigningRequests.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::names::node_server_name;
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::{Client, StreamItem};
use knarr_informer::now;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::{Identity, PkiError, Signed, Signer, Usage};
use tracing::info;

use crate::RequestError;

const REQUESTS: Resource = Resource::new("certificates.k8s.io/v1", "certificatesigningrequests");
/// The signer and the key usage of a client certificate.
const CLIENT: (&str, &str) = ("kubernetes.io/kube-apiserver-client-kubelet", "client auth");
const SERVING: (&str, &str) = ("kubernetes.io/kubelet-serving", "server auth");
/// The wait for a certificate, which knarr's controller approves at once.
const AUTOMATIC_APPROVAL: Duration = Duration::from_secs(120);
/// How long upstream's kubelet waits for a request that a person may have to approve.
const MANUAL_APPROVAL: Duration = Duration::from_mins(15);
/// The validity of certificates from [`issue`]: the controller manager's default.
const ISSUED_LIFE: Duration = Duration::from_hours(365 * 24);

/// A node's certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificates {
    /// For the API server and other nodes.
    pub client: Signed,
    /// For the node's own server.
    pub serving: Signed,
}

/// Gets a client certificate for a new key.
pub(crate) async fn client_certificate(
    client: &Client,
    name: &str,
) -> Result<Signed, RequestError> {
    let key = knarr_pki::new_key().map_err(RequestError::Pki)?;
    request(client, &node_identity(name), key, CLIENT, MANUAL_APPROVAL).await
}

/// Gets a serving certificate for the node's name and addresses.
pub(crate) async fn serving_certificate(
    client: &Client,
    name: &str,
    addresses: &[IpAddr],
) -> Result<Signed, RequestError> {
    let dns = vec![name.to_owned()];
    let identity = Identity { dns, addresses: addresses.to_vec(), ..node_identity(name) };
    let key = knarr_pki::new_key().map_err(RequestError::Pki)?;
    request(client, &identity, key, SERVING, MANUAL_APPROVAL).await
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

/// Signs the certificates that [`both_certificates`] would get, without the API.
pub(crate) fn issue(
    signer: &Signer,
    name: &str,
    node_key: String,
) -> Result<Certificates, PkiError> {
    let sign = |identity: Identity, key: String, usage| {
        let request = knarr_pki::request_for_key(&identity, &key)?;
        Ok::<_, PkiError>(Signed { certificate: signer.sign(&request, usage, ISSUED_LIFE)?, key })
    };
    Ok(Certificates {
        client: sign(node_identity(name), node_key, Usage::Client)?,
        serving: sign(serving_identity(name), knarr_pki::new_key()?, Usage::Server)?,
    })
}

/// Gets a client certificate for `client_key` (PEM) with the credentials in `config`, and then uses
/// it to get a serving certificate.
pub(crate) async fn both_certificates(
    config: &Kubeconfig,
    name: &str,
    client_key: String,
) -> Result<Certificates, RequestError> {
    let identity = node_identity(name);
    let bootstrap = Client::connect(config).map_err(RequestError::Pki)?.named("kubelet");
    let client = request(&bootstrap, &identity, client_key, CLIENT, AUTOMATIC_APPROVAL).await?;
    info!(node = name, "obtained the node's client certificate");

    let config = config.with_client(client.clone());
    let authenticated = bootstrap.with_credentials(&config).map_err(RequestError::Pki)?;
    let identity = serving_identity(name);
    let key = knarr_pki::new_key().map_err(RequestError::Pki)?;
    let serving = request(&authenticated, &identity, key, SERVING, AUTOMATIC_APPROVAL).await?;
    Ok(Certificates { client, serving })
}

/// Requests a certificate for a key, and waits for it.
async fn request(
    client: &Client,
    identity: &Identity,
    key: String,
    (signer, usage): (&str, &str),
    timeout: Duration,
) -> Result<Signed, RequestError> {
    let request = knarr_pki::request_for_key(identity, &key).map_err(RequestError::Pki)?;
    let name = format!("node-csr-{:x}", now().as_nanosecond());
    let object = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": name},
        "spec": {"request": STANDARD.encode(request), "signerName": signer,
            "usages": ["digital signature", usage]},
    });

    client.create(REQUESTS, "", &object).await.map_err(RequestError::Api)?;
    let waited = tokio::time::timeout(timeout, wait_for_certificate(client, &name)).await;
    let certificate = waited.map_err(|_| RequestError::TimedOut(name))??;
    Ok(Signed { certificate, key })
}

async fn wait_for_certificate(client: &Client, name: &str) -> Result<String, RequestError> {
    let fields = format!("fieldSelector=metadata.name%3D{name}");
    loop {
        let watch = client.watch(REQUESTS, "", &fields).await;
        let mut watch = watch.map_err(RequestError::Api)?;
        while let Ok(item) = watch.next().await {
            let StreamItem::Event { object, .. } = item else { continue };
            let request: Value = serde_json::from_slice(&object).unwrap_or_default();
            if let Some(certificate) = issued_certificate(&request, name)? {
                return Ok(certificate);
            }
        }

        // The watch ended; the request may have been answered meanwhile.
        let key = ObjectKey::new("", name);
        let request = client.get(REQUESTS, &key).await.map_err(RequestError::Api)?;
        if let Some(certificate) = issued_certificate(&request, name)? {
            return Ok(certificate);
        }
    }
}

fn issued_certificate(request: &Value, name: &str) -> Result<Option<String>, RequestError> {
    let conditions = request.pointer("/status/conditions").and_then(Value::as_array);
    for condition in conditions.into_iter().flatten() {
        if matches!(condition["type"].as_str(), Some("Denied" | "Failed")) {
            let why = condition["message"].as_str().unwrap_or("denied");
            return Err(RequestError::NotSigned(format!("certificate request {name}: {why}")));
        }
    }
    let certificate = request.pointer("/status/certificate").and_then(Value::as_str);
    let decoded = certificate.and_then(|text| STANDARD.decode(text).ok());
    Ok(decoded.and_then(|bytes| String::from_utf8(bytes).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_request_is_final_even_if_it_has_a_certificate() {
        let mut request = json!({"status": {"conditions": [{"type": "Approved"}]}});
        assert_eq!(issued_certificate(&request, "r").unwrap(), None);
        request["status"]["certificate"] = STANDARD.encode("PEM").into();
        assert_eq!(issued_certificate(&request, "r").unwrap().as_deref(), Some("PEM"));
        request["status"]["conditions"][0]["type"] = "Denied".into();
        assert!(!issued_certificate(&request, "r").unwrap_err().is_retryable("n"));
    }
}
