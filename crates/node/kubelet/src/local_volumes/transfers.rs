//! Sends and receives volumes for moves and standby copies, and changes their owner.
//! `knarr_controllers_core::local_transfers` decides when.
//!
//! Each request runs in a thread, which outlasts the request. A later one for the same volume
//! cancels it.

mod link;
mod locks;
mod owners;
mod received;
mod sending;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knarr_copier::transfer::Progress;
use knarr_os::sync::lock;
use knarr_pod_api_core::local_volumes::{is_node_path, is_volume_name};
use knarr_pod_api_core::volume_snapshots::MAX_GROUP;
use knarr_pod_api_core::volume_transfers::requests::{
    Mode, Sending, TransferRequest, TransferState,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::link::Dialer;
pub(super) use self::link::accept;
use self::locks::Locks;
pub(super) use self::owners::check_mount;
pub use self::owners::successor;
pub(super) use self::received::standby_times;
use super::VolumeDirs;
use super::copies::Copier;
use crate::agent::Node;

/// The timeout of a request's wait for the result.
const WAIT: Duration = Duration::from_secs(1);
/// Further updates of standby copies stay pending.
const MAX_STANDBY_UPDATES: usize = 4;
/// The time without a request after which a job is cancelled and forgotten.
const ABANDONED: Duration = Duration::from_mins(5);
const DONE: TransferState = TransferState::Done { copied_at: None, sent_bytes: 0 };

/// A node's transfers.
#[derive(Default)]
pub(crate) struct Transfers {
    /// A job stays until its result is fetched.
    jobs: Mutex<Vec<Job>>,
    locks: Arc<Locks>,
}

struct Job {
    request: TransferRequest,
    cancel: Arc<AtomicBool>,
    progress: Arc<Progress>,
    result: watch::Receiver<Option<TransferState>>,
    requested: Instant,
}

/// The context of a job's thread.
struct Worker {
    copier: Copier,
    cancel: Arc<AtomicBool>,
}

impl Job {
    fn is_standby_update(&self) -> bool {
        is_standby_update(&self.request) && self.result.borrow().is_none()
    }
}

fn is_standby_update(request: &TransferRequest) -> bool {
    matches!(request, TransferRequest::Send(Sending { mode: Mode::Standby { .. }, .. }))
}

/// The volumes of a request; `None` if it is invalid.
fn volumes_of(request: &TransferRequest) -> Option<Vec<String>> {
    let names: Vec<&String> = match request {
        TransferRequest::Prepare(volumes) => {
            let has_valid_paths =
                volumes.iter().flat_map(|it| &it.node_path).all(|it| is_node_path(it));
            volumes.iter().filter(|_| has_valid_paths).map(|it| &it.name).collect()
        }
        TransferRequest::Send(sending) => sending.volumes.iter().map(|it| &it.name).collect(),
        TransferRequest::Activate { epochs, .. } => epochs.keys().collect(),
        TransferRequest::Demote(demotion) => vec![&demotion.volume, &demotion.kept_as],
        TransferRequest::Discard { volume, .. } => vec![volume],
    };
    let names: Vec<String> = names.into_iter().cloned().collect();
    is_group(&names).then_some(names)
}

/// Whether these are the names of volumes, sorted and without repetition.
fn is_group(names: &[String]) -> bool {
    (1..=MAX_GROUP).contains(&names.len())
        && names.is_sorted_by(|one, next| one < next)
        && names.iter().all(|name| is_volume_name(name))
}

impl Transfers {
    /// Starts a request's job unless it runs, and waits a while for its result.
    pub(super) async fn run(
        &self,
        node: &Node,
        request: TransferRequest,
    ) -> Result<TransferState, String> {
        let volumes = volumes_of(&request).ok_or("invalid volume names or nodePath")?;
        let Some((mut result, progress)) = self.find_or_start(node, &request, volumes) else {
            return Ok(TransferState::Pending { sent_bytes: 0, total_bytes: 0 });
        };

        let state = match timeout(WAIT, result.wait_for(Option::is_some)).await {
            Ok(Ok(state)) => state.clone(),
            Ok(Err(_)) => Some(failed(&io::Error::other("the transfer was aborted"))),
            Err(_) => None,
        };
        if state.is_some() {
            lock(&self.jobs).retain(|job| !job.result.same_channel(&result));
        }
        Ok(state.unwrap_or_else(|| TransferState::Pending {
            sent_bytes: progress.sent.load(Ordering::Relaxed),
            total_bytes: progress.total.load(Ordering::Relaxed),
        }))
    }

    fn find_or_start(
        &self,
        node: &Node,
        request: &TransferRequest,
        volumes: Vec<String>,
    ) -> Option<(watch::Receiver<Option<TransferState>>, Arc<Progress>)> {
        let mut jobs = lock(&self.jobs);
        if let Some(job) = jobs.iter_mut().find(|job| job.request == *request) {
            job.requested = Instant::now();
            return Some((job.result.clone(), job.progress.clone()));
        }
        let updates = jobs.iter().filter(|job| job.is_standby_update()).count();
        if is_standby_update(request) && updates >= MAX_STANDBY_UPDATES {
            return None;
        }

        let worker = Worker { copier: Copier::of(node), cancel: Arc::default() };
        let (done, result) = watch::channel(None);
        let progress = Arc::<Progress>::default();
        jobs.push(Job {
            request: request.clone(),
            cancel: worker.cancel.clone(),
            progress: progress.clone(),
            result: result.clone(),
            requested: Instant::now(),
        });

        // Not a blocking task, for which the process would wait at its end.
        let ticket = self.locks.enqueue(volumes, worker.cancel.clone());
        let (request, dialer, counted) = (request.clone(), Dialer::of(node), progress.clone());
        std::thread::spawn(move || {
            let state = ticket.wait().and_then(|()| worker.carry_out(request, &dialer, &counted));
            drop(ticket);
            done.send_replace(Some(state.unwrap_or_else(|error| failed(&error))));
        });
        Some((result, progress))
    }

    /// Cancels the jobs that the controller no longer asks for.
    pub(super) fn remove_abandoned(&self, now: Instant) {
        let mut jobs = lock(&self.jobs);
        let abandoned = jobs.extract_if(.., |job| now >= job.requested + ABANDONED);
        abandoned.for_each(|job| job.cancel.store(true, Ordering::Relaxed));
    }

    /// Removes the copies and the record of a deleted volume. It blocks.
    pub(super) fn forget(&self, dirs: &VolumeDirs, volume: &str) -> io::Result<()> {
        let ticket = self.locks.enqueue(vec![volume.to_owned()], Arc::default());
        ticket.wait()?;
        received::discard(dirs, volume)?;
        owners::forget(dirs, volume)
    }
}

impl Worker {
    fn dirs(&self) -> &VolumeDirs {
        &self.copier.dirs
    }

    fn carry_out(
        &self,
        request: TransferRequest,
        dialer: &Dialer,
        progress: &Progress,
    ) -> io::Result<TransferState> {
        match request {
            TransferRequest::Prepare(volumes) => {
                let holdings = volumes
                    .iter()
                    .map(|it| Ok((it.name.clone(), received::prepare(self.dirs(), it)?)));
                holdings.collect::<io::Result<BTreeMap<_, _>>>().map(TransferState::Holdings)
            }
            TransferRequest::Send(sending) => sending::send(self, &sending, dialer, progress),
            TransferRequest::Activate { epochs, copied_at } => {
                received::activate(self.dirs(), &epochs, copied_at).map(|()| DONE)
            }
            TransferRequest::Demote(demotion) => owners::demote(self, &demotion).map(|()| DONE),
            TransferRequest::Discard { volume, revision } => {
                received::discard_unless_assigned(self.dirs(), &volume, revision).map(|()| DONE)
            }
        }
    }

    fn check_cancelled(&self) -> io::Result<()> {
        check_cancelled(&self.cancel)
    }
}

fn check_cancelled(cancel: &AtomicBool) -> io::Result<()> {
    let cancelled = || io::Error::other("a later request for the volume has taken over");
    if cancel.load(Ordering::Relaxed) { Err(cancelled()) } else { Ok(()) }
}

fn failed(error: &io::Error) -> TransferState {
    use io::ErrorKind::{PermissionDenied, QuotaExceeded, StorageFull, UnexpectedEof};
    let message = match error.kind() {
        UnexpectedEof => "the connection to the other node was closed".to_owned(),
        _ => error.to_string(),
    };
    let is_lasting = [PermissionDenied, QuotaExceeded, StorageFull].contains(&error.kind());
    TransferState::Failed { message, is_lasting }
}

/// An error that another attempt would repeat.
fn refusal(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, message)
}

/// The entry in the volume directory for a volume's copies and indexes.
fn copies_name(volume: &str) -> String {
    format!("copies-{volume}")
}

/// The directory of a volume's copies, which is created in `parent` if there is none.
fn copies_dir(dirs: &VolumeDirs, volume: &str, parent: &Path) -> io::Result<PathBuf> {
    let name = copies_name(volume);
    if !dirs.is_complete(&name)? {
        dirs.remove(&name)?;
        dirs.begin(&name, parent)?;
        dirs.commit(&name)?;
    }

    let dir = dirs.path(&name);
    if !dir.try_exists()? {
        return Err(io::Error::other(format!("{dir:?} is missing: mount its disk")));
    }
    Ok(dir)
}
