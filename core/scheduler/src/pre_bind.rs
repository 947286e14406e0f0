//! PreBind: keeps a Pod assumed on its node while its volumes and devices are prepared.
//!
//! Invariant: a Pod that waits for volumes or devices keeps its reservation, and a failed binding
//! delays no other Pod.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::ObjectKey;
use knarr_json_core::Value;

use crate::framework::ClusterEvent;
use crate::listers::Kind;
use crate::plugins::{dynamic_resources, volume_binding};
use crate::scheduler::{Action, BindingCycle, PodRef, Scheduler, seconds};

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

/// The binding progress of an assumed Pod's claims.
pub(crate) enum Progress {
    Bound,
    /// The remaining claims have been requested.
    Asked,
    Unasked,
    Failed(String),
}

/// An assumed Pod that waits for its volumes or devices.
pub(crate) struct PreBindWait {
    binding: BindingCycle,
    /// The deadlines for volumes and for devices.
    until: [Timestamp; 2],
    /// For volumes and for devices: whether a watch has confirmed the PreBind requests.
    is_asked: [bool; 2],
    /// The ResourceClaim created for the Pod's extended resources.
    new_claim: Option<ObjectKey>,
}

impl PreBindWait {
    pub(crate) fn until(&self) -> Timestamp {
        self.until[0].min(self.until[1])
    }
}

impl Scheduler {
    /// Binds a Pod, or first its claims to volumes and devices.
    pub(crate) fn pre_bind(&mut self, binding: BindingCycle, now: Timestamp) {
        let Some(at) = self.cache.find(&binding.node) else { return self.bind(binding) };
        let (node, pod) = (self.cache.node(at).node.clone(), &binding.pod);
        let volumes = volume_binding::requests(&self.cache.listers, (&*pod.key, &*pod.info), &node);
        let profile = self.cache.profiles.get(pod.info.meta.profile);
        let timeouts = [profile.bind_timeout, profile.device_timeout];
        let until = timeouts.map(|timeout| {
            now.saturating_add(SignedDuration::from_secs(timeout)).unwrap_or(Timestamp::MAX)
        });
        let steps = profile.device_steps;
        let algorithm = &mut self.algorithm;
        let claims = dynamic_resources::requests(
            (&mut self.cache.listers.devices, &self.cache.resources, steps),
            (&*pod.key, &*pod.info, &*pod.uid),
            &node,
            (&seconds(now), &mut || algorithm.next_uuid()),
        );
        let claims = match claims {
            Ok(claims) => claims,
            Err(why) => return self.refused(binding, (PRE_BIND[1], why), now),
        };
        let new_claim = claims.iter().find(|request| request.verb == Verb::Create);
        let new_claim = new_claim.map(|request| request.key.clone());
        if volumes.is_none() && new_claim.is_none() && pod.info.resource_claims.is_empty() {
            return self.bind(binding);
        }
        self.cache.note_change();
        let pod = binding.pod.reference();
        let wait = PreBindWait { binding, until, is_asked: [false; 2], new_claim };
        self.pre_bind_waits.insert(pod.key.clone(), wait);
        let requests: Vec<_> = volumes.into_iter().flatten().chain(claims).collect();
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
            Kind::ResourceSlice | Kind::DeviceClass => ClusterEvent::DeviceUpdate,
            Kind::ResourceClaim => {
                let has_freed = self.cache.listers.devices.take_freed();
                ClusterEvent::ResourceClaimUpdate { claim: &key.name, has_freed }
            }
            _ if self.cache.profiles.has_hard_defaults() => return self.cache.note_change(),
            _ => return,
        };
        match kind {
            Kind::DeviceClass => self.cache.forget_results(),
            _ => self.cache.note_change(),
        }
        self.queue.move_all_to_active_or_backoff(&event);
    }

    /// Binds the Pods whose claims are ready, and fails those whose claims will not be.
    pub(crate) fn check_pre_bind(&mut self, now: Timestamp) {
        let mut over: Vec<(ObjectKey, Option<(usize, String)>)> = Vec::new();
        for (key, wait) in &mut self.pre_bind_waits {
            let (pod, listers) = (&wait.binding.pod, &self.cache.listers);
            let steps = [
                volume_binding::progress(listers, (key, &*pod.info), &wait.binding.node),
                dynamic_resources::progress(
                    &listers.devices,
                    (&*pod.info, &*pod.uid),
                    wait.new_claim.as_ref(),
                ),
            ];
            let mut is_bound = true;
            for (plugin, progress) in steps.into_iter().enumerate() {
                let failure = match progress {
                    Progress::Bound => {
                        (wait.is_asked[plugin], wait.until[plugin]) = (true, Timestamp::MAX);
                        continue;
                    }
                    Progress::Failed(why) => Some(why),
                    Progress::Unasked if wait.is_asked[plugin] => Some(LOST[plugin].to_string()),
                    _ if wait.until[plugin] <= now => Some("timed out".to_string()),
                    Progress::Asked => {
                        wait.is_asked[plugin] = true;
                        None
                    }
                    Progress::Unasked => None,
                };
                is_bound = false;
                if let Some(why) = failure {
                    over.push((key.clone(), Some((plugin, why))));
                    break;
                }
            }
            if is_bound {
                over.push((key.clone(), None));
            }
        }
        for (key, failure) in over {
            let Some(wait) = self.pre_bind_waits.remove(&key) else { continue };
            let PreBindWait { binding, new_claim, .. } = wait;
            match failure {
                None => self.bind(binding),
                Some((plugin, why)) => {
                    self.release_claims(&binding, new_claim.as_ref());
                    self.refused(binding, (PRE_BIND[plugin], why), now);
                }
            }
        }
    }

    /// Deallocates the devices that were not bound in time. Assumed allocations stay reserved,
    /// because they may have been written without a watch showing it yet.
    fn release_claims(&mut self, binding: &BindingCycle, new: Option<&ObjectKey>) {
        let (pod, devices) = (&binding.pod, &self.cache.listers.devices);
        let requests = dynamic_resources::deallocate_unready(devices, (&*pod.info, &*pod.uid), new);
        if !requests.is_empty() {
            self.actions.push_back(Action::PreBind(pod.reference(), requests));
        }
    }

    /// Handles a failed PreBind. `left` holds the failed request and those after it.
    pub fn handle_pre_bind_refused(
        &mut self,
        pod: &PodRef,
        (left, why): (&[PreBindRequest], String),
        now: Timestamp,
    ) {
        for request in left.iter().filter(|request| request.kind == Kind::ResourceClaim) {
            self.cache.listers.devices.forget(&request.key);
        }
        let is_same = |wait: &PreBindWait| wait.binding.pod.uid == pod.uid;
        if self.pre_bind_waits.get(&pod.key).is_some_and(is_same)
            && let Some(wait) = self.pre_bind_waits.remove(&pod.key)
        {
            let PreBindWait { binding, new_claim, .. } = wait;
            self.release_claims(&binding, new_claim.as_ref());
            let has_claims = new_claim.is_some() || !binding.pod.info.resource_claims.is_empty();
            self.refused(binding, (PRE_BIND[usize::from(has_claims)], why), now);
        }
    }
}

const PRE_BIND: [&str; 2] =
    ["PreBind plugin \"VolumeBinding\"", "PreBind plugin \"DynamicResources\""];
/// The error messages for volumes and devices whose request was withdrawn.
const LOST: [&str; 2] =
    ["provisioning failed for the selected node", "claims are not reserved for the pod any more"];
