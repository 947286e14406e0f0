//! Restores a namespace or a claim from a backup, as an undo whose past is that backup.
//!
//! A claim's data comes back in a new volume, because its former one may still exist: kept, or in
//! use by the claim itself. The caller creates these [`NewVolume`]s before it executes the plan.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::items;
use knarr_api_core::{ApiRequest, ClientError, ObjectKey, Status};
use knarr_history_core::{
    Diff, ObjectRef, ObjectVersions, TIMELINE_PATH, configuration, is_generated, uid,
};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{KEEP_DELETED, RECORDS, SUBRESOURCE, VolumeData};
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_pod_api_core::storage::{LOCAL_VOLUME_UNUSED, PROVISIONED_BY};
use knarr_views_core::{Object, PersistentVolume, PersistentVolumeClaim};

use crate::api::{Api, get, list};
use crate::kinds::{CLAIMS, VOLUMES};
use crate::marker::Marker;
use crate::merge::unset;
use crate::plan::{Action, Options, Origin, Plan, about};
use crate::planner::{Mode, is_alive};
use crate::prepare::{Part, UndoError, complete};
use crate::snapshot;

/// A PersistentVolume's annotation, `VOLUME@REVISION`: the data that a restore has put into it.
const RESTORED_VOLUME: &str = "local-path.knarr.io/restored-from";
const NAMESPACES_PATH: &str = "/api/v1/namespaces";
const VOLUMES_PATH: &str = "/api/v1/persistentvolumes";
const EXISTS: &str = "it exists, and keeps its present data; delete it first, or restore it with \
    --claim and --to-claim under another name";
const RESTORED_EARLIER: &str = "it was restored from this backup earlier, and keeps its present \
    data; delete it to restore it again";
const NO_SNAPSHOT_DATA: &str = "not restored: a backup does not hold the data of snapshots";
const ONLY_KEPT: &str = "the backup does not hold its data, but that is still kept; run `knarr \
    undo` on the deletion first";

/// The contents of a backup.
#[derive(Clone, Debug, Default)]
pub struct Backup {
    /// The revision of its objects.
    pub revision: u64,
    /// One Namespace, its contents, and the PersistentVolumes.
    pub objects: BTreeMap<ObjectRef, Value>,
    /// For each resource of which objects are missing, the reason.
    pub withheld: BTreeSet<String>,
    /// The names of the volumes whose data it holds.
    pub volumes: BTreeSet<String>,
}

/// What to restore.
#[derive(Clone, Debug)]
pub enum BackupTarget {
    /// The namespace with its contents.
    Namespace,
    /// A claim.
    Claim {
        /// Its name in the backup.
        name: String,
        /// Its name in the cluster.
        new_name: String,
    },
}

/// A volume to create from the backup's data.
#[derive(Clone, Debug)]
pub struct NewVolume {
    /// The name of the data in the backup.
    pub saved_name: String,
    /// The PersistentVolume, reserved for its claim. It has its former node and path.
    pub volume: Value,
}

/// A planned restore.
pub struct Restore {
    /// The writes of objects.
    pub plan: Plan,
    /// What has to exist before them.
    pub new_volumes: Vec<NewVolume>,
    /// The backup's volumes that the claims get, also those that an interrupted run has created.
    pub saved_names: BTreeSet<String>,
}

/// An API server whose past is a backup.
pub struct FromBackup<A> {
    /// The real one.
    pub api: A,
    backup: Backup,
}

impl<A: Api> Api for FromBackup<A> {
    async fn send(&mut self, mut request: ApiRequest) -> Result<Value, ClientError> {
        let revision = self.backup.revision;
        if let Some(path) =
            request.target.strip_prefix(&format!("/at/{revision}")).filter(|it| it.starts_with('/'))
        {
            return self.backup.read(path);
        }
        // The history has no part in handing a volume to its claim.
        if request.target.contains(&format!("/{SUBRESOURCE}?")) {
            return Ok(json!(VolumeData::Unmanaged));
        }

        let diff_target = |object: &&ObjectRef| {
            Diff::path(&object.scope(), &revision.to_string()) == request.target
        };
        if request.target.ends_with(&format!("&since={revision}")) {
            let target = self.backup.objects.keys().find(diff_target).cloned();
            return Ok(json!(self.diff(target, Vec::new()).await?));
        }
        // The history may begin after the backup.
        if request.target.starts_with(TIMELINE_PATH) {
            request.target = request.target.replace(&format!("&since={revision}&"), "&since=&");
        }
        self.api.send(request).await
    }

    async fn pause(&mut self, reason: &str) -> bool {
        self.api.pause(reason).await
    }
}

impl Backup {
    /// An object or a collection.
    fn read(&self, path: &str) -> Result<Value, ClientError> {
        if let Some((_, object)) = self.objects.iter().find(|(object, _)| object.path() == path) {
            return Ok(object.clone());
        }

        // The path of a namespaced collection ends in `namespaces/NAME/PLURAL`.
        if path.rsplit('/').nth(2) != Some("namespaces") {
            return Err(ClientError::Refused(Status::no_such_path()));
        }
        let members = self.objects.iter().filter(|(object, _)| object.collection_path() == path);
        Ok(json!({"items": members.map(|(_, tree)| tree.clone()).collect::<Value>()}))
    }

    fn find(&self, resource: &str, name: Option<&str>) -> Option<ObjectRef> {
        let is_it =
            |it: &&ObjectRef| it.resource() == resource && name.is_none_or(|name| it.name == name);
        self.objects.keys().find(is_it).cloned()
    }

    /// The local volume that a claim was bound to. Anyone can name a volume in a claim, so only the
    /// volume's own reference counts.
    fn local_volume(&self, claim: &Value) -> Option<&Value> {
        let name = PersistentVolumeClaim(claim).spec().volume_name();
        let volume = PersistentVolume(&self.objects[&self.find(VOLUMES, Some(name))?]);
        let is_bound = volume.spec().claim_ref().uid() == Some(uid(claim));
        (is_bound && is_local_path(volume)).then_some(volume.json())
    }
}

/// What a restore does about the data of its claims.
#[derive(Default)]
struct Data {
    new_volumes: BTreeMap<ObjectRef, NewVolume>,
    saved_names: BTreeSet<String>,
    notes: BTreeSet<String>,
    kept: BTreeSet<String>,
    problems: BTreeSet<String>,
}

impl<A: Api> FromBackup<A> {
    /// Wraps an API server.
    pub fn new(api: A, backup: Backup) -> Self {
        Self { api, backup }
    }

    /// Plans a restore. It only reads. `new_name` gives unused names for volumes.
    ///
    /// # Errors
    /// [`UndoError`].
    pub async fn prepare(
        &mut self,
        wanted: &BackupTarget,
        options: Options,
        mut new_name: impl FnMut() -> String,
    ) -> Result<Restore, UndoError> {
        let (target, mut contents) = self.select(wanted)?;
        if matches!(wanted, BackupTarget::Claim { .. }) {
            self.check_namespace(options).await?;
        }

        let mut data = Data::default();
        let snapshots =
            contents.extract_if(.., |it| snapshot::is_of_claim(it, &self.backup.objects[it]));
        data.notes.extend(snapshots.map(|object| about(&object, NO_SNAPSHOT_DATA)));

        let live_volumes = list(&mut self.api, VOLUMES_PATH.into()).await?;
        for claim in contents.iter().chain([&target]).filter(|object| object.resource() == CLAIMS) {
            self.plan_data(claim, wanted, (&live_volumes, &mut new_name), &mut data).await?;
        }
        if let (BackupTarget::Claim { .. }, Some(problem)) = (wanted, data.problems.first()) {
            return Err(UndoError::Target(problem.clone()));
        }

        let mut diff = self.diff(Some(target.clone()), contents).await?;
        if matches!(wanted, BackupTarget::Namespace) {
            diff.withheld.clone_from(&self.backup.withheld);
        }
        let title = format!(
            "Restoring {}",
            about(&target, &format!("revision {} of the backup", diff.since))
        );
        let plan = Plan::new(title.clone(), Origin::Repeatable, options);
        let part =
            Part { title, diff, mode: Mode::Moment, notes: data.notes.into_iter().collect() };
        let mut plan = complete(self, plan, [part].into()).await?;
        plan.problems.extend(data.problems);
        plan.kept.extend(data.kept);

        let created =
            plan.steps.iter().filter(|it| matches!(it.action, Action::Recreate { exists: false }));
        let new_volumes =
            created.filter_map(|step| data.new_volumes.remove(&step.object)).collect();
        Ok(Restore { plan, new_volumes, saved_names: data.saved_names })
    }

    /// Keeps a claim's data from a new tenant of its namespace's name.
    async fn check_namespace(&mut self, options: Options) -> Result<(), UndoError> {
        let namespace = self.backup.find("namespaces", None).expect("`select` has found it");
        let saved = uid(&self.backup.objects[&namespace]);
        let live = get(&mut self.api, namespace.path()).await?;
        let is_same = uid(&live) == saved || Marker::of(&live).is_some_and(|it| it.uid == saved);

        let why = match (is_alive(&live), is_same || options.overwrite) {
            (true, true) => return Ok(()),
            (true, false) => "it is newer than the backup; add --overwrite to restore into it",
            (false, _) => "it does not exist; leave --claim out to restore all of it",
        };
        Err(UndoError::Target(format!("into {}", about(&namespace, why))))
    }

    /// The target, under its new name, and the objects that go with it.
    fn select(&mut self, wanted: &BackupTarget) -> Result<(ObjectRef, Vec<ObjectRef>), UndoError> {
        let backup = &mut self.backup;
        let missing =
            |what: &str| UndoError::Target(format!("that {what}: the backup does not have it"));
        let namespace = backup.find("namespaces", None).ok_or_else(|| missing("namespace"))?;

        let BackupTarget::Claim { name, new_name } = wanted else {
            let is_content = |(object, tree): &(&ObjectRef, &Value)| {
                !object.namespace.is_empty() && is_alive(tree) && !is_generated(tree)
            };
            let contents =
                backup.objects.iter().filter(is_content).map(|(object, _)| object.clone());
            return Ok((namespace, contents.collect()));
        };

        let claim = backup.find(CLAIMS, Some(name)).ok_or_else(|| missing("claim"))?;
        let renamed = ObjectRef { name: new_name.clone(), ..claim.clone() };
        let mut tree = backup.objects[&claim].clone();
        tree["metadata"]["name"] = new_name.as_str().into();
        // Its owners are not restored with it.
        unset(&mut tree, "/metadata/ownerReferences");
        backup.objects.insert(renamed.clone(), tree);
        Ok((renamed, Vec::new()))
    }

    /// Points a claim of the backup at the volume that it is to have.
    async fn plan_data(
        &mut self,
        object: &ObjectRef,
        wanted: &BackupTarget,
        (live_volumes, new_name): (&Value, &mut impl FnMut() -> String),
        data: &mut Data,
    ) -> Result<(), UndoError> {
        let claim = self.backup.objects[object].clone();
        let Some(saved) = self.backup.local_volume(&claim).cloned() else {
            if matches!(wanted, BackupTarget::Claim { .. }) {
                data.problems
                    .insert(about(object, "it had no local volume, so no backup has its data"));
            }
            return Ok(());
        };
        let saved_name = Object(&saved).metadata().name();
        let has_data = self.backup.volumes.contains(saved_name);
        let live = get(&mut self.api, object.path()).await?;

        // An earlier run may have been interrupted.
        let origin = format!("{saved_name}@{}", self.backup.revision);
        let earlier = items(live_volumes, "/items")
            .find(|volume| is_restored_for(volume, &origin, object, &live));
        let volume_name = if let Some(volume) = earlier {
            data.kept.extend(is_alive(&live).then(|| about(object, RESTORED_EARLIER)));
            Object(volume).metadata().name().into()
        } else if is_alive(&live) {
            data.problems.insert(about(object, EXISTS));
            return Ok(());
        } else if has_data {
            let volume = new_volume(&saved, &new_name(), &origin, object);
            let name = String::from(Object(&volume).metadata().name());
            let mut note = String::from("its data comes from the backup, in a new volume");
            if self.is_kept(saved_name).await? {
                note += "; its former volume is still kept, and `knarr undo` can restore that";
            }
            data.notes.insert(about(object, &note));
            data.new_volumes
                .insert(object.clone(), NewVolume { saved_name: saved_name.into(), volume });
            name
        } else if Object(&saved).metadata().annotation(LOCAL_VOLUME_UNUSED).is_some() {
            String::new()
        } else if self.is_kept(saved_name).await? {
            // A claim without its data would keep an undo from bringing that back.
            return Err(UndoError::Target(about(object, ONLY_KEPT)));
        } else {
            data.problems.insert(about(object, "the backup does not hold its data"));
            return Ok(());
        };

        data.saved_names.insert(saved_name.into());
        let claim = self.backup.objects.get_mut(object).expect("it was just read");
        claim["spec"]["volumeName"] = volume_name.into();
        Ok(())
    }

    async fn is_kept(&mut self, volume: &str) -> Result<bool, ClientError> {
        let record = RECORDS.object_path(&ObjectKey::new("", volume), "");
        Ok(is_alive(&get(&mut self.api, record).await?))
    }

    /// Compares objects of the backup with the cluster.
    async fn diff(
        &mut self,
        target: Option<ObjectRef>,
        related: Vec<ObjectRef>,
    ) -> Result<Diff, ClientError> {
        let present = list(&mut self.api, format!("{NAMESPACES_PATH}?limit=1")).await?;
        let revision = Object(&present).metadata().resource_version().parse().unwrap_or(0);
        let mut diff = Diff { since: self.backup.revision, revision, ..Diff::default() };

        if let Some(target) = target {
            diff.target = Some(self.versions(target).await?);
        }
        for object in related {
            diff.related.push(self.versions(object).await?);
        }
        Ok(diff)
    }

    async fn versions(&mut self, object: ObjectRef) -> Result<ObjectVersions, ClientError> {
        let then = self.backup.objects[&object].clone();
        let now = get(&mut self.api, object.path()).await?;
        let last_status = then["status"].clone();
        Ok(ObjectVersions {
            object,
            next: then.clone(),
            then,
            now,
            last_status,
            owners: BTreeMap::new(),
        })
    }
}

/// Whether a live volume has the data `origin`, and is the live claim's or waits for that claim.
fn is_restored_for(volume: &Value, origin: &str, claim: &ObjectRef, live_claim: &Value) -> bool {
    let volume = PersistentVolume(volume);
    let reference = volume.spec().claim_ref();
    let is_named =
        PersistentVolumeClaim(live_claim).spec().volume_name() == volume.metadata().name();
    let is_waiting = !is_alive(live_claim) && reference.uid().is_none_or(str::is_empty);

    volume.metadata().annotation(RESTORED_VOLUME) == Some(origin)
        && (reference.namespace(), reference.name()) == (&*claim.namespace, &*claim.name)
        && (is_waiting || (is_named && is_alive(live_claim)))
}

fn new_volume(saved: &Value, name: &str, origin: &str, claim: &ObjectRef) -> Value {
    let mut volume = configuration(saved);
    let annotations = &saved["metadata"]["annotations"];
    let mut kept = json!({RESTORED_VOLUME: origin});
    for name in [PROVISIONED_BY, KEEP_DELETED] {
        if let Some(value) = annotations.get(name) {
            kept[name] = value.clone();
        }
    }

    volume["metadata"] = json!({"name": name, "annotations": kept});
    volume["spec"]["claimRef"] = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace, "name": claim.name});
    volume
}
