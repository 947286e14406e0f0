//! The state that one step of a request reads.

use alloc::sync::Arc;

use jiff::Timestamp;
use knarr_api_core::Catalog;
use knarr_audit_core::Trail;
use knarr_schema_core::Schema;

use crate::authz_webhook::Verdicts;
use crate::config::Config;
use crate::object::Snapshot;
use crate::views::Views;

/// Everything a request may look at, as of one moment.
#[derive(Clone)]
pub struct Context {
    /// The objects.
    pub snapshot: Snapshot,
    /// The derived caches, at the same revision.
    pub views: Arc<Views>,
    /// The API server's configuration.
    pub config: Arc<Config>,
    /// The time.
    pub now: Timestamp,
    /// Fresh randomness for this step.
    pub seed: u128,
    /// Randomness for the object being created. It is stable until a transaction is decided, so a
    /// restarted attempt repeats the same webhook calls. Set by each call.
    pub object_seed: u128,
    /// The request's audit context. Set by each call.
    pub audit: Trail,
    /// The results of authorization webhooks. Set by each call.
    pub verdicts: Verdicts,
}

impl Context {
    /// The built-in and custom kinds.
    pub fn catalog(&self) -> &Catalog {
        &self.views.catalog
    }

    /// The types of the catalog's kinds.
    pub fn schema(&self) -> &Schema {
        &self.views.schema
    }
}
