//! Runs the copies that controllers ask for. A copy outlasts the request that began it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knarr_os::sync::lock;
use knarr_pod_api_core::local_volumes::{CreateVolume, Creation};
use knarr_pod_api_core::volume_snapshots::NewSnapshot;
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::VolumeDirs;
use super::copies::Copier;
use crate::agent::blocking;

/// The timeout of a request's wait for the result.
const WAIT: Duration = Duration::from_secs(2);
/// Further copies stay pending.
const MAX_COPIES: usize = 2;
/// The time without a request after which a job is abandoned.
const ABANDONED: Duration = Duration::from_mins(5);

type ByName = BTreeMap<String, Job>;

/// The volumes and snapshots that are being created.
#[derive(Default)]
pub(crate) struct Jobs {
    /// A job stays until its result is fetched. The snapshots of one instant share theirs.
    by_name: Mutex<ByName>,
    /// The incomplete directories that an open connection uses.
    held: Arc<std::sync::Mutex<BTreeSet<String>>>,
}

#[derive(Clone)]
struct Job {
    sources: Vec<String>,
    cancel: Arc<AtomicBool>,
    state: watch::Receiver<Creation>,
    requested: Instant,
}

impl Job {
    fn start(
        sources: Vec<String>,
        work: impl FnOnce(Arc<AtomicBool>) -> Creation + Send + 'static,
    ) -> Self {
        let cancel = Arc::<AtomicBool>::default();
        let (done, state) = watch::channel(Creation::Pending);
        let cancelled = cancel.clone();
        tokio::task::spawn_blocking(move || done.send(work(cancelled)).ok());
        Self { sources, cancel, state, requested: Instant::now() }
    }

    fn is_running(&self) -> bool {
        *self.state.borrow() == Creation::Pending
    }
}

impl Drop for Jobs {
    /// The async runtime waits for its blocking tasks when it ends.
    fn drop(&mut self) {
        self.by_name.get_mut().values().for_each(|job| job.cancel.store(true, Ordering::Relaxed));
    }
}

/// Keeps an incomplete directory from being removed as abandoned.
pub(super) struct Hold {
    held: Arc<std::sync::Mutex<BTreeSet<String>>>,
    name: String,
}

impl Hold {
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        lock(&self.held).remove(&self.name);
    }
}

async fn result(mut state: watch::Receiver<Creation>) -> Creation {
    let state = state.wait_for(|state| *state != Creation::Pending).await;
    state.map_or_else(|_| Creation::Failed("the copy was aborted".into()), |state| state.clone())
}

fn is_busy(jobs: &ByName) -> bool {
    let copies = jobs.values().filter(|job| job.is_running() && !job.sources.is_empty());
    copies.map(|job| Arc::as_ptr(&job.cancel)).collect::<BTreeSet<_>>().len() >= MAX_COPIES
}

impl Jobs {
    pub(super) async fn create(&self, copier: Copier, request: CreateVolume) -> Creation {
        let (name, dirs) = (request.name.clone(), copier.dirs.clone());
        let sources = Vec::from_iter(request.source.iter().map(|source| source.name.clone()));

        let mut jobs = self.by_name.lock().await;
        if !jobs.contains_key(&name) {
            if !sources.is_empty() && is_busy(&jobs) {
                return Creation::Pending;
            }
            let job = Job::start(sources, move |cancel| copier.create(&request, cancel));
            jobs.insert(name.clone(), job);
        }
        self.fetch(jobs, dirs, name).await
    }

    /// Takes the first of `snapshots`, together with those of the others that have not begun.
    pub(super) async fn take(
        &self,
        copier: Copier,
        mut snapshots: Vec<NewSnapshot>,
        max_pause: Duration,
    ) -> Creation {
        let (name, dirs) = (snapshots[0].name.clone(), copier.dirs.clone());
        let mut jobs = self.by_name.lock().await;
        if jobs.contains_key(&name) {
            return self.fetch(jobs, dirs, name).await;
        }

        // A complete snapshot is never replaced, nor one whose state cannot be read.
        let is_new = |name: &str| dirs.is_complete(name).is_ok_and(|is_complete| !is_complete);
        if !is_new(&name) {
            return Creation::Ready(String::new());
        }
        if is_busy(&jobs) {
            return Creation::Pending;
        }

        snapshots.retain(|it| !jobs.contains_key(&it.name) && is_new(&it.name));
        let names: Vec<String> = snapshots.iter().map(|it| it.name.clone()).collect();
        let sources = snapshots.iter().map(|it| it.source.name.clone()).collect();
        let job =
            Job::start(sources, move |cancel| match copier.take(&snapshots, max_pause, &cancel) {
                Ok(()) => Creation::Ready(String::new()),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    Creation::Unavailable(error.to_string())
                }
                Err(error) => Creation::Failed(error.to_string()),
            });
        jobs.extend(names.into_iter().map(|name| (name, job.clone())));
        self.fetch(jobs, dirs, name).await
    }

    /// Waits a while for a job's result, and marks what it has made as complete.
    async fn fetch(
        &self,
        mut jobs: MutexGuard<'_, ByName>,
        dirs: VolumeDirs,
        name: String,
    ) -> Creation {
        let job = jobs.get_mut(&name).expect("the caller has found or started it");
        job.requested = Instant::now();
        let state = job.state.clone();
        drop(jobs);

        let Ok(result) = timeout(WAIT, result(state.clone())).await else {
            return Creation::Pending;
        };
        let mut jobs = self.by_name.lock().await;
        // The job was cancelled, or another request has fetched its result.
        if !jobs.get(&name).is_some_and(|job| job.state.same_channel(&state)) {
            return Creation::Pending;
        }

        if let Creation::Ready(_) = result {
            // After a restart, an incomplete snapshot of this instant would get a later one.
            let of_job = jobs.iter().filter(|(_, job)| job.state.same_channel(&state));
            let names: Vec<String> = of_job.map(|(name, _)| name.clone()).collect();
            let commit = move || names.iter().try_for_each(|name| dirs.commit(name));
            if let Err(error) = blocking(commit).await {
                return Creation::Failed(format!("failed to mark the volume complete: {error}"));
            }
        }
        jobs.remove(&name);
        result
    }

    /// Removes a volume or a snapshot. Copies to and from it are cancelled first, so none lacks a
    /// part.
    pub(super) async fn remove(&self, dirs: VolumeDirs, name: String) -> io::Result<()> {
        let mut jobs = self.by_name.lock().await;
        let is_affected = |target: &String, job: &Job| {
            *target == name || (job.is_running() && job.sources.contains(&name))
        };
        cancel(&mut jobs, is_affected).await;

        blocking(move || {
            let result = dirs.remove(&name);
            dirs.remove_record(&name);
            result
        })
        .await
    }

    /// Reserves a name; `None` if another connection has it.
    pub(super) fn hold(&self, name: &str) -> Option<Hold> {
        let is_free = lock(&self.held).insert(name.to_owned());
        is_free.then(|| Hold { held: self.held.clone(), name: name.to_owned() })
    }

    /// Removes the incomplete volumes that are no longer requested. A tenant can remove a claim's
    /// finalizer or change its node, and no PersistentVolume or quota would account for the copy.
    pub(super) async fn remove_abandoned(&self, dirs: VolumeDirs, now: Instant) {
        let mut jobs = self.by_name.lock().await;
        cancel(&mut jobs, |_, job| now >= job.requested + ABANDONED).await;

        let listed = dirs.clone();
        for name in blocking(move || listed.incomplete()).await {
            let Some(_hold) = self.hold(&name).filter(|_| !jobs.contains_key(&name)) else {
                continue;
            };
            let dirs = dirs.clone();
            blocking(move || match dirs.remove_if_incomplete(&name) {
                Ok(()) => info!(name, "removed an incomplete volume"),
                Err(error) => warn!(name, %error, "failed to remove an incomplete volume"),
            })
            .await;
        }
    }
}

/// Forgets the selected jobs, and waits for their end. The other snapshots of a running one begin
/// again with their next request.
async fn cancel(jobs: &mut ByName, select: impl Fn(&String, &Job) -> bool) {
    let selected: Vec<_> = jobs.extract_if(.., |name, job| select(name, job)).collect();
    for (_, job) in selected.into_iter().filter(|(_, job)| job.is_running()) {
        job.cancel.store(true, Ordering::Relaxed);
        jobs.retain(|_, other| !other.state.same_channel(&job.state));
        result(job.state).await;
    }
}

#[cfg(test)]
mod tests {
    use knarr_pod_api_core::local_volumes::CloneSource;

    use super::*;

    fn request(name: &str) -> CreateVolume {
        CreateVolume { name: name.into(), size: 1, node_path: None, source: None }
    }

    #[tokio::test]
    async fn only_a_volume_whose_result_was_not_fetched_is_removed_as_abandoned() {
        let root = tempfile::tempdir().unwrap();
        let dirs = VolumeDirs(root.path().to_owned());
        let copier = Copier::without_pods(dirs.clone());
        let jobs = Jobs::default();
        while jobs.create(copier.clone(), request("pvc-a")).await == Creation::Pending {}

        // The second job for the complete volume stands for a repeated request that was dropped.
        for name in ["pvc-a", "pvc-b"] {
            let copier = copier.clone();
            let job = Job::start(Vec::new(), move |cancel| copier.create(&request(name), cancel));
            assert!(matches!(result(job.state.clone()).await, Creation::Ready(_)));
            jobs.by_name.lock().await.insert(name.into(), job);
        }

        let requested = jobs.by_name.lock().await["pvc-b"].requested;
        jobs.remove_abandoned(dirs.clone(), requested).await;
        assert_eq!(dirs.names().count(), 2);
        jobs.remove_abandoned(dirs.clone(), requested + ABANDONED).await;
        assert_eq!(dirs.names().collect::<Vec<_>>(), ["pvc-a"]);
        assert!(dirs.incomplete().is_empty() && jobs.by_name.lock().await.is_empty());
    }

    #[tokio::test]
    async fn repeated_request_does_not_replace_a_snapshot() {
        let root = tempfile::tempdir().unwrap();
        let dirs = VolumeDirs(root.path().to_owned());
        let jobs = Jobs::default();
        let take = async |names: &[&str]| {
            let snapshot = |name: &&str| NewSnapshot {
                name: format!("snapcontent-{name}"),
                source: CloneSource { name: format!("pvc-{}", &name[..1]), is_unused: false },
            };
            loop {
                let copier = Copier::without_pods(dirs.clone());
                match jobs.take(copier, names.iter().map(snapshot).collect(), WAIT).await {
                    Creation::Pending => {}
                    result => return assert!(matches!(result, Creation::Ready(_)), "{result:?}"),
                }
            }
        };
        let write = |text| {
            for volume in ["pvc-a", "pvc-b"].map(|name| dirs.path(name)) {
                std::fs::create_dir_all(&volume).unwrap();
                std::fs::write(volume.join("data"), text).unwrap();
            }
        };

        write("first");
        take(&["a1", "b1"]).await;
        assert_eq!(dirs.incomplete(), [""; 0]);
        write("second");
        for names in [["b1", "a1"], ["a1", "b1"], ["b2", "a1"]] {
            take(&names).await;
        }

        let read =
            |name| std::fs::read_to_string(dirs.path(&format!("snapcontent-{name}/data"))).unwrap();
        assert_eq!(["a1", "b1", "b2"].map(read), ["first", "first", "second"]);
    }
}
