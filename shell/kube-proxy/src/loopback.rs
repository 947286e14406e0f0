//! Makes node ports and LoadBalancer ports reachable on 127.0.0.1, and implements `--publish`.
//!
//! Packet rules would need the machine-wide `route_localnet` sysctl, so this is a userspace proxy
//! to the Service's cluster IP. TCP only.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use knarr_api_core::Resource;
use knarr_informer::{Informers, Scope};
use knarr_kube_proxy_core::loopback::{Services, Targets};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tracing::{debug, warn};

const SERVICES: Resource = Resource::new("v1", "services");
/// Capacity of the channel of watch events.
const MAX_ITEMS: usize = 256;
/// Delay after a failed `accept`, for example when out of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// `None` until the Services have been listed.
type CurrentTargets = watch::Receiver<Option<Targets>>;

/// Forwards connections until shutdown. Each listener in `published` forwards to its Service port.
pub async fn run(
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
    targets: &CurrentTargets,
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

async fn accept(listener: TcpListener, port: u16, targets: CurrentTargets) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let mut targets = targets.clone();
                tokio::spawn(async move {
                    // Just after startup, the Services have not been listed yet.
                    let known = targets.wait_for(Option::is_some).await.ok();
                    let target = known.and_then(|known| known.as_ref()?.get(&port).copied());
                    if let Err(error) = forward(stream, target).await {
                        debug!(port, ?target, %error, "failed to forward a connection");
                    }
                });
            }
            Err(error) => {
                debug!(port, %error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_DELAY).await;
            }
        }
    }
}

async fn forward(mut from: TcpStream, target: Option<SocketAddr>) -> io::Result<()> {
    let target = target.ok_or_else(|| io::Error::other("no Service has this port"))?;
    let mut to = TcpStream::connect(target).await?;
    from.set_nodelay(true)?;
    to.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut from, &mut to).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn connection_waits_for_the_list_of_services_and_closes_without_a_target() {
        let bind = async || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (proxy, backend) = (bind().await, bind().await);
        let (address, (publish, targets)) = (proxy.local_addr().unwrap(), watch::channel(None));
        tokio::spawn(accept(proxy, 80, targets));
        let mut client = TcpStream::connect(address).await.unwrap();
        tokio::task::yield_now().await;
        publish.send_replace(Some([(80, backend.local_addr().unwrap())].into()));
        backend.accept().await.unwrap().0.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
        publish.send_replace(Some(Targets::new()));
        assert!(TcpStream::connect(address).await.unwrap().read_u8().await.is_err());
    }
}
