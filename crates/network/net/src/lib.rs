//! Pod links, addresses and routes, nftables rules and conntrack, over netlink.
//!
//! The default Pod interface is a routed veth: each Pod has its addresses as /32 (or /128), the
//! node routes each through the host end, and the Pod's default gateway is an unassigned link-local
//! address with a permanent neighbour entry for the host end's MAC. Nothing is bridged, no
//! machine-wide setting is changed, and every link name includes the instance's name.
//!
//! Other programs flush tables and reconfigure links, so this state is also repaired. Links are
//! reconciled by [`Network::reconcile_links`]; the owner of a table waits on its [`TableWatch`],
//! and the owner of routes on a [`RouteWatch`]. Repairs are reported through [`HostNetwork`].

mod bridge;
mod bridge_filter;
mod conntrack;
mod dummy_link;
mod filter_legacy;
mod filter_nft;
mod firewall;
mod host;
mod host_programs;
mod host_sockets;
mod input_rules;
mod ipam;
mod leased_address;
mod links;
mod monitor;
mod namespace;
pub mod nf_attributes;
pub mod nfnetlink;
mod nft;
mod nss;
mod packet;
mod path_socket;
mod probe;
mod reply_routes;
mod routes;
pub mod rtnetlink;
mod ruleset;
mod service_route;
mod socket_options;
mod table_watch;
mod tcp_md5;
mod transit;
mod tunnel;
mod uplink;
mod veth;
mod wireguard;

pub use bridge::Seat;
pub use bridge_filter::{BridgeFilter, has_bridge_netfilter};
pub use conntrack::Conntrack;
pub use firewall::HostFirewall;
pub use host::{HostNetwork, Notice, PolicyTables};
pub use host_sockets::{
    HOST_SOCKETS_VARIABLE, SocketOwner, connect_on_host, host_socket_owner, listen_on_host,
    open_sock_diag, serve_host_sockets,
};
pub use input_rules::{InputRules, InputRulesWatch};
pub use ipam::{Pool, PoolError};
pub use links::random_mac;
pub use namespace::{Namespace, inside};
pub use nfnetlink::NetfilterError;
pub use nft::Table;
pub use nss::use_builtin_nss;
pub use packet::{DhcpSocket, EthernetLink, NearSocket, Resolution, ResolutionSocket};
pub use path_socket::{PathSocket, ProbeSources};
pub use probe::Scratch;
pub use routes::{RouteWatch, RoutesChanged};
pub use socket_options::{Acknowledgements, acknowledgements, prefer_stable_source};
pub use table_watch::TableWatch;
pub use tcp_md5::sign_segments;
pub use transit::TransitGuard;
pub use uplink::{Handshake, Uplink, add_uplink_address};
pub use veth::{Attachment, NetError, Network, VethMacs, gateway};
