//! The copies that this node holds of other nodes' volumes.
//!
//! A volume has two trees. One is its last complete copy, and transfers write only to the other. A
//! commit swaps them. One file records that for all volumes, so those of a Pod change at once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fs, io};

use jiff::Timestamp;
use knarr_copier::copy_tree;
use knarr_copier::transfer::{Destination, Digest, IndexedTree, Received, Writers};
use knarr_mount::{quota, remove_dir_all};
use knarr_os::files::{Durability, replace_file};
use knarr_os::sync::lock;
use knarr_pod_api_core::volume_transfers::Time;
use knarr_pod_api_core::volume_transfers::requests::{Holding, Incoming};
use serde::{Deserialize, Serialize};
use tracing::info;

use super::owners::{self, Role};
use super::{VolumeDirs, Worker, copies_dir, copies_name, refusal};
use crate::files::absent;

const LEDGER: &str = ".copies.json";
/// The directories of a volume's two trees, each with its index.
const SLOTS: [&str; 2] = ["a", "b"];
const TREE: &str = "tree";
/// A file beside them that reserves the space for the records of a promotion.
const SPARE: &str = "spare";
const SPARE_BYTES: usize = 256 << 10;

static UPDATING: Mutex<()> = Mutex::new(());

type Ledger = BTreeMap<String, Assignment>;

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Assignment {
    /// Only a sender of this epoch is accepted.
    epoch: u64,
    revision: u64,
    size: u64,
    is_standby: bool,
    complete: Option<Generation>,
    /// Whether the work tree has changes that the complete one lacks, and so is the better base.
    is_work_ahead: bool,
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Generation {
    is_in_second_slot: bool,
    digest: Digest,
    copied_at: Time,
}

impl Assignment {
    fn works_in_second_slot(&self) -> bool {
        self.complete.as_ref().is_some_and(|it| !it.is_in_second_slot)
    }
}

fn slot(dirs: &VolumeDirs, volume: &str, is_second: bool) -> PathBuf {
    dirs.path(&copies_name(volume)).join(SLOTS[usize::from(is_second)])
}

fn read_ledger(dirs: &VolumeDirs) -> io::Result<Ledger> {
    let path = dirs.0.join(LEDGER);
    match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|error| io::Error::other(format!("failed to parse {path:?}: {error}"))),
        Err(error) => absent(error).map(|()| Ledger::new()),
    }
}

fn update_ledger<T>(dirs: &VolumeDirs, change: impl FnOnce(&mut Ledger) -> T) -> io::Result<()> {
    let _updating = lock(&UPDATING);
    let mut ledger = read_ledger(dirs)?;
    change(&mut ledger);
    replace_file(&dirs.0.join(LEDGER), &serde_json::to_vec(&ledger)?, Durability::Durable)
}

/// A volume's assignment, without a complete copy whose tree is gone.
fn assignment(dirs: &VolumeDirs, volume: &str) -> io::Result<Option<Assignment>> {
    let Some(mut assignment) = read_ledger(dirs)?.remove(volume) else { return Ok(None) };
    if let Some(complete) = &assignment.complete
        && !slot(dirs, volume, complete.is_in_second_slot).join(TREE).try_exists()?
    {
        assignment.complete = None;
    }
    Ok(Some(assignment))
}

/// The time of each standby copy; `None` until its first transfer is complete.
pub(in crate::local_volumes) fn standby_times(
    dirs: &VolumeDirs,
) -> io::Result<Vec<(String, Option<Timestamp>)>> {
    let copies = read_ledger(dirs)?.into_iter().filter(|(_, it)| it.is_standby);
    Ok(copies.map(|(volume, it)| (volume, it.complete.map(|it| it.copied_at.0))).collect())
}

fn require_absent(path: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        return Ok(());
    }
    Err(refusal(format!(
        "{path:?} exists already. If both nodes see the same nodePath, as with --nodes, that is \
         the volume itself: choose another node. Otherwise it is a leftover"
    )))
}

/// Makes this node ready to receive a volume.
pub(super) fn prepare(dirs: &VolumeDirs, incoming: &Incoming) -> io::Result<Holding> {
    let Incoming { name, epoch, size, revision, is_standby, .. } = incoming.clone();
    if let Some(record) = owners::read(dirs, &name)?.filter(|record| record.epoch > epoch) {
        record.require_owner(&name)?;
        finish_activation(dirs, &name)?;
        let path = dirs.path(&name).display().to_string();
        return Ok(Holding { path, later_epoch: Some(record.epoch), copied_at: None });
    }
    if dirs.has_entry(&name)? {
        let path = dirs.path(&name);
        return Err(io::Error::other(format!(
            "it has its own data of the volume in {path:?}. If it was the owner, that becomes a \
             kept volume once its Pods have stopped; otherwise move the directory away"
        )));
    }

    fs::create_dir_all(&dirs.0)?;
    let parent = incoming.node_path.as_ref().map_or(&*dirs.0, Path::new);
    if !dirs.is_complete(&copies_name(&name))? {
        require_absent(&parent.join(&name))?;
        dirs.check_disk(parent, size).map_err(refusal)?;
    }
    let dir = copies_dir(dirs, &name, parent)?;
    let path = dir.with_file_name(&name);
    require_absent(&path)?;

    let known = assignment(dirs, &name)?.unwrap_or_default();
    let holding = Holding {
        path: path.display().to_string(),
        later_epoch: None,
        copied_at: known.complete.as_ref().map(|it| it.copied_at),
    };
    let assigned = Assignment { epoch, revision, size, is_standby, ..known };
    with_room(dirs, &name, &assigned, || {
        update_ledger(dirs, |ledger| ledger.insert(name.clone(), assigned.clone()))
    })?;

    // A disk without room for it takes no changes either, and that failure names the cause.
    if !dir.join(SPARE).try_exists()? {
        replace_file(&dir.join(SPARE), &vec![1; SPARE_BYTES], Durability::Durable).ok();
    }
    Ok(holding)
}

/// Repeats a write that a full disk has failed, after freeing all but a volume's complete copy. A
/// promotion must still be possible then.
fn with_room(
    dirs: &VolumeDirs,
    volume: &str,
    assigned: &Assignment,
    write: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    match write() {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
        written => return written,
    }

    let dir = dirs.path(&copies_name(volume));
    fs::remove_file(dir.join(SPARE)).or_else(absent)?;
    remove_slot(&slot(dirs, volume, assigned.works_in_second_slot()))?;
    // A journalling file system reuses the blocks only after its next commit.
    rustix::fs::syncfs(fs::File::open(dir)?)?;
    write()
}

/// Makes the complete copies this node's volumes.
pub(super) fn activate(
    dirs: &VolumeDirs,
    epochs: &BTreeMap<String, u64>,
    copied_at: Time,
) -> io::Result<()> {
    let mut pending = Vec::new();
    for (volume, &epoch) in epochs {
        match owners::read(dirs, volume)? {
            Some(record) if record.epoch == epoch && record.role == Role::Owner => continue,
            Some(record) if record.epoch >= epoch => {
                return Err(refusal(format!("it has seen a later epoch of volume {volume}")));
            }
            _ => {}
        }

        let assigned = assignment(dirs, volume)?.unwrap_or_default();
        let is_recent = assigned.complete.as_ref().is_some_and(|it| it.copied_at >= copied_at);
        if !is_recent || dirs.has_entry(volume)? {
            return Err(refusal(format!("it has no copy of volume {volume} from {}", copied_at.0)));
        }
        pending.push((volume, epoch, assigned));
    }

    for (volume, epoch, assigned) in pending {
        with_room(dirs, volume, &assigned, || owners::write(dirs, volume, epoch, Role::Owner))?;
        info!(volume, epoch, "this node becomes the owner of a volume");
    }
    epochs.keys().try_for_each(|volume| finish_activation(dirs, volume))
}

/// Renames the complete copy of a volume whose record names this node as its owner.
fn finish_activation(dirs: &VolumeDirs, volume: &str) -> io::Result<()> {
    if let Some(assigned) = read_ledger(dirs)?.remove(volume)
        && let Some(complete) = &assigned.complete
    {
        let tree = slot(dirs, volume, complete.is_in_second_slot).join(TREE);
        if !dirs.has_entry(volume)? {
            dirs.move_in(&tree, &dirs.path(&copies_name(volume)).with_file_name(volume))?;
        }
        // The other tree goes later, so that the Pods need not wait for it.
        with_room(dirs, volume, &assigned, || update_ledger(dirs, |ledger| ledger.remove(volume)))?;
    }

    if dirs.path(volume).try_exists()? {
        return Ok(());
    }
    Err(refusal(format!("the directory of volume {volume} is missing")))
}

fn remove_slot(slot: &Path) -> io::Result<()> {
    quota::lift(&slot.join(TREE)).or_else(absent)?;
    remove_dir_all(slot)
}

/// Removes both trees from the directory of a volume's copies.
pub(super) fn remove_trees(dir: &Path) -> io::Result<()> {
    SLOTS.iter().try_for_each(|slot| remove_slot(&dir.join(slot)))
}

pub(super) fn discard_unless_assigned(
    dirs: &VolumeDirs,
    volume: &str,
    revision: u64,
) -> io::Result<()> {
    if read_ledger(dirs)?.get(volume).is_some_and(|it| it.revision > revision) {
        return Err(io::Error::other("the volume has been assigned to it again"));
    }
    discard(dirs, volume)
}

/// Removes a volume's copies and indexes, but not the volume.
pub(super) fn discard(dirs: &VolumeDirs, volume: &str) -> io::Result<()> {
    if let Some(assigned) = read_ledger(dirs)?.get(volume) {
        with_room(dirs, volume, assigned, || update_ledger(dirs, |ledger| ledger.remove(volume)))?;
    }

    let name = copies_name(volume);
    if !dirs.has_entry(&name)? {
        return Ok(());
    }
    remove_trees(&dirs.path(&name))?;
    dirs.remove(&name)
}

/// The destination of one connection.
pub(super) struct CopyStore<'a> {
    worker: &'a Worker,
    /// Each volume with its sender's epoch.
    volumes: &'a [(String, u64)],
}

impl<'a> CopyStore<'a> {
    pub(super) fn new(worker: &'a Worker, volumes: &'a [(String, u64)]) -> Self {
        Self { worker, volumes }
    }

    /// Fails unless the volume is assigned to this node, and its sender is the current owner.
    fn assigned(&self, tree: usize) -> io::Result<(&str, Assignment)> {
        let (volume, epoch) = &self.volumes[tree];
        let dirs = self.worker.dirs();
        if owners::read(dirs, volume)?.is_some_and(|record| record.epoch > *epoch) {
            return Err(io::Error::other(format!("volume {volume} has a later owner")));
        }

        let assigned = assignment(dirs, volume)?.filter(|it| it.epoch == *epoch);
        let unassigned = || io::Error::other(format!("volume {volume} is not assigned to it"));
        Ok((volume, assigned.ok_or_else(unassigned)?))
    }

    fn tree_in(&self, slot: PathBuf) -> io::Result<IndexedTree> {
        let limits = self.worker.copier.limits(&slot, self.worker.cancel.clone())?;
        Ok(IndexedTree { root: slot.join(TREE), state: slot, writers: Writers::Copier, limits })
    }

    /// The data from the time when this node was the owner, unless a Pod has got it since.
    fn former_data(&self, volume: &str) -> io::Result<Option<PathBuf>> {
        let dirs = self.worker.dirs();
        let Some(Role::Former { kept_as, .. }) = owners::read(dirs, volume)?.map(|it| it.role)
        else {
            return Ok(None);
        };
        let is_usable = dirs.is_complete(&kept_as)? && !self.worker.copier.is_mounted(&kept_as)?;
        Ok(is_usable.then(|| dirs.path(&kept_as)))
    }
}

impl Destination for CopyStore<'_> {
    fn count(&self) -> usize {
        self.volumes.len()
    }

    fn committed(&self, tree: usize) -> io::Result<Option<Digest>> {
        Ok(self.assigned(tree)?.1.complete.map(|it| it.digest))
    }

    fn open(&self, tree: usize) -> io::Result<IndexedTree> {
        let dirs = self.worker.dirs();
        let (volume, assigned) = self.assigned(tree)?;
        let work = slot(dirs, volume, assigned.works_in_second_slot());
        let is_new = !work.join(TREE).try_exists()?;
        if is_new {
            remove_slot(&work)?;
            [work.clone(), work.join(TREE)].iter().try_for_each(fs::create_dir)?;
        }
        let work = self.tree_in(work)?;
        quota::limit(&work.root, assigned.size)?;

        // The sender's changes are relative to the newest data that this node has.
        let complete =
            assigned.complete.map(|it| self.tree_in(slot(dirs, volume, it.is_in_second_slot)));
        match complete.transpose()? {
            Some(complete) if is_new => copy_tree(&complete.root, &work.root, &work.limits)?,
            Some(complete) if !assigned.is_work_ahead => work.update_from(&complete)?,
            None if is_new => {
                // It may be purged meanwhile, and the transfer completes any part of it.
                let seeded = self
                    .former_data(volume)?
                    .map(|data| copy_tree(&data, &work.root, &work.limits));
                if let Some(Err(error)) = seeded {
                    info!(volume, %error, "failed to reuse a volume's former data");
                }
            }
            _ => {}
        }

        if !assigned.is_work_ahead {
            let mark = |it: &mut Assignment| it.is_work_ahead = true;
            update_ledger(dirs, |ledger| ledger.get_mut(volume).into_iter().for_each(mark))?;
        }
        Ok(work)
    }

    fn commit(&self, trees: &[Received], taken_at: i64) -> io::Result<()> {
        let copied_at =
            Time(Timestamp::from_nanosecond(taken_at.into()).map_err(io::Error::other)?);
        let mut updated = Ledger::new();
        for (tree, received) in trees.iter().enumerate() {
            let (volume, mut assigned) = self.assigned(tree)?;
            match (*received, &mut assigned.complete) {
                (Received::Unchanged, Some(complete)) => complete.copied_at = copied_at,
                (Received::Unchanged, None) => return Err(io::ErrorKind::NotFound.into()),
                (Received::Written(digest), _) => {
                    let is_in_second_slot = assigned.works_in_second_slot();
                    assigned.complete = Some(Generation { is_in_second_slot, digest, copied_at });
                    assigned.is_work_ahead = false;
                }
            }
            updated.insert(volume.to_owned(), assigned);
        }

        self.worker.check_cancelled()?;
        update_ledger(self.worker.dirs(), |ledger| ledger.extend(updated))
    }
}
