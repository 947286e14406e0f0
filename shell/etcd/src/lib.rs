//! etcd's servers of the store: gRPC for `etcdctl` and every client of etcd, JSON for `curl`.
//!
//! * `server` – who asks, may they, and the way to the store; `wire` – requests as transactions;
//!   `refusal` – refusals as etcd words them.
//! * `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election` – a service each.
//! * `gateway` – the same services as JSON over HTTP; `pages` – version and health;
//!   `metrics`, with what `process` finds.
//! * `serve` – connections; `http2` – the calls of one; `alive` – whether somebody is there;
//!   `unary` – those that make the load, by a
//!   shorter way; `tls` – certificates that follow their files; `tokens` – who logged in.
//!
//! Invariants: no request reaches the store unjudged, and what was judged by users and roles as
//! they were holds only if they still are so at its place in the log.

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
mod process;
mod serve;
mod server;
mod tls;
mod tokens;
mod unary;
mod watch;
mod wire;

pub use cluster::{Joiner, Placed};
pub use http_endpoints::ETCD_VERSION;
pub use keepalive::Keepalive;
pub use serve::{Listener, serve, serve_pages};
pub use server::{EtcdConfig, EtcdServer, Named};
pub use tls::{TlsError, TlsFiles, TlsKeeper};
pub use tokens::{TokenError, TokenKind};
