//! Audit logging (audit.k8s.io/v1): a [`Policy`] selects the level, and a [`Trail`] collects the
//! details while the request is served.
//!
//! The caller must [`Trail::take`] the events after every stage and write them out, without
//! blocking the request.
#![no_std]

extern crate alloc;

mod event;
mod policy;
mod trail;

pub use event::{Event, ObjectReference, ResponseStatus, Stage};
pub use policy::{Level, Policy};
pub use trail::{MAX_OBJECT, Origin, Record, Trail};
