//! Decides what machines outside the cluster may reach on a node.
//!
//! A published port is translated (DNAT) and forwarded, so the host's input rules never see it. The
//! kernel cannot run those rules on a packet and then forward it. So they are read
//! ([`iptables`], [`nftables`]), reduced to lists in which the first match decides ([`Firewall`]),
//! and applied again to the original address and port ([`Exposure`]).
//!
//! Every rule is judged for the first packet of an ordinary connection to a local address. A rule
//! with a condition that is unknown here is assumed to match if it blocks, and not to match if it
//! accepts.

mod firewall;
mod flatten;
pub mod iptables;
mod kept_ports;
pub mod nftables;
mod ranges;
mod report;
mod ruleset;
mod table;

pub use firewall::{Block, Connection, Firewall, Port, Tool};
pub use kept_ports::{PortInUse, pod_ports, service_ports};
pub use report::{REPORT, Report};
pub use ruleset::Ruleset;
pub use table::{Exposure, Routed, machine_changes};
