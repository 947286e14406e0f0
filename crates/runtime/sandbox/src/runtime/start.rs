//! Starts a container. A start that fails, for any reason, leaves the container exited: one that
//! stayed created would be replaced as if its command had never run.

use std::fs::File;
use std::time::Duration;

use knarr_cri_core::ContainerState;

use super::{Runtime, unexpected};
use crate::protocol::{Exit, Reply};
use crate::{Error, state};

/// How the kernel refuses the `volatile` overlay that shims up to 0.4.0 mount, while a past write
/// error of the file system has not been reported to anyone.
const VOLATILE_REFUSED: &str = "mount the overlay: Input/output error";

impl Runtime {
    /// Starts a container.
    ///
    /// # Errors
    /// [`Error::Start`] says in the user's words why the program does not run. The container has
    /// exited then, with reason `StartError` and code 128 unless the shim recorded another exit.
    pub fn start_container(&self, id: &str) -> Result<(), Error> {
        let (sandbox, status) = self.inner.container(id)?;
        if status.state != ContainerState::Created {
            return Err(Error::Invalid(format!("container {id} was already started")));
        }

        self.inner.wait_for_volumes(id);
        let reply =
            self.inner.bound_memory(&sandbox).and_then(|()| self.inner.start_with_hooks(id));
        let error = match reply {
            Ok(Reply::Started { pid, at }) => {
                self.inner.record_start(id, pid, at);
                return Ok(());
            }
            Ok(other) => unexpected(&other),
            Err(error) => {
                // After a timeout the shim may still start it. An unresponsive shim is killed.
                let _ = self.stop_container(id, Duration::ZERO);
                error
            }
        };

        if error.to_string().contains(VOLATILE_REFUSED) {
            self.acknowledge_write_error();
        }

        let exit = Exit {
            started_at: 0,
            finished_at: state::now(),
            code: 128,
            reason: "StartError".into(),
            message: error.to_string(),
        };
        // Record the exit for the next kubelet: the shim records none if it never forked the
        // process.
        let file = self.inner.container_dir(id)?.exit();
        if !file.exists()
            && let Err(error) = state::write(&file, &exit)
        {
            tracing::warn!(container = id, %error, "failed to record a failed container start");
        }

        self.inner.record_exit(id, &exit);
        Err(error)
    }

    /// Collects the pending write error of the state directory's file system, so that the
    /// container's next start succeeds.
    fn acknowledge_write_error(&self) {
        let dir = &self.inner.dir;
        if let Err(error) = File::open(dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?)) {
            tracing::warn!(dir = %dir.display(), %error, "the file system has had a write error");
        }
    }
}
