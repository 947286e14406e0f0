//! Rewrites the `:authority` of HTTP/2 requests to a valid placeholder, so that gRPC servers accept
//! grpc-go clients. Only for servers that ignore the authority.
//!
//! grpc-go sends what it dialled as `:authority`: a socket path, a URL, a list of endpoints. The
//! `h2` crate resets such a stream as malformed. [`AuthorityRewriter`] takes the bytes that a
//! client sends and replaces each authority by as many `x`. The length is kept so that the HPACK
//! dynamic tables of both sides evict at the same moments; no table is needed here.
//!
//! [`PathRewriter`] repairs `:path` in the same way, for the gateway.
//!
//! Nothing is validated: input that is not understood, or exceeds a limit, passes unchanged to the
//! server, which judges it. Refused alternatives: a fork of `h2`; decoding and encoding all fields.
#![no_std]

extern crate alloc;

mod frames;
mod hpack;
mod paths;

pub use frames::{AuthorityRewriter, MAX_BUFFERED, PREFACE};
pub use paths::{Escape, PathRewriter};
