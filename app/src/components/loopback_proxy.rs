//! Makes node ports and LoadBalancer ports reachable on 127.0.0.1, and implements `--publish`.
//!
//! Packet rules would need the machine-wide `route_localnet` sysctl, so this is a userspace proxy
//! to the Service's cluster IP. TCP only.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use knarr_api_core::json::text;
use knarr_api_core::{ObjectKey, Resource};
use knarr_informer::{Informers, Scope};
use knarr_network_api_core::reserved_ports::{self, ReservedPorts};
use knarr_reconcile_core::Change;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tracing::{debug, warn};

use crate::base::fatal::Fatal;
use crate::config::publish::Published;

const SERVICES: Resource = Resource::new("v1", "services");
/// Capacity of the channel of watch events.
const MAX_ITEMS: usize = 256;
/// Delay after a failed `accept`, for example when out of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// The backend address for each local port.
type Targets = BTreeMap<u16, SocketAddr>;

/// `None` until the Services have been listed.
type Known = watch::Receiver<Option<Targets>>;

/// Binds the `--publish` ports.
pub(crate) async fn listen(wanted: &[Published]) -> Result<Vec<(TcpListener, u16)>, Fatal> {
    let mut listeners = Vec::new();
    for Published { at, port } in wanted {
        let listener = TcpListener::bind(at).await.map_err(|error| {
            Fatal(format!("--publish {at}:{port}: failed to listen on {at}: {error}"))
        })?;
        listeners.push((listener, *port));
    }
    Ok(listeners)
}

/// Forwards connections until shutdown.
pub(crate) async fn run(
    informers: Informers,
    published: Vec<(TcpListener, u16)>,
    mut shutdown: watch::Receiver<bool>,
) {
    let (send, mut items) = mpsc::channel(MAX_ITEMS);
    let mut tasks = JoinSet::new();
    tasks.spawn(informers.subscribe(Scope::all(SERVICES), send));
    let (publish, targets) = watch::channel(None);
    for (listener, port) in published {
        tasks.spawn(accept(listener, port, targets.clone()));
    }
    let (mut services, mut open) = (Services::default(), BTreeMap::new());
    loop {
        tokio::select! {
            Some((_, change)) = items.recv() => {
                services.apply(change);
                if services.synced && items.is_empty() {
                    let wanted = services.targets();
                    // Reserved ports are reached by `--publish` only.
                    let mut free = wanted.clone();
                    free.retain(|port, _| !services.is_reserved(*port));
                    open_ports(&free, &mut open, &mut tasks, &targets).await;
                    publish.send_replace(Some(wanted));
                }
            }
            () = async { drop(shutdown.wait_for(|shutdown| *shutdown).await) } => return,
        }
    }
}

/// Opens and closes listeners to match `wanted`.
async fn open_ports(
    wanted: &Targets,
    open: &mut BTreeMap<u16, AbortHandle>,
    tasks: &mut JoinSet<()>,
    targets: &Known,
) {
    open.retain(|port, task| {
        let is_wanted = wanted.contains_key(port);
        if !is_wanted {
            task.abort();
        }
        is_wanted
    });
    for port in wanted.keys() {
        if open.contains_key(port) {
            continue;
        }
        match TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).await {
            Ok(listener) => {
                open.insert(*port, tasks.spawn(accept(listener, *port, targets.clone())));
            }
            Err(error) => warn!(port, %error, "failed to listen on 127.0.0.1 for a Service"),
        }
    }
}

async fn accept(listener: TcpListener, port: u16, targets: Known) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let mut targets = targets.clone();
                tokio::spawn(async move {
                    // Just after startup, the Services have not been listed yet.
                    let known = targets.wait_for(Option::is_some).await.ok();
                    let target = known.and_then(|known| known.as_ref()?.get(&port).copied());
                    if let Err(error) = pass_on(stream, target).await {
                        debug!(port, ?target, %error, "failed to forward a connection");
                    }
                });
            }
            Err(error) => {
                debug!(port, %error, "failed to accept a connection");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn pass_on(mut from: TcpStream, target: Option<SocketAddr>) -> io::Result<()> {
    let target = target.ok_or_else(|| io::Error::other("no Service has this port"))?;
    let mut to = TcpStream::connect(target).await?;
    from.set_nodelay(true)?;
    to.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut from, &mut to).await.map(drop)
}

/// The local ports of each Service.
#[derive(Default)]
struct Services {
    synced: bool,
    /// Each with its creation timestamp.
    known: BTreeMap<ObjectKey, (String, Targets)>,
    reserved: ReservedPorts,
}

impl Services {
    fn apply(&mut self, change: Change) {
        let read = |object: &[u8]| serde_json::from_slice(object).unwrap_or_default();
        match change {
            Change::Restarted(_) => *self = Self::default(),
            Change::Synced(_) => self.synced = true,
            Change::Put(object, _) => {
                let service: Value = read(&object);
                if key(&service) == reserved_ports::key() {
                    self.reserved = ReservedPorts::of_service(&service);
                }
                let created = text(&service, "/metadata/creationTimestamp").to_owned();
                self.known.insert(key(&service), (created, targets(&service)));
            }
            Change::Deleted(object, _) => drop(self.known.remove(&key(&read(&object)))),
        }
    }

    /// If two Services use the same port, the first by name wins.
    fn targets(&self) -> Targets {
        let all = self.known.values().rev().flat_map(|(_, targets)| targets);
        all.map(|(port, target)| (*port, *target)).collect()
    }

    /// Whether the cluster needs a port, or the gateway has the oldest claim to it. A listener on
    /// 127.0.0.1 would keep the gateway from binding the port on any address.
    fn is_reserved(&self, port: u16) -> bool {
        let gateway = ObjectKey::new("kube-system", "gateway");
        let has_port = |(_, targets): &(String, Targets)| targets.contains_key(&port);
        let is_oldest = || {
            let claims = self.known.iter().filter(|(_, service)| has_port(service));
            claims
                .map(|(key, (created, _))| (created, key))
                .min()
                .is_some_and(|(_, key)| *key == gateway)
        };
        self.reserved.contains("TCP", port)
            || self.known.get(&gateway).is_some_and(has_port) && is_oldest()
    }
}

fn key(service: &Value) -> ObjectKey {
    ObjectKey::new(text(service, "/metadata/namespace"), text(service, "/metadata/name"))
}

/// The node ports of a Service, plus its own ports if it is of type LoadBalancer.
fn targets(service: &Value) -> Targets {
    let spec = &service["spec"];
    let ip = spec["clusterIP"].as_str().and_then(|ip| ip.parse::<IpAddr>().ok());
    let is_open = matches!(spec["type"].as_str(), Some("NodePort" | "LoadBalancer"));
    let Some(ip) = ip.filter(|_| is_open) else { return Targets::new() };
    let is_balanced = spec["type"] == "LoadBalancer";
    let ports = spec["ports"].as_array().into_iter().flatten();
    let number = |port: &Value| port.as_u64().and_then(|port| u16::try_from(port).ok());
    let open = ports.filter(|port| matches!(port["protocol"].as_str(), None | Some("TCP")));
    open.flat_map(|port| {
        let own = number(&port["port"]);
        let at = [number(&port["nodePort"]), own.filter(|_| is_balanced)];
        at.into_iter().flatten().filter_map(move |at| Some((at, SocketAddr::new(ip, own?))))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn published_ports_are_parsed_in_docker_syntax() {
        let read = |text: &str| Published::parse(text).map(|p| (p.at.to_string(), p.port));
        assert_eq!(read("8080:80"), Ok(("127.0.0.1:8080".to_owned(), 80)));
        assert_eq!(read("0.0.0.0:8080:80"), Ok(("0.0.0.0:8080".to_owned(), 80)));
        assert_eq!(read("[::1]:8080:80"), Ok(("[::1]:8080".to_owned(), 80)));
        for bad in ["80", "x:80", "8080:x", "8080:80:x", "99999:80", ""] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn gateway_keeps_its_ports_unless_another_service_is_older() {
        let mut services = Services::default();
        for (namespace, name, second, ports) in [
            ("default", "older", 1, [80, 81]),
            ("kube-system", "gateway", 2, [80, 443]),
            ("default", "newer", 3, [443, 444]),
        ] {
            let created = format!("2026-01-01T00:00:0{second}Z");
            let service = json!({
                "metadata": {"namespace": namespace, "name": name, "creationTimestamp": created},
                "spec": {"type": "LoadBalancer", "clusterIP": "10.43.0.9",
                    "ports": ports.map(|port| json!({"port": port}))}});
            services.apply(Change::Put(service.to_string().into(), 1));
        }
        let reserved = [80, 81, 443, 444].map(|port| services.is_reserved(port));
        assert_eq!(reserved, [false, false, true, false]);
    }

    #[test]
    fn only_node_port_and_load_balancer_ports_are_proxied() {
        let service = |kind: &str| {
            let ports = json!([{"port": 80, "nodePort": 30080},
                {"port": 53, "nodePort": 30053, "protocol": "UDP"}]);
            json!({"metadata": {"name": kind}, "spec": {"type": kind, "clusterIP": "10.43.0.9",
                "ports": ports}})
        };
        let ports = |kind: &str| targets(&service(kind)).into_keys().collect::<Vec<_>>();
        assert!(ports("ClusterIP").is_empty());
        assert_eq!(ports("NodePort"), [30080]);
        assert_eq!(ports("LoadBalancer"), [80, 30080]);
        let to: SocketAddr = "10.43.0.9:80".parse().expect("an address");
        assert!(targets(&service("LoadBalancer")).values().all(|target| *target == to));
    }
}
