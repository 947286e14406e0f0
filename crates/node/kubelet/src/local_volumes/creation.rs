//! Serves the provisioner's requests to create a volume. A copy outlasts the request that began it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use knarr_http::LingeringBody;
use knarr_json_core::json;
use knarr_pod_api_core::local_volumes::{CreateVolume, Creation, is_node_path, is_volume_name};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::VolumeDirs;
use crate::agent::{Node, blocking};
use crate::serve::{Answer, JSON, answer, typed};

const MAX_REQUEST: usize = 8 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a request's wait for the result.
const WAIT: Duration = Duration::from_secs(2);
/// Further clones stay pending.
const MAX_COPIES: usize = 2;
/// The time without a request after which a job is abandoned.
const ABANDONED: Duration = Duration::from_mins(5);

/// The volumes that are being created, by name. A job stays until its result is fetched.
#[derive(Default)]
pub(crate) struct Jobs(Mutex<BTreeMap<String, Job>>);

/// Cancelled when dropped.
struct Job {
    source: Option<String>,
    cancel: Arc<AtomicBool>,
    state: watch::Receiver<Creation>,
    requested: Instant,
}

impl Job {
    fn start(dirs: VolumeDirs, request: CreateVolume) -> Self {
        let source = request.source.as_ref().map(|source| source.name.clone());
        let cancel = Arc::<AtomicBool>::default();
        let (done, state) = watch::channel(Creation::Pending);
        let cancelled = cancel.clone();
        tokio::task::spawn_blocking(move || done.send(dirs.create(&request, &cancelled)).ok());
        Self { source, cancel, state, requested: Instant::now() }
    }

    fn is_copying(&self) -> bool {
        self.source.is_some() && *self.state.borrow() == Creation::Pending
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.cancel.store(true, Ordering::Relaxed);
    }
}

async fn result(mut state: watch::Receiver<Creation>) -> Creation {
    let state = state.wait_for(|state| *state != Creation::Pending).await;
    state.map_or_else(|_| Creation::Failed("the copy was aborted".into()), |state| state.clone())
}

impl Jobs {
    async fn create(&self, dirs: VolumeDirs, request: CreateVolume) -> Creation {
        let name = request.name.clone();
        let mut jobs = self.0.lock().await;
        let is_busy = jobs.values().filter(|job| job.is_copying()).count() >= MAX_COPIES;
        if is_busy && request.source.is_some() && !jobs.contains_key(&name) {
            return Creation::Pending;
        }

        let job = jobs.entry(name.clone()).or_insert_with(|| Job::start(dirs.clone(), request));
        job.requested = Instant::now();
        let state = job.state.clone();
        drop(jobs);

        let Ok(result) = timeout(WAIT, result(state.clone())).await else {
            return Creation::Pending;
        };
        let mut jobs = self.0.lock().await;
        // The job was cancelled, or another request has fetched its result.
        if !jobs.get(&name).is_some_and(|job| job.state.same_channel(&state)) {
            return Creation::Pending;
        }

        if let Creation::Ready(_) = result {
            let name = name.clone();
            if let Err(error) = blocking(move || dirs.commit(&name)).await {
                return Creation::Failed(format!("failed to mark the volume complete: {error}"));
            }
        }
        jobs.remove(&name);
        result
    }

    /// Removes a volume. Copies to and from it are cancelled first, so none lacks a part.
    pub(super) async fn remove(&self, dirs: VolumeDirs, name: String) -> std::io::Result<()> {
        let mut jobs = self.0.lock().await;
        cancel(&mut jobs, |target, job| *target == name || job.source.as_ref() == Some(&name))
            .await;
        blocking(move || {
            let result = dirs.remove(&name);
            dirs.remove_record(&name);
            result
        })
        .await
    }

    /// Removes the incomplete volumes that are no longer requested. A tenant can remove a claim's
    /// finalizer or change its node, and no PersistentVolume or quota would account for the copy.
    pub(super) async fn remove_abandoned(&self, dirs: VolumeDirs, now: Instant) {
        let mut jobs = self.0.lock().await;
        cancel(&mut jobs, |_, job| now >= job.requested + ABANDONED).await;
        let wanted: Vec<String> = jobs.keys().cloned().collect();
        blocking(move || {
            for name in dirs.incomplete().iter().filter(|name| !wanted.contains(name)) {
                match dirs.remove(name) {
                    Ok(()) => info!(name, "removed an incomplete volume"),
                    Err(error) => warn!(name, %error, "failed to remove an incomplete volume"),
                }
            }
        })
        .await;
    }
}

/// Cancels the selected jobs, and waits for their end.
async fn cancel(jobs: &mut BTreeMap<String, Job>, select: impl FnMut(&String, &mut Job) -> bool) {
    let states: Vec<_> = jobs.extract_if(.., select).map(|(_, job)| job.state.clone()).collect();
    for state in states {
        result(state).await;
    }
}

/// Answers a POST of [`CreateVolume`].
pub(crate) async fn serve(node: &Node, request: http::Request<LingeringBody>) -> Answer {
    let body = timeout(READ_TIMEOUT, Limited::new(request.into_body(), MAX_REQUEST).collect());
    let body = body.await.ok().and_then(Result::ok).unwrap_or_default().to_bytes();
    let request = match serde_json::from_slice::<CreateVolume>(&body) {
        Ok(request) if is_valid(&request) => request,
        Ok(_) => return answer(400, "invalid volume name or nodePath"),
        Err(error) => return answer(400, format!("invalid request to create a volume: {error}")),
    };
    let creation = node.volume_jobs.create(super::dirs(&node.config), request).await;
    typed(JSON, answer(200, json!(creation).to_string()))
}

fn is_valid(CreateVolume { name, node_path, source, .. }: &CreateVolume) -> bool {
    is_volume_name(name)
        && source.as_ref().is_none_or(|source| is_volume_name(&source.name))
        && node_path.as_deref().is_none_or(is_node_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(name: &str) -> CreateVolume {
        CreateVolume { name: name.into(), size: 1, node_path: None, source: None }
    }

    #[tokio::test]
    async fn only_a_volume_whose_result_was_not_fetched_is_removed_as_abandoned() {
        let root = tempfile::tempdir().unwrap();
        let dirs = VolumeDirs(root.path().to_owned());
        let jobs = Jobs::default();
        while jobs.create(dirs.clone(), request("pvc-a")).await == Creation::Pending {}

        // The second job for the complete volume stands for a repeated request that was dropped.
        for name in ["pvc-a", "pvc-b"] {
            let job = Job::start(dirs.clone(), request(name));
            assert!(matches!(result(job.state.clone()).await, Creation::Ready(_)));
            jobs.0.lock().await.insert(name.into(), job);
        }

        let requested = jobs.0.lock().await["pvc-b"].requested;
        jobs.remove_abandoned(dirs.clone(), requested).await;
        assert_eq!(dirs.names().count(), 2);
        jobs.remove_abandoned(dirs.clone(), requested + ABANDONED).await;
        assert_eq!(dirs.names().collect::<Vec<_>>(), ["pvc-a"]);
        assert!(dirs.incomplete().is_empty() && jobs.0.lock().await.is_empty());
    }
}
