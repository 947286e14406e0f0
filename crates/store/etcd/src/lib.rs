//! The etcd v3 API on top of the store: gRPC for `etcdctl` and other etcd clients, JSON for `curl`.
//!
//! * `server` – authentication, authorization and store access; `wire` – requests as transactions;
//!   `errors` – etcd's error codes and messages.
//! * `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election` – one service
//!   each.
//! * `gateway` – the same services as JSON over HTTP; `http_endpoints` – version and health;
//!   `metrics` and `process` – metrics.
//! * `serve` – listeners; `http2` – the calls of one connection; `keepalive` – dead peer detection;
//!   `unary` – the fast path for frequent calls; `tls` – certificate reloading; `tokens` – auth
//!   tokens.
//!
//! Invariants: no request reaches the store without authorization, and an authorization holds only
//! if users and roles are unchanged at the request's position in the log.

mod auth;
mod cluster;
mod downgrade;
mod election;
mod errors;
mod gateway;
mod http2;
mod http_endpoints;
mod keepalive;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod metrics;
mod serve;
mod server;
mod tls;
mod tokens;
mod unary;
mod watch;
mod wire;

pub use cluster::{JoinError, Joiner, SiteMember};
pub use http_endpoints::ETCD_VERSION;
pub use keepalive::Keepalive;
pub use serve::{Listener, serve, serve_pages};
pub use server::{EtcdConfig, EtcdServer, Named};
pub use tls::{ReloadingTls, TlsError, TlsFiles};
pub use tokens::{TokenError, TokenKind};
