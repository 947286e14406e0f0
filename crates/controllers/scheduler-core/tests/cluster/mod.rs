//! A minimal in-memory API server for the scheduler: objects, watches and bindings.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

pub mod naive;
pub mod random;

use std::collections::{BTreeMap, VecDeque};

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ClientError, Features, ObjectKey, Reason, Status};
use knarr_json_core::{Value, json};
use knarr_scheduler_core::{Configuration, Kind, PodRef, PreBindRequest, Scheduler, Verb};

pub enum Item {
    Restarted,
    Put(Value, u64),
    Deleted(Value),
    Synced,
}

pub struct Cluster {
    pub scheduler: Scheduler,
    pub objects: BTreeMap<(Kind, ObjectKey), (Value, u64)>,
    /// The undelivered watch events.
    pub watches: BTreeMap<Kind, VecDeque<Item>>,
    /// The kind whose watch [`Cluster::deliver_all`] holds back.
    pub lagging: Option<Kind>,
    pub now: Timestamp,
    revision: u64,
    uids: u64,
}

pub fn key_of(tree: &Value) -> ObjectKey {
    let word = |key: &str| tree["metadata"][key].as_str().unwrap_or_default();
    ObjectKey::new(word("namespace"), word("name"))
}

/// A strategic merge patch, in which only lists of items with a uid are merged.
fn merge(tree: &mut Value, patch: &Value) {
    match patch {
        Value::Object(fields) => {
            for (key, value) in fields {
                merge(&mut tree[key], value);
                if value.is_null() {
                    tree.as_object_mut().unwrap().remove(key);
                }
            }
        }
        Value::Array(items) if patch[0]["uid"].is_string() => {
            let old = tree.as_array().into_iter().flatten();
            let kept = old.filter(|old| items.iter().all(|item| item["uid"] != old["uid"]));
            let added = items.iter().filter(|item| item["$patch"] != "delete");
            *tree = kept.chain(added).cloned().collect();
        }
        other => *tree = other.clone(),
    }
}

pub fn kind_of(tree: &Value) -> Kind {
    let named = |kind: &Kind| tree["kind"] == format!("{kind:?}");
    Kind::watched(Features::ALL).find(named).unwrap()
}

impl Cluster {
    pub fn new(seed: u64) -> Self {
        Self::configured(Configuration::default(), seed)
    }

    pub fn configured(configuration: Configuration, seed: u64) -> Self {
        let kinds = Kind::watched(configuration.features);
        let mut scheduler = Scheduler::new(configuration, seed);
        kinds.for_each(|kind| scheduler.handle_synced(kind));
        Self {
            scheduler,
            objects: BTreeMap::new(),
            watches: BTreeMap::new(),
            lagging: None,
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
            revision: 1,
            uids: 0,
        }
    }

    pub fn get(&self, kind: Kind, key: &ObjectKey) -> Option<&(Value, u64)> {
        self.objects.get(&(kind, key.clone()))
    }

    pub fn list(&self, kind: Kind) -> impl Iterator<Item = (&ObjectKey, &Value)> {
        let objects = self.objects.iter().filter(move |((of, _), _)| *of == kind);
        objects.map(|((_, key), (tree, _))| (key, tree))
    }

    pub fn put(&mut self, mut tree: Value) {
        let kind = kind_of(&tree);
        let key = key_of(&tree);
        let old = self.get(kind, &key).map(|(old, _)| old.clone());

        let metadata = &mut tree["metadata"];
        match &old {
            Some(old) => metadata["uid"] = old["metadata"]["uid"].clone(),
            None => {
                self.uids += 1;
                metadata["uid"] = format!("uid-{}", self.uids).into();
                metadata["generation"] = 1.into();
            }
        }

        if old.as_ref() == Some(&tree) {
            return;
        }
        self.revision += 1;
        let revision = self.revision;
        self.objects.insert((kind, key), (tree.clone(), revision));
        self.watch(kind).push_back(Item::Put(tree, revision));
    }

    pub fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        self.revision += 1;
        let (tree, _) = self.objects.remove(&(kind, key.clone())).expect("it exists");
        self.watch(kind).push_back(Item::Deleted(tree));
    }

    fn watch(&mut self, kind: Kind) -> &mut VecDeque<Item> {
        self.watches.entry(kind).or_default()
    }

    /// Restarts a watch, which lists the current objects.
    pub fn relist(&mut self, kind: Kind) {
        let objects = self.objects.iter().filter(|((of, _), _)| *of == kind);
        let objects: Vec<(Value, u64)> = objects.map(|(_, object)| object.clone()).collect();
        let watch = self.watch(kind);
        watch.clear();
        watch.push_back(Item::Restarted);
        watch.extend(objects.into_iter().map(|(tree, revision)| Item::Put(tree, revision)));
        watch.push_back(Item::Synced);
    }

    /// Delivers one pending event of a watch, if there is one.
    pub fn deliver(&mut self, kind: Kind) -> bool {
        let Some(item) = self.watch(kind).pop_front() else { return false };
        let bytes = |tree| serde_json::to_vec(&tree).unwrap();
        match item {
            Item::Restarted => self.scheduler.handle_restarted(kind),
            Item::Synced => self.scheduler.handle_synced(kind),
            Item::Put(tree, at) => self.scheduler.handle_put(kind, &bytes(tree), at),
            Item::Deleted(tree) => self.scheduler.handle_deleted(kind, &bytes(tree)),
        }
        true
    }

    /// Delivers all pending events, Pods last so that the objects they refer to are known.
    pub fn deliver_all(&mut self) {
        let lagging = self.lagging;
        let kinds = || Kind::watched(Features::ALL).rev();
        while kinds().any(|kind| Some(kind) != lagging && self.deliver(kind)) {}
    }

    /// Binds as the API server does, or says why not.
    pub fn bind(&mut self, pod: &PodRef, binding: &Value) -> Result<(), String> {
        let Some((tree, _)) = self.get(Kind::Pod, &pod.key) else {
            return Err(format!("pods {:?} not found", pod.key.name));
        };
        let mut tree = tree.clone();
        if tree["metadata"]["uid"] != *pod.uid || binding["metadata"]["uid"] != *pod.uid {
            return Err("Precondition failed".to_owned());
        }
        if let Some(node) = tree["spec"]["nodeName"].as_str() {
            return Err(format!("pod {} is already assigned to node {node:?}", pod.key.name));
        }

        tree["spec"]["nodeName"] = binding["target"]["name"].clone();
        tree["status"] = json!({"conditions": [{"type": "PodScheduled", "status": "True"}]});
        self.put(tree);
        Ok(())
    }

    pub fn patch_status(&mut self, pod: &PodRef, patch: &Value) -> Result<(), String> {
        let found =
            self.get(Kind::Pod, &pod.key).filter(|(tree, _)| tree["metadata"]["uid"] == pod.uid);
        let mut tree = found.ok_or("not found")?.0.clone();
        for (field, value) in patch["status"].as_object().unwrap() {
            tree["status"][field] = value.clone();
        }
        if tree["status"]["nominatedNodeName"].is_null() {
            tree["status"].as_object_mut().unwrap().remove("nominatedNodeName");
        }
        self.put(tree);
        Ok(())
    }

    /// Executes a pre-bind request for a volume or for devices.
    pub fn pre_bind(&mut self, request: &PreBindRequest) -> Result<(), ClientError> {
        let PreBindRequest { verb, kind, key, body, .. } = request;
        match verb {
            Verb::Create => self.put(body.clone()),
            Verb::Delete => self.remove(*kind, key),
            Verb::Patch => {
                let (mut tree, revision) = self.get(*kind, key).unwrap().clone();
                let version = body["metadata"]["resourceVersion"].as_str();
                if version.is_some_and(|version| version != revision.to_string()) {
                    let status = Status::new(Reason::Conflict, "the object has been modified");
                    return Err(ClientError::Refused(status));
                }

                merge(&mut tree, body);
                tree["metadata"].as_object_mut().unwrap().remove("resourceVersion");
                self.put(tree);
            }
        }
        Ok(())
    }

    /// Marks a preemption victim as terminating. Its kubelet would finish the deletion.
    pub fn preempt(&mut self, pod: &PodRef, patch: &Value) -> Result<(), String> {
        self.patch_status(pod, patch)?;
        let mut tree = self.get(Kind::Pod, &pod.key).unwrap().0.clone();
        if tree["spec"]["nodeName"].is_null() {
            self.remove(Kind::Pod, &pod.key);
        } else {
            tree["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
            self.put(tree);
        }
        Ok(())
    }

    /// Each node with its Pods.
    pub fn by_node(&self) -> Vec<(&Value, Vec<&Value>)> {
        let on = |name: &str| {
            let pods = self.list(Kind::Pod).map(|(_, pod)| pod);
            pods.filter(|pod| pod["spec"]["nodeName"] == name).collect()
        };
        self.list(Kind::Node).map(|(key, node)| (node, on(&key.name))).collect()
    }

    pub fn wait(&mut self, seconds: i64) {
        self.now = self.now.checked_add(SignedDuration::from_secs(seconds)).unwrap();
    }
}
