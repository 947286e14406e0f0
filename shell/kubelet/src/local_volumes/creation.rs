//! Serves the provisioner's requests to create a volume. A copy outlasts the request that began it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use knarr_http::LingeringBody;
use knarr_pod_api_core::local_volumes::{CreateVolume, Creation, is_node_path, is_volume_name};
use serde_json::json;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::VolumeDirs;
use crate::agent::{Node, blocking};
use crate::serve::{Answer, JSON, answer, typed};

const MAX_REQUEST: usize = 8 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for the result.
const WAIT: Duration = Duration::from_secs(2);
/// Further clones stay pending.
const MAX_COPIES: usize = 2;

/// The volumes that are being created, by name. A job stays until its result is fetched.
#[derive(Default)]
pub(crate) struct Jobs(Mutex<BTreeMap<String, Job>>);

/// Cancelled when dropped.
struct Job {
    source: Option<String>,
    cancel: Arc<AtomicBool>,
    state: watch::Receiver<Creation>,
}

impl Job {
    fn start(dirs: VolumeDirs, request: CreateVolume) -> Self {
        let source = request.source.as_ref().map(|source| source.name.clone());
        let (cancel, (done, state)) =
            (Arc::<AtomicBool>::default(), watch::channel(Creation::Pending));
        let cancelled = cancel.clone();
        tokio::task::spawn_blocking(move || done.send(dirs.create(&request, &cancelled)).ok());
        Self { source, cancel, state }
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
        let (name, mut jobs) = (request.name.clone(), self.0.lock().await);
        let is_busy = jobs.values().filter(|job| job.is_copying()).count() >= MAX_COPIES;
        if is_busy && request.source.is_some() && !jobs.contains_key(&name) {
            return Creation::Pending;
        }
        let state = jobs.entry(name.clone()).or_insert_with(|| Job::start(dirs, request));
        let state = state.state.clone();
        drop(jobs);
        let Ok(result) = timeout(WAIT, result(state.clone())).await else {
            return Creation::Pending;
        };
        self.0.lock().await.retain(|_, job| !job.state.same_channel(&state));
        result
    }

    /// Removes a volume. Copies to and from it are cancelled first, so none lacks a part.
    pub(super) async fn remove(&self, dirs: VolumeDirs, name: String) -> std::io::Result<()> {
        let mut jobs = self.0.lock().await;
        let uses = |own: &String, job: &mut Job| *own == name || job.source.as_ref() == Some(&name);
        let cancelled: Vec<_> =
            jobs.extract_if(.., uses).map(|(_, job)| job.state.clone()).collect();
        for state in cancelled {
            result(state).await;
        }
        blocking(move || dirs.remove(&name)).await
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
