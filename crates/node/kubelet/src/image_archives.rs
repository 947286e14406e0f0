//! Imports image archives from a directory on the node.
//!
//! Archives present at startup are imported before Pods need them: only Pods whose image is missing
//! wait for that. A damaged archive does not block the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use knarr_kubelet_core::image_archives::{FileVersion, ImageArchives, is_archive};
use knarr_os::sync::lock;
use rustix::fs::inotify::WatchFlags;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::agent::{Node, blocking};
use crate::logs::watch_folder_for;
use crate::node_status;
use crate::static_pods::changed;

/// The rescan interval, in case a notification is missed.
const PERIOD: Duration = Duration::from_secs(60);
/// How long Pods wait for the initial import before they pull from registries.
const PATIENCE: Duration = Duration::from_secs(600);

/// The imported archives.
pub(crate) struct Archives {
    known: Mutex<ImageArchives>,
    /// The state file.
    file: PathBuf,
    /// Whether the initial import is done.
    pub(crate) are_read: watch::Sender<bool>,
}

impl Archives {
    /// Loads the state. If it is lost, all archives are imported again.
    pub(crate) fn open(file: PathBuf) -> io::Result<Self> {
        let known = Mutex::new(crate::files::read_rebuildable(&file)?.unwrap_or_default());
        Ok(Self { known, file, are_read: watch::Sender::new(false) })
    }

    fn known(&self) -> MutexGuard<'_, ImageArchives> {
        lock(&self.known)
    }

    /// Ends the Pods' wait for the initial import.
    fn end_wait(&self) {
        self.are_read.send_if_modified(|are_read| !std::mem::replace(are_read, true));
    }

    /// Whether an image belongs to an archive.
    pub(crate) fn pins(&self, id: &str) -> bool {
        self.known().pins(id)
    }

    fn note(&self, name: &str, version: FileVersion, images: Option<BTreeSet<String>>) {
        let text = {
            let mut known = self.known();
            known.record_import(name, version, images);
            serde_json::to_vec(&*known).expect("it is plain data")
        };
        if let Err(error) = knarr_pki::write_private(&self.file, &text) {
            warn!(%error, "failed to save the import state; a restart imports archives again");
        }
    }
}

/// Imports the directory's archives, now and when they change.
pub(crate) async fn run(node: Arc<Node>) {
    let folder = node.config.images.archives_dir.clone();
    let mut changes = watch_folder_for(&folder, WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO);
    if let Err(error) = &changes {
        warn!(
            folder = %folder.display(),
            %error,
            "failed to watch the image archive directory; polling it"
        );
    }

    let reading = async {
        loop {
            if let Err(error) = read_all(&node, &folder).await {
                warn!(folder = %folder.display(), error, "failed to list image archives");
            }
            node.archives.end_wait();
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {}
                () = changed(&mut changes) => {}
            }
        }
    };

    let end_wait_on_timeout = async {
        tokio::time::sleep(PATIENCE).await;
        node.archives.end_wait();
    };
    tokio::join!(reading, end_wait_on_timeout);
}

async fn read_all(node: &Node, folder: &Path) -> Result<(), String> {
    let place = folder.to_owned();
    let files = blocking(move || files(&place)).await.map_err(|error| error.to_string())?;
    let here = node.images.list_images().await.map_err(|error| error.to_string())?;
    let here = here.into_iter().map(|image| image.id).collect();
    let wanted = node.archives.known().wanted(&files, &here);
    for name in wanted {
        import_archive(node, &folder.join(&name), &name, files[&name]).await;
    }
    Ok(())
}

async fn import_archive(node: &Node, path: &Path, name: &str, version: FileVersion) {
    info!(archive = name, "importing an image archive");
    match node.images.import_images(path).await {
        Ok(images) => {
            let names: Vec<&String> = images.iter().flat_map(|image| &image.repo_tags).collect();
            info!(archive = name, ?names, "imported an image archive");
            let ids = images.into_iter().map(|image| image.id).collect();
            node.archives.note(name, version, Some(ids));
        }
        // The archive is still being written; a notification follows when it is closed.
        Err(_) if file_version(path).ok().flatten() != Some(version) => {}
        Err(error) => {
            warn!(archive = name, %error, "failed to import an image archive");
            let text = format!("Failed to import the image archive {}: {error}", path.display());
            node_status::node_event(node, true, "FailedImageImport", &text);
            node.archives.note(name, version, None);
        }
    }
}

fn files(folder: &Path) -> io::Result<BTreeMap<String, FileVersion>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if is_archive(&name) {
            files.extend(file_version(&entry.path())?.map(|version| (name, version)));
        }
    }
    Ok(files)
}

/// The version of a regular file, following symlinks.
fn file_version(path: &Path) -> io::Result<Option<FileVersion>> {
    let found = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        found => found?,
    };
    let modified = found.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let modified = i64::try_from(modified.as_nanos()).unwrap_or(i64::MAX);
    Ok(found.is_file().then_some(FileVersion { size: found.len(), modified }))
}
