//! The ring: event, view, queue, row, plan.
//!
//! A controller is a row ([`Controller`]) and a pure function from the [`InformerCache`] to a
//! [`Plan`], a value that can be printed, compared and golden-tested. The [`Engine`] decides when a
//! key runs; the driver feeds it watch events and carries out its plans. Every write of a plan goes
//! through the API like anybody's.
//!
//! *Own-writes gate*: a key runs again only when, for every object it wrote, the view has come as
//! far as that write; so no controller ever acts on a picture from before its own last act, and
//! none needs expectations. After an unknown outcome the view is read anew first.
//!
//! The caller's duties: [`Engine::handle`] every watch item in order (a [`Cursor`] says how a watch
//! goes on after its end); carry out each [`WorkItem`] as its [`Execution`] says, and report to
//! [`Engine::finish`], after [`Engine::distrust`] if nobody knows how it went; call
//! [`Engine::poll`] after each of these and at [`Engine::deadline`]; record the Events.
#![no_std]

extern crate alloc;

mod controller;
mod correlator;
mod cursor;
mod definitions;
mod engine;
mod execution;
mod gate;
mod object;
mod plan;
mod queue;
mod view;

pub use controller::{Config, Controller, Ctx, Key, KindRow, Wake, Watch};
pub use correlator::{EventCorrelator, EventSource, Recording};
pub use cursor::{Cursor, WatchItem};
pub use definitions::{CUSTOM_KINDS, DEFINITIONS};
pub use engine::{Engine, Guard, Outcome, WorkItem};
pub use execution::{Execution, Finished, Step, Verdict, judge};
pub use gate::Written;
pub use object::{CachedObject, Facts, Labels, ObjectMeta, Owner, or_default, timestamp};
pub use plan::{Ask, Event, EventKind, Plan, Usage, Write};
pub use view::{Change, Delta, Index, InformerCache};
