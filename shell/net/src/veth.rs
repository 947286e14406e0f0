//! A routed veth pair per Pod.
//!
//! Invariant: a Pod cannot reach the node's loopback address, although connections from there reach
//! Pods.

use std::fmt;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures_util::TryStreamExt;
use knarr_kube_proxy_core::links::{DEFAULT_MTU, LinkSpec, LinkState, Mac, Sysctl, link_mtu};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressHeaderFlags;
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use netlink_packet_route::neighbour::NeighbourState;
use rtnetlink::{AddressAddRequest, Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};

use crate::host::HostNetwork;
use crate::links::{KeptLink, Origin, host_prefix, random_mac, read_link, router_sysctls};
use crate::namespace::enter;
use crate::nft::Table;

/// The link-local gateways of Pods. No interface has these addresses.
const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// The name of the link inside a Pod or a child node.
pub(crate) const INSIDE: &str = "eth0";

/// A failed network operation and its cause.
#[derive(Debug)]
pub struct NetError {
    what: String,
    source: Box<dyn std::error::Error + Send + Sync>,
}

impl std::error::Error for NetError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}

impl fmt::Display for NetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.source)
    }
}

type Source = Box<dyn std::error::Error + Send + Sync>;

/// Adds the failed operation to an error.
pub(crate) fn during<E: Into<Source>>(what: impl Into<String>) -> impl FnOnce(E) -> NetError {
    let what = what.into();
    move |error| NetError { what, source: error.into() }
}

/// The desired network attachment of a Pod.
#[derive(Clone, Debug)]
pub struct Attachment {
    /// Name of the host end, at most 15 bytes, unique on the machine.
    pub link: String,
    /// The Pod's addresses.
    pub addresses: Vec<IpAddr>,
}

/// The MAC addresses of a Pod's veth pair.
#[derive(Clone, Copy, Debug)]
pub struct VethMacs {
    /// Of the host end.
    pub host: Mac,
    /// Of the Pod's end.
    pub pod: Mac,
}

/// The Pod's side of a veth pair.
#[derive(Clone, Debug)]
pub(crate) struct PodEnd {
    netns: PathBuf,
    /// The path may name a process, and its id may be reused.
    inode: u64,
    mac: Mac,
    addresses: Vec<IpAddr>,
}

impl PodEnd {
    fn new(netns: &Path, mac: Mac, addresses: &[IpAddr]) -> Result<Self, NetError> {
        let inode = netns.metadata().map_err(during(format!("open {}", netns.display())))?.ino();
        Ok(Self { netns: netns.to_owned(), inode, mac, addresses: addresses.to_vec() })
    }

    /// Whether the Pod's namespace is still there.
    pub(crate) fn exists(&self) -> bool {
        self.netns.metadata().is_ok_and(|file| file.ino() == self.inode)
    }

    /// The host's side.
    fn host_end(self, mac: Mac, mtu: u32) -> KeptLink {
        let spec = LinkSpec {
            up: true,
            mac: Some(mac),
            mtu: Some(mtu),
            peers: self.addresses.iter().map(|address| (*address, self.mac)).collect(),
            sysctls: router_sysctls(self.addresses.iter().copied()),
            ..LinkSpec::default()
        };
        KeptLink { spec, origin: Origin::Pod(self) }
    }
}

pub(crate) fn open_namespace(netns: &Path) -> Result<File, NetError> {
    File::open(netns).map_err(during(format!("open {}", netns.display())))
}

/// The links of this node.
#[derive(Clone)]
pub struct Network {
    pub(crate) host: Handle,
    pub(crate) shared: Arc<HostNetwork>,
    /// The table that guards tunnels, once it is watched.
    pub(crate) tunnel_table: Arc<Mutex<Option<Table>>>,
    pod_mtu: Option<u32>,
}

impl Network {
    /// Opens netlink in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Netlink is unavailable.
    pub fn open() -> Result<Self, NetError> {
        let (connection, host, _) = rtnetlink::new_connection().map_err(during("open netlink"))?;
        tokio::spawn(connection);
        let shared = HostNetwork::current();
        Ok(Self { host, shared, tunnel_table: Arc::default(), pod_mtu: None })
    }

    /// Sets the MTU of new Pods; with `None` each gets the uplink's MTU of that moment.
    #[must_use]
    pub fn with_pod_mtu(self, pod_mtu: Option<u32>) -> Self {
        Self { pod_mtu, ..self }
    }

    /// Connects a Pod's network namespace, named by a path. Idempotent.
    ///
    /// # Errors
    /// [`NetError`]; partial changes are rolled back.
    pub async fn attach(&self, netns: &Path, want: &Attachment) -> Result<VethMacs, NetError> {
        let result = self.connect(netns, want).await;
        if result.is_err() {
            self.detach(&want.link).await.ok();
        }
        result
    }

    async fn connect(&self, netns: &Path, want: &Attachment) -> Result<VethMacs, NetError> {
        self.detach(&want.link).await?;
        let mtu = match self.pod_mtu {
            Some(mtu) => link_mtu([mtu], &want.addresses),
            None => link_mtu(self.uplink_mtus(&want.addresses).await, &want.addresses),
        };
        let macs = VethMacs { host: random_mac()?, pod: random_mac()? };
        let pod = PodEnd::new(netns, macs.pod, &want.addresses)?;
        let link = pod.clone().host_end(macs.host, mtu);
        self.create_pod_link(&want.link, &link.spec, &pod).await?;
        self.manage(&want.link, link).await.map(|()| macs)
    }

    /// Takes over the link of a running Pod from an earlier process, or makes it if it is gone.
    ///
    /// Both ends' neighbour entries are rewritten: earlier releases let udev replace the MACs.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn adopt(&self, netns: &Path, want: &Attachment) -> Result<(), NetError> {
        let Some(LinkState { mac: Some(mac), mtu, .. }) = find(&self.host, &want.link).await?
        else {
            return self.attach(netns, want).await.map(drop);
        };
        let addresses = want.addresses.clone();
        let pod_mac = within(open_namespace(netns)?, move |handle| {
            Box::pin(async move {
                let link = find(&handle, INSIDE).await?.ok_or_else(|| lost(INSIDE))?;
                for address in addresses {
                    neighbour(&handle, link.index, gateway(address), &mac).await?;
                }
                link.mac.ok_or_else(|| lost(INSIDE))
            })
        });
        let pod = PodEnd::new(netns, pod_mac.await?, &want.addresses)?;
        self.manage(&want.link, pod.host_end(mac, mtu)).await
    }

    /// Creates the veth pair and configures the Pod's side.
    pub(crate) async fn create_pod_link(
        &self,
        name: &str,
        spec: &LinkSpec,
        pod: &PodEnd,
    ) -> Result<(), NetError> {
        let inside = open_namespace(&pod.netns)?;
        let mac = spec.mac.expect("a Pod's link has a MAC");
        let mtu = spec.mtu.unwrap_or(DEFAULT_MTU);
        self.create_veth((name, mac), (&inside, pod.mac), mtu).await?;
        strict_reverse_path(name)?;
        let addresses = pod.addresses.clone();
        within(inside, move |handle| Box::pin(set_up_inside(handle, addresses, mac))).await
    }

    /// Creates a veth pair whose other end is [`INSIDE`] of another namespace from the start, where
    /// the host's udev and network manager never see it. This end is up.
    pub(crate) async fn create_veth(
        &self,
        (name, mac): (&str, Mac),
        (netns, peer_mac): (&File, Mac),
        mtu: u32,
    ) -> Result<(), NetError> {
        let peer = LinkUnspec::new_with_name(INSIDE).address(peer_mac.to_vec()).mtu(mtu);
        let peer = InfoVeth::Peer(peer.setns_by_fd(netns.as_raw_fd()).build());
        let veth = LinkVeth::new(name, INSIDE).set_info_data(InfoData::Veth(peer));
        let veth = veth.address(mac.to_vec()).mtu(mtu).up().build();
        self.host.link().add(veth).execute().await.map_err(during(format!("create link {name}")))
    }

    pub(crate) async fn route(&self, link: u32, address: IpAddr) -> Result<(), NetError> {
        let route = match address {
            IpAddr::V4(v4) => RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(v4, 32)
                .output_interface(link)
                .scope(netlink_packet_route::route::RouteScope::Link)
                .build(),
            IpAddr::V6(v6) => RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(v6, 128)
                .output_interface(link)
                .build(),
        };
        let added = self.host.route().add(route).replace().execute().await;
        added.map_err(during(format!("route {address}")))
    }

    /// Lets connections from the node's loopback address go over a Pod's link; other links keep
    /// their setting.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn route_loopback(&self, link: &str) -> Result<(), NetError> {
        self.manage_sysctls(link, &[Sysctl::RouteLocalnet])
    }

    /// Removes a Pod's link, and its routes with it. Idempotent.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn detach(&self, link: &str) -> Result<(), NetError> {
        self.forget(link).await;
        let Some(LinkState { index, .. }) = find(&self.host, link).await? else { return Ok(()) };
        let gone = self.host.link().del(index).execute().await;
        gone.map_err(during(format!("remove link {link}")))
    }

    /// Brings the loopback link of a network namespace up.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn loopback(&self, netns: &Path) -> Result<(), NetError> {
        within(open_namespace(netns)?, |handle| Box::pin(async move { up(&handle, "lo").await }))
            .await
    }

    /// Names of the links that begin with `prefix`.
    ///
    /// # Errors
    /// [`NetError`].
    pub async fn links(&self, prefix: &str) -> Result<Vec<String>, NetError> {
        let mut names = Vec::new();
        let mut all = self.host.link().get().execute();
        while let Some(link) = all.try_next().await.map_err(during("list links"))? {
            names.extend(link.attributes.into_iter().filter_map(|attribute| match attribute {
                LinkAttribute::IfName(name) if name.starts_with(prefix) => Some(name),
                _ => None,
            }));
        }
        Ok(names)
    }
}

pub(crate) fn lost(link: &str) -> NetError {
    during::<Source>(format!("find link {link}"))("link not found".into())
}

/// A second line of defence for the time when the table of [`knarr_kube_proxy_core::source_rules`]
/// is gone. It is not reconciled: systemd overwrites it on every new link.
fn strict_reverse_path(link: &str) -> Result<(), NetError> {
    let path = format!("/proc/sys/net/ipv4/conf/{link}/rp_filter");
    std::fs::write(&path, "1").map_err(during(format!("write {path}")))
}

/// A link's index, MAC, MTU and whether it is up.
pub(crate) async fn find(handle: &Handle, name: &str) -> Result<Option<LinkState>, NetError> {
    let mut found = handle.link().get().match_name(name.to_owned()).execute();
    match found.try_next().await {
        Ok(link) => Ok(link.map(|link| read_link(&link).2)),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc_enodev() => {
            Ok(None)
        }
        Err(error) => Err(during(format!("find link {name}"))(error)),
    }
}

/// ENODEV, which netlink reports for a missing link.
fn libc_enodev() -> i32 {
    rustix::io::Errno::NODEV.raw_os_error()
}

pub(crate) type Job<T> = std::pin::Pin<Box<dyn Future<Output = Result<T, NetError>>>>;

/// Runs a netlink job inside a network namespace, on a new thread that is discarded afterwards.
pub(crate) async fn within<T: Send + 'static>(
    netns: File,
    job: impl FnOnce(Handle) -> Job<T> + Send + 'static,
) -> Result<T, NetError> {
    let (send, done) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let run = || {
            enter(&netns).map_err(during("enter a network namespace"))?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build()
                .map_err(during("start a runtime"))?;
            runtime.block_on(async {
                let (connection, handle, _) =
                    rtnetlink::new_connection().map_err(during("open netlink"))?;
                tokio::spawn(connection);
                job(handle).await
            })
        };
        // The caller may have been cancelled.
        let _ = send.send(run());
    });
    done.await.map_err(during("wait for a network namespace"))?
}

pub(crate) async fn up(handle: &Handle, name: &str) -> Result<(), NetError> {
    let index = find(handle, name).await?.ok_or_else(|| lost(name))?.index;
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.map_err(during(format!("bring {name} up")))
}

async fn set_up_inside(
    handle: Handle,
    addresses: Vec<IpAddr>,
    gateway_mac: Mac,
) -> Result<(), NetError> {
    up(&handle, "lo").await?;
    up(&handle, INSIDE).await?;
    let index = find(&handle, INSIDE).await?.ok_or_else(|| lost(INSIDE))?.index;
    for address in addresses {
        add_address(&handle, index, address, host_prefix(address)).await?;
        default_route(&handle, index, address, gateway_mac).await?;
    }
    Ok(())
}

/// The gateway of a Pod with this address.
pub fn gateway(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { GATEWAY_V4.into() } else { GATEWAY_V6.into() }
}

/// Adds an address that is usable immediately.
pub(crate) async fn add_address(
    handle: &Handle,
    link: u32,
    address: IpAddr,
    prefix: u8,
) -> Result<(), NetError> {
    let request = adding(handle, link, address, prefix);
    request.execute().await.map_err(during(format!("add address {address}")))
}

/// Builds that request.
pub(crate) fn adding(handle: &Handle, link: u32, address: IpAddr, prefix: u8) -> AddressAddRequest {
    let mut request = handle.address().add(link, address, prefix).replace();
    if address.is_ipv6() {
        // The address is unique, and duplicate address detection would delay its use by seconds.
        request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    }
    request
}

/// Adds a permanent neighbour entry, so that no ARP or NDP is needed.
pub(crate) async fn neighbour(
    handle: &Handle,
    link: u32,
    address: IpAddr,
    mac: &[u8],
) -> Result<(), NetError> {
    let entry = handle.neighbours().add(link, address).link_layer_address(mac);
    let added = entry.state(NeighbourState::Permanent).replace().execute().await;
    added.map_err(during(format!("add the neighbour entry of {address}")))
}

async fn default_route(
    handle: &Handle,
    link: u32,
    address: IpAddr,
    mac: Mac,
) -> Result<(), NetError> {
    let gateway = gateway(address);
    neighbour(handle, link, gateway, &mac).await?;
    let route = match gateway {
        IpAddr::V4(gateway) => RouteMessageBuilder::<Ipv4Addr>::new()
            .gateway(gateway)
            .output_interface(link)
            .onlink()
            .build(),
        IpAddr::V6(gateway) => RouteMessageBuilder::<Ipv6Addr>::new()
            .gateway(gateway)
            .output_interface(link)
            .onlink()
            .build(),
    };
    let added = handle.route().add(route).execute().await;
    added.map_err(during(format!("add the default route of {:?}", AddressFamily::Inet)))
}
