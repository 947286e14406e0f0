//! One step in progress. Each attempt reads the live object, and writes what it still lacks.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{ApiRequest, ClientError, Method, Reason};
use knarr_history_core::{ObjectRef, configuration, is_terminating, uid};
use knarr_json_core::{Value, json};
use knarr_views_core::{PersistentVolumeClaim, Service};

use crate::api::{Api, StepError, get};
use crate::kinds::{self, CLAIMS, DEFINITIONS};
use crate::list_keys::ListKeys;
use crate::managers::{self, MANAGER, is_managed_by_undo};
use crate::merge::{assign, merge, unset};
use crate::ownership::{OWNERS, Owners, ends_with_its_pod};
use crate::plan::{Action, Plan, Step, about};
use crate::service::{self, REQUESTED_ADDRESS};
use crate::versions::{self, Versions};
use crate::{held_rollout, mounts, namespace, side_effects, snapshot, volume};

const CLAIM_IN_USE: &str =
    "it is still terminating; if a Pod uses it, scale its workload to 0 and undo again";
const TERMINATING: &str =
    "it is still terminating, and can only be recreated afterwards; `knarr why` shows the cause";
const CHANGED: &str = "it was changed after the preview";
const IGNORED: &str = "the update had no effect: the API server or admission kept the fields";
/// The number of pauses for which a load balancer's former address is requested.
const ADDRESS_WAITS: u32 = 20;

pub(crate) struct Task<'a> {
    plan: &'a Plan,
    pub(crate) step: &'a Step,
    /// The UID of the live object, once it has the restored content. That is written only once,
    /// since a webhook or an operator may alter it, or remove the marker.
    restored_uid: Option<String>,
    missing_owners: Vec<String>,
    /// Whether it took a claim from the Pod that it was to be deleted with.
    has_rescued_claim: bool,
    /// Whether it has created a StatefulSet without the replay of its rollout.
    has_skipped_replay: bool,
    lost_addresses: Vec<String>,
    address_waits: u32,
}

impl<'a> Task<'a> {
    pub(crate) fn new(plan: &'a Plan, step: &'a Step) -> Self {
        Self {
            plan,
            step,
            restored_uid: None,
            missing_owners: Vec::new(),
            has_rescued_claim: false,
            has_skipped_replay: false,
            lost_addresses: Vec::new(),
            address_waits: 0,
        }
    }

    /// Whether its object has yet to be recreated.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self.step.action, Action::Recreate { .. }) && self.restored_uid.is_none()
    }

    /// Whether its owners must be set again after all other steps. Until its StatefulSet is scaled
    /// up, the controller hands a rescued claim back to its Pod.
    pub(crate) fn needs_second_pass(&self) -> bool {
        !self.missing_owners.is_empty() || self.has_rescued_claim
    }

    /// What the restored object lacks.
    pub(crate) fn losses(&self) -> Vec<String> {
        let owners = self.missing_owners.iter().map(|owner| {
            format!("restored without its owner {owner}, which is gone or may not be read")
        });
        let addresses = self
            .lost_addresses
            .iter()
            .map(|address| format!("restored without its {address}, which is not available"));
        let version = self.has_skipped_replay.then(|| {
            "restored beside its orphaned Pods, without its earlier version: a Pod that is \
             replaced gets the newest"
                .into()
        });
        owners.chain(addresses).chain(version).map(|loss| about(&self.step.object, &loss)).collect()
    }

    pub(crate) async fn attempt(&mut self, api: &mut impl Api) -> Result<(), StepError> {
        let step = self.step;
        let live = get(api, step.object.path()).await?;

        match &step.action {
            Action::Recreate { .. } => self.recreate(api, live).await,
            Action::Update { uid: planned, .. } if uid(&live) != planned.as_str() => {
                Err(StepError::Permanent(CHANGED.into()))
            }
            Action::Update { from, to, .. } => self.update(api, live, from, to).await,
            Action::Delete { uid: planned }
                if uid(&live) != planned.as_str() || is_terminating(&live) =>
            {
                Ok(())
            }
            Action::Delete { uid: planned } => self.delete(api, planned).await,
        }
    }

    async fn recreate(&mut self, api: &mut impl Api, live: Value) -> Result<(), StepError> {
        let step = self.step;
        if is_terminating(&live) {
            return Err(StepError::Transient(still_terminating(&step.object)));
        }

        if self.restored_uid.as_deref() != Some(uid(&live)) {
            namespace::check_origin(api, self.plan, step, &live).await?;
        }

        let owners = Owners::read(api, step).await?;
        self.has_rescued_claim |= ends_with_its_pod(&live);
        let live = if live.is_null() {
            self.create(api, &owners).await?
        } else {
            self.adopt(api, live, &owners).await?
        };
        self.restored_uid = Some(uid(&live).into());
        self.missing_owners = owners.missing;

        let live = self.replay_rollout(api, live).await?;

        // The data comes first: a kept volume can be given up at any time.
        let mut binding = Ok(());
        if volume::needs_volume(step) && !PersistentVolumeClaim(&live).is_bound() {
            binding = volume::bind(api, step, &live).await;
        } else if snapshot::needs_content(step) {
            binding = snapshot::bind(api, step, &live).await;
        }

        let mut finished = live.clone();
        if step.object.resource() == "services" && is_managed_by_undo(&live) {
            self.settle_addresses(&mut finished)?;
        }
        self.return_fields(api, finished).await.and(binding)
    }

    async fn create(&mut self, api: &mut impl Api, owners: &Owners) -> Result<Value, StepError> {
        let Step { object, then, .. } = self.step;
        let mut body = self.step.body.clone();
        side_effects::check(api, object, &Value::Null, &body).await?;
        mounts::check(api, self.step).await?;
        self.step.marker.set(&mut body);
        owners.link(&mut body, then);

        let starts_pods = matches!(self.step.versions, Versions::OwnReplicas);
        if starts_pods && !self.is_deployment_admitted(api).await? {
            body["spec"]["replicas"] = 0.into();
        }
        // Orphaned Pods still run their versions, and the replay would scale them down.
        if let Versions::Replay(rollout) = &self.step.versions {
            self.has_skipped_replay =
                !side_effects::orphaned_ordinals(api, object).await?.is_empty();
            if !self.has_skipped_replay {
                rollout.begin(&mut body, &Value::Null);
            }
        }

        let is_service = object.resource() == "services";
        if is_service && let Some(address) = service::address_to_request(Service(then)) {
            assign(&mut body, REQUESTED_ADDRESS, address.into());
        }

        loop {
            let refusal = match write(api, Method::Post, &object.collection_path(), &body).await {
                Err(ClientError::Refused(refusal)) => refusal,
                answer => return Ok(answer?),
            };

            let is_unserved = refusal.code == 404 && !refusal.message.starts_with("namespaces ");
            if is_unserved && self.plan.targets.iter().any(|it| it.resource() == DEFINITIONS) {
                return Err(StepError::Transient(format!("{} is not served", object.api_version)));
            }
            if !is_service || !service::drop_taken(&mut body, &refusal) {
                return Err(ClientError::Refused(refusal).into());
            }
        }
    }

    /// Whether the Deployment of this ReplicaSet will be created. No Pod may start otherwise.
    async fn is_deployment_admitted(&self, api: &mut impl Api) -> Result<bool, StepError> {
        let mut owners = self.step.owners.values();
        let Some(deployment) = owners.find_map(|owner| self.plan.recreation(owner)) else {
            return Ok(false);
        };

        let target = format!("{}?dryRun=All", deployment.object.collection_path());
        let dry_run = ApiRequest::new(Method::Post, target, Some(deployment.body.clone()));
        match api.send(dry_run).await {
            Ok(_) => Ok(true),
            // Another run of this undo was faster.
            Err(error) if error.is(Reason::AlreadyExists) => Ok(true),
            Err(error) => match StepError::from(error) {
                StepError::Permanent(_) => Ok(false),
                transient => Err(transient),
            },
        }
    }

    /// Completes an object that exists: a survivor, an earlier recreation, or a newer object.
    async fn adopt(
        &self,
        api: &mut impl Api,
        live: Value,
        owners: &Owners,
    ) -> Result<Value, StepError> {
        let Step { object, then, .. } = self.step;
        let mut desired = live.clone();

        let is_restored =
            self.restored_uid.as_deref() == Some(uid(&live)) || self.step.is_restored(&live);
        if !is_restored {
            self.plan
                .check_overwrite(object, then, &live)
                .map_err(|why| StepError::Permanent(why.into()))?;
            let former = kinds::for_update(object, then, &live);
            desired = merge(&live, &configuration(&live), &former, ListKeys::none());
            side_effects::check(api, object, &live, &desired).await?;
            self.step.marker.set(&mut desired);
        }
        owners.link(&mut desired, then);

        if desired == live {
            return Ok(live);
        }
        self.replace(api, &desired).await
    }

    /// Waits for the requested load balancer address, and withdraws the request.
    fn settle_addresses(&mut self, live: &mut Value) -> Result<(), StepError> {
        let then = Service(&self.step.then);
        if service::address_to_request(then) == Some(Service(live).spec().load_balancer_ip()) {
            if !service::has_balancer_address(Service(live)) && self.address_waits < ADDRESS_WAITS {
                self.address_waits += 1;
                return Err(StepError::Transient("it has no load balancer address yet".into()));
            }
            unset(live, REQUESTED_ADDRESS);
        }

        self.lost_addresses = service::lost_addresses(then, Service(live));
        Ok(())
    }

    async fn update(
        &mut self,
        api: &mut impl Api,
        mut live: Value,
        from: &Value,
        to: &Value,
    ) -> Result<(), StepError> {
        let keys = ListKeys::of(&[&self.step.then, &live]);
        let mut desired = merge(&live, from, to, &keys);

        let is_written = self.restored_uid.is_some() || self.step.written_at.is_some();
        if !is_written && desired != live {
            // Other fields may have changed meanwhile, but not those that the preview showed.
            if merge(&live, to, from, &keys) != live {
                return Err(StepError::Permanent(CHANGED.into()));
            }
            if from.pointer(OWNERS) != to.pointer(OWNERS) {
                let owners = Owners::read(api, self.step).await?;
                owners.link(&mut desired, &self.step.then);
                self.missing_owners = owners.missing;
            }

            side_effects::check(api, &self.step.object, &live, &desired).await?;
            mounts::check(api, self.step).await?;
            if let Versions::Replay(rollout) = &self.step.versions {
                rollout.begin(&mut desired, &live);
            }

            let written = self.replace(api, &desired).await?;
            if desired != live && configuration(&written) == configuration(&live) {
                return Err(StepError::Permanent(IGNORED.into()));
            }
            live = written;
        }

        self.restored_uid = Some(uid(&live).into());
        let live = self.replay_rollout(api, live).await?;
        versions::restore_proportions(api, self.step, &live).await?;
        self.return_fields(api, live).await
    }

    /// See [`held_rollout`].
    async fn replay_rollout(
        &self,
        api: &mut impl Api,
        mut live: Value,
    ) -> Result<Value, StepError> {
        while held_rollout::is_under_way(&live) {
            let Versions::Replay(rollout) = &self.step.versions else {
                return Err(StepError::Permanent("another undo of it is unfinished".into()));
            };
            let next = rollout.advance(&live, &self.step.then)?;
            // Someone may have scaled it up since the replay began.
            side_effects::check(api, &self.step.object, &live, &next).await?;
            live = self.replace(api, &next).await?;
        }
        Ok(live)
    }

    async fn delete(&self, api: &mut impl Api, planned_uid: &str) -> Result<(), StepError> {
        let options =
            json!({"propagationPolicy": "Background", "preconditions": {"uid": planned_uid}});
        match api
            .send(ApiRequest::new(Method::Delete, self.step.object.path(), Some(options)))
            .await
        {
            Err(error) if !error.is(Reason::NotFound) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// See [`managers`].
    async fn return_fields(&self, api: &mut impl Api, mut live: Value) -> Result<(), StepError> {
        if !is_managed_by_undo(&live) {
            return Ok(());
        }

        let then = &self.step.then;
        if matches!(self.step.action, Action::Recreate { .. }) && uid(&live) != uid(then) {
            managers::restore_all(&mut live, then);
        } else {
            managers::restore_changed(&mut live, then);
        }

        match self.replace(api, &live).await {
            Err(StepError::Permanent(why)) => {
                Err(StepError::Permanent(format!("restored without its field managers: {why}")))
            }
            result => result.map(drop),
        }
    }

    /// Updates the object. `desired` has the resourceVersion that was read.
    async fn replace(&self, api: &mut impl Api, desired: &Value) -> Result<Value, StepError> {
        match write(api, Method::Put, &self.step.object.path(), desired).await {
            // The garbage collector was faster.
            Err(error) if error.is(Reason::NotFound) => {
                Err(StepError::Transient("it was deleted meanwhile".into()))
            }
            answer => Ok(answer?),
        }
    }
}

/// Why an object that is being deleted cannot be recreated yet.
pub(crate) fn still_terminating(object: &ObjectRef) -> String {
    String::from(if object.resource() == CLAIMS { CLAIM_IN_USE } else { TERMINATING })
}

async fn write(
    api: &mut impl Api,
    method: Method,
    path: &str,
    body: &Value,
) -> Result<Value, ClientError> {
    let target = format!("{path}?fieldManager={MANAGER}");
    api.send(ApiRequest::new(method, target, Some(body.clone()))).await
}
