//! Reads all of our keys from etcd at one revision, in pages.
//!
//! etcd counts the remaining keys for every page, so small pages take quadratic time. Large pages
//! of large values may time out. The page size therefore follows the size of the values.

use knarr_etcdpb::{etcdserverpb as pb, mvccpb};
use knarr_mvcc_core::{Item, Keyspace, Meta, Refusal, Restore, Revision, Version};

use crate::error::StoreError;
use crate::external::wire::{self, named};
use crate::external::{Link, fresh};

/// The number of keys in the first page, and in the page after a failure.
const MIN_PAGE: usize = 500;
/// The same limit as upstream's watch cache.
const MAX_PAGE: usize = 10_000;
/// The size that a page aims for.
const PAGE_BYTES: usize = 16 << 20;

/// All keys under the prefix, at one revision.
pub(crate) struct Loaded {
    pub(crate) keyspace: Keyspace,
    pub(crate) header: pb::ResponseHeader,
    /// The most recently modified key, in etcd's form.
    pub(crate) anchor: Option<mvccpb::KeyValue>,
}

pub(crate) async fn load(link: &Link) -> Result<Loaded, StoreError> {
    // A small request detects a hung member sooner than a large one.
    fresh::ask(link, Revision(0)).await?;
    loop {
        match load_once(link).await {
            // The revision was compacted between two pages.
            Err(StoreError::Refused(Refusal::Compacted(_))) => {}
            done => return done,
        }
    }
}

async fn load_once(link: &Link) -> Result<Loaded, StoreError> {
    let scope = &link.scope;
    let (key, range_end) = named(&scope.range());
    let mut request = pb::RangeRequest { key, range_end, ..Default::default() };

    let mut restore = Restore::new();
    let mut first_header = None;
    let mut anchor = None;
    let mut page_keys = MIN_PAGE;
    let mut max_page_keys = MAX_PAGE;

    loop {
        request.limit = wire::signed(page_keys as u64);
        let answer = match link.range(request.clone()).await {
            // Large values may follow small ones: the page timed out or was refused.
            Err(StoreError::Unreachable(_) | StoreError::Etcd(_)) if page_keys > MIN_PAGE => {
                max_page_keys = MIN_PAGE.max(page_keys / 4);
                page_keys = MIN_PAGE;
                continue;
            }
            answer => answer?,
        };

        // Size the next page by the values seen in this one.
        page_keys = next_page_size(&answer, page_keys).clamp(MIN_PAGE, max_page_keys);

        // The newest write, by which the mirror recognizes a restored etcd.
        anchor = answer.kvs.iter().chain(&anchor).max_by_key(|kv| kv.mod_revision).cloned();

        // The first page fixes the revision of all later ones.
        let header = answer.header.unwrap_or_default();
        if first_header.is_none() {
            let revision = wire::revision(header.revision);
            request.revision = header.revision;
            first_header = Some(header);
            push(&mut restore, Item::Meta(Meta { revision, floor: revision, ..Meta::default() }))?;
        }

        let last_key = answer.kvs.last().map(|kv| kv.key.clone());
        for kv in answer.kvs.into_iter().filter_map(|kv| scope.key_value(kv)) {
            push(&mut restore, Item::Base(Version::of(&kv)))?;
        }
        match last_key {
            Some(last_key) if answer.more => request.key = [&last_key[..], b"\0"].concat().into(),
            _ => break,
        }
    }

    let keyspace = restore.finish().map_err(|error| StoreError::Etcd(error.to_string().into()))?;
    Ok(Loaded { keyspace, header: first_header.unwrap_or_default(), anchor })
}

/// The number of keys that would fill [`PAGE_BYTES`], but at most four times as many as before.
fn next_page_size(answer: &pb::RangeResponse, page_keys: usize) -> usize {
    let bytes: usize = answer.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    (PAGE_BYTES.saturating_mul(page_keys) / bytes.max(1)).min(page_keys * 4)
}

fn push(restore: &mut Restore, item: Item) -> Result<(), StoreError> {
    restore.push(item).map_err(|error| StoreError::Etcd(error.to_string().into()))
}
