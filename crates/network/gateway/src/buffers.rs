//! Charges buffered headers and bodies to the pool `buffered_bytes`.
//!
//! A chunk counts until it is written. What the HTTP library may read ahead counts while a body
//! waits for its receiver, and not while it waits for its sender, so quiet streams cost nothing.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http_body::Body;
use knarr_gateway_core::Claim;
use knarr_http_client::ReadFilter;
use tokio::io::{AsyncRead, ReadBuf};

use crate::proxy::Refusal;
use crate::quotas::{Holder, Quota, Quotas, Slot};

/// hyper doubles its read buffer whenever a read fills it, so this keeps it at 16 KiB.
const MAX_READ: usize = (16 << 10) - 1;
/// hyper's read buffer and the chunk in its channel, and 64 KiB towards the socket's receive
/// buffer, which a memory cgroup counts too.
pub(crate) const HTTP1_READ_AHEAD: u32 = 96 << 10;
/// The bookkeeping for a queued chunk.
const CHUNK_OVERHEAD: usize = 512;
/// The bookkeeping for a header.
const HEADER_OVERHEAD: usize = 128;

/// A holder's access to the pool.
#[derive(Clone)]
pub(crate) struct Account {
    quota: Arc<Quota>,
    holder: Holder<'static>,
}

impl Account {
    pub(crate) fn new(quotas: &Quotas, holder: Holder<'static>) -> Self {
        Self { quota: quotas.buffered_bytes.clone(), holder }
    }

    pub(crate) fn charge(&self, claim: Claim, bytes: usize) -> Result<Slot, Refusal> {
        self.quota.acquire_many(self.holder, claim, bytes as u64)
    }

    /// Charges a chunk until its last reference is dropped.
    pub(crate) fn track(&self, claim: Claim, data: Bytes) -> Result<Bytes, Refusal> {
        let slot = self.charge(claim, data.len() + CHUNK_OVERHEAD)?;

        // A small chunk would keep a whole read buffer alive.
        let is_small = data.len() < MAX_READ / 4 * 3;
        let data = if is_small { Bytes::copy_from_slice(&data) } else { data };
        Ok(Bytes::from_owner(Chunk { data, _slot: slot }))
    }
}

struct Chunk {
    data: Bytes,
    _slot: Slot,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The memory for headers, which are held both parsed and encoded.
pub(crate) fn header_bytes(headers: &HeaderMap) -> usize {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    2 * sizes.sum::<usize>() + headers.len() * HEADER_OVERHEAD
}

/// The charges for one body.
pub(crate) struct BodyMeter {
    account: Account,
    read_ahead: usize,
    reserved: Option<Slot>,
}

impl BodyMeter {
    /// `window` is the most that the sender can send ahead.
    pub(crate) fn new(account: Account, body: &impl Body, window: u32) -> Self {
        let length = body.size_hint().upper().unwrap_or(u64::MAX);
        Self { account, read_ahead: length.min(window.into()) as usize, reserved: None }
    }

    pub(crate) fn reserve(&mut self, claim: Claim) -> Result<(), Refusal> {
        if self.reserved.is_none() {
            self.reserved = Some(self.account.charge(claim, self.read_ahead)?);
        }
        Ok(())
    }

    /// Reports that the body is waiting for its sender.
    pub(crate) fn release(&mut self) {
        self.reserved = None;
    }

    pub(crate) fn track(&mut self, data: Bytes) -> Result<Bytes, Refusal> {
        self.reserve(Claim::Transfer)?;
        self.account.track(Claim::Transfer, data)
    }
}

/// Limits each read to [`MAX_READ`].
pub(crate) struct ShortReads;

impl<S: AsyncRead> ReadFilter<S> for ShortReads {
    fn poll_read(
        &mut self,
        stream: Pin<&mut S>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() <= MAX_READ {
            return stream.poll_read(cx, buffer);
        }

        let mut short = ReadBuf::new(buffer.initialize_unfilled_to(MAX_READ));
        ready!(stream.poll_read(cx, &mut short))?;
        let count = short.filled().len();
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }
}
