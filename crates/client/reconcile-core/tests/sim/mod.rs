//! A cluster in memory for golden scripts: it takes writes as the API server does, feeds the
//! engine, and prints every plan.
//!
//! A script is plain text: commands, each with the YAML documents that follow it, and below a line
//! `---- ` what came of it. `KNARR_BLESS=1` rewrites the answers. Each cluster ends with
//! a resync, which must plan no write.
#![allow(dead_code, reason = "not every test file uses all of it")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{
    ClientError, Feature, Features, GroupResource, LabelSelector, ObjectKey, PatchType, Reason,
    Resource, Status,
};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, Change, Config, Controller, Engine, EventKind, Execution, Finished, KindInfo, Outcome,
    Plan, Step, WorkItem, Write,
};
use knarr_test_runner::golden;

/// Kinds that scripts may use: apiVersion, kind, plural, namespaced.
const KINDS: [(&str, &str, &str, bool); 36] = [
    ("v1", "Namespace", "namespaces", false),
    ("v1", "Node", "nodes", false),
    ("v1", "Pod", "pods", true),
    ("v1", "Secret", "secrets", true),
    ("v1", "ConfigMap", "configmaps", true),
    ("v1", "ServiceAccount", "serviceaccounts", true),
    ("v1", "ReplicationController", "replicationcontrollers", true),
    ("apps/v1", "ReplicaSet", "replicasets", true),
    ("apps/v1", "Deployment", "deployments", true),
    ("apps/v1", "StatefulSet", "statefulsets", true),
    ("apps/v1", "DaemonSet", "daemonsets", true),
    ("apps/v1", "ControllerRevision", "controllerrevisions", true),
    ("autoscaling/v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers", true),
    ("batch/v1", "Job", "jobs", true),
    ("batch/v1", "CronJob", "cronjobs", true),
    ("v1", "PersistentVolumeClaim", "persistentvolumeclaims", true),
    ("v1", "PersistentVolume", "persistentvolumes", false),
    ("storage.k8s.io/v1", "StorageClass", "storageclasses", false),
    ("v1", "ResourceQuota", "resourcequotas", true),
    ("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets", true),
    ("rbac.authorization.k8s.io/v1", "ClusterRole", "clusterroles", false),
    ("certificates.k8s.io/v1", "CertificateSigningRequest", "certificatesigningrequests", false),
    ("certificates.k8s.io/v1beta1", "ClusterTrustBundle", "clustertrustbundles", false),
    ("certificates.k8s.io/v1beta1", "PodCertificateRequest", "podcertificaterequests", true),
    ("coordination.k8s.io/v1", "Lease", "leases", true),
    ("scheduling.k8s.io/v1", "PriorityClass", "priorityclasses", false),
    ("storage.k8s.io/v1", "CSINode", "csinodes", false),
    ("storage.k8s.io/v1", "CSIDriver", "csidrivers", false),
    ("storage.k8s.io/v1", "VolumeAttachment", "volumeattachments", false),
    ("v1", "Service", "services", true),
    ("v1", "Endpoints", "endpoints", true),
    ("discovery.k8s.io/v1", "EndpointSlice", "endpointslices", true),
    ("networking.k8s.io/v1", "ServiceCIDR", "servicecidrs", false),
    ("networking.k8s.io/v1", "IPAddress", "ipaddresses", false),
    ("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies", true),
    ("apiextensions.k8s.io/v1", "CustomResourceDefinition", "customresourcedefinitions", false),
];
/// Kinds that the generic controllers do not watch: Events, which have their own controller, and
/// custom kinds, which need a CRD.
const OTHERS: [(&str, &str, &str, bool); 25] = [
    ("apiregistration.k8s.io/v1", "APIService", "apiservices", false),
    (
        "admissionregistration.k8s.io/v1",
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
        false,
    ),
    ("v1", "Event", "events", true),
    ("networking.k8s.io/v1", "Ingress", "ingresses", true),
    ("networking.k8s.io/v1", "IngressClass", "ingressclasses", false),
    ("helm.cattle.io/v1", "HelmChart", "helmcharts", true),
    ("helm.cattle.io/v1", "HelmChartConfig", "helmchartconfigs", true),
    ("rbac.authorization.k8s.io/v1", "ClusterRoleBinding", "clusterrolebindings", false),
    ("example.com/v1", "Widget", "widgets", true),
    ("network.knarr.io/v1", "IPPool", "ippools", false),
    ("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy", "clusternetworkpolicies", false),
    ("certificates.k8s.io/v1", "ClusterTrustBundle", "clustertrustbundles", false),
    ("certificates.k8s.io/v1", "PodCertificateRequest", "podcertificaterequests", true),
    ("storagemigration.k8s.io/v1", "StorageVersionMigration", "storageversionmigrations", false),
    ("resource.k8s.io/v1", "DeviceTaintRule", "devicetaintrules", false),
    ("resource.k8s.io/v1", "DeviceClass", "deviceclasses", false),
    ("resource.k8s.io/v1", "ResourceClaim", "resourceclaims", true),
    ("resource.k8s.io/v1", "ResourceClaimTemplate", "resourceclaimtemplates", true),
    ("resource.k8s.io/v1", "ResourceSlice", "resourceslices", false),
    ("storage.k8s.io/v1", "VolumeAttributesClass", "volumeattributesclasses", false),
    ("storage.k8s.io/v1", "CSIStorageCapacity", "csistoragecapacities", true),
    ("snapshot.storage.k8s.io/v1", "VolumeSnapshot", "volumesnapshots", true),
    ("snapshot.storage.k8s.io/v1", "VolumeSnapshotContent", "volumesnapshotcontents", false),
    ("snapshot.storage.k8s.io/v1", "VolumeSnapshotClass", "volumesnapshotclasses", false),
    ("storage.knarr.io/v1", "KeptVolume", "keptvolumes", false),
];

pub fn kinds() -> Vec<KindInfo> {
    let to_kind =
        |&(api_version, kind, plural, namespaced): &(&'static str, &str, &'static str, bool)| {
            let resource = Resource::new(api_version, plural);
            KindInfo { kind: kind.to_owned(), resource, namespaced }
        };
    KINDS.iter().map(to_kind).collect()
}

pub fn resource_of(tree: &Value) -> Resource {
    let mut matching = KINDS
        .iter()
        .chain(&OTHERS)
        .filter(|(v, k, ..)| tree["apiVersion"] == *v && tree["kind"] == *k);
    let found = matching.next();
    let (api_version, _, plural, _) = found.unwrap_or_else(|| panic!("unknown kind in {tree}"));
    Resource::new(api_version, plural)
}

/// The simulated cluster.
pub struct Sim {
    pub engine: Engine,
    pub objects: BTreeMap<(Resource, ObjectKey), (Value, u64)>,
    pub now: Timestamp,
    pub revision: u64,
    uids: u64,
    seed: u64,
    /// Creations that are refused, by resource.
    pub refuse: Option<(Resource, String)>,
    /// Reads (`get`) or deletions (`delete`) that are refused: verb, plural and message.
    denied: Option<[String; 3]>,
    /// The plural whose watch is late, and its undelivered events.
    lagging: Option<(String, Vec<(Resource, Change)>)>,
    /// The plural of a resource that the server has stopped serving.
    unserved: Option<String>,
    /// Responses to GETs of non-object paths, with or without their query, and to rewrites.
    pub pages: BTreeMap<String, Value>,
    pub log: String,
}

pub fn key_of(tree: &Value) -> ObjectKey {
    let word = |key: &str| tree["metadata"][key].as_str().unwrap_or_default().to_owned();
    ObjectKey { namespace: word("namespace"), name: word("name") }
}

impl Sim {
    pub fn new(controllers: Vec<Controller>) -> Self {
        Self::with_features(controllers, Features::default())
    }

    pub fn with_features(controllers: Vec<Controller>, features: Features) -> Self {
        let config = Config {
            features,
            root_ca: "CA".into(),
            cluster_cidrs: vec!["10.244.0.0/16".into()],
            kinds: kinds(),
            ..Config::default()
        };
        let mut engine = Engine::new(controllers, config);
        for resource in engine.resources() {
            engine.handle(resource, &Change::Synced(1));
        }

        Self {
            engine,
            objects: BTreeMap::new(),
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
            revision: 1,
            uids: 0,
            seed: 0,
            refuse: None,
            denied: None,
            lagging: None,
            unserved: None,
            pages: BTreeMap::new(),
            log: String::new(),
        }
    }

    pub fn stamp(&self) -> String {
        self.now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
    }

    /// Stores an object as another client would, and notifies the engine.
    pub fn put(&mut self, mut tree: Value) -> u64 {
        let resource = resource_of(&tree);
        let key = key_of(&tree);
        let old = self.objects.get(&(resource, key.clone())).map(|(tree, _)| tree.clone());
        let now = self.stamp();

        let metadata = &mut tree["metadata"];
        metadata.as_object_mut().unwrap().remove("resourceVersion");
        match &old {
            Some(old) => {
                for field in ["uid", "creationTimestamp", "generation"] {
                    metadata[field] = old["metadata"][field].clone();
                }
                if old["spec"] != tree["spec"] {
                    let generation = old["metadata"]["generation"].as_i64().unwrap_or(0);
                    tree["metadata"]["generation"] = (generation + 1).into();
                }
            }
            None => {
                self.uids += 1;
                if metadata["uid"].is_null() {
                    metadata["uid"] = format!("uid-{}", self.uids).into();
                }
                if metadata["creationTimestamp"].is_null() {
                    metadata["creationTimestamp"] = now.into();
                }
                metadata["generation"] = 1.into();
            }
        }

        if old.as_ref() == Some(&tree) {
            return self.revision;
        }
        let has_no_finalizers = tree["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty);
        // A terminal Pod needs no grace period.
        let is_held = match resource.plural {
            "pods" => {
                !["Succeeded", "Failed"].iter().any(|phase| tree["status"]["phase"] == *phase)
            }
            plural => plural == "namespaces",
        };
        if has_no_finalizers && tree["metadata"].get("deletionTimestamp").is_some() && !is_held {
            return self.remove(resource, &key);
        }

        self.revision += 1;
        let bytes = serde_json::to_vec(&tree).unwrap();
        self.objects.insert((resource, key), (tree, self.revision));
        self.notify(resource, Change::Put(bytes.into(), self.revision));

        // A newly defined kind has no objects yet.
        for resource in self.engine.resources() {
            if !self.engine.cache().synced(resource) {
                self.notify(resource, Change::Synced(self.revision));
            }
        }
        self.revision
    }

    fn notify(&mut self, resource: Resource, change: Change) {
        match &mut self.lagging {
            Some((plural, events)) if plural == resource.plural => events.push((resource, change)),
            _ => self.engine.handle(resource, &change),
        }
    }

    /// Ends the lag of a watch.
    fn catch_up(&mut self) {
        for (resource, change) in self.lagging.take().unwrap().1 {
            self.engine.handle(resource, &change);
        }
    }

    fn authorize(&self, verb: &str, resource: Resource) -> Result<(), ClientError> {
        if self.unserved.as_deref() == Some(resource.plural) {
            return Err(ClientError::Refused(Status::no_such_path()));
        }
        match &self.denied {
            Some([denied, plural, why]) if denied == verb && plural == resource.plural => {
                Err(ClientError::Refused(Status::new(Reason::Forbidden, why.clone())))
            }
            _ => Ok(()),
        }
    }

    pub fn remove(&mut self, resource: Resource, key: &ObjectKey) -> u64 {
        let (tree, _) = self.objects.remove(&(resource, key.clone())).expect("it exists");
        self.revision += 1;
        let bytes = serde_json::to_vec(&tree).unwrap();
        self.notify(resource, Change::Deleted(bytes.into(), self.revision));
        self.revision
    }

    pub fn get(&self, resource: Resource, key: &ObjectKey) -> Option<&Value> {
        self.objects.get(&(resource, key.clone())).map(|(tree, _)| tree)
    }

    pub fn all(&self, plural: &str) -> Vec<Value> {
        let objects = self.objects.iter().filter(|((r, _), _)| r.plural == plural);
        objects.map(|(_, (tree, _))| tree.clone()).collect()
    }

    /// Deletes as the API server does: with finalizers or a grace period, the object is only
    /// marked.
    pub fn delete(&mut self, resource: Resource, key: &ObjectKey, options: &Value) -> u64 {
        let mut tree = self.get(resource, key).expect("it exists").clone();
        let finalizer = match options["propagationPolicy"].as_str() {
            Some("Foreground") => Some("foregroundDeletion"),
            Some("Orphan") => Some("orphan"),
            _ => None,
        };
        if let Some(finalizer) = finalizer {
            let mut list = tree["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
            list.push(finalizer.into());
            tree["metadata"]["finalizers"] = list.into();
        }

        let is_forced = options["gracePeriodSeconds"] == 0;
        let is_held = tree["metadata"]["finalizers"]
            .as_array()
            .is_some_and(|list| !list.is_empty())
            || resource.plural == "namespaces"
            || (resource.plural == "pods" && tree["spec"]["nodeName"].is_string() && !is_forced);
        if !is_held {
            return self.remove(resource, key);
        }

        if is_forced {
            tree["metadata"]["deletionGracePeriodSeconds"] = 0.into();
        }
        tree["metadata"]["deletionTimestamp"] = self.stamp().into();
        self.put(tree)
    }

    fn bind(&mut self, resource: Resource, object: &ObjectKey, body: &Value) -> u64 {
        let mut tree = self.get(resource, object).expect("bound Pods exist").clone();
        tree["spec"]["nodeName"] = body["target"]["name"].clone();
        self.put(tree)
    }

    /// Replaces an object, or only one subresource of it.
    fn replace(
        &mut self,
        resource: Resource,
        object: &ObjectKey,
        subresource: &str,
        body: &Value,
    ) -> Result<u64, ClientError> {
        let (live, revision) = self.objects[&(resource, object.clone())].clone();
        let sent = body["metadata"]["resourceVersion"].as_str();
        if sent != Some(revision.to_string().as_str()) {
            return Err(conflict(resource, object));
        }

        let mut tree = match subresource {
            "" => body.clone(),
            _ => live.clone(),
        };
        match subresource {
            "" if live["status"].is_null() => drop(tree.as_object_mut().unwrap().remove("status")),
            "" => tree["status"] = live["status"].clone(),
            "finalize" => tree["spec"] = body["spec"].clone(),
            "scale" => tree["spec"]["replicas"] = body["spec"]["replicas"].clone(),
            _ => {
                tree["status"] = body["status"].clone();
                tree["metadata"] = body["metadata"].clone();
            }
        }

        let emptied = subresource == "finalize"
            && tree["spec"]["finalizers"].as_array().is_none_or(Vec::is_empty);
        Ok(if emptied { self.remove(resource, object) } else { self.put(tree) })
    }

    fn query(&self, ask: &Ask) -> Result<Value, ClientError> {
        if let Ask::Get { resource, .. } | Ask::Any { resource, .. } = ask {
            self.authorize("get", *resource)?;
        }
        if let Ask::Rewrite { resource, object } = ask
            && let Some(status) = self.pages.get(&resource.object_path(object, ""))
        {
            let code = u16::try_from(status["code"].as_u64().unwrap()).unwrap();
            return Err(ClientError::of_answer(code, status.to_string().as_bytes()));
        }
        Ok(self.answer(ask))
    }

    /// Answers a query; a missing object is null.
    fn answer(&self, ask: &Ask) -> Value {
        match ask {
            Ask::Get { resource, object, subresource } => {
                let mut object = self.get(*resource, object).cloned().unwrap_or_default();
                if !object.is_null() {
                    object["metadata"]["resourceVersion"] =
                        self.objects[&(*resource, key_of(&object))].1.to_string().into();
                }
                if *subresource == "scale" && !object.is_null() {
                    let selector = LabelSelector::from_object(&object["spec"]["selector"]);
                    object["status"]["selector"] = selector.unwrap_or_default().to_string().into();
                }
                object
            }
            Ask::Watched { resource, object } => {
                json!({"items": [self.get(*resource, object).cloned()]})
            }
            Ask::Path(target) => {
                let path = target.split('?').next().unwrap();
                let page = self.pages.get(target).or(self.pages.get(path));
                page.cloned().unwrap_or(Status::no_such_path().to_json())
            }
            Ask::Rewrite { .. } => json!({}),
            Ask::Delete(_) => json!({"kind": "Status", "status": "Success"}),
            Ask::Post { path, .. } => {
                self.pages.get(path).cloned().unwrap_or(Status::no_such_path().to_json())
            }
            Ask::Any { resource, namespace } => {
                let mut objects = self.objects.iter();
                let found = objects.find(|((r, k), _)| r == resource && k.namespace == *namespace);
                let items: Vec<&Value> = found.map(|(_, (tree, _))| tree).into_iter().collect();
                json!({"items": items})
            }
            Ask::All { resource, namespace } => {
                let objects = self.objects.iter();
                let matching =
                    objects.filter(|((r, k), _)| r == resource && k.namespace == *namespace);
                json!({"items": matching.map(|(_, (tree, _))| tree).collect::<Vec<_>>()})
            }
            Ask::Access(review) => json!({"status": {"allowed": may(review)}}),
            Ask::Token { .. } => json!({"status": {"token": "TOKEN"}}),
            Ask::Certificate { .. } => "CERTIFICATE".into(),
        }
    }

    fn write(&mut self, write: &Write) -> Result<Value, ClientError> {
        let resource = write.resource();
        let revision = match write {
            Write::Create { namespace, object, .. } => {
                if let Some((refused, message)) = &self.refuse
                    && *refused == resource
                {
                    return Err(ClientError::Refused(Status::new(
                        Reason::Forbidden,
                        message.clone(),
                    )));
                }

                let mut object = object.clone();
                if !namespace.is_empty() {
                    object["metadata"]["namespace"] = namespace.as_str().into();
                }
                if let (Some(base), None) =
                    (object["metadata"]["generateName"].as_str(), object["metadata"].get("name"))
                {
                    object["metadata"]["name"] = format!("{base}{}", self.revision).into();
                }
                assert!(self.get(resource, &key_of(&object)).is_none(), "exists: {object}");
                self.put(object)
            }
            Write::Patch { object, form, body, subresource, .. } => {
                let Some(tree) = self.get(resource, object) else {
                    let status = Status::not_found(group_resource(resource), &object.name);
                    return Err(ClientError::Refused(status));
                };

                let mut tree = tree.clone();
                let before = tree.clone();
                patch(&mut tree, body, *form == PatchType::Strategic);
                for field in ["uid", "resourceVersion"] {
                    let current = match field {
                        "uid" => before["metadata"]["uid"].clone(),
                        _ => self.objects[&(resource, object.clone())].1.to_string().into(),
                    };
                    let wanted = &body["metadata"][field];
                    if !wanted.is_null() && *wanted != current {
                        return Err(conflict(resource, object));
                    }
                }

                if *subresource == "status" {
                    let status = tree["status"].clone();
                    tree = before;
                    tree["status"] = status;
                }
                self.put(tree)
            }
            Write::Post { object, body, .. } => self.bind(resource, object, body),
            Write::Put { object, subresource, body, .. } => {
                self.replace(resource, object, subresource, body)?
            }
            Write::Delete { object, options, .. } => {
                self.authorize("delete", resource)?;
                let Some((_, revision)) = self.objects.get(&(resource, object.clone())) else {
                    return Ok(Value::Null);
                };
                let expected = options["preconditions"]["resourceVersion"].as_str();
                if expected.is_some_and(|expected| expected != revision.to_string()) {
                    return Err(conflict(resource, object));
                }
                self.delete(resource, object, options)
            }
        };
        Ok(json!({"metadata": {"resourceVersion": revision.to_string()}}))
    }

    /// Carries out a plan.
    pub fn execute(&mut self, job: WorkItem) -> Finished {
        let mut execution = Execution::new(job);
        while let Some(step) = execution.next() {
            let answers = match step {
                Step::Ask(asks) => asks.iter().map(|ask| self.query(ask)).collect(),
                Step::Write(writes) => writes.iter().map(|write| self.write(write)).collect(),
            };
            execution.handle(answers);
        }

        let finished = execution.finish();
        if matches!(finished.outcome, Outcome::Failed(..)) {
            for event in finished.events.iter().filter(|it| it.kind == EventKind::Warning) {
                let kind = event.kind;
                let reason = &event.reason;
                let message = &event.message;
                writeln!(self.log, "  refused: {kind:?} {reason}: {message}").unwrap();
            }
        }
        finished
    }

    /// Runs one job, if one is ready.
    pub fn step(&mut self) -> Option<WorkItem> {
        self.seed += 1000;
        let job = self.engine.poll(self.now, self.seed)?;
        let name = self.engine.controllers()[job.controller].name;
        let key = match job.key.object.name.as_str() {
            "" => "everything".to_owned(),
            _ => job.key.object.to_string(),
        };
        writeln!(self.log, "{name} {key}").unwrap();
        print(&job.plan, &mut self.log);
        let Finished { job, outcome, .. } = self.execute(job);
        self.engine.finish(&job, outcome, self.now);
        Some(job)
    }

    /// Runs until nothing is ready.
    pub fn settle(&mut self) {
        let mut left = 200;
        while self.step().is_some() {
            left -= 1;
            assert!(left > 0, "it never settles:\n{}", self.log);
        }
    }

    /// Checks that no wake-up was missed: reconciling every key plans no write.
    fn check_resync_is_idle(mut self) {
        self.engine.resync_all();
        while let Some(job) = self.step() {
            // By design, only its periodic recount drops a quota's charge for a missing object.
            let is_recount = job.key.resource.plural == "resourcequotas";
            let is_idle = job.plan.stages.is_empty() && !job.plan.waits_for_others();
            assert!(is_idle || is_recount, "nothing woke the controller for:\n{}", self.log);
        }
    }

    /// Advances the clock.
    pub fn wait(&mut self, seconds: i64) {
        self.now = self.now.checked_add(SignedDuration::from_secs(seconds)).unwrap();
    }

    /// Simulates the kubelets: removes terminating Pods and starts the others.
    pub fn nodes_work(&mut self, max_started: usize) {
        let mut left = max_started;
        for mut pod in self.all("pods") {
            let key = key_of(&pod);
            let has_finalizers =
                pod["metadata"]["finalizers"].as_array().is_some_and(|f| !f.is_empty());

            if pod["metadata"].get("deletionTimestamp").is_some() && has_finalizers {
                pod["status"]["phase"] = "Failed".into();
                self.put(pod);
            } else if pod["metadata"].get("deletionTimestamp").is_some() {
                self.remove(Resource::new("v1", "pods"), &key);
            } else if ["Running", "Succeeded", "Failed"]
                .iter()
                .any(|p| pod["status"]["phase"] == *p)
            {
                continue;
            } else if left > 0 {
                left -= 1;
                if pod["spec"]["nodeName"].is_null() {
                    let named = "/spec/affinity/nodeAffinity\
                                 /requiredDuringSchedulingIgnoredDuringExecution\
                                 /nodeSelectorTerms/0/matchFields/0/values/0";
                    let node = pod.pointer(named).cloned();
                    pod["spec"]["nodeName"] = node.unwrap_or_else(|| "n1".into());
                }
                pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready",
                    "status": "True", "lastTransitionTime": self.stamp()}]});
                self.put(pod);
            }
        }
    }
}

fn group_resource(resource: Resource) -> GroupResource<'static> {
    GroupResource { group: resource.group(), resource: resource.plural }
}

fn conflict(resource: Resource, object: &ObjectKey) -> ClientError {
    ClientError::Refused(Status::conflict(group_resource(resource), &object.name, "it changed"))
}

fn patch(target: &mut Value, change: &Value, strategic: bool) {
    let Value::Object(change) = change else {
        *target = change.clone();
        return;
    };

    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in change {
        match (key.as_str(), value) {
            (_, Value::Null) => drop(target.as_object_mut().map(|object| object.remove(key))),
            ("ownerReferences" | "conditions", Value::Array(items)) if strategic => {
                let merge_key = if key == "conditions" { "type" } else { "uid" };
                let mut list = target[key].as_array().cloned().unwrap_or_default();
                for item in items {
                    let index = list.iter().position(|old| old[merge_key] == item[merge_key]);
                    match (index, item["$patch"] == "delete") {
                        (Some(index), true) => drop(list.remove(index)),
                        (Some(index), false) => patch(&mut list[index], item, false),
                        (None, true) => {}
                        (None, false) => list.push(item.clone()),
                    }
                }
                target[key] = list.into();
            }
            ("$deleteFromPrimitiveList/finalizers", Value::Array(gone)) => {
                let list = target["finalizers"].as_array_mut().into_iter();
                list.for_each(|list| list.retain(|item| !gone.contains(item)));
            }
            (_, value) => patch(&mut target[key], value, strategic),
        }
    }
}

fn describe_query(ask: &Ask) -> String {
    match ask {
        Ask::Delete(path) => format!("delete {path}"),
        Ask::Get { resource, object, subresource } => {
            format!("get {resource} {object} {subresource}")
        }
        Ask::Rewrite { resource, object } => format!("rewrite {resource} {object}"),
        Ask::Watched { resource, object } => format!("watched {resource} {object}"),
        Ask::Any { resource, namespace } => format!("any {resource} {namespace}"),
        Ask::All { resource, namespace } => format!("all {resource} {namespace}"),
        Ask::Path(path) => format!("path {path}"),
        Ask::Post { path, body } => format!("post {path} {body}"),
        Ask::Access(review) => format!("access {review}"),
        Ask::Token { account, secret: (name, uid) } => format!("token {account} {name} {uid}"),
        Ask::Certificate { usage, seconds, .. } => format!("certificate {usage:?} {seconds}s"),
    }
}

/// Prints a plan compactly. For an update, it prints only the parts that a plan may change.
pub fn print(plan: &Plan, out: &mut String) {
    for ask in &plan.asks {
        writeln!(out, "  ask: {}", describe_query(ask).trim_end()).unwrap();
    }

    for (number, stage) in plan.stages.iter().enumerate() {
        for write in stage {
            let resource = write.resource();
            let line = match write {
                Write::Create { namespace, object, .. } => {
                    let mut object = object.clone();
                    let name = object["metadata"]["name"].take();
                    let name = name.as_str().unwrap_or_default();
                    let metadata = object["metadata"].as_object_mut().unwrap();
                    metadata.retain(|key, _| key != "name" && key != "namespace");
                    object.as_object_mut().unwrap().retain(|k, _| k != "apiVersion" && k != "kind");
                    if let Some(script) = object.pointer_mut("/data/run.sh") {
                        *script = "…".into();
                    }
                    format!("create {resource} {} {object}", ObjectKey::new(namespace, name))
                }
                Write::Patch { object, subresource, body, form, .. } => {
                    format!("patch {resource} {object} {subresource} {form:?} {body}")
                }
                Write::Post { object, subresource, body, .. } => {
                    format!("post {resource} {object} {subresource} {body}")
                }
                Write::Put { object, subresource, body, .. } => {
                    let shown = match *subresource {
                        "status" | "approval" => body["status"].clone(),
                        "finalize" => body["spec"].clone(),
                        _ => {
                            let mut shown = json!({"annotations": body["metadata"]["annotations"]});
                            shown["replicas"] = body["spec"]["replicas"].clone();
                            shown["finalizers"] = body["metadata"]["finalizers"].clone();
                            shown["ownerReferences"] = body["metadata"]["ownerReferences"].clone();
                            for field in ["subsets", "endpoints", "ports"] {
                                shown[field] = body[field].clone();
                            }
                            shown.as_object_mut().unwrap().retain(|k, v| {
                                !v.is_null() && (k != "ownerReferences" || shown_owners(resource))
                            });
                            shown
                        }
                    };
                    format!("put {resource} {object} {subresource} {shown}")
                }
                Write::Delete { object, options, .. } => {
                    format!("delete {resource} {object} {options}")
                }
            };
            writeln!(out, "  {number}: {line}").unwrap();
        }
    }

    for event in plan.write_events.iter().map(|report| &report.event).chain(&plan.events) {
        writeln!(out, "  event: {:?} {}: {}", event.kind, event.reason, event.message).unwrap();
    }
    if let Some(first) = plan.back_off {
        writeln!(out, "  backs off, first for {}s", first.as_secs_f64()).unwrap();
    }
    if let Some(wait) = plan.retry_after {
        writeln!(out, "  again after {}s", wait.as_secs_f64()).unwrap();
    }
}

fn shown_owners(resource: Resource) -> bool {
    resource.plural != "replicasets"
}

/// Runs every script in a directory and compares its output with the recorded one.
pub fn play_all(folder: &str, controllers: fn(&str, Features) -> Vec<Controller>) {
    golden::check_scripts(Path::new(folder), |script| play(script, controllers));
}

/// Runs a script, and returns it with its results.
fn play(text: &str, controllers: fn(&str, Features) -> Vec<Controller>) -> String {
    let mut out = String::new();
    let mut sim: Option<Sim> = None;

    for block in text.split("\n\n") {
        let block = block.trim_matches('\n');
        let input: Vec<&str> = block.lines().take_while(|line| *line != "----").collect();
        let commands = input.join("\n");
        writeln!(out, "{commands}").unwrap();

        let Some(first) = input.iter().find(|line| !line.starts_with('#')) else {
            out.push('\n');
            continue;
        };

        if let Some(names) = first.strip_prefix("controllers ") {
            let (settings, wanted): (Vec<&str>, Vec<&str>) =
                names.split(' ').partition(|it| it.starts_with(['+', '@']));
            let features = settings.into_iter().fold(Features::default(), with_setting);
            let selected = wanted.iter().flat_map(|name| controllers(name, features)).collect();
            let previous = sim.replace(Sim::with_features(selected, features));
            previous.into_iter().for_each(Sim::check_resync_is_idle);
            out.push('\n');
            continue;
        }

        let sim = sim.as_mut().expect("a script begins with `controllers`");
        let body: Vec<&str> = input.iter().filter(|l| !l.starts_with('#')).copied().collect();
        command(sim, body[0], &body[1..].join("\n"));
        let log = std::mem::take(&mut sim.log);
        if !log.is_empty() {
            writeln!(out, "----\n{}", log.trim_end()).unwrap();
        }
        out.push('\n');
    }

    sim.into_iter().for_each(Sim::check_resync_is_idle);
    format!("{}\n", out.trim_end())
}

/// `+NAME` enables a feature gate, and `@1.37` selects a Kubernetes version.
fn with_setting(features: Features, setting: &str) -> Features {
    match setting.split_at(1) {
        ("@", version) => features.at(version.parse().unwrap()),
        (_, gate) => features.with(Feature::of_gate(gate).unwrap(), true),
    }
}

fn documents(yaml: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(yaml).unwrap_or_else(|error| panic!("{error}\n{yaml}"))
}

/// Finds an object by `NAMESPACE/NAME`.
fn named(sim: &Sim, kind: &str, name: &str) -> (Resource, ObjectKey) {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    let key = ObjectKey::new(namespace, name);
    let found = sim.objects.iter().find(|((resource, candidate), (tree, _))| {
        let same = match key.name.strip_suffix('*') {
            // A name prefix selects the first Pod that is still running.
            Some(start) => {
                candidate.name.starts_with(start) && tree["status"]["phase"] == "Running"
            }
            None => candidate.name == key.name,
        };
        resource.plural == kind && candidate.namespace == key.namespace && same
    });
    found.unwrap_or_else(|| panic!("no {kind} {key} after\n{}", sim.log)).0.clone()
}

/// Runs one script command, then the controllers until no key is ready.
fn command(sim: &mut Sim, line: &str, yaml: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    match words.as_slice() {
        ["put"] => {
            for tree in documents(yaml) {
                sim.put(tree);
            }
        }
        ["patch", kind, name] => {
            let id = named(sim, kind, name);
            let mut tree = sim.objects[&id].0.clone();
            for change in documents(yaml) {
                patch(&mut tree, &change, false);
            }
            sim.put(tree);
        }
        ["delete", kind, name, rest @ ..] => {
            let (resource, key) = named(sim, kind, name);
            let policy = rest.first().copied().unwrap_or("Background");
            sim.delete(resource, &key, &json!({"propagationPolicy": policy}));
        }
        ["gone", kind, name] => {
            let (resource, key) = named(sim, kind, name);
            sim.remove(resource, &key);
        }
        ["nodes", "work", most @ ..] => {
            sim.nodes_work(most.first().map_or(usize::MAX, |most| most.parse().unwrap()));
        }
        ["ends", name, phase, code @ ..] => {
            let id = named(sim, "pods", name);
            let mut pod = sim.objects[&id].0.clone();
            let code = code.first().map_or(i64::from(*phase == "Failed"), |c| c.parse().unwrap());
            let now = sim.stamp();
            pod["status"] = json!({"phase": phase, "containerStatuses": [{"name": "c",
                "state": {"terminated": {"exitCode": code, "finishedAt": now}}}]});
            sim.put(pod);
        }
        ["wait", seconds] => sim.wait(seconds.parse().unwrap()),
        ["refuse", plural, message @ ..] => {
            let kinds = kinds();
            let kind = kinds.iter().find(|kind| kind.resource.plural == *plural).unwrap();
            sim.refuse = Some((kind.resource, message.join(" ")));
        }
        ["deny", verb, plural, message @ ..] => {
            sim.denied = Some([(*verb).into(), (*plural).into(), message.join(" ")]);
        }
        ["unserve", plural] => sim.unserved = Some((*plural).into()),
        ["accept"] => (sim.refuse, sim.denied, sim.unserved) = (None, None, None),
        ["remove", "page", path] => drop(sim.pages.remove(*path)),
        ["lag", plural] => sim.lagging = Some(((*plural).into(), Vec::new())),
        ["catch", "up"] => sim.catch_up(),
        ["page", path] => drop(sim.pages.insert((*path).into(), documents(yaml).remove(0))),
        ["show", kind] => {
            for tree in sim.all(kind) {
                let line = summary(&tree);
                writeln!(sim.log, "{line}").unwrap();
            }
            return;
        }
        _ => panic!("no such command: {line}"),
    }

    sim.settle();
}

fn summary(tree: &Value) -> String {
    let key = key_of(tree);
    let mut line = format!("{key}");
    for (name, pointer) in [
        ("replicas", "/spec/replicas"),
        ("node", "/spec/nodeName"),
        ("phase", "/status/phase"),
        ("cidr", "/spec/podCIDR"),
        ("taints", "/spec/taints"),
        ("deleting", "/metadata/deletionTimestamp"),
        ("finalizers", "/metadata/finalizers"),
    ] {
        if let Some(value) = tree.pointer(pointer).filter(|value| !value.is_null()) {
            write!(line, " {name}={value}").unwrap();
        }
    }
    line
}

/// Whether the bootstrap roles allow this review of a node certificate.
fn may(review: &Value) -> bool {
    let group = match review["resourceAttributes"]["subresource"].as_str() {
        Some("nodeclient") => "system:bootstrappers",
        _ => "system:nodes",
    };
    review["groups"].as_array().is_some_and(|groups| groups.iter().any(|it| it == group))
}
