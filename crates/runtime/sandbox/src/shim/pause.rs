//! Pauses a Pod's containers with the freezer of cgroup v2.
//!
//! The shim ends the pause, so that it ends even if the kubelet dies or hangs. If the shim dies,
//! its containers do too: unlike in cgroup v1, SIGKILL reaches a frozen process.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{ClientId, Shim};
use crate::protocol::{Reply, Request};

/// The longest pause, whatever is asked for.
const LONGEST: Duration = Duration::from_secs(60);

/// A pause in progress.
pub(super) struct Pause {
    client: ClientId,
    began: Instant,
    deadline: Instant,
    cgroups: Vec<PathBuf>,
    /// The requests that would start a process, in order.
    deferred: Vec<(ClientId, Request, Vec<OwnedFd>)>,
}

impl Pause {
    pub(super) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub(super) fn defer(&mut self, client: ClientId, request: Request, fds: Vec<OwnedFd>) {
        self.deferred.push((client, request, fds));
    }
}

fn set_frozen(cgroup: &Path, value: &str) -> std::io::Result<()> {
    fs::write(cgroup.join("cgroup.freeze"), value)
}

impl Shim {
    pub(super) fn pause(&mut self, client: ClientId, timeout: Duration) {
        let refuse = |why: &str| Reply::Refused { why: why.to_owned() };
        if self.pause.is_some() {
            return self.send_reply(client, &refuse("it is paused already"));
        }
        let cgroups = self.containers.values().map(|it| self.hierarchies.v2_dir(it.cgroup()));
        let Some(cgroups) = cgroups.collect::<Option<Vec<PathBuf>>>() else {
            return self.send_reply(client, &refuse("the node has no usable cgroup v2"));
        };

        let began = Instant::now();
        let deadline = began + timeout.min(LONGEST);
        let deferred = Vec::new();
        self.pause = Some(Pause { client, began, deadline, cgroups: cgroups.clone(), deferred });

        match cgroups.iter().try_for_each(|cgroup| set_frozen(cgroup, "1")) {
            Ok(()) => self.send_reply(client, &Reply::Pausing { cgroups }),
            Err(error) => self.abort_pause(&format!("failed to write cgroup.freeze: {error}")),
        }
    }

    pub(super) fn resume(&mut self, client: ClientId) {
        let reply = match self.end_pause_of(client) {
            true => Reply::Done,
            false => Reply::Refused { why: "it is not paused".to_owned() },
        };
        self.send_reply(client, &reply);
    }

    /// Returns whether the client had a pause.
    pub(super) fn end_pause_of(&mut self, client: ClientId) -> bool {
        let pause = self.pause.take_if(|pause| pause.client == client);
        pause.map(|pause| self.thaw(pause)).is_some()
    }

    pub(super) fn end_overdue_pause(&mut self) {
        if self.pause.as_ref().is_some_and(|pause| pause.time_left().is_zero()) {
            self.abort_pause("the pause has reached its limit");
        }
    }

    /// Ends a pause early. Its client reads the reason in place of its next reply.
    pub(super) fn abort_pause(&mut self, why: &str) {
        let Some(pause) = self.pause.take() else { return };
        let client = pause.client;
        self.thaw(pause);
        self.send_reply(client, &Reply::Refused { why: why.to_owned() });
    }

    fn thaw(&mut self, pause: Pause) {
        for cgroup in &pause.cgroups {
            // It fails only if the container has ended.
            let _ = set_frozen(cgroup, "0");
        }
        self.postpone_kills(pause.began.elapsed());

        for (client, request, fds) in pause.deferred {
            if self.clients.contains_key(&client) {
                self.handle_request(client, request, fds);
            }
        }
    }
}
