//! The Node authorizer: a kubelet may read what its Pods reference, and write its own objects.
//!
//! The NodeRestriction admission plugin checks the content of writes. Pod placement and references
//! are cached; the objects behind a claim are looked up on demand.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Feature, GroupResource, ObjectKey, json};
use knarr_encryption_core::MARK;
use knarr_json_core::Value;
use knarr_network_api_core::bgp_peer::PASSWORDS;
use knarr_pod_api_core::local_volumes::{is_local_path, is_volume_name, released_volumes};
use knarr_pod_api_core::storage::volume_claim;
use knarr_pod_api_core::volume_transfers::requests::RELAY_PATH;
use knarr_views_core as api;

use crate::context::Context;
use crate::object::{field, mentions, node_name, set, text};
use crate::proxy::{TUNNEL_PATH, WATCH_STREAM_PATH};
use crate::rbac::Attributes;
use crate::references;

const LEASES: &str = "kube-node-lease";

/// Upstream's reason for a denial, often empty.
type Refusal = String;
type Verdict = Result<(), Refusal>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Secret,
    ConfigMap,
    ServiceAccount,
    VolumeClaim,
    ResourceClaim,
}

/// The objects that a Pod references, in its namespace.
type References = Vec<(Target, String)>;

/// The Pods of one node.
type Pods = BTreeMap<ObjectKey, Arc<References>>;
type Shard = BTreeMap<Arc<str>, Arc<Pods>>;

/// The Pods of each node. Sharded by node name, so that copy-on-write copies few nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement(BTreeMap<u8, Arc<Shard>>);

fn shard_of(node: &str) -> u8 {
    const SHARDS: u32 = 61;
    node.bytes().fold(0, |hash, byte| (hash * 31 + u32::from(byte)) % SHARDS) as u8
}

/// The parts of a Pod that [`references`] reads, besides its name.
const REFERRING_PARTS: [&[&str]; 4] = [
    &["spec"],
    &["metadata", "annotations"],
    &["status", "resourceClaimStatuses"],
    &["status", "extendedResourceClaimStatus"],
];

fn referring_parts(stored: &[u8]) -> [Option<&[u8]>; 4] {
    let [metadata, spec, status] = json::raw_members(stored, ["metadata", "spec", "status"]);
    let metadata = metadata.filter(|metadata| mentions(metadata, "\"annotations\""));
    let status = status.filter(|status| mentions(status, "ClaimStatus"));

    let names = [REFERRING_PARTS[2][1], REFERRING_PARTS[3][1]];
    let [claims, extended] = json::raw_members(status.unwrap_or_default(), names);
    [spec, metadata.and_then(|metadata| json::raw(metadata, &["annotations"])), claims, extended]
}

fn references(pod: api::Pod<'_>) -> References {
    // A node creates mirror Pods itself, so they must not grant it access.
    if pod.metadata().annotations().get("kubernetes.io/config.mirror").is_some() {
        return Vec::new();
    }

    let mut targets = References::new();
    for name in references::secrets(pod) {
        targets.push((Target::Secret, name.into()));
    }
    for name in references::config_maps(pod) {
        targets.push((Target::ConfigMap, name.into()));
    }
    targets.push((Target::ServiceAccount, pod.spec().service_account_name().into()));

    let claims = pod.spec().volumes().filter_map(|volume| volume_claim(pod.json(), volume.json()));
    targets.extend(claims.map(|claim| (Target::VolumeClaim, claim)));

    // ResourceClaims: named in the spec, generated from templates, or for extended resources.
    let named = pod.spec().resource_claims().filter_map(|claim| claim.resource_claim_name());
    let generated =
        pod.status().resource_claim_statuses().filter_map(|claim| claim.resource_claim_name());
    targets.extend(named.chain(generated).map(|name| (Target::ResourceClaim, name.into())));
    let extended = pod.status().extended_resource_claim_status().resource_claim_name();
    targets.push((Target::ResourceClaim, extended.into()));

    targets.retain(|(_, name)| !name.is_empty());
    targets
}

impl Placement {
    /// Applies a change between two stored versions of a Pod; `new` is `None` for a deletion.
    pub(crate) fn put(
        this: &mut Arc<Self>,
        key: ObjectKey,
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) {
        let is_readable = |stored: &&[u8]| !stored.starts_with(MARK);
        let old = old.filter(is_readable);
        let Some(new) = new.filter(is_readable) else {
            Self::remove_from_its_node(this, &key, old);
            return;
        };

        let parts = referring_parts(new);
        let [spec, ..] = parts;
        let node = field(spec.unwrap_or_default(), &["nodeName"]);
        let Some(node) = node.as_str().filter(|node| !node.is_empty()) else { return };

        let recorded = this.node(node).and_then(|pods| pods.get(&key));
        if recorded.is_some() && old.is_some_and(|old| referring_parts(old) == parts) {
            return;
        }

        // Parse only the parts of the Pod that can refer to other objects.
        let mut pod = knarr_json_core::json!({"metadata": {"name": key.name}});
        for (path, part) in REFERRING_PARTS.into_iter().zip(parts) {
            set(&mut pod, path, part.and_then(|part| json::parse(part).ok()).unwrap_or_default());
        }

        let references = references(api::Pod(&pod));
        if recorded.is_none_or(|recorded| **recorded != references) {
            let pods = Self::shard_mut(this, node).entry(node.into()).or_default();
            Arc::make_mut(pods).insert(key, references.into());
        }
    }

    /// Without the `old` version, the Pod may have been on any node.
    fn remove_from_its_node(this: &mut Arc<Self>, key: &ObjectKey, old: Option<&[u8]>) {
        let nodes: Vec<Arc<str>> = match old {
            Some(old) => node_name(old).map(Arc::from).into_iter().collect(),
            None => this.0.values().flat_map(|shard| shard.keys().cloned()).collect(),
        };
        for node in &nodes {
            Self::remove(this, node, key);
        }
    }

    fn remove(this: &mut Arc<Self>, node: &str, key: &ObjectKey) {
        if !this.runs(node, key) {
            return;
        }
        let shard = Self::shard_mut(this, node);
        let pods = Arc::make_mut(shard.get_mut(node).expect("it runs the Pod"));
        pods.remove(key);
        if pods.is_empty() {
            shard.remove(node);
        }
    }

    fn shard_mut<'a>(this: &'a mut Arc<Self>, node: &str) -> &'a mut Shard {
        Arc::make_mut(Arc::make_mut(this).0.entry(shard_of(node)).or_default())
    }

    fn node(&self, node: &str) -> Option<&Pods> {
        self.0.get(&shard_of(node))?.get(node).map(|pods| &**pods)
    }

    fn runs(&self, node: &str, pod: &ObjectKey) -> bool {
        self.node(node).is_some_and(|pods| pods.contains_key(pod))
    }

    pub(crate) fn pods_of(&self, node: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.node(node).into_iter().flat_map(Pods::keys)
    }

    /// The objects that a node's Pods reference: namespace, kind, name.
    fn of(&self, node: &str) -> impl Iterator<Item = (&str, Target, &str)> {
        let pods = self.node(node).into_iter().flatten();
        pods.flat_map(|(pod, references)| {
            references.iter().map(|(target, name)| (&*pod.namespace, *target, name.as_str()))
        })
    }
}

/// An authorization request of a node.
struct Question<'a> {
    ctx: &'a Context,
    node: &'a str,
    wanted: &'a Attributes,
}

/// Authorizes a node's request; the error is upstream's reason.
pub(crate) fn authorize(ctx: &Context, node: &str, wanted: &Attributes) -> Verdict {
    if node.is_empty() {
        return Err("unknown node for user \"system:node:\"".into());
    }
    Question { ctx, node, wanted }.answer()
}

fn allow_if(allowed: bool, otherwise: &str) -> Verdict {
    if allowed { Ok(()) } else { Err(otherwise.into()) }
}

impl Question<'_> {
    fn answer(&self) -> Verdict {
        let request = self.wanted;
        let (resource, sub) = request.resource.split_once('/').unwrap_or((&request.resource, ""));
        let verb = request.verb.as_str();

        match (request.group.as_str(), resource) {
            _ if request.path.as_deref() == Some(TUNNEL_PATH) => allow_if(verb == "get", ""),
            _ if request.path.as_deref() == Some(WATCH_STREAM_PATH) => allow_if(verb == "post", ""),
            _ if request.path.as_deref() == Some(RELAY_PATH) => allow_if(verb == "post", ""),
            _ if request.path.is_some() => self.by_rules(),
            // Any node may `get` the BGP passwords. Other verbs follow the rule for all Secrets.
            ("", "secrets") if verb == "get" && self.is_bgp_password_secret() => {
                self.get(sub, || true)
            }
            ("", "secrets") => self.read(Target::Secret, sub),
            ("", "configmaps") => self.read(Target::ConfigMap, sub),
            ("", "persistentvolumeclaims") if sub == "status" => {
                allow_if(
                    ["update", "patch"].contains(&verb),
                    "can only get/update/patch this type",
                )?;
                self.related(self.refers(Target::VolumeClaim))
            }
            ("", "persistentvolumeclaims") => self.get(sub, || self.refers(Target::VolumeClaim)),
            ("", "persistentvolumes") => {
                self.get(sub, || self.volume_claimed() || self.is_asked_to_remove_volume())
            }
            ("storage.knarr.io", "keptvolumes") => {
                self.get(sub, || self.is_asked_to_remove_volume())
            }
            ("resource.k8s.io", "resourceclaims") => {
                self.get(sub, || self.refers(Target::ResourceClaim))
            }
            ("storage.k8s.io", "volumeattachments") => self.get(sub, || self.names_node()),
            ("", "serviceaccounts") if verb == "get" && sub.is_empty() => {
                self.read(Target::ServiceAccount, sub)
            }
            ("", "serviceaccounts") => self.token(sub),
            ("coordination.k8s.io", "leases") => self.node_lease(),
            ("storage.k8s.io", "csinodes") => self.csi_node(sub),
            ("resource.k8s.io", "resourceslices") => self.resource_slice(sub),
            ("", "nodes") => self.node(sub),
            ("", "pods") => self.pod(sub),
            ("certificates.k8s.io", "podcertificaterequests") => self.pod_certificate_request(sub),
            _ => self.by_rules(),
        }
    }

    fn node_lease(&self) -> Verdict {
        self.require_object_verb("can only get, create, update, patch, or delete a node lease")?;
        let reason = format!("can only access leases in the {LEASES:?} system namespace");
        allow_if(self.wanted.namespace == LEASES, &reason)?;
        self.require_node_name(
            "can only access node lease with the same name as the requesting node",
        )
    }

    fn csi_node(&self, sub: &str) -> Verdict {
        self.require_object_verb("can only get, create, update, patch, or delete a CSINode")?;
        allow_if(sub.is_empty(), "cannot authorize CSINode subresources")?;
        self.require_node_name("can only access CSINode with the same name as the requesting node")
    }

    /// Checks the static rules that apply to every node.
    fn by_rules(&self) -> Verdict {
        let rules = &self.ctx.views.node_rules;
        allow_if(rules.iter().any(|rule| rule.allows(self.wanted)), "")
    }

    fn related(&self, related: bool) -> Verdict {
        allow_if(!self.wanted.name.is_empty(), "No Object name found")?;
        let why = format!("no relationship found between node '{}' and this object", self.node);
        allow_if(related, &why)
    }

    /// Allows `get` of one object that is related to the node.
    fn get(&self, sub: &str, related: impl Fn() -> bool) -> Verdict {
        let why = "can only get individual resources of this type";
        allow_if(self.wanted.verb == "get", why)?;
        allow_if(sub.is_empty(), "cannot get subresource")?;
        self.related(related())
    }

    /// Allows reading one referenced object, also as a list or watch by name.
    fn read(&self, target: Target, sub: &str) -> Verdict {
        let reads = ["get", "list", "watch"].contains(&self.wanted.verb.as_str());
        allow_if(reads, "can only read resources of this type")?;
        allow_if(sub.is_empty(), "cannot read subresource")?;
        let why = "can only read namespaced object of this type";
        allow_if(!self.wanted.namespace.is_empty(), why)?;
        self.related(self.refers(target) || target == Target::Secret && self.volume_secret())
    }

    fn is_bgp_password_secret(&self) -> bool {
        self.wanted.namespace == "kube-system" && self.wanted.name == PASSWORDS
    }

    /// Whether a Pod of the node references the requested object.
    fn refers(&self, target: Target) -> bool {
        let wanted = (self.wanted.namespace.as_str(), target, self.wanted.name.as_str());
        self.ctx.views.placement.of(self.node).any(|found| found == wanted)
    }

    fn find(&self, resource: GroupResource<'_>, key: &ObjectKey) -> Option<Value> {
        self.ctx.snapshot.tree(self.ctx.catalog().preferred(resource)?, key)
    }

    fn volume(&self, name: &str) -> Option<Value> {
        let resource = GroupResource { group: "", resource: "persistentvolumes" };
        self.find(resource, &ObjectKey::new("", name))
    }

    /// Whether the requested volume is bound to a claim of the node's Pods.
    fn volume_claimed(&self) -> bool {
        self.volume(&self.wanted.name).is_some_and(|volume| {
            let claim = api::PersistentVolume(&volume).spec().claim_ref();
            let claim = (claim.namespace(), Target::VolumeClaim, claim.name());
            self.ctx.views.placement.of(self.node).any(|found| found == claim)
        })
    }

    /// Whether the node is asked to remove the requested volume, and so has to check its state. A
    /// node can write that request itself, so it opens only volumes of the local-path provisioner.
    fn is_asked_to_remove_volume(&self) -> bool {
        let name = &self.wanted.name;
        let nodes = GroupResource { group: "", resource: "nodes" };
        let Some(node) = self.find(nodes, &ObjectKey::new("", self.node)) else { return false };

        is_volume_name(name)
            && released_volumes(api::Node(&node)).any(|released| released == name)
            && self.volume(name).is_none_or(|volume| is_local_path(api::PersistentVolume(&volume)))
    }

    /// Whether a PersistentVolume that the node's Pods claim references the requested Secret.
    fn volume_secret(&self) -> bool {
        let claims = GroupResource { group: "", resource: "persistentvolumeclaims" };
        let placed = self.ctx.views.placement.of(self.node);
        let mut claimed = placed.filter(|(_, target, _)| *target == Target::VolumeClaim);
        claimed.any(|(namespace, _, name)| {
            let claim = self.find(claims, &ObjectKey::new(namespace, name)).unwrap_or_default();
            let volume_name = api::PersistentVolumeClaim(&claim).spec().volume_name();
            let volume = self.volume(volume_name).unwrap_or_default();
            let volume = api::PersistentVolume(&volume);
            let bound = volume.spec().claim_ref();
            (bound.namespace(), bound.name()) == (namespace, name)
                && references::volume_secrets(volume)
                    .any(|secret| secret == (&*self.wanted.namespace, &*self.wanted.name))
        })
    }

    /// Whether the requested object's spec names this node.
    fn names_node(&self) -> bool {
        self.names_node_in("")
    }

    fn names_node_in(&self, namespace: &str) -> bool {
        let Attributes { group, resource, name, .. } = self.wanted;
        let resource = GroupResource { group, resource };
        let object = self.find(resource, &ObjectKey::new(namespace, name));
        object.is_some_and(|object| text(&object, "/spec/nodeName") == self.node)
    }

    fn token(&self, sub: &str) -> Verdict {
        let one = self.wanted.verb == "create" && !self.wanted.name.is_empty();
        allow_if(one, "can only create tokens for individual service accounts")?;
        allow_if(sub == "token", "can only create token subresource of serviceaccount")?;
        self.related(self.refers(Target::ServiceAccount))
    }

    fn require_object_verb(&self, why: &str) -> Verdict {
        let verbs = ["get", "create", "update", "patch", "delete"];
        allow_if(verbs.contains(&self.wanted.verb.as_str()), why)
    }

    /// Allows access to the object named after the node. A create has no name yet, so
    /// NodeRestriction checks it.
    fn require_node_name(&self, why: &str) -> Verdict {
        allow_if(self.wanted.verb == "create" || self.wanted.name == self.node, why)
    }

    fn selects_node(&self) -> bool {
        self.wanted.fields.exact("spec.nodeName") == Some(self.node)
    }

    fn resource_slice(&self, sub: &str) -> Verdict {
        allow_if(sub.is_empty(), "cannot authorize ResourceSlice subresources")?;
        match self.wanted.verb.as_str() {
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => self.related(self.names_node()),
            "watch" | "list" | "deletecollection" => allow_if(
                self.selects_node(),
                "can only list/watch/deletecollection resourceslices with nodeName field selector",
            ),
            _ => {
                Err("only the following verbs are allowed for a ResourceSlice: get, watch, list, \
                      create, update, patch, delete, deletecollection"
                    .into())
            }
        }
    }

    fn pod_certificate_request(&self, sub: &str) -> Verdict {
        allow_if(self.ctx.config.features.has(Feature::PodCertificateRequest), "")?;
        let why = "nodes may not access the status subresource of PodCertificateRequests";
        allow_if(sub.is_empty(), why)?;
        match self.wanted.verb.as_str() {
            "create" => Ok(()),
            "get" => self.related(self.names_node_in(&self.wanted.namespace)),
            "list" | "watch" => allow_if(
                self.selects_node(),
                "can only list/watch podcertificaterequests with nodeName field selector",
            ),
            verb => Err(format!("nodes may not {verb} podcertificaterequests")),
        }
    }

    fn node(&self, sub: &str) -> Verdict {
        match (sub, self.wanted.verb.as_str(), self.wanted.name.as_str()) {
            ("", "create" | "update" | "patch", _) | ("status", "update" | "patch", _) => Ok(()),
            ("", "get" | "list" | "watch", name) if name == self.node => Ok(()),
            ("", "get" | "list" | "watch", name) => {
                let what = if name.is_empty() { "all nodes".into() } else { format!("'{name}'") };
                Err(format!("node '{}' cannot read {what}, only its own Node object", self.node))
            }
            _ => Err(Refusal::new()),
        }
    }

    fn pod(&self, sub: &str) -> Verdict {
        let runs = || {
            let pod = ObjectKey::new(&*self.wanted.namespace, &*self.wanted.name);
            self.ctx.views.placement.runs(self.node, &pod)
        };

        match (sub, self.wanted.verb.as_str()) {
            ("", "get") => self.get(sub, runs),
            ("", "list" | "watch") if self.selects_node() => Ok(()),
            ("", "list" | "watch") if !self.wanted.name.is_empty() => self.related(runs()),
            ("", "list" | "watch") => {
                Err("can only list/watch pods with spec.nodeName field selector".into())
            }
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => {
                Ok(())
            }
            _ => Err(Refusal::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;
    use knarr_json_core::json;

    fn pod(node: &str, secret: &str, phase: &str) -> Vec<u8> {
        json!({"spec": {"nodeName": node, "serviceAccountName": "default",
            "volumes": [{"name": "v", "secret": {"secretName": secret}}]},
            "status": {"phase": phase}})
        .to_string()
        .into()
    }

    #[test]
    fn resource_claim_named_only_in_pod_status_is_a_reference() {
        let mut placement = Arc::new(Placement::default());
        let key = ObjectKey::new("default", "p");
        let old = pod("n", "s", "Pending");
        let mut new: Value = json::parse(&old).unwrap();
        new["status"]["resourceClaimStatuses"] = json!([{"resourceClaimName": "c"}]);
        Placement::put(&mut placement, key.clone(), None, Some(&old));
        Placement::put(&mut placement, key, Some(&old), Some(new.to_string().as_bytes()));
        assert!(
            placement.of("n").any(|reference| reference == ("default", Target::ResourceClaim, "c"))
        );
    }

    /// A status change must copy nothing, and a change of references only one node's Pods.
    #[test]
    fn shared_placement_view_copies_only_the_changed_node() {
        let mut placement = Arc::new(Placement::default());
        let key = |name: &str| ObjectKey::new("default", name);
        for index in 0..10_000 {
            let node = format!("node-{}", index % 100);
            Placement::put(
                &mut placement,
                key(&format!("p{index}")),
                None,
                Some(&pod(&node, "s", "")),
            );
        }

        let before = placement.clone();
        Placement::put(&mut placement, key("p7"), None, Some(&pod("node-7", "s", "Running")));
        assert!(Arc::ptr_eq(&before, &placement), "a status changed the view");

        let old = pod("node-7", "s", "Running");
        Placement::put(&mut placement, key("p7"), Some(&old), None);
        let shards =
            placement.0.iter().filter(|(index, shard)| !Arc::ptr_eq(shard, &before.0[*index]));
        let nodes: Vec<_> = shards.flat_map(|(_, shard)| shard.iter()).collect();
        assert!(nodes.len() < 10, "{} nodes were copied", nodes.len());
        let is_shared = |node: &str, pods: &Pods| core::ptr::eq(pods, before.node(node).unwrap());
        let copied = nodes.iter().filter(|(node, pods)| !is_shared(node, pods));
        assert_eq!(copied.map(|(node, _)| &***node).collect::<Vec<_>>(), ["node-7"]);
        assert!(before.runs("node-7", &key("p7")) && !placement.runs("node-7", &key("p7")));

        // A deletion whose old version is unknown.
        Placement::put(&mut placement, key("p8"), None, None);
        assert!(!placement.runs("node-8", &key("p8")));
    }
}
