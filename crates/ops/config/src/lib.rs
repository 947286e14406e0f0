//! Flag groups shared by several commands, their validation and conversion to typed configuration,
//! and the merging of files and environment variables.
#![allow(missing_docs, reason = "a layer of the binary, not a library")]

pub mod acme;
pub mod add_ons;
pub mod admission;
mod allocations;
pub mod apiserver;
pub mod audit;
pub mod auth;
pub mod backup;
mod child_node;
pub mod component;
pub mod container_runtime;
pub mod control_plane;
pub mod controller_manager;
pub mod credential_providers;
pub mod dns;
pub mod envtest;
pub mod etcd;
pub mod feature_gates;
pub mod gateway;
pub mod host_network;
mod host_paths;
pub mod instance;
pub mod k3s;
mod kube_proxy_config;
pub mod kubelet;
pub mod kubelet_config;
pub mod kubelet_standalone;
pub mod leader_election;
pub mod local;
pub mod membership;
pub mod monitoring;
pub mod named_clusters;
pub mod node;
pub mod node_components;
mod node_resources;
mod per_node;
pub mod pki;
pub mod publish;
pub mod ranges;
pub mod registration;
pub mod registry;
pub mod remembered;
pub mod retention;
mod runtime_config;
pub mod scalar;
pub mod scheduler;
pub mod security;
pub mod server;
mod service_addresses;
pub mod settings;
pub mod storage;
#[cfg(test)]
mod test_support;
pub mod tls;
pub mod upstream_flags;
