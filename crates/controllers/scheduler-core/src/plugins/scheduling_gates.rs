//! SchedulingGates: holds a Pod back until all its scheduling gates are removed.

use crate::framework::Plugin;

pub(super) const PLUGIN: Plugin =
    Plugin { pre_enqueue: Some(|pod| !pod.gated), ..Plugin::new("SchedulingGates") };
