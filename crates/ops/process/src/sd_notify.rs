//! Reports readiness, status and watchdog pings through `sd_notify`, to systemd or to a waiting
//! `knarr up --detach`. Without `NOTIFY_SOCKET` it does nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_apiserver::Server;
use knarr_apiserver_core::User;
use sd_notify::NotifyState;
use tracing::debug;

const NAMESPACES: Resource = Resource::new("v1", "namespaces");
/// The service manager's variables, which children must not inherit.
pub const VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];
/// The first line of a [`degraded`] message. systemd ignores it.
pub const DEGRADED: &str = "X_KNARR_DEGRADED=1";
/// The start of a [`warning`] message. systemd ignores it.
pub const WARNING: &str = "X_KNARR_WARNING=";
/// The start timeout that a waiting process asks for, as in the units, and how often it asks.
const START_TIMEOUT_USEC: u32 = 180_000_000;
const EXTEND_EVERY: Duration = Duration::from_secs(2);

static HAS_BEEN_READY: AtomicBool = AtomicBool::new(false);

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        debug!(%error, "failed to notify the service manager of {states:?}");
    }
}

/// Reports that startup is complete.
pub fn ready(status: &str) {
    HAS_BEEN_READY.store(true, Ordering::Relaxed);
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Ends startup although the node does not run, so that the API server is left running.
pub fn degraded(why: &str) {
    HAS_BEEN_READY.store(true, Ordering::Relaxed);
    let why = why.replace('\n', " ");
    notify(&[NotifyState::Custom(DEGRADED), NotifyState::Ready, NotifyState::Status(&why)]);
}

/// Whether startup has ended.
pub fn has_been_ready() -> bool {
    HAS_BEEN_READY.load(Ordering::Relaxed)
}

/// Reports a one-line status, such as what startup is waiting for.
pub fn status(status: &str) {
    notify(&[NotifyState::Status(&status.replace('\n', " "))]);
}

/// Runs a slow step of the start or the stop, and meanwhile keeps systemd's timeout from expiring.
pub async fn waiting<T>(status: &str, step: impl Future<Output = T>) -> T {
    let mut step = std::pin::pin!(step);
    loop {
        if let Ok(result) = tokio::time::timeout(EXTEND_EVERY, &mut step).await {
            return result;
        }
        notify(&[NotifyState::Status(status), NotifyState::ExtendTimeoutUsec(START_TIMEOUT_USEC)]);
    }
}

/// Has a waiting `knarr up --detach` print a warning. The caller sees to it that it is logged.
pub fn warning(text: &str) {
    notify(&[NotifyState::Custom(&format!("{WARNING}{}", text.replace('\n', " ")))]);
}

/// Reports the error that ends this process.
pub fn failed(why: &str) {
    notify(&[NotifyState::Errno(1), NotifyState::Status(&why.replace('\n', " "))]);
}

/// Reports that shutdown has begun.
pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Half of the watchdog timeout; `None` without a watchdog.
fn interval() -> Option<Duration> {
    sd_notify::watchdog_enabled().map(|time| time / 2)
}

/// Pings the watchdog as long as the API server responds, even with errors: a restart does not cure
/// an unreachable etcd.
pub async fn watchdog(server: Arc<Server>) {
    let Some(interval) = interval() else { return };
    let client = server.client(User::new("system:apiserver", &["system:masters"]));
    loop {
        let _ = client.get(NAMESPACES, &ObjectKey::new("", "default")).await;
        notify(&[NotifyState::Watchdog]);
        tokio::time::sleep(interval).await;
    }
}

/// Pings the watchdog as long as the runtime runs tasks. For processes without an API server.
pub async fn watchdog_of_process() {
    let Some(interval) = interval() else { return };
    loop {
        notify(&[NotifyState::Watchdog]);
        tokio::time::sleep(interval).await;
    }
}
