//! Flag groups shared by several commands, their validation and conversion to typed configuration,
//! and the merging of files and environment variables.

pub(crate) mod admission;
pub(crate) mod apiserver;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod component;
pub(crate) mod container_runtime;
pub(crate) mod control_plane;
pub(crate) mod controller_manager;
pub(crate) mod credential_providers;
pub(crate) mod dns;
pub(crate) mod etcd;
pub(crate) mod feature_gates;
pub(crate) mod gateway;
pub(crate) mod host_network;
pub(crate) mod instance;
pub(crate) mod kubelet;
pub(crate) mod kubelet_config;
pub(crate) mod local;
pub(crate) mod membership;
pub(crate) mod monitoring;
pub(crate) mod named_clusters;
pub(crate) mod node;
pub(crate) mod node_resources;
pub(crate) mod publish;
pub(crate) mod ranges;
pub(crate) mod registration;
pub(crate) mod retention;
pub(crate) mod runtime_config;
pub(crate) mod scalar;
pub(crate) mod scheduler;
pub(crate) mod server;
pub(crate) mod service_addresses;
pub(crate) mod settings;
pub(crate) mod storage;
