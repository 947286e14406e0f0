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
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

use crate::proxy::Refusal;
use crate::quotas::{Quota, Quotas, Share, Slot};

/// hyper doubles its read buffer whenever a read fills it, so this keeps it at 16 KiB.
pub(crate) const MAX_READ: usize = (16 << 10) - 1;
/// The read buffer, and the TLS send buffer, of a connection with a long body.
pub(crate) const LARGE_BUFFER: usize = 64 << 10;
/// This many full reads in a row show a long body.
const FULL_READS: u8 = 2;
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
    share: Share<'static>,
}

impl Account {
    pub(crate) fn new(quotas: &Quotas, share: Share<'static>) -> Self {
        Self { quota: quotas.buffered_bytes.clone(), share }
    }

    pub(crate) fn charge(&self, claim: Claim, bytes: usize) -> Result<Slot, Refusal> {
        self.quota.acquire_many(self.share, claim, bytes as u64)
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

/// Limits each read to [`MAX_READ`]. After a long HTTP/1 body, and if the pool has room to spare,
/// the limit is [`LARGE_BUFFER`]. That lasts as long as the connection: hyper keeps its buffer.
pub(crate) struct ReadLimit {
    /// The pool, and the charge for large reads. HTTP/2 reads frames of 16 KiB in any case.
    offer: Option<(Arc<Quota>, usize)>,
    full_reads: u8,
    growth: Option<Slot>,
}

impl ReadLimit {
    pub(crate) const HTTP2: Self = Self { offer: None, full_reads: 0, growth: None };

    /// `queue` is the most bytes that hyper queues for the receiver of this connection's bodies. It
    /// equals the receiving connection's limit for headers.
    pub(crate) fn http1(quotas: &Quotas, queue: usize) -> Self {
        // The read buffer and the chunk in hyper's channel grow. A queued chunk is charged for its
        // length, but keeps its whole buffer alive, which at worst is three times as large overall.
        let charge = 2 * (LARGE_BUFFER - MAX_READ) + 2 * (queue + LARGE_BUFFER);
        Self { offer: Some((quotas.buffered_bytes.clone(), charge)), ..Self::HTTP2 }
    }
}

impl<S: AsyncRead> ReadFilter<S> for ReadLimit {
    fn poll_read(
        &mut self,
        stream: Pin<&mut S>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let limit = if self.growth.is_some() { LARGE_BUFFER - 1 } else { MAX_READ };
        let before = buffer.filled().len();
        ready!(Pin::new(&mut stream.take(limit as u64)).poll_read(cx, buffer))?;

        let is_full = buffer.filled().len() - before == limit;
        self.full_reads = if is_full { self.full_reads.saturating_add(1) } else { 0 };
        if self.full_reads >= FULL_READS
            && self.growth.is_none()
            && let Some((pool, charge)) = &self.offer
        {
            self.growth = pool.acquire_spare(*charge);
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use knarr_gateway_core::Capacity;
    use knarr_http_client::Filtered;

    use super::*;
    use crate::quotas::Holder;

    /// The sizes of the first reads of an endless stream, and the stream.
    async fn reads(quotas: &Quotas) -> ([usize; 4], impl Sized + use<>) {
        let mut stream = Filtered(tokio::io::repeat(0), ReadLimit::http1(quotas, 64 << 10));
        let mut sizes = [0; 4];
        for size in &mut sizes {
            *size = stream.read(&mut vec![0; 1 << 20]).await.unwrap();
        }
        (sizes, stream)
    }

    #[tokio::test]
    async fn reads_of_a_long_body_grow_and_are_charged_unless_the_pool_is_needed() {
        let quotas = Quotas::new(Capacity { descriptors: 4096, memory_bytes: 80 << 20 });
        let pool = &quotas.buffered_bytes;

        let (sizes, connection) = reads(&quotas).await;
        assert_eq!(sizes, [16_383, 16_383, 65_535, 65_535]);
        assert_eq!(pool.used() >> 10, 352);
        drop(connection);
        assert_eq!(pool.used(), 0);

        let _quarter = pool.acquire_many(Holder::Exempt, Claim::Transfer, 1 << 20).unwrap();
        assert_eq!(reads(&quotas).await.0, [16_383; 4]);
    }
}
