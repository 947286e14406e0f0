//! Ports that the cluster itself needs.
