//! Installs the Gateway API CRDs and the default GatewayClass. Existing CRDs are never updated.

use std::collections::BTreeSet;
use std::time::Duration;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_api_core::{Method, Reason, Resource};
use knarr_client::discovery::is_unserved;
use knarr_client::{Client, ClientError};
use knarr_gateway_core::Kind;
use knarr_json_core::{Value, json};
use tracing::warn;

const DEFINITIONS: Resource = Resource::new("apiextensions.k8s.io/v1", "customresourcedefinitions");
const GROUP: &str = "gateway.networking.k8s.io";
/// The pointer to a CRD's bundle version.
const BUNDLE: &str = "/metadata/annotations/gateway.networking.k8s.io~1bundle-version";
/// The number of polls until a new CRD must be served.
const MAX_POLLS: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Installs the Gateway API CRDs unless they already exist, and a GatewayClass for this gateway.
pub async fn install(client: Client) {
    if let Err(error) = try_install(&client).await {
        warn!(%error, "failed to install the Gateway API CRDs");
    }
}

async fn try_install(client: &Client) -> Result<(), ClientError> {
    if served(client).await.len() < Kind::GATEWAY_API.len() {
        define(client).await?;
    }
    create_class(client).await
}

/// Creates this gateway's GatewayClass unless it exists.
///
/// # Errors
/// The API server refused it, is unavailable, or does not begin to serve its kind.
pub async fn create_class(client: &Client) -> Result<(), ClientError> {
    let class = json!({"apiVersion": Kind::GatewayClass.resource().api_version,
        "kind": "GatewayClass", "metadata": {"name": "knarr"},
        "spec": {"controllerName": GATEWAY_CONTROLLER}});
    let create = || client.create(Kind::GatewayClass.resource(), "", &class);

    let mut answer = create().await;
    for _ in 1..MAX_POLLS {
        if !answer.as_ref().is_err_and(is_unserved) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        answer = create().await;
    }
    created(answer)
}

/// Creates the definitions that are missing, unless there are some of another release.
async fn define(client: &Client) -> Result<(), ClientError> {
    let bundled = crate::crds::unpack();
    let existing = client.list(DEFINITIONS, "", "").await?;
    let existing = existing["items"].as_array().into_iter().flatten();
    let existing: Vec<&Value> = existing.filter(|crd| crd["spec"]["group"] == GROUP).collect();

    let bundle = bundled[0].pointer(BUNDLE);
    // Existing CRDs of this release may be from an interrupted earlier start.
    if existing.iter().all(|crd| crd.pointer(BUNDLE) == bundle) {
        for definition in &bundled {
            created(client.create(DEFINITIONS, "", definition).await)?;
        }
    }
    Ok(())
}

/// Treats an object that already exists as created.
pub(crate) fn created(answer: Result<Value, ClientError>) -> Result<(), ClientError> {
    match answer {
        Err(error) if !error.is(Reason::AlreadyExists) => Err(error),
        _ => Ok(()),
    }
}

/// The kinds of the Gateway API that the cluster serves.
async fn served(client: &Client) -> BTreeSet<Kind> {
    let mut served = BTreeSet::new();
    let versions = Kind::GATEWAY_API.iter().map(|(_, resource)| resource.api_version);
    for version in versions.collect::<BTreeSet<_>>() {
        let target = format!("/apis/{version}");
        let body = client.send(Method::Get, &target, "application/json", Default::default()).await;
        let Ok(body) = body else { continue };

        let list: Value = serde_json::from_slice(&body).unwrap_or_default();
        let names = list["resources"].as_array().into_iter().flatten();
        let names: BTreeSet<&str> =
            names.filter_map(|resource| resource["name"].as_str()).collect();

        let kinds = Kind::GATEWAY_API.iter().filter(|(_, resource)| {
            resource.api_version == version && names.contains(resource.plural)
        });
        served.extend(kinds.map(|(kind, _)| *kind));
    }
    served
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use async_trait::async_trait;
    use bytes::Bytes;
    use knarr_client::{EventSource, InProcess, RawRequest};

    use super::*;

    /// Answers its first requests as upstream does for a group that it lacks.
    struct Server {
        unserved: usize,
        requests: AtomicUsize,
    }

    #[async_trait]
    impl InProcess for Server {
        async fn send(&self, _: RawRequest<'_>) -> Result<(u16, Bytes), ClientError> {
            if self.requests.fetch_add(1, Ordering::Relaxed) < self.unserved {
                return Ok((404, "404 page not found\n".into()));
            }
            Ok((201, "{}".into()))
        }

        async fn watch(&self, _: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError> {
            panic!("a GatewayClass is created without a watch")
        }
    }

    fn client(unserved: usize) -> Client {
        Client::in_process(Arc::new(Server { unserved, requests: AtomicUsize::new(0) }))
    }

    #[tokio::test]
    async fn class_is_created_once_its_kind_is_served() {
        assert!(create_class(&client(2)).await.is_ok());
    }

    #[tokio::test]
    async fn kind_that_is_never_served_is_an_error() {
        let answer = create_class(&client(MAX_POLLS)).await;
        assert!(answer.as_ref().is_err_and(is_unserved), "{answer:?}");
    }
}
