//! Finds the volumes that a backup must hold, on this machine and on the cluster's other nodes, and
//! saves them. Each that cannot be saved gets a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use knarr_backup::format::Volume;
use knarr_backup::in_place::effect::{self, node_of};
use knarr_backup::nodes::{Nodes, has_data};
use knarr_backup::volumes::{self, Saver};
use knarr_backup::warnings::{Reason, Warnings};
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_os::paths::NodePaths;
use knarr_pod_api_core::local_volumes::{is_local_path, is_volume_name};
use knarr_process::fatal::Fatal;
use knarr_store::Past;
use knarr_store::mvcc::KeyRange;
use knarr_views_core::{PersistentVolume, PersistentVolumePhase};

use super::BackupFlags;

const KEPT_VOLUMES: &str = "/registry/storage.knarr.io/keptvolumes/";
const PERSISTENT_VOLUMES: &str = "/registry/persistentvolumes/";
/// How many PersistentVolumes are named in a note.
const MAX_NAMED: usize = 10;

/// Whose volumes a backup holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Machine,
    Cluster,
}

/// The volumes to back up.
pub(super) struct Sources {
    root: PathBuf,
    local: Vec<Volume>,
    /// `None` unless other nodes are in scope, and the control plane answers.
    remote: Option<Remote>,
    max_pause_ms: Option<u64>,
    /// The volumes that are in scope, and that no node can be asked for.
    pub(super) unfound: Warnings,
}

struct Remote {
    nodes: Nodes,
    /// The volumes that are not on this machine, by node.
    by_node: BTreeMap<String, Vec<Volume>>,
    /// Each volume's node at the start of the backup.
    owners: BTreeMap<String, String>,
}

impl Sources {
    /// `past` is the store, unless only volumes are backed up.
    pub(super) fn find(
        flags: &BackupFlags,
        scope: Scope,
        past: Option<&Past>,
    ) -> Result<Self, Fatal> {
        let root = flags.root_dir.clone();
        let stored = past.map(stored_volumes).transpose()?.unwrap_or_default();
        let local = local_volumes(&root)?;
        let mut sources =
            Self { root, local, remote: None, max_pause_ms: None, unfound: Warnings::default() };

        let connection = match (past, scope) {
            (None, Scope::Cluster) => Some(Ok(connect(&flags.data_dir)?)),
            _ => (!stored.is_empty()).then(|| connect(&flags.data_dir)),
        };
        let mut outage = None;
        match connection {
            Some(Ok(nodes)) => sources.ask_cluster(nodes, scope)?,
            Some(Err(Fatal(why))) if scope == Scope::Cluster => outage = Some(why),
            _ => {}
        }

        sources.record_unfound(&stored, outage.as_deref());
        Ok(sources)
    }

    fn ask_cluster(&mut self, nodes: Nodes, scope: Scope) -> io::Result<()> {
        self.max_pause_ms = nodes.max_pause_ms().unwrap_or_else(|error| {
            eprintln!("knarr: {error}; pausing Pods for the default time at most");
            None
        });
        if scope == Scope::Machine {
            return Ok(());
        }

        let mut by_node = nodes.volumes()?;
        let owners = by_node.iter().flat_map(|(node, volumes)| {
            volumes.iter().map(|volume| (volume.name.clone(), node.clone()))
        });
        let owners = BTreeMap::from_iter(owners);

        // A directory here may be a stale copy of a volume that another node has.
        let own = own_nodes(&self.root);
        self.local.retain(|volume| owners.get(&volume.name).is_none_or(|node| own.contains(node)));
        for volumes in by_node.values_mut() {
            volumes.retain(|volume| !has(&self.local, &volume.name));
        }
        by_node.retain(|_, volumes| !volumes.is_empty());

        self.remote = Some(Remote { nodes, by_node, owners });
        Ok(())
    }

    /// An unmounted disk looks like a node without volumes, so they are compared with the store.
    /// `outage` says why the other nodes cannot be asked, if they are in scope.
    fn record_unfound(&mut self, stored: &BTreeMap<String, Option<Value>>, outage: Option<&str>) {
        let own = own_nodes(&self.root);
        for (name, object) in stored {
            let mut remote = self.remote.iter().flat_map(|remote| remote.by_node.values());
            if has(&self.local, name) || remote.any(|volumes| has(volumes, name)) {
                continue;
            }

            let volume = object.as_ref().map(PersistentVolume);
            if !volume.map_or(is_volume_name(name), has_data) {
                continue;
            }
            let here =
                volume.filter(|it| node_of(it.json()).is_some_and(|node| own.contains(node)));
            match (here, outage) {
                (Some(volume), _) if volume.status().phase() == PersistentVolumePhase::Bound => {
                    self.unfound.add(Some(name), Reason::Absent, volume.spec().local().path());
                }
                (None, Some(why)) => self.unfound.add(Some(name), Reason::Unreachable, why),
                _ => {}
            }
        }
    }

    /// About how many bytes they take. One that cannot be measured gets its warning later.
    pub(super) fn expected_size(&self) -> u64 {
        let local = self.local.iter().map(|volume| volumes::size(volume, &self.root));
        let remote = self.remote.iter().flat_map(|Remote { nodes, by_node, .. }| {
            by_node.iter().map(|(node, volumes)| nodes.size(node, volumes))
        });
        local.chain(remote).flatten().fold(0, u64::saturating_add)
    }

    /// Fails only if the backup cannot be written.
    pub(super) fn save(&self, saver: &mut Saver<'_, '_>) -> io::Result<()> {
        saver.add_local(&self.local, &self.root, self.max_pause_ms)?;

        let Some(remote) = &self.remote else { return Ok(()) };
        for (node, volumes) in &remote.by_node {
            saver.add_from_node(volumes, |it| remote.nodes.export(node, it, self.max_pause_ms))?;
        }
        remote.follow_moves(saver, self.max_pause_ms)
    }
}

impl Remote {
    /// Asks the new nodes of the volumes that have moved during the backup. They are recorded with
    /// their former nodes, which the backup's PersistentVolumes name.
    fn follow_moves(&self, saver: &mut Saver<'_, '_>, max_pause_ms: Option<u64>) -> io::Result<()> {
        if saver.absent().is_empty() {
            return Ok(());
        }
        // They are missing then, with their warnings.
        let Ok(by_node) = self.nodes.volumes() else { return Ok(()) };

        for (node, mut arrived) in by_node {
            arrived.retain(|it| self.owners.get(&it.name).is_some_and(|former| *former != node));
            let moved = saver.absent().iter().filter_map(|volume| {
                let now = arrived.iter().find(|it| it.name == volume.name)?;
                Some(Volume { max_bytes: now.max_bytes, ..volume.clone() })
            });
            let moved = Vec::from_iter(moved);

            // The volumes of a Pod move together.
            if let Some(partner) = arrived.iter().find(|it| has(saver.saved(), &it.name)) {
                let why =
                    format!("it moved with {}, which was saved before the move", partner.name);
                moved.iter().for_each(|volume| saver.mark_torn(&volume.name, &why));
            }
            saver.add_from_node(&moved, |it| self.nodes.export(&node, it, max_pause_ms))?;
        }
        Ok(())
    }
}

fn has(volumes: &[Volume], name: &str) -> bool {
    volumes.iter().any(|volume| volume.name == name)
}

/// Connects to the control plane that runs on a data directory.
pub(crate) fn connect(data: &Path) -> Result<Nodes, Fatal> {
    let config = Kubeconfig::read(&knarr_os::paths::kubeconfig(data)).map_err(|error| {
        Fatal(format!("{error}; run this as root on a server, or set --data-dir"))
    })?;
    Nodes::connect(&config).map_err(|error| {
        Fatal(format!(
            "failed to list the nodes: {error}; start the control plane, or check --data-dir"
        ))
    })
}

/// The names of this machine's nodes.
fn own_nodes(root: &Path) -> BTreeSet<String> {
    let own = NodePaths::new(root);
    own.child_nodes().into_keys().chain(knarr_node_identity::stored_name(&own.state)).collect()
}

fn local_volumes(root: &Path) -> Result<Vec<Volume>, Fatal> {
    let volumes = volumes::find(root).map_err(|error| {
        Fatal(format!("failed to list the volumes below {}: {error}", root.display()))
    })?;

    let mut names = BTreeSet::new();
    match volumes.iter().find(|volume| !names.insert(&volume.name)) {
        Some(duplicate) => Err(Fatal(format!(
            "two nodes have a volume named {}; move one of them",
            duplicate.name
        ))),
        None => Ok(volumes),
    }
}

/// A store's PersistentVolumes and KeptVolumes by name; `None` for one that is encrypted.
pub(super) fn stored_volumes(past: &Past) -> Result<BTreeMap<String, Option<Value>>, Fatal> {
    let mut volumes = BTreeMap::new();
    for prefix in [KEPT_VOLUMES, PERSISTENT_VOLUMES] {
        for kv in past.state(&KeyRange::prefix(prefix), past.newest())?.kvs {
            let name = String::from_utf8_lossy(&kv.key[prefix.len()..]);
            volumes.insert(name.into_owned(), serde_json::from_slice(&kv.value).ok());
        }
    }
    Ok(volumes)
}

/// Prints the PersistentVolumes whose data was out of a backup's scope, such as a CSI driver's.
pub(crate) fn list_unsaved_volumes(
    past: &Past,
    saved: &[Volume],
    warnings: &Warnings,
) -> Result<(), Fatal> {
    let is_empty = |stored: &[u8]| {
        let volume = serde_json::from_slice::<Value>(stored);
        volume.is_ok_and(|it| {
            is_local_path(PersistentVolume(&it)) && !has_data(PersistentVolume(&it))
        })
    };

    let mut unsaved = Vec::new();
    for kv in past.state(&KeyRange::prefix(PERSISTENT_VOLUMES), past.newest())?.kvs {
        let name = String::from_utf8_lossy(&kv.key[PERSISTENT_VOLUMES.len()..]);
        if has(saved, &name) || warnings.doubts(&name).next().is_some() || is_empty(&kv.value) {
            continue;
        }
        unsaved.push(match effect::directory(&kv.value) {
            Some(directory) => format!("{name} at {directory}"),
            None => name.into_owned(),
        });
    }

    if !unsaved.is_empty() {
        eprintln!(
            "knarr: the backup does not cover the data of these PersistentVolumes ({}):\n  {}",
            unsaved.len(),
            unsaved[..unsaved.len().min(MAX_NAMED)].join("\n  ")
        );
    }
    Ok(())
}
