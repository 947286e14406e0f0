//! Carries out a parsed and authorized request. All calls block.

use std::fs::File;
use std::io::{Read, Seek as _, SeekFrom};

use http::header::{ACCEPT_RANGES, CONTENT_RANGE, CONTENT_TYPE, LINK, LOCATION, RANGE};
use http::{HeaderMap, HeaderName};
use knarr_registry_core::{
    Action, Code, Digest, Error, MAX_BLOB, MAX_MANIFEST, Reference, Repository, TagPage, range,
};

use crate::storage::Storage;
use crate::storage_error;
use crate::uploads::Uploads;

const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const UPLOAD_ID: HeaderName = HeaderName::from_static("docker-upload-uuid");

pub(crate) struct Api {
    pub(crate) storage: Storage,
    pub(crate) uploads: Uploads,
}

/// A response.
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(HeaderName, String)>,
    pub(crate) payload: Payload,
}

pub(crate) enum Payload {
    Bytes(Vec<u8>),
    /// So many bytes from the file's position.
    File(File, u64),
}

impl Reply {
    fn new(status: u16) -> Self {
        Self { status, headers: Vec::new(), payload: Payload::Bytes(Vec::new()) }
    }

    fn with(mut self, name: HeaderName, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    fn page((body, next): (String, Option<String>)) -> Self {
        let reply = Self::json(200, body);
        match next {
            Some(next) => reply.with(LINK, next),
            None => reply,
        }
    }

    pub(crate) fn json(status: u16, body: String) -> Self {
        let reply = Self { payload: Payload::Bytes(body.into()), ..Self::new(status) };
        reply.with(CONTENT_TYPE, "application/json")
    }

    fn created(name: &Repository, kind: &str, digest: &Digest) -> Self {
        Self::new(201).with(LOCATION, format!("/v2/{name}/{kind}/{digest}")).with(DIGEST, digest)
    }

    fn upload(status: u16, name: &Repository, id: &str, size: u64) -> Self {
        let reply = Self::new(status).with(LOCATION, format!("/v2/{name}/blobs/uploads/{id}"));
        reply.with(RANGE, range::uploaded(size)).with(UPLOAD_ID, id)
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::json(error.code.wire().0, error.body())
    }
}

/// A header's value. One that is not ASCII counts as empty, not as missing.
pub(crate) fn header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

impl Api {
    pub(crate) fn run(
        &self,
        name: &Repository,
        action: Action,
        headers: &HeaderMap,
        body: impl Read,
    ) -> Result<Reply, Error> {
        let Self { storage, uploads } = self;
        let content_range = header(headers, CONTENT_RANGE);
        let start = || uploads.start(storage, name).map(|id| Reply::upload(202, name, &id, 0));
        let created = |digest| Reply::created(name, "blobs", digest);

        match &action {
            Action::GetBlob(digest) => self.blob(name, digest, header(headers, RANGE)),
            Action::DeleteBlob(digest) => {
                storage.delete_blob(name, digest).map(|()| Reply::new(202))
            }
            Action::PostBlob(digest) => {
                let mut staged = storage.stage()?;
                staged.append(body, None, MAX_BLOB)?;
                storage.put_blob(name, digest, staged).map(|()| created(digest))
            }
            Action::MountBlob(digest, from)
                if storage.mount_blob(name, digest, from.as_ref())? =>
            {
                Ok(created(digest))
            }
            Action::MountBlob(..) | Action::StartUpload => start(),
            Action::UploadStatus(id) => Ok(Reply::upload(204, name, id, uploads.size((name, id))?)),
            Action::AppendUpload(id) => {
                Ok(Reply::upload(202, name, id, uploads.append((name, id), content_range, body)?))
            }
            Action::FinishUpload(id, digest) => {
                uploads.append((name, id), content_range, body)?;
                storage.put_blob(name, digest, uploads.close((name, id))?).map(|()| created(digest))
            }
            Action::CancelUpload(id) => uploads.close((name, id)).map(|_| Reply::new(204)),
            Action::GetManifest(reference) => self.manifest(name, reference),
            Action::PutManifest(reference) => {
                let content_type = header(headers, CONTENT_TYPE).unwrap_or_default();
                let bytes = read_manifest(body)?;
                let digest = storage.put_manifest(name, reference, content_type, &bytes)?;
                Ok(Reply::created(name, "manifests", &digest))
            }
            Action::DeleteManifest(it) => storage.delete(name, it).map(|()| Reply::new(202)),
            Action::ListTags(page) => Ok(Reply::page(page.of(name, storage.tags(name)?))),
        }
    }

    pub(crate) fn catalog(&self, page: &TagPage) -> Result<Reply, Error> {
        Ok(Reply::page(page.of_catalog(&self.storage.repositories()?)))
    }

    fn manifest(&self, name: &Repository, reference: &Reference) -> Result<Reply, Error> {
        let stored = self.storage.manifest(name, reference)?;
        let reply = Reply { payload: Payload::Bytes(stored.bytes), ..Reply::new(200) };
        Ok(reply.with(CONTENT_TYPE, stored.media_type).with(DIGEST, stored.digest))
    }

    fn blob(
        &self,
        name: &Repository,
        digest: &Digest,
        range: Option<&str>,
    ) -> Result<Reply, Error> {
        let (mut file, size) = self.storage.blob(name, digest)?;
        let (part, reply) = match range::requested(range.unwrap_or_default(), size) {
            Ok(None) => (0..size, Reply::new(200)),
            Ok(Some(part)) => {
                let text = format!("bytes {}-{}/{size}", part.start, part.end - 1);
                (part, Reply::new(206).with(CONTENT_RANGE, text))
            }
            Err(error) => {
                return Ok(Reply::from(error).with(CONTENT_RANGE, format!("bytes */{size}")));
            }
        };

        file.seek(SeekFrom::Start(part.start)).map_err(storage_error)?;
        let reply = Reply { payload: Payload::File(file, part.end - part.start), ..reply };
        let reply = reply.with(CONTENT_TYPE, "application/octet-stream");
        Ok(reply.with(ACCEPT_RANGES, "bytes").with(DIGEST, digest))
    }
}

fn read_manifest(body: impl Read) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let read = body.take(MAX_MANIFEST + 1).read_to_end(&mut bytes);
    match read.map_err(|error| Code::ManifestInvalid.with(error))? as u64 > MAX_MANIFEST {
        true => Err(Code::TooLarge.with(format!("a manifest is limited to {MAX_MANIFEST} bytes"))),
        false => Ok(bytes),
    }
}
