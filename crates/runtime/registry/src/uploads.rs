//! Upload sessions. They are kept in memory, so a client starts again after a restart.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use knarr_os::sync::lock;
use knarr_registry_core::{Code, Error, MAX_BLOB, Repository, range};

use crate::storage::{Staged, Storage};

const MAX_UPLOADS: usize = 256;
/// An upload is discarded after this time without a request.
const MAX_IDLE: Duration = Duration::from_secs(3600);

/// The open uploads, by session ID.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<BTreeMap<String, Arc<Mutex<Upload>>>>);

struct Upload {
    repository: Repository,
    /// `None` once the session is closed.
    file: Option<Staged>,
    used: Instant,
}

fn unknown() -> Error {
    Code::UploadUnknown.with("the upload does not exist, or has expired: push again")
}

impl Uploads {
    /// Opens a session, and returns its ID.
    pub(crate) fn start(&self, storage: &Storage, name: &Repository) -> Result<String, Error> {
        let mut uploads = lock(&self.0);
        if uploads.len() >= MAX_UPLOADS {
            return Err(Code::TooManyRequests.with(format!("{MAX_UPLOADS} uploads are open")));
        }

        let file = storage.stage()?;
        let id = file.id.clone();
        let upload = Upload { repository: name.clone(), file: Some(file), used: Instant::now() };
        uploads.insert(id.clone(), Arc::new(Mutex::new(upload)));
        Ok(id)
    }

    /// Works on an upload, after earlier requests for it. Taking the file closes the session.
    fn with<T>(
        &self,
        (name, id): (&Repository, &str),
        work: impl FnOnce(&mut Option<Staged>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let upload = lock(&self.0).get(id).cloned().ok_or_else(unknown)?;
        let mut upload = lock(&upload);
        if upload.repository != *name {
            return Err(unknown());
        }

        let result = work(&mut upload.file);
        upload.used = Instant::now();
        if upload.file.is_none() {
            lock(&self.0).remove(id);
        }
        result
    }

    /// The number of bytes received.
    pub(crate) fn size(&self, session: (&Repository, &str)) -> Result<u64, Error> {
        self.with(session, |file| file.as_ref().map(Staged::size).ok_or_else(unknown))
    }

    /// Appends a chunk, whole or not at all, and returns the new size.
    pub(crate) fn append(
        &self,
        session: (&Repository, &str),
        content_range: Option<&str>,
        body: impl Read,
    ) -> Result<u64, Error> {
        self.with(session, |file| {
            let file = file.as_mut().ok_or_else(unknown)?;
            let length =
                content_range.map(|it| range::chunk_length(it, file.size())).transpose()?;
            file.append(body, length, MAX_BLOB).map(|()| file.size())
        })
    }

    /// Closes a session, and returns its file.
    pub(crate) fn close(&self, session: (&Repository, &str)) -> Result<Staged, Error> {
        self.with(session, |file| file.take().ok_or_else(unknown))
    }

    /// Discards abandoned uploads.
    pub(crate) fn expire(&self, now: Instant) {
        let is_idle = |upload: &Upload| now.saturating_duration_since(upload.used) >= MAX_IDLE;
        lock(&self.0).retain(|_, upload| !upload.try_lock().is_ok_and(|it| is_idle(&it)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_are_limited_and_abandoned_ones_are_removed_from_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(dir.path().into()).unwrap();
        let uploads = Uploads::default();
        let start = || uploads.start(&storage, &Repository::parse("app").unwrap());
        let files = || std::fs::read_dir(dir.path().join("uploads")).unwrap().count();
        assert!((0..MAX_UPLOADS).all(|_| start().is_ok()));
        assert_eq!(start().unwrap_err().code, Code::TooManyRequests);
        uploads.expire(Instant::now());
        assert_eq!(files(), MAX_UPLOADS);
        uploads.expire(Instant::now() + MAX_IDLE);
        assert_eq!(files(), 0);
        assert!(start().is_ok());
    }
}
