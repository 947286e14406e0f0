//! Holds a container's start while the client runs hooks in the node's namespaces. The messages are
//! described in `runtime/hooks.rs`.

use std::os::fd::AsFd;

use knarr_sandbox_core::hook::Stage;

use super::Container;
use crate::protocol::{self, Reply};
use crate::shim::rootfs::Failure;
use crate::shim::{ClientId, Shim, Starting};
use crate::sys;

/// The hooks whose outcome a client has yet to report.
#[derive(Clone, Copy, Debug)]
pub(super) enum NodeHooks {
    /// `prestart` and `createRuntime`.
    Creating(ClientId),
    Poststart(ClientId),
}

impl NodeHooks {
    fn client(self) -> ClientId {
        let (Self::Creating(client) | Self::Poststart(client)) = self;
        client
    }
}

impl Container {
    /// Kills it. The client gets `StartFailed` once it is reaped.
    fn fail_start(&mut self, client: ClientId, why: Failure) {
        self.failure.get_or_insert(why);
        self.failure_client = Some(client);
        let _ = sys::signal(self.process.pidfd.as_fd(), libc::SIGKILL);
    }
}

impl Shim {
    /// Tells the client that a child waits for the node's hooks.
    pub(super) fn request_hooks(&mut self, starting: &Starting) {
        if let Starting::Container(id) = starting
            && let Some(container) = self.containers.get(id)
            && let Some(NodeHooks::Creating(client)) = container.node_hooks
        {
            let pid = container.process.pid;
            self.send_reply(client, &Reply::Creating { pid });
        }
    }

    pub(in crate::shim) fn hooks_ended(
        &mut self,
        client: ClientId,
        id: &str,
        error: Option<Failure>,
    ) {
        let Some(container) = self.containers.get_mut(id) else {
            return self.send_reply(client, &Reply::Done);
        };
        let due = container.node_hooks.take_if(|hooks| hooks.client() == client);

        // A container that has failed in the meantime owes the client `StartFailed`.
        if let Some(why) = error.or_else(|| container.failure.clone()) {
            return container.fail_start(client, why);
        }
        let (Some(NodeHooks::Creating(_)), Some(setup)) = (due, &container.setup) else {
            return self.send_reply(client, &Reply::Done);
        };

        if let Err(error) = protocol::send(&setup.socket, &(), &[]) {
            return container.fail_start(client, format!("release the child: {error}"));
        }
        let has_poststart = Stage::Poststart.is_in(&container.spec.hooks);
        container.node_hooks = has_poststart.then_some(NodeHooks::Poststart(client));
    }

    /// Kills the container whose hooks a client that is gone has not finished.
    pub(in crate::shim) fn abort_start_by(&mut self, client: ClientId) {
        for container in self.containers.values_mut() {
            if container.node_hooks.take_if(|hooks| hooks.client() == client).is_some() {
                container.fail_start(client, "knarr stopped before the hooks had ended".into());
            }
        }
    }
}
