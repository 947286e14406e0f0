//! Adopts the sandboxes left by an earlier kubelet process, possibly of another version.

use std::collections::BTreeMap;
use std::io;

use knarr_cri_core::PodSandboxState;
use knarr_sandbox_core::spec::NetworkNs;

use super::{Container, Inner, Sandbox, io_error};
use crate::protocol::{Exit, Running};
use crate::state::{self, ContainerDir, ContainerRecord, SandboxDir, SandboxRecord};
use crate::{Error, cleanup, netns};

/// The stored records of a sandbox and its containers.
type Records = (SandboxRecord, Vec<(String, ContainerRecord)>);

impl Inner {
    /// Adopts a stored sandbox. One whose creation was interrupted is removed.
    pub(super) fn load(&self, id: &str) -> Result<(), Error> {
        let dir = self.sandbox_dir(id);
        match read(&dir) {
            Ok(Some(records)) => self.adopt(id, records),
            Ok(None) => cleanup::remove_sandbox(&self.hierarchies, &dir)
                .map_err(io_error("remove a sandbox"))?,
            Err(error) => self.retain_unreadable(id, &error),
        }
        Ok(())
    }

    /// Retries adopting a sandbox whose shim has finally answered or died. Returns whether it is
    /// adopted.
    fn adopt_late(&self, id: &str) -> bool {
        if self.is_unreadable(id) {
            let Ok(Some(records)) = read(&self.sandbox_dir(id)) else { return false };
            self.adopt(id, records);
        }
        true
    }

    /// The sandboxes that count as unreadable, although their records can be read now.
    pub(crate) fn readable_again(&self) -> Vec<String> {
        // Without its configuration, a sandbox's host ports were not restored. It needs a restart.
        let mut ids: Vec<String> = (self.lock().unreadable.iter())
            .filter(|(_, sandbox)| !sandbox.config.metadata.name.is_empty())
            .map(|(id, _)| id.clone())
            .collect();

        ids.retain(|id| matches!(read(&self.sandbox_dir(id)), Ok(Some(_))));
        ids
    }

    /// Handles the end of a shim, whether or not it has ever answered.
    pub(crate) fn shim_gone(&self, id: &str) {
        if self.adopt_late(id) {
            self.handle_shim_exit(id);
            self.lock().unreadable.remove(id);
        }
    }

    fn adopt(&self, id: &str, (record, containers): Records) {
        let netns = match &record.spec.network {
            NetworkNs::Node => None,
            NetworkNs::Path(path) => Some(path.clone()),
            NetworkNs::New => {
                // Without cgroups, any container can claim to be in the shim's group.
                let shim = match self.hierarchies.has_cgroups() {
                    true => self.hierarchies.processes(&record.spec.cgroup).first().copied(),
                    false => cleanup::shim_pid(&self.sandbox_dir(id)),
                };
                shim.map(|pid| netns::path(id, pid))
            }
        };

        let mut state = self.lock();
        for (container, record) in containers {
            let adopted = Container::new(&container, id, record);
            state.containers.insert(container, adopted);
        }
        state.users.extend(record.spec.users.map(|range| (id.to_string(), range)));

        // Its shim reports its version before any container can be requested.
        let ready = PodSandboxState::Ready;
        let sandbox = Sandbox { record, state: ready, netns, version: 0, shim: None };
        state.sandboxes.insert(id.to_string(), sandbox);
    }

    /// Reconciles the records with the shim's running containers. Those that exited meanwhile have
    /// an `exit.json`, or are among `unsaved_exits`.
    pub(super) fn reconcile(
        &self,
        sandbox: &str,
        version: u32,
        running: &[Running],
        unsaved_exits: &BTreeMap<String, Exit>,
    ) {
        if !self.adopt_late(sandbox) {
            return;
        }
        if let Some(sandbox) = self.lock().sandboxes.get_mut(sandbox) {
            sandbox.version = version;
        }

        for container in running {
            self.record_start(&container.id, container.pid, container.started_at);
        }
        for (id, exit) in unsaved_exits {
            self.record_exit(id, exit);
        }

        let is_gone = |id: &String| !running.iter().any(|container| container.id == *id);
        for id in self.containers_of(sandbox).into_iter().filter(is_gone) {
            let folder = self.sandbox_dir(sandbox).container(&id);
            // Without `exit.json`, the container may still be starting.
            if folder.exit().exists() {
                self.load_exit(&id, &folder);
            }
        }

        self.lock().unreadable.remove(sandbox);
    }

    /// Records the exit of a container that is not running. A container that was ever started never
    /// returns to the created state, even if its files are unreadable: it would run twice.
    pub(super) fn load_exit(&self, id: &str, folder: &ContainerDir) {
        if !folder.exit().exists() && !folder.running().exists() {
            return;
        }
        let exit = state::read(&folder.exit()).unwrap_or_else(|_| Exit {
            started_at: state::read(&folder.running()).map_or(0, |run: Running| run.started_at),
            finished_at: state::now(),
            code: 137,
            reason: "ContainerStatusUnknown".into(),
            message: "the pod shim left no readable exit status".into(),
        });
        self.record_exit(id, &exit);
    }
}

/// The records of a sandbox and its containers; `None` if its creation was interrupted.
fn read(dir: &SandboxDir) -> io::Result<Option<Records>> {
    let Some(record) = state::read_record(&dir.record(), SandboxRecord::from_json)? else {
        // `sandbox.json` is written before the shim starts, so it must have been lost.
        let lost = io::Error::new(io::ErrorKind::InvalidData, "sandbox.json is missing");
        return if dir.container_ids()?.is_empty() { Ok(None) } else { Err(lost) };
    };

    let mut containers = Vec::new();
    for id in dir.container_ids()? {
        let folder = dir.container(&id);
        match state::read_record(&folder.record(), ContainerRecord::from_json)? {
            Some(record) => {
                check_exit_is_readable(&folder)?;
                containers.push((id, record));
            }
            None if folder.running().try_exists()? && !folder.exit().try_exists()? => {
                let lost = io::Error::new(io::ErrorKind::InvalidData, "it is missing");
                return Err(crate::named(&folder.record(), lost));
            }
            // Its creation or removal was interrupted.
            None => state::remove_dir(&folder.0)?,
        }
    }
    Ok(Some((record, containers)))
}

/// Fails if an intact `exit.json` may exist but cannot be read. The container would count as
/// killed, and run again although it has succeeded.
fn check_exit_is_readable(folder: &ContainerDir) -> io::Result<()> {
    match state::read::<Exit>(&folder.exit()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound && !state::is_corrupt(&error) => {
            Err(error)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use knarr_cri_core::{ContainerConfig, PodSandboxConfig};
    use knarr_images_core::image::ImageConfig;
    use knarr_sandbox_core::cdi::{self, ContainerEdits};
    use knarr_sandbox_core::spec::{MountKind, Rootfs};
    use rustix::event::{PollFd, PollFlags, poll};

    use super::*;
    use crate::protocol::{self, Reply, VERSION};
    use crate::runtime::{Config, CreateContainer, Runtime};

    /// The `container.json` that a shim of some version gets for an image with a volume.
    fn written_for(version: u32) -> knarr_json_core::Value {
        create_with(version, ContainerEdits::default()).unwrap()
    }

    fn create_with(version: u32, edits: ContainerEdits) -> Result<knarr_json_core::Value, Error> {
        let state_dir = tempfile::tempdir().unwrap();
        let dir = SandboxDir::new(state_dir.path(), "old");
        std::fs::create_dir_all(dir.0.join("containers")).unwrap();
        let mut config = PodSandboxConfig::default();
        config.linux.cgroup_parent = "/old".into();
        let spec =
            knarr_sandbox_core::generate::sandbox_spec(&config, "old", NetworkNs::Node, None)
                .unwrap();
        state::write(&dir.record(), &SandboxRecord { version: 1, config, spec, created_at: 0 })
            .unwrap();

        let listener = protocol::listen(&dir.0).unwrap();
        let shim = std::thread::spawn(move || {
            poll(&mut [PollFd::new(&listener, PollFlags::IN)], None).unwrap();
            let agent = rustix::net::accept(&listener).unwrap();
            let hello =
                Reply::Hello { version, running: Vec::new(), unsaved_exits: BTreeMap::new() };
            protocol::send(&agent, &hello, &[]).unwrap();
            (listener, agent)
        });

        let config = Config {
            state_dir: state_dir.path().into(),
            shim: Vec::new(),
            node: 0,
            selinux: false,
        };
        let (runtime, _events) = Runtime::open(config).unwrap();

        let mut image = ImageConfig::default();
        image.config.volumes = BTreeMap::from([("/data".into(), Default::default())]);
        let command = vec!["x".into()];
        let image_name = "box:1".into();
        let config = ContainerConfig { command, image: image_name, ..Default::default() };
        let request = CreateContainer {
            sandbox_id: "old",
            config: &config,
            image: &image,
            rootfs: Rootfs::default(),
            image_volumes: BTreeMap::new(),
            edits,
        };

        let id = runtime.create_container(request);
        let record = id.map(|id| state::read(&dir.container(&id).record()).unwrap());
        drop((runtime, shim.join().unwrap()));
        record
    }

    #[test]
    fn shim_without_stages_gets_only_create_container_hooks() {
        let hook = |stage: &str| {
            let edits = knarr_json_core::json!({"hooks": [{"hookName": stage, "path": "/bin/x"}]});
            let device = knarr_json_core::json!({"name": "0", "containerEdits": edits});
            let file = knarr_json_core::json!({"kind": "a/b", "devices": [device]});
            let spec: cdi::Spec = knarr_json_core::from_value(file).unwrap();
            cdi::edits(&["a/b=0".to_owned()], &[vec![spec]]).unwrap()
        };

        let record = create_with(7, hook("createContainer")).unwrap();
        assert_eq!(record["spec"]["hooks"][0]["path"], "/bin/x");
        let error = create_with(7, hook("createRuntime")).unwrap_err().to_string();
        assert!(error.contains("recreate the Pod"), "{error}");
        create_with(VERSION, hook("createRuntime")).unwrap();
    }

    #[test]
    fn container_record_is_written_in_the_version_of_the_shim() {
        let has_volume = |version| {
            let record = ContainerRecord::from_json(written_for(version)).unwrap();
            record.spec.mounts.iter().any(|mount| mount.kind == MountKind::Volume)
        };
        assert!(!has_volume(3));
        assert!(has_volume(VERSION));
        assert_eq!(written_for(2)["config"]["image"], "box:1");
        assert_eq!(written_for(VERSION)["config"]["image"]["image"], "box:1");
    }
}
