//! The routing logic of the ingress controller and Gateway API implementation.
//!
//! A [`Model`] consumes watch events and produces a [`Router`], an immutable value that is cheap to
//! clone. The data plane asks the current router for a rule, a backend and a certificate. The model
//! also computes status updates.
//!
//! The caller must not serve from a router before [`Model::is_synced`]. It must parse key pairs and
//! CA certificates, watch [`Model::kinds`] and [`RECORD`], and write [`Model::statuses`] and
//! [`Model::record`].
#![no_std]

extern crate alloc;

mod access;
mod acme;
mod auth_target;
mod canary;
mod capacity;
mod checks;
mod classes;
mod clients;
mod cluster;
mod distinct;
mod expressions;
mod facts;
mod failed_endpoints;
mod features;
mod filters;
mod foreign_host;
mod forwarded;
mod host;
mod ingress;
mod internal;
mod keep_alive;
mod last_chunk;
mod listeners;
mod look_ahead;
mod merge;
mod meter;
mod middlewares;
mod model;
mod objects;
mod owners;
mod path;
mod path_steps;
mod policies;
mod prediction;
mod proxy_protocol;
pub mod registration;
mod repeats;
mod replica;
mod reporter;
mod request_scanner;
mod response_faults;
mod response_rewrite;
mod response_scanner;
mod rewrite;
mod route_rules;
mod router;
mod routes;
mod rule;
mod secret;
mod service_restrictions;
mod sets;
mod shards;
mod shared_hosts;
mod status;
mod steps;
mod table;
mod url_redirect;
mod warning;

pub use access::{Access, Denial};
pub use acme::Challenges;
pub use canary::Canary;
pub use capacity::{Capacity, Claim, PoolSizes, PoolUsage, Shortage, client_network};
pub use checks::{
    BasicAuth, Check, ClientAuth, ExternalAuth, PasswordHash, Rate, RateLimit, Redacted,
};
pub use clients::ClientTls;
pub use cluster::Kind;
pub use failed_endpoints::{EndpointFailure, EndpointOrder, FailedEndpoints, first_endpoint};
pub use filters::{Cors, HeaderEdit, Headers, PathEdit, Place, Preflight, Redirect};
pub use forwarded::{forwarded_client, is_trusted};
pub use host::{normalised, without_port};
pub use keep_alive::{CLIENT_TIMEOUT, KeepAlive};
pub use knarr_kube_proxy_core::gateway_service::{self, BOUND_PORTS};
pub use knarr_kube_proxy_core::{GATEWAY_MARK, Key};
pub use last_chunk::{LAST_CHUNK, last_chunk_with};
pub use meter::{Counters, Meter, OpenRequest, Waiting};
pub use model::{Config, Model};
pub use owners::RECORD;
pub use path::normalised_path;
pub use path_steps::PathStep;
pub use policies::{AltName, BackendTls};
pub use prediction::{Effect, PredictionSettings, Problem, predict};
pub use proxy_protocol::{ProxyHeader, proxy_header};
pub use repeats::{ConnectionUse, Repeat, Repeats, SendFailure};
pub use replica::{Replica, Topic};
pub use reporter::Reporter;
pub use request_scanner::{RequestScanner, Scanned, escape_target, is_dropped_name};
pub use response_faults::ResponseFault;
pub use response_rewrite::ResponseRewrite;
pub use response_scanner::ResponseScanner;
pub use rewrite::Rewrite;
pub use router::{Backend, Decision, ExternalName, LocalPort, NoRoute, Port, Protocol, Router};
pub use rule::{
    Filters, HttpsRedirect, Mirror, RequestHead, Retry, RouteName, Rule, Session, Transport,
    WeightedBackend,
};
pub use secret::{HasCertificate, ReadKeyPair};
pub use shared_hosts::{SHARED_HOSTS, SharedHosts};
pub use status::StatusUpdate;
pub use url_redirect::UrlRedirect;
pub use warning::Warning;
