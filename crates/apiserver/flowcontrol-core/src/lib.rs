//! API Priority and Fairness (APF, flowcontrol.apiserver.k8s.io/v1).
//!
//! [`Classes`] assigns a request to a flow by the FlowSchemas, and [`Seats`] decides whether it
//! runs or queues. Each priority level has its own seats, lends out idle ones, and shares them
//! fairly among its flows.
//!
//! The caller must call [`Seats::leave`] for every ticket, whatever the request's outcome, and
//! again when a lingering ticket expires. It must start a request as soon as its ticket is
//! dispatched.
#![no_std]

extern crate alloc;

mod classes;
mod defaults;
mod level;
mod seats;
mod work;

pub use classes::{Classes, Flow};
pub use defaults::{defaults, due};
pub use level::Refusal;
pub use seats::{Figures, Seats, Ticket};
pub use work::Work;
