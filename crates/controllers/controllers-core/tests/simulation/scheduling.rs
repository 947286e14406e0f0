//! The simulated scheduler and its in-flight requests.

use jiff::Timestamp;
use knarr_api_core::{ApiRequest, ClientError, Method, PatchType, Reason};
use knarr_json_core::json;
use knarr_random_core::Random;
use knarr_reconcile_core::Change;
use knarr_scheduler_core::{
    Action, BindingOutcome, Configuration, Kind, PodRef, PreBindRequest, Scheduler, Verb,
};

use super::Log;
use super::api::{Reflector, request};
use super::cluster::Cluster;
use super::machine::PODS;

const NAME: &str = "default-scheduler";
const USER: &str = "system:kube-scheduler";

pub struct Scheduling {
    scheduler: Scheduler,
    watches: [(Kind, Reflector); Kind::ALL.len()],
    requests: Vec<Action>,
    /// PreBind requests that got no response, and may still arrive.
    stray: Vec<ApiRequest>,
    /// Chooses the watch that delivers next, and the PreBind requests that fail.
    random: Random,
    /// Whether PreBind requests have stopped failing.
    pub is_calm: bool,
}

impl Scheduling {
    pub fn new(seed: u64) -> Self {
        let watches = Kind::ALL.map(|kind| (kind, Reflector::new(kind.resource(), USER, "")));
        Self {
            scheduler: Scheduler::new(Configuration::default(), seed),
            watches,
            requests: Vec::new(),
            stray: Vec::new(),
            random: Random(seed),
            is_calm: false,
        }
    }

    pub fn deadline(&self) -> Option<Timestamp> {
        self.scheduler.deadline()
    }

    pub fn disconnect(&mut self, random: &mut Random) {
        self.watches[random.index(Kind::ALL.len())].1.disconnect();
    }

    pub fn deliver_event(&mut self, cluster: &mut Cluster) -> bool {
        let (before, after) = self.watches.split_at_mut(self.random.index(Kind::ALL.len()));
        for (kind, watch) in after.iter_mut().chain(before) {
            if let Some(change) = watch.next(cluster) {
                let kind = *kind;
                let scheduler = &mut self.scheduler;
                match change {
                    Change::Restarted(_) => scheduler.handle_restarted(kind),
                    Change::Synced(_) => scheduler.handle_synced(kind),
                    Change::Put(bytes, revision) => scheduler.handle_put(kind, &bytes, revision),
                    Change::Deleted(bytes, _) => scheduler.handle_deleted(kind, &bytes),
                }
                return true;
            }
        }
        false
    }

    /// Runs one scheduling step, if there is work.
    pub fn poll(&mut self, now: Timestamp, log: &mut Log) -> bool {
        let Some(action) = self.scheduler.poll(now) else { return false };
        if !matches!(action, Action::Record(_)) {
            log.line(format_args!("{NAME} {action:?}"));
            self.requests.push(action);
        }
        true
    }

    /// Executes a random pending request. `trouble` injects faults as for the controllers.
    pub fn answer(
        &mut self,
        cluster: &mut Cluster,
        random: &mut Random,
        trouble: usize,
        now: Timestamp,
    ) -> bool {
        let Some(action) = random.remove(&mut self.requests) else { return false };
        let scheduler = &mut self.scheduler;
        match action {
            Action::Extend(_) => unreachable!("there are no extenders"),
            Action::Bind(pod, binding) => {
                let target = PODS.object_path(&pod.key, "binding");
                let bind = ApiRequest::new(Method::Post, target, Some(binding));
                let answer = (trouble != 0).then(|| request(cluster, USER, &bind));
                let outcome = match answer {
                    Some(Ok(_)) if trouble != 1 => BindingOutcome::Bound,
                    Some(Err(ClientError::Refused(status))) if trouble != 1 => {
                        BindingOutcome::Refused(status.message)
                    }
                    _ => BindingOutcome::Unknown,
                };
                scheduler.handle_binding(&pod, outcome, now);
            }
            Action::PreBind(pod, requests) => self.pre_bind(cluster, &pod, &requests, now),
            Action::Read(pod) => {
                let get = ApiRequest::new(Method::Get, PODS.object_path(&pod.key, ""), None);
                let stored = request(cluster, USER, &get);
                let stored = match &stored {
                    Err(error) if error.is(Reason::NotFound) => None,
                    stored => Some(stored.as_ref().expect("the scheduler may read Pods")),
                };

                let stored = stored.map(|pod| {
                    let revision = pod["metadata"]["resourceVersion"].as_str().expect("it has one");
                    (pod.to_string(), revision.parse().expect("a number"))
                });
                let stored = stored.as_ref().map(|(text, revision)| (text.as_bytes(), *revision));
                scheduler.handle_read(&pod, stored, now);
            }
            Action::PatchStatus(pod, patch) => {
                let patch_type = PatchType::Strategic;
                let patch = ApiRequest::patch(PODS, &pod.key, "status", patch_type, patch);
                if request(cluster, USER, &patch).is_err() {
                    scheduler.handle_status_lost(&pod);
                }
            }
            Action::Preempt(pod, patch) => {
                let patch_type = PatchType::Strategic;
                let patch = ApiRequest::patch(PODS, &pod.key, "status", patch_type, patch);
                let options = json!({"preconditions": {"uid": pod.uid}});
                let target = PODS.object_path(&pod.key, "");
                let delete = ApiRequest::new(Method::Delete, target, Some(options));

                let condition = request(cluster, USER, &patch);
                match condition.and_then(|_| request(cluster, USER, &delete)) {
                    Err(error) if !error.is(Reason::NotFound) => {
                        scheduler.handle_preemption_failed(&pod, now);
                    }
                    _ => scheduler.handle_preempted(&pod),
                }
            }
            Action::Record(_) => {}
        }
        true
    }

    /// Sends the PreBind requests in order. They are few, so they fail more often than others.
    fn pre_bind(
        &mut self,
        cluster: &mut Cluster,
        pod: &PodRef,
        requests: &[PreBindRequest],
        now: Timestamp,
    ) {
        if let Some(late) = self.random.remove(&mut self.stray) {
            drop(request(cluster, USER, &late));
        }

        for (at, wanted) in requests.iter().enumerate() {
            let sent = api_request(wanted);
            let unknown = Err(ClientError::Unknown("trouble".to_owned()));
            let answer = match self.random.index(if self.is_calm { 1 } else { 10 }) {
                1 => {
                    self.stray.push(sent);
                    unknown
                }
                2 => request(cluster, USER, &sent).and(unknown),
                _ => request(cluster, USER, &sent),
            };
            if let Err(error) = answer {
                return self.scheduler.handle_pre_bind_failed(pod, &requests[at..], &error, now);
            }
        }
    }
}

fn api_request(request: &PreBindRequest) -> ApiRequest {
    let PreBindRequest { verb, kind, key, subresource, body } = request.clone();
    let resource = kind.resource();
    match verb {
        Verb::Create => ApiRequest::new(Method::Post, resource.path(&key.namespace), Some(body)),
        Verb::Delete => ApiRequest::new(Method::Delete, resource.object_path(&key, ""), Some(body)),
        Verb::Patch => ApiRequest::patch(resource, &key, subresource, PatchType::Strategic, body),
    }
}
