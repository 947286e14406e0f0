//! The API server (kube-apiserver): TLS, HTTP and watch streams around the request pipeline.
//!
//! [`Server`] drives a request through [`knarr_apiserver_core::Call`] step by step and performs the
//! I/O that each step asks for. It makes no decisions about objects. In-process clients use
//! [`Server::call`]; all others connect over TLS through [`serve`].

mod addresses;
mod aggregation;
mod audit;
mod audit_file;
mod authentication;
mod authorization;
mod batch;
mod bootstrap;
mod cluster_version;
mod credentials;
mod encoding;
mod encryption;
mod etag;
mod event_cache;
mod flow_control;
mod http;
mod identity_lease;
mod in_process;
mod inflight;
mod metrics;
mod missing_keys;
mod multiplex;
mod node_watch;
mod nodes;
mod openapi;
mod own_pages;
mod past;
mod pod_facts;
mod pretty;
mod projected_watch;
mod proxy_rewrite;
mod quorum;
mod quota_queues;
mod replaced_node;
mod resource_metrics;
mod run_queues;
mod server;
mod shared_watch;
mod signature;
mod snapshot;
#[cfg(test)]
mod test_server;
mod token_keys;
mod tokens;
mod ttl_cache;
mod tunnel;
mod watch_stream;
mod watcher;
mod webhooks;
mod websocket_token;
mod yaml;

pub use audit::{AuditConfig, AuditLog, AuditWebhook, Format as AuditFormat};
pub use authentication::{AuthenticationConfig, ConfigHashes};
pub use credentials::Credentials;
pub use encryption::EncryptionConfig;
pub use http::serve;
pub use metrics::config_hash;
pub use openapi::Documents;
pub use server::{Page, Server, ServerConfig, StartError, body_as_json};
pub use signature::verify_signature;
pub use token_keys::TokenKeys;
pub use watcher::{Next, Watcher, WatcherEnd};
