//! The last state of the node's data plane on disk, for a start without a server.
//!
//! It has no Secret. It is valid only until the machine restarts, like the Pods that it serves, so
//! it is not flushed. A snapshot that cannot be read is not used.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use knarr_api_core::Resource;
use knarr_data_plane_core::{EndpointFilter, LocalPods};
use knarr_gostd_core::fnv::fnv64a;
use knarr_informer::{ENDPOINT_SLICES, Informers};
use knarr_os::files::{Durability, replace_file_with};
use knarr_reconcile_core::Change;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::sync::watch;
use tracing::warn;

use crate::NodeSettings;
use crate::relay::Link;

/// A line with the [`Header`], then the objects by resource.
const FILE: &str = "data-plane-node.json";
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// The average rate at which a changing cluster is written, to spare memory cards.
const BYTES_PER_SECOND: usize = 1000;

#[derive(Serialize, Deserialize)]
struct Header {
    boot: String,
    settings: NodeSettings,
}

/// Changes when the machine restarts, or the container or the namespaces that stand for it.
fn boot() -> io::Result<String> {
    let kernel = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let init = fs::read_to_string("/proc/1/stat")?;

    // Field 22 of proc_pid_stat(5).
    let started = init.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(19));
    Ok(format!("{} {}", kernel.trim(), started.ok_or(ErrorKind::InvalidData)?))
}

/// The settings of the snapshot in a node's state directory, if it has a valid one.
pub fn stored_settings(dir: &Path) -> Option<NodeSettings> {
    let read = || {
        let mut line = String::new();
        BufReader::new(fs::File::open(dir.join(FILE))?).read_line(&mut line)?;

        let header: Header = serde_json::from_str(&line)?;
        io::Result::Ok((header.boot == boot()?).then_some(header.settings))
    };

    read().unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            warn!(%error, "failed to read {FILE}; the data plane starts once a server answers");
        }
        None
    })
}

/// Removes the snapshot of a node that has no Pods to serve.
pub fn remove_snapshot(dir: &Path) -> Result<(), knarr_pki::PkiError> {
    knarr_pki::remove_file(&dir.join(FILE))
}

/// The objects of a snapshot.
#[derive(Default)]
pub(crate) struct StoredLists(Mutex<BTreeMap<String, Vec<Box<RawValue>>>>);

impl StoredLists {
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let text = fs::read_to_string(dir.join(FILE))?;
        let (_, lists) = text.split_once('\n').ok_or(ErrorKind::InvalidData)?;
        Ok(Self(Mutex::new(serde_json::from_str(lists)?)))
    }

    pub(crate) fn take(&self, resource: Resource) -> Option<Vec<Bytes>> {
        let objects = knarr_os::sync::lock(&self.0).remove(resource.plural)?;
        Some(objects.iter().map(|object| object.get().to_owned().into()).collect())
    }
}

/// Writes the snapshot.
pub(crate) struct Writer {
    file: PathBuf,
    header: Header,
    informers: Informers,
    pods: watch::Receiver<LocalPods>,
    /// Knows the endpoints in the file.
    filter: EndpointFilter,
    /// The hash of the file, unless its last write has failed.
    written: Option<u64>,
    interval: Duration,
}

impl Writer {
    pub(crate) fn new(
        dir: &Path,
        settings: NodeSettings,
        informers: Informers,
        pods: watch::Receiver<LocalPods>,
    ) -> io::Result<Self> {
        Ok(Self {
            file: dir.join(FILE),
            filter: EndpointFilter::new(&settings.node_name),
            header: Header { boot: boot()?, settings },
            informers,
            pods,
            written: None,
            interval: MIN_INTERVAL,
        })
    }

    /// Waits until a write is due: after an interval, when knarr's copy of the state has gone, or
    /// when an address in the file is reused.
    pub(crate) async fn due(&mut self, link: &mut watch::Receiver<Option<Link>>) {
        let reused = async {
            while self.pods.changed().await.is_ok() {
                if !self.filter.set_pods(&self.pods.borrow()).is_empty() {
                    return Some(());
                }
            }
            None
        };

        tokio::select! {
            () = tokio::time::sleep(self.interval) => {}
            Ok(()) = link.changed() => {}
            Some(()) = reused => {}
        }
    }

    /// Writes the caches if they have changed.
    pub(crate) async fn write(&mut self) {
        let text = self.encode();
        let hash = fnv64a(&text);
        self.interval = MIN_INTERVAL.max(Duration::from_secs((text.len() / BYTES_PER_SECOND) as _));
        if self.written.replace(hash) == Some(hash) {
            return;
        }

        // The disk may stall.
        let file = self.file.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || replace(&file, &text)).await {
            warn!(%error, "failed to write {FILE}; a start without a server will serve nothing");
            self.written = None;
        }
    }

    fn encode(&mut self) -> Vec<u8> {
        self.filter.handle(Change::Restarted(0));
        self.filter.set_pods(&self.pods.borrow());

        let mut lists = Vec::new();
        for (resource, mut list) in self.informers.lists() {
            if resource == ENDPOINT_SLICES {
                list = list.into_iter().map(|change| self.filter.handle(change)).collect();
            }
            let objects = list.iter().filter_map(|change| match change {
                Change::Put(object, _) => Some(&object[..]),
                _ => None,
            });
            let objects = objects.collect::<Vec<_>>().join(&b',');
            lists.push([b"\"", resource.plural.as_bytes(), b"\":[", &objects, b"]"].concat());
        }

        // The header line, then a JSON object with one array per resource.
        let header = serde_json::to_vec(&self.header).expect("it came as JSON");
        [&header[..], b"\n{", &lists.join(&b','), b"}"].concat()
    }
}

/// Replaces a file, or else removes it: its addresses may be out of date.
fn replace(file: &Path, text: &[u8]) -> io::Result<()> {
    let new = file.with_extension("new");
    let result = replace_file_with(file, &new, Durability::Volatile, |new| {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(new)?.write_all(text)
    });

    if result.is_err() {
        fs::remove_file(file).ok();
    }
    result
}
