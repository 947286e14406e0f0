//! The definition of a controller: its watches, the keys that they enqueue, and its reconcile
//! function.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Features, ObjectKey, Resource};
use knarr_json_core::Value;

use crate::plan::{Ask, Plan};
use crate::view::{Delta, Index, InformerCache};

/// A work queue key: an object, or any name that a [`Wake`] function returns.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The resource.
    pub resource: Resource,
    /// The object; empty for a controller that works on everything at once.
    pub object: Arc<ObjectKey>,
}

impl Key {
    /// A key from its parts.
    pub fn new(resource: Resource, object: impl Into<Arc<ObjectKey>>) -> Self {
        Self { resource, object: object.into() }
    }
}

/// Maps a change of a watched object to the keys to enqueue.
#[derive(Clone, Copy)]
pub enum Wake {
    /// No keys: the controller only reads these objects.
    Nobody,
    /// The object itself.
    Itself,
    /// Its controller, if that is an object of this resource and kind.
    Controller(Resource, &'static str),
    /// The single key of a controller that reconciles all objects at once.
    Everything(Resource),
    /// The keys that this function returns. It sees the cache after the change.
    With(fn(&InformerCache, &Delta<'_>) -> Vec<Key>),
}

impl Wake {
    /// The keys that a change enqueues.
    pub fn keys(&self, cache: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
        match self {
            Self::Nobody => Vec::new(),
            Self::Itself => [Key::new(delta.resource, delta.latest().key.clone())].into(),
            Self::Controller(resource, kind) => {
                let mut keys = Vec::new();
                for cached in delta.versions() {
                    if let Some(owner) =
                        cached.meta.controller().filter(|owner| *owner.kind == **kind)
                    {
                        let object = ObjectKey::new(&*cached.key.namespace, &*owner.name);
                        keys.push(Key::new(*resource, object));
                    }
                }
                keys.dedup();
                keys
            }
            Self::Everything(resource) => [Key::new(*resource, ObjectKey::default())].into(),
            Self::With(function) => function(cache, delta),
        }
    }
}

/// A resource that a controller watches, with its event handler and indexes.
#[derive(Clone, Copy)]
pub struct Watch {
    /// The resource, or [`crate::CUSTOM_KINDS`] for all custom resources.
    pub resource: Resource,
    /// The keys that a change enqueues.
    pub wake: Wake,
    /// The indexes that it uses.
    pub indexes: &'static [Index],
    /// Whether the controller starts without the resource if its first list does not arrive.
    pub is_optional: bool,
}

impl Watch {
    /// A watch without indexes.
    pub const fn new(resource: Resource, wake: Wake) -> Self {
        Self { resource, wake, indexes: &[], is_optional: false }
    }

    /// Adds indexes to the watch.
    #[must_use]
    pub const fn with_indexes(self, indexes: &'static [Index]) -> Self {
        Self { indexes, ..self }
    }

    /// For a controller of all kinds, which one unreadable object must not stop. It must not take
    /// the objects of a resource that has not synced for absent.
    #[must_use]
    pub const fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }
}

/// The definition of one controller.
#[derive(Clone)]
pub struct Controller {
    /// The controller's name, as upstream.
    pub name: &'static str,
    /// The user it acts as.
    pub user: &'static str,
    /// The resources that it watches.
    pub watches: Vec<Watch>,
    /// Computes the plan for one key.
    pub reconcile: fn(&InformerCache, &Key, &Ctx<'_>) -> Plan,
}

impl Controller {
    /// The `source.component` of its Events, which in upstream is not always its name.
    pub fn event_source(&self) -> &'static str {
        match self.name {
            "disruption-controller" => "controllermanager",
            "endpointslice-controller" => "endpoint-slice-controller",
            "endpointslice-mirroring-controller" => "endpoint-slice-mirroring-controller",
            "ephemeral-volume-controller" => "ephemeral_volume",
            "node-ipam-controller" => "cidrAllocator",
            "node-lifecycle-controller" | "node-lifecycle-pods-controller" => "node-controller",
            "persistentvolume-attach-detach-controller" => "attachdetach-controller",
            "persistentvolume-binder-controller" => "persistentvolume-controller",
            "persistentvolume-expander-controller" => "volume_expand",
            "resourceclaim-controller" => "resource_claim",
            name => name,
        }
    }
}

/// A kind that is handled generically, by the garbage collector and the namespace controller.
#[derive(Clone, Debug)]
pub struct KindInfo {
    /// `Pod`.
    pub kind: String,
    /// The resource that serves the kind.
    pub resource: Resource,
    /// Whether the kind is namespaced.
    pub namespaced: bool,
}

/// The controller manager's configuration.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The CA that clients in the cluster trust, PEM.
    pub root_ca: String,
    /// The cluster's Pod CIDRs, one per family, such as `10.244.0.0/16`.
    pub cluster_cidrs: Vec<String>,
    /// Every kind that can be watched and deleted, each at one version; the engine adds and removes
    /// custom ones.
    pub kinds: Vec<KindInfo>,
    /// The custom kinds that the API server serves without a CRD.
    pub predefined_kinds: Vec<KindInfo>,
    /// The enabled controllers, as in upstream's `--controllers`: `*`, `NAME`, `-NAME`. Empty
    /// enables all.
    pub controllers: Vec<String>,
    /// The time without a heartbeat before a node is NotReady; `None` for upstream's default.
    pub node_monitor_grace_period: Option<core::time::Duration>,
    /// The longest lifetime of a signed certificate; `None` for a year.
    pub signing_duration: Option<core::time::Duration>,
    /// The TTL of Events; `None` for an hour.
    pub event_ttl: Option<core::time::Duration>,
    /// The time between two syncs of an autoscaler; `None` for 15 seconds.
    pub autoscaler_sync_period: Option<core::time::Duration>,
    /// How many terminated Pods are kept; `None` for all.
    pub terminated_pod_threshold: Option<usize>,
    /// Whether the local volumes of deleted claims are kept; `None` for the cluster's default.
    pub keep_deleted_volumes: Option<bool>,
    /// How long they are kept; `None` for a day.
    pub kept_volume_retention: Option<core::time::Duration>,
    /// The optional features, which add controllers.
    pub features: Features,
    /// The Helm controller's settings.
    pub helm: HelmConfig,
}

/// The Helm controller's settings.
#[derive(Clone, Debug, Default)]
pub struct HelmConfig {
    /// The namespaces whose HelmCharts are installed, or `*`; empty for the default.
    pub namespaces: Vec<String>,
    /// The image of the Jobs; empty for the default.
    pub image: String,
    /// The proxy variables of the Jobs, each as `NAME=VALUE`.
    pub proxy_variables: Vec<String>,
}

impl Config {
    /// The resource of a kind. The version in `api_version` is ignored.
    pub fn resource(&self, api_version: &str, kind: &str) -> Option<Resource> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let mut kinds = self.kinds.iter();
        let entry = kinds.find(|entry| entry.kind == kind && entry.resource.group() == group);
        entry.map(|entry| entry.resource)
    }
}

/// The inputs of a reconcile function other than the cache.
#[derive(Clone, Copy, Debug)]
pub struct Ctx<'a> {
    /// The current time.
    pub now: jiff::Timestamp,
    /// When this engine started. Heartbeats missed before then do not count.
    pub since: jiff::Timestamp,
    /// Fresh randomness for this run.
    pub seed: u64,
    /// The controller manager's configuration.
    pub config: &'a Config,
    /// Why this key's last plan was rejected, if it was. Conflicts do not count.
    pub refused: Option<&'a str>,
    /// How often this key has backed off ([`Plan::back_off`]) since it last had nothing to do.
    pub setbacks: u32,
    /// The queries of this key's last plan, with their results.
    pub answers: &'a [(Ask, Value)],
    /// The [`Plan::soft_state`] of this key's last plan.
    pub soft_state: Option<&'a Value>,
}

impl<'a> Ctx<'a> {
    /// The result of a query, if this key's last plan made it.
    pub fn answer(&self, ask: &Ask) -> Option<&'a Value> {
        self.answers.iter().find(|(asked, _)| asked == ask).map(|(_, answer)| answer)
    }

    /// The results of several queries in order, if this key's last plan made them all.
    pub fn answers_to(&self, asks: &[Ask]) -> Option<Vec<&'a Value>> {
        asks.iter().map(|ask| self.answer(ask)).collect()
    }
}
