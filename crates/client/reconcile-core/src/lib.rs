//! The controller runtime: watch event, informer cache, work queue, reconcile, plan.
//!
//! A [`Controller`] is a pure function from the [`InformerCache`] to a [`Plan`], a value that can
//! be printed, compared and golden-tested. The [`Engine`] decides when a key runs; the controller
//! manager feeds it watch events and executes its plans. All writes go through the API.
//!
//! *Own-writes gate*: a key runs again only once the cache shows every write of its last run. No
//! controller acts on state older than its own writes, so none needs upstream's expectations. After
//! a write with an unknown outcome, the cache is relisted first.
//!
//! *Wake-ups*: every change that a reconcile depends on must enqueue its key. The periodic resync
//! ([`Engine::with_resync`]) only limits the harm of a missing one.
//!
//! The caller must pass every watch event to [`Engine::handle`] in order (a [`Cursor`] resumes an
//! ended watch). It runs each [`WorkItem`] through its [`Execution`] and reports to
//! [`Engine::finish`], after [`Engine::distrust`] if the outcome is unknown. It calls
//! [`Engine::poll`] after each of these and at [`Engine::deadline`], and records the Events.
#![no_std]

extern crate alloc;

mod aggregated;
mod controller;
mod correlator;
mod cursor;
mod definitions;
mod engine;
mod execution;
mod gate;
mod log_summary;
mod measurement;
mod object;
mod plan;
mod queue;
mod resync;
mod shared_cache;
mod view;

pub use aggregated::{API_SERVICES, aggregated_version, resources_with};
pub use controller::{Config, Controller, Ctx, HelmConfig, Key, KindInfo, Wake, Watch};
pub use correlator::{EventCorrelator, EventSource, Recording};
pub use cursor::{ALLOW_PLACEHOLDERS, Cursor, WatchItem, is_placeholder};
pub use definitions::{CUSTOM_KINDS, DEFINITIONS};
pub use engine::{Activity, Engine, Guard, Observer, Outcome, WorkItem};
pub use execution::{
    Execution, Finished, Step, Verdict, classify_failure, is_optional, parse_write_response,
};
pub use gate::Written;
pub use measurement::Measurement;
pub use object::{CachedObject, Facts, Labels, ObjectMeta, Owner, or_default, timestamp};
pub use plan::{Ask, Event, EventKind, Plan, Usage, Write, WriteEvent, error_message};
pub use queue::QueueStats;
pub use shared_cache::{SharedCache, SubscriberId, Subset};
pub use view::{Change, Delta, Index, InformerCache};
