//! Ingress annotations that restrict access.
