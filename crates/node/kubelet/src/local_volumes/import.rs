//! Creates a volume from the archive that a restore sends.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use knarr_copier::Mirror;
use knarr_copier::archive::{Unpacker, read_members};
use knarr_http::LingeringBody;
use knarr_pod_api_core::local_volumes::{CreateVolume, Creation};
use knarr_pod_api_core::volume_archives::{MAX_MESSAGE, NOTE, Note};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::copies::Copier;
use super::jobs::Hold;
use super::requests::is_valid;
use crate::agent::{Node, blocking};

/// How long the sender may be silent. Its download of the backup can stall and resume.
const STALL: Duration = Duration::from_mins(10);

/// Reads a request's body in a blocking task.
struct BodyReader {
    body: LingeringBody,
    chunk: Bytes,
    runtime: Handle,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let frame = self.runtime.block_on(async { timeout(STALL, self.body.frame()).await })?;
            let Some(frame) = frame else { return Ok(0) };
            self.chunk = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }

        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// Answers a POST of an archive.
pub(super) async fn receive(node: &Arc<Node>, body: LingeringBody) -> Creation {
    let reader = BodyReader { body, chunk: Bytes::new(), runtime: Handle::current() };
    let (node, dirs) = (node.clone(), super::dirs(&node.config));
    let received = async {
        let (creation, hold) = blocking(move || create(&node, BufReader::new(reader))).await?;
        // A restore that is interrupted ends this future, and the volume is removed as abandoned.
        if let Creation::Ready(_) = creation {
            blocking(move || dirs.commit(hold.name())).await?;
        }
        Ok(creation)
    };
    received.await.unwrap_or_else(|error: io::Error| Creation::Failed(error.to_string()))
}

fn create(node: &Node, mut from: BufReader<BodyReader>) -> io::Result<(Creation, Hold)> {
    let mut line = String::new();
    (&mut from).take(MAX_MESSAGE as u64).read_line(&mut line)?;
    let request: CreateVolume = serde_json::from_str(&line)?;
    if !is_valid(&request) || request.source.is_some() {
        return Err(io::Error::other("invalid volume name or nodePath"));
    }

    let copier = Copier::of(node);
    let exists = || io::Error::other("the node has a volume of that name");
    let hold = node.volume_jobs.hold(&request.name).ok_or_else(exists)?;
    if copier.dirs.is_complete(&request.name)? {
        return Err(exists());
    }

    let creation = copier.dirs.create(&request, |dir| {
        let mirror =
            Mirror::open(dir, copier.limits(dir.parent().unwrap_or(dir), Arc::default())?)?;
        unpack(from, Unpacker::new(mirror, request.name.clone().into()))
    });
    Ok((creation, hold))
}

/// A tar stream may end after any member, so only the sender's note shows that it is complete.
fn unpack(from: impl Read, mut unpacker: Unpacker) -> io::Result<()> {
    let mut has_ended = false;
    read_members(from, |member, data| {
        if member.path != Path::new(NOTE) {
            return unpacker.add(&member, data);
        }
        has_ended |=
            serde_json::from_reader::<_, Note>(data.take(MAX_MESSAGE as u64))? == Note::End;
        Ok(())
    })?;

    if has_ended {
        unpacker.finish().map(drop)
    } else {
        Err(io::Error::other("the archive is incomplete"))
    }
}
