//! Asks the controller for a change of a volume's owner, and follows it until the Pods run.

use std::time::{Duration, Instant};

use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError, PatchType, is_transient, retry};
use knarr_diagnosis_core::{copies, visible};
use knarr_json_core::{Value, json};
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_pod_api_core::storage::volume_claim;
use knarr_pod_api_core::volume_transfers::{Move, Ownership, Phase};
use knarr_process::fatal::Fatal;
use knarr_views_core::{PersistentVolume, Pod, PodPhase};
use tokio::time::sleep;

pub(super) const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
const PODS: Resource = Resource::new("v1", "pods");
const POLL: Duration = Duration::from_millis(100);
/// How long the API server may be away.
const API_TIMEOUT: Duration = Duration::from_mins(2);
/// How long the controller may take to begin.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// A local volume as it was last read.
#[derive(Clone)]
pub(super) struct Volume {
    pub(super) tree: Value,
    pub(super) state: Ownership,
}

impl Volume {
    pub(super) fn of(tree: Value) -> Result<Self, Fatal> {
        Ok(Self { state: Ownership::of(&tree).map_err(Fatal)?, tree })
    }

    pub(super) async fn get(client: &Client, name: &str) -> Result<Self, Fatal> {
        let key = ObjectKey::new("", name);
        Self::of(retry(API_TIMEOUT, || client.get(VOLUMES, &key), is_transient).await?)
    }

    pub(super) async fn of_claim(
        client: &Client,
        namespace: &str,
        name: &str,
    ) -> Result<Self, Fatal> {
        let prefixes = ["pvc/", "persistentvolumeclaim/"];
        let name = prefixes.iter().find_map(|it| name.strip_prefix(it)).unwrap_or(name);
        let claim = match client.get(CLAIMS, &ObjectKey::new(namespace, name)).await {
            Err(error) if error.is(Reason::NotFound) => {
                return Err(Fatal(format!(
                    "there is no claim {name} in namespace {namespace}: see `kubectl get pvc -A`, \
                     and set -n"
                )));
            }
            claim => claim?,
        };
        let unbound = || {
            Fatal(format!(
                "claim {name} has no volume yet: see `knarr why pvc/{name} -n {namespace}`"
            ))
        };
        let volume = Some(text(&claim, "/spec/volumeName"))
            .filter(|it| !it.is_empty())
            .ok_or_else(unbound)?;

        // Anyone can name a volume in a claim, so only the volume's own reference counts.
        let volume = Self::get(client, volume).await?;
        if text(&volume.tree, "/spec/claimRef/uid") != text(&claim, "/metadata/uid") {
            return Err(unbound());
        }
        if !is_local_path(PersistentVolume(&volume.tree)) {
            return Err(Fatal(format!(
                "claim {name} has a volume that knarr's local-path provisioner did not create"
            )));
        }
        Ok(volume)
    }

    pub(super) fn name(&self) -> &str {
        text(&self.tree, "/metadata/name")
    }

    pub(super) fn claim(&self) -> ObjectKey {
        let reference = PersistentVolume(&self.tree).spec().claim_ref();
        ObjectKey::new(reference.namespace(), reference.name())
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        PersistentVolume(&self.tree).metadata().annotation(name)
    }

    /// The ID of the last move that has ended. A later one answers a request that is made now.
    pub(super) fn last_ended(&self) -> i64 {
        self.state.last_move.as_ref().map_or(0, |it| it.id - i64::from(it.is_active()))
    }

    /// Sets or removes an annotation, unless the volume's epoch has changed since it was read.
    pub(super) async fn annotate(
        &self,
        client: &Client,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), Fatal> {
        let key = ObjectKey::new("", self.name());
        let attempt = || async {
            let current = client.get(VOLUMES, &key).await?;
            if !Ownership::of(&current).is_ok_and(|it| it.epoch == self.state.epoch) {
                return Ok(());
            }
            let version = &current["metadata"]["resourceVersion"];
            let patch =
                json!({"metadata": {"resourceVersion": version, "annotations": {name: value}}});
            client.patch(VOLUMES, &key, "", PatchType::Merge, &patch).await.map(drop)
        };
        let is_retriable = |error: &ClientError| is_transient(error) || error.is(Reason::Conflict);
        Ok(retry(API_TIMEOUT, attempt, is_retriable).await?)
    }

    /// Prints the progress of the first move after `earlier` that passes `is_mine`, until it ends.
    pub(super) async fn follow(
        &self,
        client: &Client,
        earlier: i64,
        is_mine: impl Fn(&Move) -> bool,
    ) -> Result<Move, Fatal> {
        let mut idle_since = Instant::now();
        let mut shown = String::new();
        loop {
            let state = Self::get(client, self.name()).await?.state;
            if state.active_move().is_some() {
                idle_since = Instant::now();
            }

            match state.last_move.filter(|it| it.id > earlier && is_mine(it)) {
                Some(ended) if !ended.is_active() => return Ok(ended),
                Some(current) => {
                    let line = visible(&copies::progress(&of_leader(client, current).await?));
                    if line != shown {
                        eprintln!("{}: {line}", self.claim());
                        shown = line;
                    }
                }
                None if idle_since.elapsed() > START_TIMEOUT => {
                    return Err(Fatal(format!(
                        "no controller has taken up the request on PersistentVolume {}, which \
                         stays: check that all servers are upgraded, and that no other claim of \
                         its Pods is being moved",
                        self.name()
                    )));
                }
                None => {}
            }
            sleep(POLL).await;
        }
    }

    /// The Pods of its claim.
    pub(super) async fn pods(&self, client: &Client) -> Result<Vec<Value>, Fatal> {
        let claim = self.claim();
        let list =
            retry(API_TIMEOUT, || client.list(PODS, &claim.namespace, ""), is_transient).await?;
        let uses_claim = |pod: &&Value| {
            let mut claims =
                items(pod, "/spec/volumes").filter_map(|volume| volume_claim(pod, volume));
            claims.any(|name| name == claim.name)
        };
        Ok(items(&list, "/items").filter(uses_claim).cloned().collect())
    }

    /// Waits until `count` Pods work on the new owner, and returns a sentence about them.
    pub(super) async fn wait_for_pods(
        &self,
        client: &Client,
        ended: &Move,
        count: usize,
        limit: Duration,
    ) -> Result<String, Fatal> {
        let began = Instant::now();
        loop {
            let pods = self.pods(client).await?;
            let works = |pod: &Pod<'_>| {
                pod.spec().node_name() == ended.to
                    && !pod.metadata().is_terminating()
                    && (pod.is_ready() || pod.status().phase() == PodPhase::Succeeded)
            };
            let (working, others): (Vec<_>, Vec<_>) = pods.iter().map(Pod).partition(works);
            let names: Vec<&str> = working.iter().map(|pod| pod.metadata().name()).collect();
            if names.len() >= count {
                return Ok(if names.is_empty() {
                    String::new()
                } else {
                    format!(" Ready there: {}.", names.join(", "))
                });
            }

            if began.elapsed() >= limit {
                let ObjectKey { namespace, name } = self.claim();
                let subject = others
                    .first()
                    .map_or(format!("pvc/{name}"), |pod| format!("pod/{}", pod.metadata().name()));
                return Err(Fatal(format!(
                    "{namespace}/{name} is on node {} now, but its Pods are not Ready after \
                     {limit:?}: see `knarr why {subject} -n {namespace}`",
                    ended.to
                )));
            }
            sleep(POLL).await;
        }
    }
}

/// The state of a move on its first volume, which alone has the progress.
async fn of_leader(client: &Client, current: Move) -> Result<Move, Fatal> {
    let Some(leader) = current.volumes.first().filter(|_| current.volumes.len() > 1) else {
        return Ok(current);
    };
    let latest = Volume::get(client, leader).await?.state.last_move;
    Ok(latest.filter(|it| it.id == current.id && it.is_active()).unwrap_or(current))
}

/// Whether a controller will replace one of these Pods. One on a lost node stays Terminating.
pub(super) fn has_workload(pods: &[Value]) -> bool {
    let is_replaced = |pod: Pod<'_>| {
        pod.metadata().controller().is_some()
            && (!pod.has_ended() || pod.metadata().is_terminating())
    };
    pods.iter().map(Pod).any(is_replaced)
}

/// Fails unless a move has succeeded.
pub(super) fn require_success(volume: &Volume, ended: &Move) -> Result<(), Fatal> {
    let verb = if ended.phase == Phase::Cancelled { "was cancelled" } else { "failed" };
    let noun = if ended.cause.is_lossless() { "move" } else { "promotion" };
    if ended.phase == Phase::Succeeded {
        return Ok(());
    }
    Err(Fatal(format!(
        "the {noun} of {} {verb}: {}. The volume stays on node {}",
        volume.claim(),
        visible(&ended.message),
        ended.from
    )))
}
