//! The logic of kube-scheduler: assigns Pods to nodes, without IO.
//!
//! [`Scheduler`] consumes watch events and the results of its own requests, and emits bindings,
//! conditions and Events to write. Its parts have upstream's names: the `cache` of nodes and their
//! Pods, the scheduling `queue`, the `algorithm` (filter and score), and the table of `plugins`.
//!
//! The caller must:
//! - watch [`Kind::watched`] and pass every event in order to [`Scheduler::handle_put`] or
//!   [`Scheduler::handle_deleted`], with [`Scheduler::handle_restarted`] before and
//!   [`Scheduler::handle_synced`] after a relist;
//! - execute each [`Action`] from [`Scheduler::poll`] and report its result;
//! - call [`Scheduler::poll`] until it returns nothing, after each of these and at
//!   [`Scheduler::deadline`].
#![no_std]

extern crate alloc;
#[cfg(test)]
#[macro_use]
extern crate std;

mod admission;
mod algorithm;
mod assume_cache;
mod cache;
mod configuration;
mod critical_pods;
mod csi;
mod diagnosis;
mod dra_manager;
mod dry_run;
mod explanation;
mod extender;
mod framework;
mod known_fields;
mod listers;
mod node_info;
mod nominator;
mod plugins;
mod pod_index;
mod pod_info;
mod pre_bind;
mod profile;
mod queue;
mod resources;
mod scheduler;
mod timing;

pub use admission::{AdmissionFailure, NodeAdmission};
pub use configuration::Configuration;
pub use explanation::{NodeObjections, Objection};
pub use extender::{Extender, ExtenderCall, ExtenderTls};
pub use listers::Kind;
pub use pre_bind::{PreBindRequest, Verb};
pub use profile::DEFAULT_SCHEDULER;
pub use queue::{IncomingPods, PendingPods};
pub use scheduler::{Action, Attempts, BindingOutcome, Event, EventKind, PodRef, Scheduler};
pub use timing::Interval;
