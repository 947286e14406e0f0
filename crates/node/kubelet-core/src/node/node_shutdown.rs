//! Graceful node shutdown: terminates Pods from the lowest priority up, with a grace period per
//! priority (KEP-2000, KEP-2712).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_typed_core::Pod;

use crate::node::eviction::{CRITICAL_PRIORITY, Cause, Eviction};
use crate::pod::Rejection;

const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// The file that raises logind's limit on shutdown delays, until the next boot. The drop-in with
/// the last name wins, in any directory: upstream's `99-kubelet.conf` loses to that of
/// `unattended-upgrades`.
pub const LOGIND_DROP_IN: &str = "/run/systemd/logind.conf.d/zz-knarr.conf";

/// The content of [`LOGIND_DROP_IN`].
pub fn logind_drop_in(seconds: u64) -> String {
    format!(
        "# Written by knarr for --shutdown-grace-period.\n[Login]\nInhibitDelayMaxSec={seconds}\n"
    )
}

/// The shutdown grace period for Pods from this priority up to the next period's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GracePeriod {
    /// Their priority.
    pub priority: i32,
    /// Seconds.
    pub seconds: u64,
}

/// The grace periods of regular and of critical Pods. Critical Pods get the last part of `whole`.
pub fn grace_periods(whole: u64, critical: u64) -> Vec<GracePeriod> {
    let others = GracePeriod { priority: 0, seconds: whole.saturating_sub(critical) };
    let critical = GracePeriod { priority: CRITICAL_PRIORITY, seconds: critical };
    if whole == 0 { Vec::new() } else { [others, critical].into() }
}

/// The upper limits of the Pods' own grace periods at a reboot. Together they stay below the 30
/// minutes after which systemd forces it.
pub fn reboot_periods() -> [GracePeriod; 2] {
    [
        GracePeriod { priority: 0, seconds: 15 * 60 },
        GracePeriod { priority: CRITICAL_PRIORITY, seconds: 5 * 60 },
    ]
}

/// The index of a Pod's period in `periods`, which are sorted by priority.
pub fn period_of(pod: &Pod, periods: &[GracePeriod]) -> usize {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    periods.partition_point(|period| period.priority <= priority).saturating_sub(1)
}

/// The eviction that terminates a Pod at shutdown.
pub fn termination(period: GracePeriod) -> Eviction {
    let message = MESSAGE.to_owned();
    Eviction { message, grace_seconds: period.seconds, cause: Cause::NodeShutdown }
}

/// Stops a Pod until the next boot. One that is to run to completion and has begun fails, as with
/// [`termination`]: an exit code 0 after SIGTERM must not count as success.
pub fn stop_for_reboot(period: GracePeriod) -> Eviction {
    Eviction { cause: Cause::Reboot, ..termination(period) }
}

/// The rejection of new Pods during a shutdown.
pub fn rejection() -> Rejection {
    let message = "Pod was rejected as the node is shutting down.".to_owned();
    Rejection { reason: "NodeShutdown".into(), message }
}
