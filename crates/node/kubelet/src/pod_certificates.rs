//! A task per `podCertificate` source, which requests its certificate and refreshes it.
//!
//! Every certificate gets a new key. Nothing is stored, so a restarted kubelet requests new ones.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{ObjectKey, encoded};
use knarr_client::{Backoff, ClientError};
use knarr_json_core::Value;
use knarr_kubelet_core::pod_certificates::{
    Credential, Outcome, PrivateKey, outcome, request, resource,
};
use knarr_os::clock::{now, sleep_until};
use knarr_typed_core::Pod;
use knarr_typed_core::k8s_openapi::api::core::v1::PodCertificateProjection;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::agent::{Node, blocking};
use crate::secret_configmap_manager::{ACCOUNTS, CachedObject, publish, seed, watch_selected};
use crate::{NODES, node_status, pod_key};

const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(60);
/// How long a signer may take before a FailedMount Event is recorded.
const PATIENCE: Duration = Duration::from_secs(2);

/// Starts the task of a source. It ends when the receiver is dropped.
pub(crate) fn start(
    node: &Arc<Node>,
    pod: &Pod,
    source: PodCertificateProjection,
) -> watch::Receiver<CachedObject> {
    let (send, receive) = watch::channel(CachedObject::Unknown);
    let issuer = Issuer { node: node.clone(), pod: pod.clone(), source, send };

    tokio::spawn(async move {
        tokio::select! {
            () = issuer.send.closed() => {}
            never = issuer.run() => match never {},
            never = issuer.report_pending() => match never {},
        }
    });
    receive
}

struct Issuer {
    node: Arc<Node>,
    pod: Pod,
    source: PodCertificateProjection,
    send: watch::Sender<CachedObject>,
}

impl Issuer {
    async fn run(&self) -> Infallible {
        let mut credential = self.obtain().await;
        loop {
            let pod = crate::key(&self.pod);
            let signer = &self.source.signer_name;
            info!(%pod, signer, "a Pod certificate was issued");
            publish(&self.send, CachedObject::Certificate(credential.clone()));
            sleep_until(credential.refresh_at(seed(&self.pod))).await;
            credential = tokio::select! {
                next = self.obtain() => next,
                never = self.report_deadlines(&credential) => match never {},
            };
        }
    }

    async fn report_pending(&self) -> Infallible {
        tokio::time::sleep(PATIENCE).await;
        if *self.send.borrow() == CachedObject::Unknown {
            let signer = &self.source.signer_name;
            let why = format!("waiting for the signer {signer:?} to issue a certificate");
            publish(&self.send, CachedObject::Refused(why));
        }
        pending().await
    }

    async fn report_deadlines(&self, credential: &Credential) -> Infallible {
        for (at, reason, message) in credential.deadlines() {
            while now() < at {
                sleep_until(at).await;
            }
            node_status::event(&self.node, &self.pod, true, reason, message);
        }
        pending().await
    }

    /// Gets a new key and certificate. Never returns once the signer has refused.
    async fn obtain(&self) -> Credential {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        let mut key = None;
        loop {
            match self.attempt(&mut key).await {
                Ok(Outcome::Issued(credential)) => return credential,
                Ok(Outcome::Refused { reason, message }) => {
                    node_status::event(&self.node, &self.pod, true, reason, &message);
                    publish(&self.send, CachedObject::Refused(message));
                    return pending().await;
                }
                Err(error) => {
                    let pod = crate::key(&self.pod);
                    warn!(%pod, error, "failed to get a Pod certificate; will retry");
                    publish(&self.send, CachedObject::Refused(error));
                    backoff.sleep().await;
                }
            }
        }
    }

    /// Makes one request and waits for its answer. `key` is kept between attempts.
    async fn attempt(&self, key: &mut Option<(PrivateKey, Vec<u8>)>) -> Result<Outcome, String> {
        let (key, stub) = match key {
            Some(key) => key,
            None => {
                let key_type = self.source.key_type.clone();
                let new = blocking(move || pod_key::generate(&key_type)).await;
                key.insert(new.map_err(|error| format!("failed to generate a key: {error}"))?)
            }
        };

        let created = self.create(stub).await;
        let created = created
            .map_err(|error| format!("failed to create a PodCertificateRequest: {error}"))?;

        let name = created["metadata"]["name"].as_str().unwrap_or_default();
        let answer = self.wait_for_outcome(name, key).await;
        answer.ok_or_else(|| format!("PodCertificateRequest {name} was deleted without an answer"))
    }

    async fn create(&self, stub: &[u8]) -> Result<Value, ClientError> {
        let client = &self.node.client;
        let namespace = crate::key(&self.pod).namespace;
        let account = self.pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
        let account = ObjectKey::new(&*namespace, account.unwrap_or("default"));
        let account = client.get(ACCOUNTS, &account).await?;
        let node = client.get(NODES, &ObjectKey::new("", &*self.node.config.name)).await?;

        let features = self.node.config.features;
        let request = request(&self.pod, &self.source, (&node, &account), stub, features);
        client.create(resource(features), &namespace, &request).await
    }

    /// Watches a request until it is answered; `None` if it is deleted first.
    async fn wait_for_outcome(&self, name: &str, key: &PrivateKey) -> Option<Outcome> {
        let (send, mut receive) = watch::channel(CachedObject::Unknown);
        // The Node authorizer requires the node's name in the selector.
        let fields =
            encoded(&format!("metadata.name={name},spec.nodeName={}", self.node.config.name));
        let namespace = crate::key(&self.pod).namespace;
        let requests = resource(self.node.config.features);

        let answered = async {
            while receive.changed().await.is_ok() {
                match receive.borrow_and_update().clone() {
                    CachedObject::Absent => break,
                    CachedObject::Here(request) => match outcome(&request, key) {
                        None => {}
                        answer => return answer,
                    },
                    refused => publish(&self.send, refused),
                }
            }
            None
        };

        tokio::select! {
            answer = answered => answer,
            never = watch_selected(&self.node.client, (requests, &namespace), &fields, &send) => {
                match never {}
            }
        }
    }
}
