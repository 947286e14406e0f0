//! Replaces upstream's components with knarr's, one at a time and back, in a cluster that kubeadm
//! configured. `scripts/fetch-upstream` installs upstream's programs.

pub(crate) mod cluster;
pub(crate) mod host;
mod long;
mod workload;
