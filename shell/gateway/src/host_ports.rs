//! The Service that reserves the gateway's ports on the nodes' addresses, so that no LoadBalancer
//! Service, whoever owns it, takes the gateway's traffic. It has no endpoints.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_api_core::{Method, ObjectKey, PatchType, Reason};
use knarr_client::{Client, ClientError};
use knarr_gateway_core::{Kind, LocalPort, Protocol};
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::warn;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "gateway";
/// The delay after a failed write of the Service.
const RETRY: Duration = Duration::from_secs(5);

/// Ports with their transport protocols: `(80, "TCP")`.
pub(crate) type HostPorts = BTreeSet<(u16, &'static str)>;

/// The host ports that the gateway listens on.
pub(crate) fn of(ports: &BTreeSet<LocalPort>) -> HostPorts {
    let transport = |protocol| if protocol == Protocol::Udp { "UDP" } else { "TCP" };
    ports.iter().map(|(_, (port, protocol))| (*port, transport(*protocol))).collect()
}

/// Keeps the Service in sync with `ports`, which is `None` until they are known. `addresses` are
/// the gateway's.
pub(crate) async fn sync_service(
    client: Client,
    addresses: Vec<IpAddr>,
    mut ports: watch::Receiver<Option<HostPorts>>,
) {
    while ports.changed().await.is_ok() {
        let Some(wanted) = ports.borrow_and_update().clone() else { continue };
        if let Err(error) = write(&client, &addresses, &wanted).await {
            warn!(%error, "failed to write the Service with the gateway's ports; will retry");
            tokio::time::sleep(RETRY).await;
            ports.mark_changed();
        }
    }
}

async fn write(
    client: &Client,
    addresses: &[IpAddr],
    ports: &HostPorts,
) -> Result<(), ClientError> {
    let (services, key) = (Kind::Service.resource(), ObjectKey::new(NAMESPACE, NAME));
    if ports.is_empty() {
        return match client.delete(services, &key, &json!({})).await {
            Err(error) if !error.is(Reason::NotFound) => Err(error),
            _ => Ok(()),
        };
    }
    let target = format!("{}?fieldManager=gateway&force=true", services.object_path(&key, ""));
    let body = service(ports).to_string().into();
    client.send(Method::Patch, &target, "application/apply-patch+yaml", body).await?;
    let ingress: Value = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "Proxy"})).collect();
    let status = json!({"status": {"loadBalancer": {"ingress": ingress}}});
    client.patch(services, &key, "status", PatchType::Merge, &status).await.map(drop)
}

/// Builds the Service. Its load balancer class keeps other controllers from assigning addresses,
/// and its proxy name label keeps kube-proxy from making rules.
fn service(ports: &HostPorts) -> Value {
    let port = |(port, protocol): &(u16, &str)| {
        let name = format!("{}-{port}", protocol.to_lowercase());
        json!({"name": name, "port": port, "protocol": protocol})
    };
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": NAME,
            "namespace": NAMESPACE,
            "labels": {"service.kubernetes.io/service-proxy-name": "gateway"},
        },
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": GATEWAY_CONTROLLER,
            "allocateLoadBalancerNodePorts": false,
            "ports": ports.iter().map(port).collect::<Value>(),
        },
    })
}
