//! The ingress controller and Gateway API implementation: proxies external HTTP traffic to Pods.
//!
//! A [`Controller`] maintains a router (`gateway-core`) from watches. Worker threads, in its
//! process or in a [`ProxyProcess`], serve requests, each with its own connections to endpoints.
//! They always use the current router, so a change needs no reload and closes no connection.

mod accept;
mod access_log;
mod acme;
mod admission;
mod backend_tls;
mod body;
mod buffers;
mod checks;
mod classes;
mod client_certificates;
mod client_stream;
mod connection;
mod controller;
mod crds;
mod datagrams;
mod definitions;
mod dial;
mod driver;
mod dropped_headers;
mod exchange;
mod external_auth;
mod headers;
mod hold;
mod host_claims;
mod http_server;
mod keys;
mod limits;
mod listeners;
mod mirrors;
mod multiplexed;
mod nginx_headers;
mod passwords;
mod pod_routes;
mod pool;
mod preread;
mod proxy;
mod proxy_process;
mod quotas;
mod reachability;
mod registration;
mod rejections;
mod replay;
mod reports;
mod resets;
mod resolver;
mod retransmissions;
mod sessions;
mod settings;
mod small_writes;
mod sockets;
mod stalls;
mod statuses;
mod tls_writes;
mod traffic;
mod trailers;
mod upload;
mod workers;

use std::sync::Arc;

use arc_swap::ArcSwap;
use knarr_gateway_core::Router;
use tokio::sync::watch;

pub use classes::serve_classes;
pub use controller::{Controller, Proxy};
pub use definitions::{create_class, install};
pub use keys::{KeyPair, has_certificate, read as read_key_pair};
pub use knarr_gateway_core::registration::{AddressSource, Identity};
pub use knarr_gateway_core::{
    Capacity, Config, Effect, Key, Model, PredictionSettings, Problem, predict,
};
pub use listeners::Listeners;
pub use proxy_process::{ProxyProcess, ProxyProgram, run_proxy};
pub use settings::Settings;
pub use sockets::Sockets;
pub use traffic::TrafficLink;

/// The current routing table.
pub type Current = Arc<ArcSwap<Router<KeyPair>>>;

/// Waits for the shutdown signal.
async fn drained(drain: &mut watch::Receiver<bool>) {
    drain.wait_for(|drain| *drain).await.ok();
}
