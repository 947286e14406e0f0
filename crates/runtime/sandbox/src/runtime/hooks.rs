//! Asks a shim to start a container, and runs the hooks that belong in the node's namespaces.
//!
//! ```text
//! Start      →
//!            ← Creating    only if the container has such hooks
//!                          prestart, createRuntime
//! HooksEnded →             in the container: createContainer, startContainer
//!            ← Started
//!                          poststart, and the rest, only if it has `poststart` hooks
//! HooksEnded →
//!            ← Done
//! ```
//!
//! `StartFailed` may replace any reply. If knarr dies in between, the shim kills the container: one
//! whose hooks have not all run may lack a limit that they set.

use std::os::fd::OwnedFd;
use std::time::Duration;

use knarr_cri_core::ContainerState;
use knarr_sandbox_core::hook::{self, Hook, Stage};
use knarr_sandbox_core::spec::ContainerSpec;

use super::{Inner, io_error, not_found, receive_reply, send_to_shim};
use crate::hook::{Invocation, state_of};
use crate::protocol::{self, Reply, Request};
use crate::state::ContainerDir;
use crate::{Error, poststop};

impl Inner {
    /// Starts a container. Returns `Started` if it runs and all its hooks have succeeded.
    pub(super) fn start_with_hooks(&self, id: &str) -> Result<Reply, Error> {
        let dir = self.container_dir(id)?;
        let spec = self.lock().containers.get(id).map(|it| it.record.spec.clone());
        let spec = spec.ok_or_else(|| not_found("container", id))?;
        let hooks = &spec.hooks;

        if !hooks.is_empty() {
            self.finish_poststop_hooks();
        }
        let lock = hook::any_on_node(hooks).then(|| poststop::lock(&dir));
        let _lock = lock.transpose().map_err(io_error("lock the container directory"))?;

        let shim = send_to_shim(&dir.sandbox(), &Request::Start { id: id.to_owned() })?;
        let in_container = hooks.iter().filter(|hook| !hook.stage.runs_on_node());
        let patience = in_container
            .map(Hook::time_limit)
            .fold(protocol::ANSWERS_WITHIN, Duration::saturating_add);
        protocol::answer_within(&shim, patience).map_err(io_error("wait for the pod shim"))?;

        let mut reply = receive_reply(&shim)?;
        if let Reply::Creating { pid } = reply {
            reply = report(&shim, id, run_before_creation(&dir, &spec, pid).err())?;
        }

        match reply {
            Reply::Started { pid, .. } if Stage::Poststart.is_in(hooks) => {
                let state = state_of(&dir, &spec, pid);
                let error = Invocation::on_node(&state).run_stage(hooks, Stage::Poststart).err();
                Ok(match (report(&shim, id, error.clone())?, error) {
                    (Reply::Done, None) => reply,
                    // The container had exited already.
                    (Reply::Done, Some(message)) => Reply::StartFailed { message },
                    (other, _) => other,
                })
            }
            _ => Ok(reply),
        }
    }

    /// Waits for the `poststop` hooks of exited containers. One that ran late could undo what the
    /// hooks of the device's next container have done.
    fn finish_poststop_hooks(&self) {
        let exited: Vec<ContainerDir> = (self.lock().containers.iter())
            .filter(|(_, it)| it.status.state == ContainerState::Exited)
            .filter(|(_, it)| Stage::Poststop.is_in(&it.record.spec.hooks))
            .map(|(id, it)| self.sandbox_dir(&it.sandbox).container(id))
            .collect();

        exited.iter().for_each(poststop::finish);
    }
}

fn run_before_creation(dir: &ContainerDir, spec: &ContainerSpec, pid: i32) -> Result<(), String> {
    let state = state_of(dir, spec, pid);
    poststop::schedule(dir, &spec.hooks, &state)
        .map_err(|error| format!("write poststop.json: {error}"))?;

    let invocation = Invocation::on_node(&state);
    invocation.run_stage(&spec.hooks, Stage::Prestart)?;
    invocation.run_stage(&spec.hooks, Stage::CreateRuntime)
}

/// Sends the outcome of hooks to the shim, and returns its next reply.
fn report(shim: &OwnedFd, id: &str, error: Option<String>) -> Result<Reply, Error> {
    protocol::send_request(shim, &Request::HooksEnded { id: id.to_owned(), error }, &[])
        .map_err(io_error("send a request to the pod shim"))?;
    receive_reply(shim)
}
