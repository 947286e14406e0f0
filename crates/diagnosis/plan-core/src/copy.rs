//! Builds the copy of a cluster from the lists that the caller may read.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_api_core::json::{items, text};
use knarr_api_core::{Catalog, Features, KubernetesVersion, OptionalResource, User};
use knarr_apiserver_core::{Config, bootstrap, canonical};
use knarr_auth_core::Authorizer;
use knarr_diagnosis_core::checks::path;
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{Item, KeyValue, Keyspace, LeaseId, Meta, Restore, Revision, Version};
use knarr_random_core::{Random, mix};
use knarr_scheduler_core::Configuration;
use knarr_schema_core::Schema;
use knarr_simulation_core::{Cluster, Settings, key_of};

use crate::coverage::Coverage;
use crate::stand_ins::UNKNOWN_NODE;
use crate::{PlanError, controllers};

const MAX_COPY_BYTES: usize = 256 << 20;
/// Without these, the controllers would create Pods that exist.
const REQUIRED: [&str; 3] = ["pods", "deployments.apps", "replicasets.apps"];
/// The admission plugins that refuse a Pod if an object of their resource is absent.
const PLUGINS: [(&str, &str); 3] = [
    ("Priority", "priorityclasses.scheduling.k8s.io"),
    ("RuntimeClass", "runtimeclasses.node.k8s.io"),
    ("ServiceAccount", "serviceaccounts"),
];
/// Stands in for a ServiceCIDR that the caller may not read.
const SERVICE_CIDR: &str = "10.43.0.0/16";

/// A resource that the cluster serves, at one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedKind {
    api_version: String,
    kind: String,
    plural: String,
    short_names: Value,
    /// Whether its objects are in namespaces.
    pub is_namespaced: bool,
}

impl ServedKind {
    fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    /// Its qualified name, such as `deployments.apps`.
    pub fn name(&self) -> String {
        format!("{}.{}", self.plural, self.group()).trim_end_matches('.').into()
    }

    /// The path of its objects in a namespace, or in all if that is empty.
    pub fn path(&self, namespace: &str) -> String {
        path(&self.api_version, &self.plural, namespace, "").trim_end_matches('/').into()
    }

    /// A CRD without a schema, for a kind whose own is unreadable or that is aggregated.
    fn definition(&self) -> Value {
        let version = self.api_version.rsplit('/').next();
        let names = json!({"plural": self.plural, "singular": self.kind.to_lowercase(),
            "kind": self.kind, "listKind": format!("{}List", self.kind),
            "shortNames": self.short_names});
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let conditions =
            ["NamesAccepted", "Established"].map(|name| json!({"type": name, "status": "True"}));

        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": self.name(), "uid": self.name()},
            "spec": {"group": self.group(), "names": names,
                "scope": if self.is_namespaced { "Namespaced" } else { "Cluster" },
                "versions": [{"name": version, "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": schema}}]},
            "status": {"acceptedNames": names, "conditions": conditions,
                "storedVersions": [version]}})
    }
}

/// A cluster as the caller can read it at one revision.
pub struct ClusterCopy {
    pub(crate) cluster: Cluster,
    pub(crate) controllers: knarr_reconcile_core::Config,
    pub(crate) scheduler: Configuration,
    /// `None` if they could not be read, so that the defaults are assumed.
    pub(crate) settings: Option<Settings>,
    pub(crate) coverage: Coverage,
    pub(crate) caller: User,
}

impl ClusterCopy {
    /// The generator of a seed. It differs between clusters, so none of its UIDs is in the copy.
    pub(crate) fn random(&self, seed: u64) -> Random {
        Random(mix(seed) ^ self.cluster.revision().0)
    }
}

/// Collects the objects of a [`ClusterCopy`]. They are stored as they are, without admission.
pub struct Loader {
    /// The bound on the size of all objects, as JSON.
    pub max_bytes: usize,
    settings: Option<Settings>,
    is_knarr: bool,
    features: Features,
    catalog: Catalog,
    schema: Schema,
    kinds: Vec<ServedKind>,
    entries: BTreeMap<Bytes, KeyValue>,
    size: usize,
    coverage: Coverage,
    /// The CRDs, by name. Those whose objects cannot be read are left out at the end.
    definitions: BTreeMap<String, Value>,
    service_cidrs: Vec<String>,
    root_ca: String,
    /// The nodes that Pods name.
    node_names: BTreeSet<String>,
}

impl Loader {
    /// `version` is the server's `/version`, and `discovery` has its APIResourceLists, with the
    /// preferred version of each group first.
    ///
    /// # Errors
    /// This binary does not implement the cluster's Kubernetes version, or a feature gate.
    pub fn new(
        version: &Value,
        settings: Option<Settings>,
        discovery: &[Value],
    ) -> Result<Self, PlanError> {
        let minor = text(version, "/minor").trim_end_matches('+');
        let known = KubernetesVersion::ALL.into_iter().find(|it| minor.parse() == Ok(it.minor()));
        let unknown = || format!("this knarr cannot simulate Kubernetes 1.{minor}");
        let mut features = Features::of(known.ok_or_else(|| PlanError::Invalid(unknown()))?);
        if let Some(settings) = &settings {
            features = settings.features(features).map_err(unsupported)?;
        }

        let mut kinds: Vec<ServedKind> = discovery.iter().flat_map(watchable_kinds).collect();
        for optional in OptionalResource::all() {
            let wanted = (optional.resource.api_version, optional.resource.plural);
            let is_served = kinds.iter().any(|it| (&*it.api_version, &*it.plural) == wanted);
            features = features.with_resource(optional, is_served);
        }

        // Events decide nothing, and can be most of a cluster.
        let mut seen = BTreeSet::from(["events".into(), "events.events.k8s.io".into()]);
        kinds.retain(|kind| seen.insert(kind.name()));
        Ok(Self {
            max_bytes: MAX_COPY_BYTES,
            settings,
            is_knarr: text(version, "/gitVersion").contains("knarr"),
            features,
            catalog: Catalog::enabled(features),
            schema: Schema::enabled(features),
            kinds,
            entries: BTreeMap::new(),
            size: 0,
            coverage: Coverage::default(),
            definitions: BTreeMap::new(),
            service_cidrs: Vec::new(),
            node_names: [UNKNOWN_NODE.into()].into(),
            // A new namespace gets its ConfigMap only if there is a CA.
            root_ca: "unknown".into(),
        })
    }

    /// The resources to list.
    pub fn kinds(&self) -> &[ServedKind] {
        &self.kinds
    }

    /// Whether a kind is not built in, so that it has a CRD or is aggregated.
    pub fn is_custom(&self, kind: &ServedKind) -> bool {
        self.catalog.kind(&kind.api_version, &kind.kind).is_none()
    }

    /// Records that only these namespaces of a resource could be read.
    pub fn restrict(&mut self, kind: &ServedKind, namespaces: BTreeSet<String>) {
        self.coverage.partial.insert(kind.name(), namespaces);
    }

    /// Adds an item of a list.
    ///
    /// # Errors
    /// The object is malformed, or the copy is too large.
    pub fn add(&mut self, kind: &ServedKind, mut object: Value) -> Result<(), PlanError> {
        object["apiVersion"] = kind.api_version.as_str().into();
        object["kind"] = kind.kind.as_str().into();

        let name = key_of(&object).name;
        match (kind.name().as_str(), name.as_str()) {
            ("customresourcedefinitions.apiextensions.k8s.io", _) => {
                // Its objects are read in one version, and no webhook can convert them.
                object["spec"]["conversion"] = json!({"strategy": "None"});
                self.definitions.insert(name, object);
                return Ok(());
            }
            // The copy serves the kinds of an aggregated API itself.
            ("apiservices.apiregistration.k8s.io", _) if object["spec"]["service"].is_object() => {
                return Ok(());
            }
            ("servicecidrs.networking.k8s.io", "kubernetes") => {
                let ranges = items(&object, "/spec/cidrs").filter_map(Value::as_str);
                self.service_cidrs = ranges.map(Into::into).collect();
            }
            ("configmaps", "kube-root-ca.crt") => {
                self.root_ca = text(&object, "/data/ca.crt").into()
            }
            ("pods", _) => _ = self.node_names.insert(text(&object, "/spec/nodeName").into()),
            _ => {}
        }
        self.store(&format!("{}/{}", kind.group(), kind.plural), &object)
    }

    /// `directory` is the part of a custom object's key that names its resource.
    fn store(&mut self, directory: &str, object: &Value) -> Result<(), PlanError> {
        let key = format!("/registry/{directory}/{}", key_of(object));
        let stored = canonical(&self.catalog, &self.schema, &key, object.to_string().as_bytes());
        let stored = stored.map_err(|why| {
            let (kind, name) = (text(object, "/kind"), key_of(object));
            PlanError::Incomplete(format!("failed to copy {kind} {name}: {why}"))
        })?;

        self.size += stored.value.len();
        if self.size > self.max_bytes {
            let limit = self.max_bytes >> 20;
            return Err(PlanError::Incomplete(format!("the objects exceed {limit} MiB")));
        }

        let revision = Revision(text(object, "/metadata/resourceVersion").parse().unwrap_or(1));
        for (key, value) in stored.claims.into_iter().chain([(stored.key, stored.value)]) {
            let key = Bytes::from(key);
            let entry = KeyValue {
                key: key.clone(),
                value,
                create_revision: revision,
                mod_revision: revision,
                version: 1,
                lease: LeaseId(0),
            };
            self.entries.insert(key, entry);
        }
        Ok(())
    }

    /// Completes the copy.
    ///
    /// # Errors
    /// The caller may not list what every plan needs.
    pub fn finish(mut self, caller: User, now: Timestamp) -> Result<ClusterCopy, PlanError> {
        let unread =
            Vec::from_iter(REQUIRED.into_iter().filter(|it| self.coverage.has_none_of(it)));
        if !unread.is_empty() {
            return Err(PlanError::Incomplete(format!(
                "you may not list {}; select a namespace in which you may, or ask for the \
                 ClusterRole view there",
                unread.join(", ")
            )));
        }

        let settings = self.settings.clone().unwrap_or_default();
        let config = self.server_config(&settings)?;
        if self.service_cidrs.is_empty() {
            for object in
                bootstrap::objects(&config).iter().filter(|it| it["kind"] == "ServiceCIDR")
            {
                self.store("", object)?;
            }
        }
        self.store_definitions(&config)?;
        self.store_assumed_nodes()?;

        let mut controllers = controllers::config(self.features, &self.coverage, &self.root_ca);
        settings.configure_controllers(&mut controllers);
        if !config.serves_local_storage() {
            controllers.predefined_kinds.clear();
        }

        Ok(ClusterCopy {
            controllers,
            scheduler: settings.scheduler(self.features).map_err(unsupported)?,
            settings: self.settings,
            cluster: Cluster::new(keyspace(&self.entries), config, now),
            coverage: self.coverage,
            caller,
        })
    }

    /// A Pod is an endpoint only if its Node exists.
    fn store_assumed_nodes(&mut self) -> Result<(), PlanError> {
        let mut names = core::mem::take(&mut self.node_names);
        names.retain(|name| match name.as_str() {
            "" => false,
            UNKNOWN_NODE => !self.coverage.has_infrastructure(),
            _ => self.coverage.has_none_of("nodes"),
        });

        for name in names {
            self.store(
                "",
                &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}),
            )?;
        }
        Ok(())
    }

    fn store_definitions(&mut self, config: &Config) -> Result<(), PlanError> {
        let mut predefined = knarr_controllers_core::local_storage_kinds();
        predefined.retain(|_| config.serves_local_storage());
        for kind in self.kinds.clone() {
            let is_known = !self.is_custom(&kind)
                || predefined.iter().any(|it| it.resource.to_string() == kind.name());
            if !is_known {
                self.definitions.entry(kind.name()).or_insert_with(|| kind.definition());
            }
        }

        // With its CRD, the garbage collector would take an unread object for a deleted owner.
        for (name, definition) in core::mem::take(&mut self.definitions) {
            if !self.coverage.has_none_of(&name) {
                self.store("", &definition)?;
            }
        }
        Ok(())
    }

    fn server_config(&self, settings: &Settings) -> Result<Config, PlanError> {
        let ranges = self.service_cidrs.iter().map(String::as_str);
        let ranges = ranges.chain(self.service_cidrs.is_empty().then_some(SERVICE_CIDR));
        let mut config = Config::new("127.0.0.1", ranges.flat_map(str::parse).collect());
        config.features = self.features;
        // A caller who may not read the record of migrations is the one whom admission restricts.
        config.assumes_migrations =
            self.is_knarr && !self.coverage.has("namespaces", "kube-system");

        let is_blind = |(_, resource): &(&str, &str)| self.coverage.has_none_of(resource);
        let disabled = PLUGINS.into_iter().filter(is_blind).map(|(plugin, _)| plugin.into());
        settings.configure_server(&mut config, &Vec::from_iter(disabled)).map_err(unsupported)?;
        // An unread IPPool may keep a Service off the gateway's ports.
        if self.coverage.has_none_of("ippools.network.knarr.io") {
            config.gateway_ports.clear();
        }

        // The webhook stands for the real cluster: it is asked what the copied roles do not allow.
        let webhook = json!({"timeout": "30s", "subjectAccessReviewVersion": "v1",
            "failurePolicy": "Deny",
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": "/"}});
        let authorizers = json!({"apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthorizationConfiguration",
            "authorizers": [{"type": "Node", "name": "node"}, {"type": "RBAC", "name": "rbac"},
                {"type": "Webhook", "name": "cluster", "webhook": webhook}]});
        config.access.authorizers = Authorizer::read(&authorizers).expect("it is valid");
        Ok(config)
    }
}

fn unsupported(why: String) -> PlanError {
    PlanError::Incomplete(format!("the server has a setting that this knarr lacks: {why}"))
}

fn watchable_kinds(list: &Value) -> impl Iterator<Item = ServedKind> {
    let is_watchable = |resource: &&Value| {
        let has = |verb| items(resource, "/verbs").any(|it| *it == verb);
        has("list") && has("watch") && !text(resource, "/name").contains('/')
    };
    items(list, "/resources").filter(is_watchable).map(|resource| ServedKind {
        api_version: text(list, "/groupVersion").into(),
        kind: text(resource, "/kind").into(),
        plural: text(resource, "/name").into(),
        short_names: resource["shortNames"].clone(),
        is_namespaced: resource["namespaced"] == true,
    })
}

/// A keyspace without history, in which each object has its real revision.
fn keyspace(entries: &BTreeMap<Bytes, KeyValue>) -> Keyspace {
    let revision = entries.values().map(|entry| entry.mod_revision).max().unwrap_or(Revision(1));
    let meta = Meta { index: 1, revision, compacted: revision, floor: revision };
    let base = entries.values().map(|entry| Item::Base(Version::of(entry)));

    let mut restore = Restore::new();
    for item in core::iter::once(Item::Meta(meta)).chain(base) {
        restore.push(item).expect("no entry is newer than the snapshot");
    }
    restore.finish().expect("it has its metadata")
}
