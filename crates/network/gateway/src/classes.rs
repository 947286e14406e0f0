//! Maintains the IngressClasses for `--ingress-classes`.
//!
//! A missing class is created. One of another controller is annotated, because `spec.controller` is
//! immutable. Both changes are undone for a class that is no longer listed.

use std::time::Duration;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_api_core::{ApiRequest, ObjectKey, PatchType};
use knarr_client::{Client, ClientError, is_transient, retry};
use knarr_gateway_core::Kind;
use knarr_ingress_annotations_core::{
    INGRESS_CLASSES, SERVED_CLASS, is_served, unhonoured_settings,
};
use knarr_json_core::{Value, json};
use tracing::warn;

use crate::definitions::created;

/// The retry timeout for an unavailable API server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the gateway serve these classes besides its own.
pub async fn serve_classes(client: &Client, names: &[String]) {
    if let Err(error) = retry(RETRY_TIMEOUT, || sync(client, names), is_transient).await {
        warn!(%error, "failed to update the IngressClasses for --ingress-classes");
    }
    if names.iter().any(|name| name == "nginx") {
        warn_of_config_maps(client).await;
    }
}

/// Logs the protections in ingress-nginx's ConfigMaps, which its Ingresses lose here.
async fn warn_of_config_maps(client: &Client) {
    let query = "labelSelector=app.kubernetes.io%2Fname%3Dingress-nginx";
    let list = client.list(Kind::ConfigMap.resource(), "", query).await;
    let list = list.inspect_err(|error| warn!(%error, "failed to list ingress-nginx's ConfigMaps"));
    for map in list.unwrap_or_default()["items"].as_array().into_iter().flatten() {
        let [namespace, name] = ["namespace", "name"].map(|key| map["metadata"][key].as_str());
        for setting in unhonoured_settings(map) {
            warn!(namespace, name, "{}", setting.message());
        }
    }
}

async fn sync(client: &Client, names: &[String]) -> Result<(), ClientError> {
    let list = client.list(INGRESS_CLASSES, "", "").await?;
    for class in list["items"].as_array().into_iter().flatten() {
        let name = class["metadata"]["name"].as_str().unwrap_or_default();
        let key = ObjectKey::new("", name);
        let is_listed = names.iter().any(|listed| listed == name);
        let current_mark = class["metadata"]["annotations"][SERVED_CLASS].as_str();

        if !is_listed && current_mark == Some("created") {
            let version = &class["metadata"]["resourceVersion"];
            let options = json!({"preconditions": {"resourceVersion": version}});
            client.delete(INGRESS_CLASSES, &key, &options).await?;
            continue;
        }

        let mark = if !is_listed && current_mark.is_some() {
            // An adopted class is released, not deleted.
            Value::Null
        } else if is_listed && !is_served(class) {
            "adopted".into()
        } else {
            continue;
        };

        let patch = json!({"metadata": {"annotations": {SERVED_CLASS: mark}}});
        client
            .request(&ApiRequest::patch(INGRESS_CLASSES, &key, "", PatchType::Merge, patch))
            .await?;
    }

    for name in names {
        let class = json!({"apiVersion": INGRESS_CLASSES.api_version, "kind": "IngressClass",
            "metadata": {"name": name, "annotations": {SERVED_CLASS: "created"}},
            "spec": {"controller": GATEWAY_CONTROLLER}});
        created(client.create(INGRESS_CLASSES, "", &class).await)?;
    }
    Ok(())
}
