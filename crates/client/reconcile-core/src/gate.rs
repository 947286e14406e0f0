//! Read-your-writes for controllers: delays a key's next reconcile until the informer cache shows
//! its previous writes.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, Resource};

use crate::view::InformerCache;

/// The effect of a write, which the cache must show before the key runs again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// A version at this revision (a deletion has one too).
    At(Resource, u64),
    /// The object with this uid was deleted, at an unknown revision.
    Gone(Resource, ObjectKey, String),
}

/// A resource and the revision to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pending {
    pub(crate) resource: Resource,
    /// 0 to wait for any change.
    pub(crate) revision: u64,
}

impl Written {
    fn pending(&self, cache: &InformerCache) -> Option<Pending> {
        let (pending, is_observed) = match self {
            Self::At(resource, revision) => (
                Pending { resource: *resource, revision: *revision },
                cache.revision(*resource) >= *revision,
            ),
            Self::Gone(resource, object, uid) => (
                Pending { resource: *resource, revision: 0 },
                cache.get(*resource, object).is_none_or(|cached| *cached.meta.uid != **uid),
            ),
        };

        // Unwatched resources are not awaited; one that is being relisted is.
        (cache.watches(pending.resource) && !is_observed).then_some(pending)
    }
}

/// The writes that a key waits to see in the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate(Vec<Written>);

impl Gate {
    pub(crate) fn new(written: Vec<Written>) -> Self {
        Self(written)
    }

    /// A write that the cache does not show yet, if any.
    pub(crate) fn pending(&mut self, cache: &InformerCache) -> Option<Pending> {
        while let Some(written) = self.0.last() {
            let pending = written.pending(cache);
            if pending.is_some() {
                return pending;
            }
            self.0.pop();
        }
        None
    }
}
