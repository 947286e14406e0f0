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
/// The API server refused it, or is unavailable.
pub async fn create_class(client: &Client) -> Result<(), ClientError> {
    let class = json!({"apiVersion": Kind::GatewayClass.resource().api_version,
        "kind": "GatewayClass", "metadata": {"name": "knarr"},
        "spec": {"controllerName": GATEWAY_CONTROLLER}});
    for _ in 0..MAX_POLLS {
        match client.create(Kind::GatewayClass.resource(), "", &class).await {
            Err(error) if is_unserved(&error) => tokio::time::sleep(POLL_INTERVAL).await,
            other => return created(other),
        }
    }
    Ok(())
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
