//! What a service manager is told (sd_notify): systemd, or the `knarr up --detach` that waits.
//! Without one, nobody is told anything.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{ObjectKey, Resource};
use knarr_apiserver::Server;
use knarr_apiserver_core::User;
use sd_notify::NotifyState;
use tracing::debug;

const NAMESPACES: Resource = Resource::new("v1", "namespaces");
/// Variables of the service manager that no child of this process is to have.
pub(crate) const VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

fn tell(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        debug!(%error, "the service manager did not hear {states:?}");
    }
}

/// Everything works.
pub(crate) fn ready(status: &str) {
    tell(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// One line for people, such as what is being waited for.
pub(crate) fn status(status: &str) {
    tell(&[NotifyState::Status(&status.replace('\n', " "))]);
}

/// Why this process ends.
pub(crate) fn failed(why: &str) {
    tell(&[NotifyState::Errno(1), NotifyState::Status(&why.replace('\n', " "))]);
}

/// The end has begun.
pub(crate) fn stopping() {
    tell(&[NotifyState::Stopping]);
}

/// How often a watchdog wants to hear of this process: twice in its time.
fn interval() -> Option<Duration> {
    sd_notify::watchdog_enabled().map(|time| time / 2)
}

/// Tells the watchdog of a control plane as long as the API server answers, whatever it says: an
/// etcd that is away is not cured by a restart.
pub(crate) async fn watchdog(server: Arc<Server>) {
    let Some(interval) = interval() else { return };
    let client = server.client(User::new("system:apiserver", &["system:masters"]));
    loop {
        let _ = client.get(NAMESPACES, &ObjectKey::new("", "default")).await;
        tell(&[NotifyState::Watchdog]);
        tokio::time::sleep(interval).await;
    }
}

/// Tells the watchdog of what has no API server as long as its tasks run.
pub(crate) async fn watchdog_of_process() {
    let Some(interval) = interval() else { return };
    loop {
        tell(&[NotifyState::Watchdog]);
        tokio::time::sleep(interval).await;
    }
}
