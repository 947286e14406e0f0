//! The part that a container's first process has in OCI hooks: it writes `config.json`, waits for
//! the node's hooks, and runs those of `createContainer` and `startContainer`.

use std::os::fd::OwnedFd;

use knarr_sandbox_core::hook::{self, Stage, State};
use knarr_sandbox_core::oci::{self, Resolved};
use knarr_sandbox_core::spec::{ContainerSpec, DeviceKind, DeviceNode, SandboxSpec};
use knarr_sandbox_core::user::Identity;
use rustix::fs::{FileType, major, minor};

use super::child::ChildMessage;
use super::rootfs::{Failure, FailureContext, HostDevice};
use crate::hook::{Invocation, state_of};
use crate::protocol;
use crate::state::{self, ContainerDir};

/// A container's directory and its specification, which OCI calls a bundle.
pub(super) struct Bundle<'a> {
    pub(super) dir: &'a ContainerDir,
    pub(super) spec: &'a ContainerSpec,
    pub(super) sandbox: &'a SandboxSpec,
    pub(super) shim_pid: i32,
}

impl Bundle<'_> {
    /// Takes the container through the stages before `pivot_root`. A `createContainer` hook is in
    /// its mount namespace, but still sees the node's files, with the container's below them.
    pub(super) fn create(
        &self,
        shim: &OwnedFd,
        identity: &Identity,
        pid_namespace_of: Option<i32>,
    ) -> Result<(), Failure> {
        let root = self.dir.rootfs();
        let devices = self.spec.devices.iter().map(with_numbers).collect::<Result<Vec<_>, _>>()?;
        let resolved = Resolved {
            root: &root.to_string_lossy(),
            identity,
            devices: &devices,
            shim_pid: self.shim_pid,
            pid_namespace_of,
        };
        state::write(&self.dir.oci_config(), &oci::config(self.spec, self.sandbox, &resolved))
            .context(|| "write config.json".into())?;

        if hook::any_on_node(&self.spec.hooks) {
            wait_for_node_hooks(shim).context(|| "wait for the node's hooks".into())?;
        }

        let state = self.state();
        // Not in the image, as with runc: an interpreter would load the image's modules as root.
        let invocation = Invocation { state: &state, cwd: Some(&self.dir.0), default_env: None };
        invocation.run_stage(&self.spec.hooks, Stage::CreateContainer)
    }

    /// Runs the `startContainer` hooks. They are programs of the container, so this process must
    /// be as confined as its program, whose environment is `env`.
    pub(super) fn start(&self, shim: &OwnedFd, env: &[String]) -> Result<(), Failure> {
        if !Stage::StartContainer.is_in(&self.spec.hooks) {
            return Ok(());
        }
        protocol::send(shim, &ChildMessage::Exposed, &[]).context(|| "notify the shim".into())?;

        let state = self.state();
        let invocation = Invocation { state: &state, cwd: None, default_env: Some(env) };
        invocation.run_stage(&self.spec.hooks, Stage::StartContainer)
    }

    fn state(&self) -> State {
        state_of(self.dir, self.spec, std::process::id().cast_signed())
    }
}

fn wait_for_node_hooks(shim: &OwnedFd) -> std::io::Result<()> {
    protocol::send(shim, &ChildMessage::Creating, &[])?;
    protocol::receive::<()>(shim)?.ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok(())
}

/// A device node with the kind and the numbers that it has on the host.
fn with_numbers(node: &DeviceNode) -> Result<DeviceNode, Failure> {
    let HostDevice { kind, number, .. } = HostDevice::of(node)?;
    let kind = if kind == FileType::BlockDevice { DeviceKind::Block } else { DeviceKind::Char };
    Ok(DeviceNode { kind, major: major(number), minor: minor(number), ..node.clone() })
}
