//! The Service that reserves the gateway's ports on the nodes' addresses, so that no LoadBalancer
//! Service, whoever owns it, takes the gateway's traffic. It has no endpoints, so an annotation
//! tells `--publish` which ports are bound.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_api_core::{Method, ObjectKey, PatchType, Reason};
use knarr_client::{Client, ClientError};
use knarr_gateway_core::{BOUND_PORTS, Kind, LocalPort, Protocol, Router};
use knarr_ingress_annotations_core::DEFAULT_CERTIFICATE;
use knarr_json_core::{Value, json};
use tokio::sync::watch;
use tracing::warn;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "gateway";
/// The delay after a failed write of the Service.
const RETRY: Duration = Duration::from_secs(5);

/// The gateway's ports on the host.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct HostPorts {
    /// Each with its transport protocol: `(80, "TCP")`.
    wanted: BTreeSet<(u16, &'static str)>,
    /// The value of [`BOUND_PORTS`].
    bound: String,
    has_default_certificate: bool,
}

/// `http` and `https` are the host ports for listeners on 80 and 443.
pub(crate) fn of<C>(
    router: &Router<C>,
    taken: &BTreeSet<LocalPort>,
    (http, https): (u16, u16),
) -> HostPorts {
    let (ports, has_default_certificate) = (router.ports(), router.has_default_certificate());
    let transport = |protocol| if protocol == Protocol::Udp { "UDP" } else { "TCP" };
    let wanted = ports.iter().map(|(_, (port, protocol))| (*port, transport(*protocol))).collect();
    let bound = ports.difference(taken).filter(|(_, (_, protocol))| *protocol != Protocol::Udp);
    let pairs = bound.map(|(_, (port, _))| match *port {
        port if port == http => format!("80={port}"),
        port if port == https => format!("443={port}"),
        port => format!("{port}={port}"),
    });
    HostPorts { wanted, bound: pairs.collect::<Vec<_>>().join(","), has_default_certificate }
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
    if ports.wanted.is_empty() {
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
            "annotations": {
                BOUND_PORTS: ports.bound,
                DEFAULT_CERTIFICATE: ports.has_default_certificate.to_string(),
            },
        },
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": GATEWAY_CONTROLLER,
            "allocateLoadBalancerNodePorts": false,
            "ports": ports.wanted.iter().map(port).collect::<Value>(),
        },
    })
}
