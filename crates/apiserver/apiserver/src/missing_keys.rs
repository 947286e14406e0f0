//! Handles an impaired server: it lacks a key with which others encrypt, or its KMS plugin is down.
//!
//! While another server is not impaired, this one is out of service: it fails `/readyz` and leaves
//! the `kubernetes` Service. Otherwise, an API that lacks some Secrets is better than none.

use std::mem::replace;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use knarr_apiserver_core::{MissingKeys, Snapshot};
use knarr_encryption_core::MARK;
use knarr_mvcc_core::{KeyRange, KeyValue, Op, Txn};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::server::Server;
use crate::snapshot::snapshot;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The cause and its remedy.
pub(crate) const MISSING_KEY: &str = "other servers encrypt with a key that this server lacks; \
                                      copy their encryption configuration to it";

/// Keeps [`Server::missing_key`] up to date until the server is dropped.
pub(crate) async fn check(server: Weak<Server>, mut missing: MissingKeys) {
    let mut older = OlderObject::default();
    while let Some(server) = server.upgrade() {
        let stored = snapshot(server.store(), None, server.store().durable());
        let newer = missing.advance(&stored, |kv| server.lacks_key_of(kv));
        let older = older.find(&server, &stored);

        // The server's own lease counts as able until the first change has replaced it.
        let is_impaired = newer.or(older).is_some() || server.is_kms_down();
        let has_changed =
            server.is_impaired.send_if_modified(|was| replace(was, is_impaired) != is_impaired);
        let is_out_of_service = is_impaired && !has_changed && server.has_able_server();
        server.is_out_of_service.store(is_out_of_service, Ordering::Relaxed);

        // All servers may have lost the key of an older object, and must go on encrypting then.
        let object = newer.or(older.filter(|_| is_out_of_service));
        server.set_missing_key(object.map(|key| key.escape_ascii().to_string()));

        drop((stored, server));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Finds an object without a key that [`MissingKeys`] does not count: it was written before this
/// server started, or was readable until the configuration changed.
#[derive(Default)]
struct OlderObject {
    /// The hash of the configuration at the last search.
    searched_with: Option<String>,
    key: Option<Bytes>,
}

impl OlderObject {
    fn find(&mut self, server: &Server, stored: &Snapshot) -> Option<&Bytes> {
        let configuration = Some(server.encryption.as_ref()?.config_hash());
        let lacks_key = |kv: &KeyValue| server.lacks_key_of(kv);
        let is_repaired = |key: &Bytes| {
            !stored.first(&KeyRange::single(key.clone())).as_ref().is_some_and(lacks_key)
        };

        if configuration != self.searched_with || self.key.as_ref().is_some_and(is_repaired) {
            let objects = stored.all(&KeyRange::prefix("/registry/"));
            self.key = objects.into_iter().find(lacks_key).map(|kv| kv.key);
            self.searched_with = configuration;
        }
        self.key.as_ref()
    }
}

impl Server {
    /// While this server lacks a key that others encrypt with: the storage key of such an object.
    pub fn missing_key(&self) -> watch::Receiver<Option<String>> {
        self.object_without_key.subscribe()
    }

    /// Whether this server is impaired, and should leave its clients and duties to the others.
    pub fn is_out_of_service(&self) -> bool {
        self.is_out_of_service.load(Ordering::Relaxed)
    }

    pub(crate) fn is_kms_down(&self) -> bool {
        self.encryption.as_ref().is_some_and(|it| it.is_kms_down())
    }

    pub(crate) fn lacks_key(&self) -> bool {
        self.object_without_key.borrow().is_some()
    }

    /// Refuses an encrypted transaction while a key is missing. This server's key may be retired,
    /// and `knarr encryption prune` does not ask a server that is out of service.
    pub(crate) fn check_key_is_current(&self, sealed: &Txn) -> Result<(), String> {
        let encrypts = |op: &Op| matches!(op, Op::Put { value, .. } if value.starts_with(MARK));
        if self.lacks_key() && sealed.success.iter().chain(&sealed.failure).any(encrypts) {
            return Err(format!("failed to encrypt the object: {MISSING_KEY}"));
        }
        Ok(())
    }

    fn lacks_key_of(&self, kv: &KeyValue) -> bool {
        kv.value.starts_with(MARK) && !self.encryption.as_ref().is_some_and(|it| it.has_key_of(kv))
    }

    fn set_missing_key(&self, object: Option<String>) {
        match (&object, self.lacks_key()) {
            (Some(object), false) => warn!(%object, "{MISSING_KEY}"),
            (None, true) => info!("this server has all encryption keys again"),
            _ => return,
        }
        self.object_without_key.send_replace(object);
    }
}
