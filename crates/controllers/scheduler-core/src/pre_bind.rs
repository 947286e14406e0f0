//! Reserve and PreBind: keep a Pod assumed on its node while its volumes and devices are prepared.
//!
//! Invariants: from the decision on, the Pod's volumes and devices are taken in the cache, so the
//! next Pod gets others. The Pod is bound only after watches show them bound and reachable from its
//! node. A failed binding delays no other Pod.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ClientError, ObjectKey};
use knarr_dra_core::ConsumerReference;
use knarr_json_core::{Value, json};

use crate::cache::Cache;
use crate::framework::ClusterEvent;
use crate::listers::Kind;
use crate::plugins::dynamic_resources::{self, AwaitedClaim};
use crate::plugins::volume_binding::{self, AwaitedVolume};
use crate::scheduler::{Action, BindingCycle, EventKind, PodRef, Scheduler, seconds};

const VOLUME_BINDING: &str = "PreBind plugin \"VolumeBinding\"";
const DYNAMIC_RESOURCES: &str = "PreBind plugin \"DynamicResources\"";

/// The API verb of a PreBind request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the API's verbs")]
pub enum Verb {
    Create,
    Delete,
    Patch,
}

/// An API request that prepares a Pod's volumes or devices on its node.
#[derive(Clone, Debug, PartialEq)]
pub struct PreBindRequest {
    /// The API verb of a PreBind request.
    pub verb: Verb,
    /// The kind of the object.
    pub kind: Kind,
    /// The object's namespace and name.
    pub key: ObjectKey,
    /// `status`, or empty.
    pub subresource: &'static str,
    /// The new object, `DeleteOptions`, or a strategic merge patch.
    pub body: Value,
}

impl PreBindRequest {
    pub(crate) fn patch(
        kind: Kind,
        key: ObjectKey,
        subresource: &'static str,
        body: Value,
    ) -> Self {
        Self { verb: Verb::Patch, kind, key, subresource, body }
    }

    fn is_allocation(&self) -> bool {
        self.kind == Kind::ResourceClaim && self.body["status"]["allocation"].is_object()
    }
}

/// The binding progress of an assumed Pod's volumes or devices.
pub(crate) enum Progress {
    Bound,
    Waiting,
    /// The devices are reserved, but their binding conditions do not hold yet.
    BindingConditionsPending,
    Failed(String),
}

/// The plugin that failed, and its error.
type Failure = (&'static str, String);

/// An assumed Pod that waits for its volumes or devices.
pub(crate) struct PreBindWait {
    binding: BindingCycle,
    volumes: Vec<AwaitedVolume>,
    claims: Vec<AwaitedClaim>,
    /// `None` once the volumes are bound.
    volume_deadline: Option<Timestamp>,
    /// `None` once the devices are bound.
    device_deadline: Option<Timestamp>,
    /// The ResourceClaim created for the Pod's extended resources.
    new_claim: Option<ObjectKey>,
    awaits_binding_conditions: bool,
    /// Whether a Pod of higher priority needs its place.
    pub(crate) is_preempted: bool,
}

impl PreBindWait {
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.volume_deadline.into_iter().chain(self.device_deadline).min()
    }

    /// Whether the Pod can be bound.
    fn is_ready(&mut self, cache: &Cache, now: Timestamp) -> Result<bool, Failure> {
        // The plugin to blame for a failure that is not specific to volumes or devices.
        let plugin = if self.volumes.is_empty() { DYNAMIC_RESOURCES } else { VOLUME_BINDING };
        if self.is_preempted {
            return Err((plugin, "preempted by DefaultPreemption".into()));
        }

        let name = &self.binding.node;
        let Some(node) = cache.find(name).map(|at| &*cache.node(at).node) else {
            return Err((plugin, format!("node {name:?} not found")));
        };

        let listers = &cache.listers;
        let pod_uid = &self.binding.pod.uid;
        let volumes = volume_binding::check_bindings(listers, &self.volumes, node);
        let devices = dynamic_resources::check_reservations(
            &listers.devices,
            &mut self.claims,
            pod_uid,
            node,
        );
        self.awaits_binding_conditions |= matches!(devices, Progress::BindingConditionsPending);

        let mut is_ready = true;
        for (plugin, progress, deadline) in [
            (VOLUME_BINDING, volumes, &mut self.volume_deadline),
            (DYNAMIC_RESOURCES, devices, &mut self.device_deadline),
        ] {
            match progress {
                Progress::Bound => *deadline = None,
                Progress::Failed(why) => return Err((plugin, why)),
                _ if deadline.is_none_or(|at| at <= now) => {
                    return Err((plugin, "timed out".into()));
                }
                Progress::Waiting | Progress::BindingConditionsPending => is_ready = false,
            }
        }
        Ok(is_ready)
    }
}

impl Scheduler {
    /// Binds a Pod, or first its claims to volumes and devices.
    pub(crate) fn pre_bind(&mut self, mut binding: BindingCycle, now: Timestamp) {
        let Some(at) = self.cache.find(&binding.node) else { return self.bind(binding) };
        let node = self.cache.node(at).node.clone();
        let pod = binding.pod.reference();
        let info = binding.pod.info.clone();

        let profile = self.cache.profiles.get(info.meta.profile);
        let after = |timeout| {
            now.saturating_add(SignedDuration::from_secs(timeout)).unwrap_or(Timestamp::MAX)
        };
        let volume_deadline = Some(after(profile.bind_timeout));
        let device_deadline = Some(after(profile.device_timeout));

        let algorithm = &mut self.algorithm;
        let reserved = dynamic_resources::reserve(
            (&mut self.cache.listers.devices, &self.cache.resources, profile.device_steps),
            (&pod, &info),
            &node,
            (&seconds(now), &mut || algorithm.next_uuid()),
        );
        let (claims, claim_requests) = match reserved {
            Ok(reserved) => reserved,
            Err(why) => return self.handle_binding_failure(binding, (DYNAMIC_RESOURCES, why), now),
        };
        let (volumes, mut requests) =
            volume_binding::reserve(&mut self.cache.listers, &info, &node);
        if volumes.is_empty() && claims.is_empty() {
            return self.bind(binding);
        }
        self.cache.note_change();

        // Tells autoscalers, and the next leader, that the node is about to get the Pod.
        if binding.pod.nominated_node != binding.node {
            binding.pod.nominated_node.clone_from(&binding.node);
            let status = json!({"nominatedNodeName": binding.node});
            let body = json!({"metadata": {"uid": pod.uid}, "status": status});
            self.actions.push_back(Action::PatchStatus(pod.clone(), body));
        }

        let creation = claim_requests.iter().find(|request| request.verb == Verb::Create);
        let wait = PreBindWait {
            binding,
            volumes,
            claims,
            volume_deadline,
            device_deadline,
            new_claim: creation.map(|request| request.key.clone()),
            awaits_binding_conditions: false,
            is_preempted: false,
        };
        self.pre_bind_waits.insert(pod.key.clone(), wait);

        requests.extend(claim_requests);
        if !requests.is_empty() {
            self.actions.push_back(Action::PreBind(pod, requests));
        }
    }

    /// Handles a change of an object that Pods may depend on, such as a claim or a volume.
    pub(crate) fn listers_changed(&mut self, kind: Kind, key: &ObjectKey) {
        let event = match kind {
            Kind::PersistentVolumeClaim => ClusterEvent::VolumeUpdate(Some(&key.name)),
            Kind::PersistentVolume
            | Kind::StorageClass
            | Kind::CSINode
            | Kind::CSIDriver
            | Kind::CSIStorageCapacity => ClusterEvent::VolumeUpdate(None),
            Kind::VolumeAttachment if self.cache.listers.attachments.contains(&key.name) => {
                return self.cache.note_change();
            }
            Kind::VolumeAttachment => ClusterEvent::VolumeAttachmentDelete,
            Kind::ResourceSlice | Kind::DeviceClass | Kind::DeviceTaintRule => {
                ClusterEvent::DeviceUpdate
            }
            Kind::ResourceClaim => {
                let has_freed = self.cache.listers.devices.take_freed();
                ClusterEvent::ResourceClaimUpdate { claim: &key.name, has_freed }
            }
            // Pod affinity terms select namespaces by label.
            Kind::Namespace => return self.cache.note_change(),
            _ if self.cache.profiles.has_hard_defaults() => return self.cache.note_change(),
            _ => return,
        };

        match kind {
            Kind::DeviceClass => self.cache.forget_results(),
            _ => self.cache.note_change(),
        }
        self.queue.move_all_to_active_or_backoff(&event);
    }

    /// Binds the Pods whose claims are ready, fails those whose claims will not be, and writes the
    /// allocations that are due.
    pub(crate) fn check_pre_bind(&mut self, now: Timestamp) {
        let mut finished = Vec::new();
        let mut awaiting_conditions = Vec::new();
        for (key, wait) in &mut self.pre_bind_waits {
            let was_awaiting = wait.awaits_binding_conditions;
            match wait.is_ready(&self.cache, now) {
                Ok(false) if wait.awaits_binding_conditions && !was_awaiting => {
                    let BindingCycle { pod, node, .. } = &wait.binding;
                    awaiting_conditions.push((pod.reference(), node.clone()));
                }
                Ok(false) => {}
                outcome => finished.push((key.clone(), outcome.err())),
            }
        }

        for (pod, node) in awaiting_conditions {
            let message = format!("waiting for binding conditions for device on node {node}");
            self.record(pod, EventKind::Normal, "BindingConditionsPending", message);
        }

        for (key, failure) in finished {
            if let Some(failure) = failure {
                self.fail_pre_bind(&key, failure, now);
            } else if let Some(wait) = self.end_pre_bind(&key) {
                self.bind(wait.binding);
            }
        }

        for (pod, request) in self.cache.listers.devices.take_due_writes(now) {
            self.actions.push_back(Action::PreBind(pod, [request].into()));
        }
    }

    /// Ends a Pod's wait, and frees the devices whose allocation was never sent.
    pub(crate) fn end_pre_bind(&mut self, pod: &ObjectKey) -> Option<PreBindWait> {
        let wait = self.pre_bind_waits.remove(pod)?;

        for claim in self.cache.listers.devices.unsent_allocations(pod) {
            self.cache.listers.devices.abandon(&claim);
            self.listers_changed(Kind::ResourceClaim, &claim);
        }
        Some(wait)
    }

    /// Requeues a waiting Pod, and deallocates its devices that were not bound in time.
    fn fail_pre_bind(&mut self, pod: &ObjectKey, failure: Failure, now: Timestamp) {
        let Some(wait) = self.end_pre_bind(pod) else { return };
        let PreBindWait { binding, new_claim, is_preempted, .. } = wait;
        let pod = &binding.pod;

        // Pods that wait for the same failed device must not keep it allocated for each other.
        let (failed_plugin, _) = &failure;
        let is_device_failure = *failed_plugin == DYNAMIC_RESOURCES && !is_preempted;
        let can_release = |consumer: &ConsumerReference| {
            let key = ObjectKey::new(&*pod.key.namespace, &*consumer.name);
            *consumer.uid == *pod.uid || is_device_failure && self.is_unbound(&key, &consumer.uid)
        };

        let requests = dynamic_resources::deallocate_unready(
            &self.cache.listers.devices,
            &pod.info,
            new_claim.as_ref(),
            can_release,
        );
        // A Pod that another client has bound in the meantime keeps its devices.
        if !requests.is_empty() && self.cache.is_assumed(&pod.key) {
            self.actions.push_back(Action::PreBind(pod.reference(), requests));
        }

        self.handle_binding_failure(binding, failure, now);
    }

    /// Whether a Pod is queued or waits in PreBind.
    fn is_unbound(&self, pod: &ObjectKey, uid: &str) -> bool {
        let is_waiting = self.pre_bind_waits.contains_key(pod) && self.cache.is_assumed(pod);
        let known = if is_waiting { self.cache.uid_of(pod) } else { self.queue.uid_of(pod) };
        known == Some(uid)
    }

    /// Handles a failed PreBind. `left` holds the failed request and those after it.
    pub fn handle_pre_bind_failed(
        &mut self,
        pod: &PodRef,
        left: &[PreBindRequest],
        error: &ClientError,
        now: Timestamp,
    ) {
        let Some(failed) = left.first() else { return };
        if failed.is_allocation() && self.cache.listers.devices.retry(&failed.key, error, now) {
            return;
        }

        for request in left {
            let is_reverted = if request.is_allocation() {
                self.cache.listers.devices.abandon(&request.key);
                true
            } else {
                volume_binding::unreserve(&mut self.cache.listers, request)
            };
            if is_reverted {
                self.listers_changed(request.kind, &request.key);
            }
        }

        let wait = self.pre_bind_waits.get(&pod.key);
        if wait.is_some_and(|wait| wait.binding.pod.uid == pod.uid) {
            let plugin = match failed.kind {
                Kind::PersistentVolume | Kind::PersistentVolumeClaim => VOLUME_BINDING,
                _ => DYNAMIC_RESOURCES,
            };
            self.fail_pre_bind(&pod.key, (plugin, format!("{error}")), now);
        }
    }
}
