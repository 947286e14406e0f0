//! CRI's wire format, generated from `proto/` when building.
#![allow(clippy::all, missing_docs, reason = "generated")]

tonic::include_proto!("runtime.v1");
