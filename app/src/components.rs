//! Wires the library crates into running Kubernetes components. Commands choose which to start.

mod backup_schedule;
pub(crate) mod bootstrap;
pub(crate) mod certificates;
pub(crate) mod cgroups;
pub(crate) mod cluster_info;
pub(crate) mod connection;
pub(crate) mod container_runtime;
pub(crate) mod control_plane;
pub(crate) mod controller_manager;
pub(crate) mod credentials;
pub(crate) mod dns;
pub(crate) mod etcd;
pub(crate) mod gateway;
pub(crate) mod health;
pub(crate) mod ip_pool;
pub(crate) mod kubelet;
pub(crate) mod kubelet_standalone;
mod missed_rotation;
pub(crate) mod node_identity;
pub(crate) mod node_shutdown;
pub(crate) mod preflight;
pub(crate) mod recovery;
pub(crate) mod scheduler;
pub(crate) mod service_route;
pub(crate) mod storage;
pub(crate) mod virtual_ip;
pub(crate) mod witness;
