//! Sends volumes to a backup, as [an archive](knarr_pod_api_core::volume_archives).
//!
//! The volumes that share a Pod are read from snapshots of one instant, which are removed before
//! the next are taken. If a snapshot fails, the volumes themselves are read.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use knarr_copier::archive::{
    Encoded, Finding, Member, Sink, append, append_file, write_live_tree, write_tree,
};
use knarr_mount::disk_usage;
use knarr_os::socket_path::SocketPath;
use knarr_pod_api_core::local_volumes::{CloneSource, is_volume_name};
use knarr_pod_api_core::volume_archives::{EXPORT_SOCKET, Export, MAX_MESSAGE, NOTE, Note};
use knarr_pod_api_core::volume_snapshots::{
    DEFAULT_MAX_PAUSE, LONGEST_PAUSE, NewSnapshot, content_name,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::copies::Copier;
use crate::agent::Node;
use crate::files::absent;
use crate::serve::{ACCEPT_PAUSE, Answer};

/// The interval of [`Note::Waiting`].
const KEEPALIVE: Duration = Duration::from_secs(5);
/// How long a backup may read nothing. An upload to S3 can stall it for half an hour.
const STALL: Duration = Duration::from_hours(1);
const CHUNK: usize = 128 << 10;
/// The room for an entry's headers in [`Note::Size`].
const ENTRY_OVERHEAD: i64 = 1536;

/// An [`Export`] with the limit of its pauses, which a node may not read from the API.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ExportRequest {
    /// The volumes.
    #[serde(flatten)]
    pub export: Export,
    /// `None` for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pause_ms: Option<u64>,
}

/// Starts an export, and returns the chunks of its archive.
fn start(node: &Arc<Node>, request: ExportRequest) -> Result<mpsc::Receiver<Bytes>, String> {
    let ExportRequest { export, max_pause_ms } = request;
    let max_pause =
        max_pause_ms.map_or(DEFAULT_MAX_PAUSE, Duration::from_millis).min(LONGEST_PAUSE);
    if !export.volumes.iter().all(|name| is_volume_name(name)) {
        return Err("invalid volume name".to_owned());
    }

    let (chunks, archive) = mpsc::channel(4);
    let out = BufWriter::with_capacity(CHUNK, Chunks { chunks, runtime: Handle::current() });
    let (node, copier) = (node.clone(), Copier::of(node));
    tokio::task::spawn_blocking(move || {
        let mut exporter =
            Exporter { node: &node, copier: &copier, max_pause, tar: tar::Builder::new(out) };
        if let Err(error) = exporter.run(export) {
            warn!(%error, "failed to send volumes to a backup");
        }
    });
    Ok(archive)
}

/// The answer to a POST of [`ExportRequest`].
pub(super) fn answer(node: &Arc<Node>, request: ExportRequest) -> Result<Answer, String> {
    let mut archive = start(node, request)?;
    let frames =
        stream::poll_fn(move |cx| archive.poll_recv(cx).map(|it| it.map(Frame::data).map(Ok)));
    Ok(http::Response::new(StreamBody::new(frames).boxed_unsync()))
}

/// Serves exports on the node's socket. A backup on an agent has no credentials for the kubelet.
pub(super) async fn serve_socket(node: &Arc<Node>) {
    let listener = match listen(&node.config.state_dir.join(EXPORT_SOCKET)) {
        Ok(listener) => listener,
        Err(error) => return warn!(%error, "failed to listen for backups; they take no snapshots"),
    };

    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let node = node.clone();
        tokio::spawn(async move {
            if let Err(error) = serve_connection(&node, stream).await {
                debug!(%error, "a backup's connection ended");
            }
        });
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    std::fs::remove_file(path).or_else(absent)?;
    let listener = UnixListener::bind(SocketPath::new(path)?.as_path())?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn serve_connection(node: &Arc<Node>, mut stream: UnixStream) -> io::Result<()> {
    // The socket's mode is set only after it exists.
    if stream.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let mut line = String::new();
    BufReader::new(&mut stream).take(MAX_MESSAGE as u64).read_line(&mut line).await?;
    let mut archive = start(node, serde_json::from_str(&line)?).map_err(io::Error::other)?;
    while let Some(chunk) = archive.recv().await {
        stream.write_all(&chunk).await?;
    }
    Ok(())
}

/// Passes what a blocking task writes to an async one.
struct Chunks {
    chunks: mpsc::Sender<Bytes>,
    runtime: Handle,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let send = async { timeout(STALL, self.chunks.send(Bytes::copy_from_slice(bytes))).await };
        match self.runtime.block_on(send) {
            Ok(Ok(())) => Ok(bytes.len()),
            _ => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the backup has stopped reading")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Exporter<'a> {
    node: &'a Node,
    copier: &'a Copier,
    max_pause: Duration,
    tar: tar::Builder<BufWriter<Chunks>>,
}

impl Exporter<'_> {
    fn run(&mut self, request: Export) -> io::Result<()> {
        let dirs = &self.copier.dirs;
        let mut present = BTreeSet::new();
        for volume in request.volumes {
            match dirs.is_complete(&volume) {
                Ok(true) => drop(present.insert(volume)),
                Ok(false) => self.note(&Note::Absent(volume))?,
                Err(error) => self.note(&Note::Failed { volume, why: error.to_string() })?,
            }
        }

        if request.only_size {
            let bytes =
                self.while_waiting(|_| present.iter().map(|it| size(&dirs.path(it))).sum())?;
            return self.note(&Note::Size(bytes));
        }
        // The mounts are listed anew for each group, because the last may have taken hours.
        let mut sent = BTreeSet::new();
        while let Some(first) = present.pop_first() {
            let group = take_group(first, &mut present, &self.copier.mounts()?);
            self.send_group(&group, &sent)?;
            sent.extend(group);
        }
        Ok(())
    }

    /// `sent` are the volumes of the earlier groups.
    fn send_group(&mut self, volumes: &[String], sent: &BTreeSet<String>) -> io::Result<()> {
        let (copier, jobs, max_pause) = (self.copier, &self.node.volume_jobs, self.max_pause);
        let instant = jiff::Timestamp::now().as_nanosecond();
        let snapshot = |volume: &String| NewSnapshot {
            name: content_name(&format!("backup-{instant}-{volume}")),
            source: CloneSource { name: volume.clone(), is_unused: false },
        };
        let snapshots: Vec<NewSnapshot> = volumes.iter().map(snapshot).collect();
        // They stay incomplete, so that the node removes what is left after an error or a crash.
        let _holds: Vec<_> = snapshots.iter().map(|it| jobs.hold(&it.name)).collect();

        let taken = self.while_waiting(|cancel| copier.take(&snapshots, max_pause, cancel))?;
        let mounts = copier.mounts()?;
        for NewSnapshot { name, source } in &snapshots {
            let volume = source.name.clone();
            let dir = copier.dirs.path(if taken.is_ok() { name } else { &volume });
            let tree = match File::open(&dir) {
                Ok(tree) => tree,
                Err(error) => {
                    let why = format!("failed to open {dir:?}: {error}; mount its disk");
                    let is_deleted = !copier.dirs.is_complete(&volume)?;
                    self.note(&if is_deleted {
                        Note::Absent(volume)
                    } else {
                        Note::Failed { volume, why }
                    })?;
                    continue;
                }
            };
            let split = split_from_pod(&volume, sent, &mounts);
            self.send_volume(volume, &tree, taken.as_ref().err(), split)?;
        }

        self.while_waiting(|_| snapshots.iter().for_each(|it| drop(copier.dirs.remove(&it.name))))
    }

    /// `failure` is that of the snapshot, if `tree` is the volume itself. `split` is the result of
    /// [`split_from_pod`].
    fn send_volume(
        &mut self,
        volume: String,
        tree: &File,
        failure: Option<&io::Error>,
        split: Option<String>,
    ) -> io::Result<()> {
        let is_mounted = self.copier.is_mounted(&volume)?;
        let torn = failure.filter(|_| is_mounted).map(io::Error::to_string).or(split);
        self.note(&Note::Begin { volume: volume.clone(), torn })?;

        let write = if failure.is_some() { write_live_tree } else { write_tree };
        let mut members = Members { tar: &mut self.tar, is_cut_off: false };
        match write(tree, Path::new(&volume), &mut members) {
            Ok(()) => self.note(&Note::End),
            // Nothing can follow a partial member.
            Err(error) if members.is_cut_off => Err(error),
            Err(error) => self.note(&Note::Failed { volume, why: error.to_string() }),
        }
    }

    fn note(&mut self, note: &Note) -> io::Result<()> {
        add_note(&mut self.tar, note)?;
        self.tar.get_mut().flush()
    }

    /// Runs slow work, and cancels it if the backup disconnects.
    fn while_waiting<T: Send>(
        &mut self,
        work: impl FnOnce(&Arc<AtomicBool>) -> T + Send,
    ) -> io::Result<T> {
        let cancel = Arc::<AtomicBool>::default();
        let (done, result) = channel();
        std::thread::scope(|scope| {
            let cancel = &cancel;
            scope.spawn(move || done.send(work(cancel)).ok());
            loop {
                match result.recv_timeout(KEEPALIVE) {
                    Ok(result) => return Ok(result),
                    Err(RecvTimeoutError::Disconnected) => {
                        return Err(io::Error::other("it panicked"));
                    }
                    Err(RecvTimeoutError::Timeout) => {
                        self.note(&Note::Waiting)
                            .inspect_err(|_| cancel.store(true, Ordering::Relaxed))?;
                    }
                }
            }
        })
    }
}

/// Takes the volumes that share Pods with `first`, also through others, out of `rest`.
fn take_group(
    first: String,
    rest: &mut BTreeSet<String>,
    mounts: &[BTreeSet<String>],
) -> Vec<String> {
    let mut group = vec![first];
    let mut index = 0;
    while let Some(volume) = group.get(index).cloned() {
        let beside = mounts.iter().filter(|volumes| volumes.contains(&volume)).flatten();
        group.extend(beside.filter_map(|other| rest.take(other)));
        index += 1;
    }
    group
}

/// Why a volume is of another instant than the rest of its Pod: that has started during the export.
fn split_from_pod(
    volume: &str,
    sent: &BTreeSet<String>,
    mounts: &[BTreeSet<String>],
) -> Option<String> {
    let mut beside = mounts.iter().filter(|volumes| volumes.contains(volume)).flatten();
    let earlier = beside.find(|other| sent.contains(*other))?;
    Some(format!("its Pod started after its other volume {earlier} had been saved"))
}

/// Only an estimate is needed, and the export reports a volume that cannot be read.
fn size(dir: &Path) -> u64 {
    let usage = disk_usage(dir).ok().filter(|usage| usage.bytes < i64::MAX);
    usage.map_or(0, |it| {
        it.bytes.saturating_add(it.inodes.saturating_mul(ENTRY_OVERHEAD)).unsigned_abs()
    })
}

fn add_note(tar: &mut tar::Builder<impl Write>, note: &Note) -> io::Result<()> {
    append_file(tar, NOTE, &serde_json::to_vec(note)?)
}

struct Members<'a> {
    tar: &'a mut tar::Builder<BufWriter<Chunks>>,
    is_cut_off: bool,
}

impl Sink for Members<'_> {
    fn add(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        append(self.tar, member, &Encoded::of(member), data).inspect_err(|_| self.is_cut_off = true)
    }

    fn report(&mut self, finding: Finding, path: &Path) -> io::Result<()> {
        let reason = finding.label().to_owned();
        add_note(self.tar, &Note::Warning { reason, path: path.to_string_lossy().into_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &str) -> BTreeSet<String> {
        names.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn volume_is_torn_if_its_pod_has_another_that_was_sent_before() {
        let mounts = ["data wal", "other"].map(set);

        assert!(split_from_pod("wal", &set("data"), &mounts).unwrap().contains("volume data"));
        assert_eq!(split_from_pod("other", &set("data wal"), &mounts), None);
    }

    #[test]
    fn volumes_that_share_pods_form_one_group() {
        let mounts = ["c d", "a c unrequested", "b e"].map(set);
        let mut rest = set("b c d e");

        assert_eq!(take_group("a".into(), &mut rest, &mounts), ["a", "c", "d"]);
        assert_eq!(rest, set("b e"));
    }
}
