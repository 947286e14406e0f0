//! In-place restore: rolls a running store back to an earlier state.
//!
//! The differences are written as ordinary transactions, so they replicate to every member,
//! watchers see them as changes, and revisions keep increasing.

pub mod effect;
mod kept_volumes;
mod owners;
mod removed_pods;

use std::sync::{Arc, OnceLock, Weak};

use knarr_apiserver::Server;
use knarr_apiserver_core::cluster_version::{self, Record, UNRECORDED};
use knarr_etcd::EtcdServer;
use knarr_json_core::{Value, json};
use knarr_store::group::{KNOWS_ADVANCE, KNOWS_KUBERNETES_VERSION};
use knarr_store::mvcc::{
    Command, Item, Keyspace, Op, Refusal, Restore, RevertPolicy, Revision, Txn, Version,
};
use knarr_store::{
    Clock as _, EtcdSnapshot, HashCheck, Store, StoreError, SystemClock, read_etcd_snapshot,
};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::Error;
use crate::in_place::effect::Effect;

/// The user that the history shows for a restore.
const AUTHOR: &str = "system:knarr-restore";
/// Maximum size of one transaction, if the store accepts that much.
const MAX_TXN_BYTES: usize = 1 << 20;
/// Maximum number of attempts when leases expire or the leader changes.
const ATTEMPTS: usize = 5;
/// The prefix of values that the API server has encrypted.
pub const ENCRYPTED: &[u8] = b"k8s:enc:";
/// The prefix of a preview request. A server without preview support sees a damaged state and
/// refuses.
pub const PREVIEW: &[u8] = b"preview\n";
/// Keys that describe the present and are never rolled back: leases, nodes and their Pod ranges,
/// API server addresses, and join tokens.
const LIVE_PREFIXES: [&[u8]; 9] = [
    // The servers' announcements. The Kubernetes version is restored in a step of its own.
    cluster_version::PREFIX.as_bytes(),
    b"/registry/leases/",
    b"/registry/masterleases/",
    b"/registry/minions/",
    b"/registry/csinodes/",
    b"/registry/secrets/kube-system/bootstrap-token-",
    // The keys of server tokens, and their RBAC objects: see `knarr_membership::server_token`.
    b"/registry/secrets/kube-system/knarr-server",
    b"/registry/roles/kube-system/knarr-server",
    b"/registry/rolebindings/kube-system/knarr-server",
];

/// The control plane that an in-place restore acts on.
#[derive(Clone, Debug)]
pub struct RestoreTarget {
    /// Whether encryption at rest is configured.
    encrypts: bool,
    /// The API server, which has the encryption keys. It starts after the store.
    server: Arc<OnceLock<Weak<Server>>>,
    /// Notified after a restore, which may have removed the bootstrap objects.
    restored: watch::Sender<()>,
}

impl RestoreTarget {
    /// `restored` is notified after each restore that wrote something.
    pub fn new(encrypts: bool, restored: watch::Sender<()>) -> Self {
        Self { encrypts, server: Arc::default(), restored }
    }

    /// Provides the API server once it has started.
    pub fn attach(&self, server: &Arc<Server>) {
        self.server.get_or_init(|| Arc::downgrade(server));
    }

    /// The API server, once it has started.
    pub(crate) fn server(&self) -> Option<Arc<Server>> {
        self.server.get().and_then(Weak::upgrade)
    }

    /// The API server, if values have to be encrypted.
    fn encryption(&self) -> Result<Option<Arc<Server>>, Error> {
        match self.server() {
            _ if !self.encrypts => Ok(None),
            None => Err(Error::Restore(
                "the API server has not loaded its encryption keys yet".to_owned(),
            )),
            server => Ok(server),
        }
    }
}

/// The rollback policy for Kubernetes objects.
struct Objects;

impl RevertPolicy for Objects {
    fn stays(&self, key: &[u8]) -> bool {
        LIVE_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) || owners::is_former_copy(key)
    }

    fn is_same(&self, now: &[u8], then: &[u8]) -> bool {
        uid(now) == uid(then)
    }
}

/// The UID of an object; `None` if the value is encrypted or no object.
fn uid(value: &[u8]) -> Option<String> {
    let tree: Value = serde_json::from_slice(value).ok()?;
    tree["metadata"]["uid"].as_str().map(str::to_owned)
}

/// Encodes a state as a request for [`answer`].
pub fn encode(items: Vec<Item>) -> Vec<u8> {
    EtcdSnapshot::new(items).flatten().collect()
}

/// Rolls back to the state in `request`, or previews that if it starts with [`PREVIEW`]. Returns an
/// [`Effect`] as JSON.
pub async fn answer(
    server: &EtcdServer,
    store: &Store,
    target: Option<&RestoreTarget>,
    request: Vec<u8>,
) -> Value {
    let mut effect = Effect::default();
    let result = revert(server, store, target, request, &mut effect).await;
    effect.refused = result.err().map(|error| error.to_string());
    (effect.version, effect.revision) = (1, store.durable().0);
    json!(effect)
}

async fn revert(
    server: &EtcdServer,
    store: &Store,
    target: Option<&RestoreTarget>,
    request: Vec<u8>,
    effect: &mut Effect,
) -> Result<(), Error> {
    let encryption = target.map(RestoreTarget::encryption).transpose()?.flatten();
    let is_preview = request.starts_with(PREVIEW);
    let keys = encryption.clone();
    let read = move || {
        let state = request.strip_prefix(PREVIEW).unwrap_or(&request);
        decrypted_state(read_etcd_snapshot(state, HashCheck::Required)?, keys.as_deref())
    };
    let then = Arc::new(spawn_blocking(read).await??);

    store.fresh().await?;
    refuse_too_new(server, store, then.revision())?;
    refuse_unserved_version(server, store, &then)?;

    let mut rollback = Rollback { store, then, encryption, has_written: false };
    let (before, txns, planned_effect) = rollback.plan().await?;
    *effect = planned_effect;
    if target.is_some() {
        refuse_undecrypted(&txns)?;
    }
    if is_preview {
        return Ok(());
    }

    let write_result = rollback.write_with_retries(txns).await;
    if rollback.has_written {
        effect.undo = Some(before.0);
        if let Some(target) = target {
            target.restored.send_replace(());
        }
        let Effect { created, changed, deleted, .. } = *effect;
        tracing::warn!(
            created,
            changed,
            deleted,
            undo_revision = before.0,
            "rolled back the state"
        );
    }

    write_result.map_err(|error| match rollback.has_written {
        true => {
            Error::Restore(format!("the rollback is incomplete ({error}): run it again to finish"))
        }
        false => error.into(),
    })
}

/// A rollback in progress.
struct Rollback<'a> {
    store: &'a Store,
    /// The target state, decrypted.
    then: Arc<Keyspace>,
    encryption: Option<Arc<Server>>,
    /// Whether something may have been written.
    has_written: bool,
}

impl Rollback<'_> {
    /// Writes a plan. After a transient error it plans again; completed writes stay.
    async fn write_with_retries(&mut self, txns: Vec<Txn>) -> Result<(), StoreError> {
        let mut result = self.apply(txns).await;
        for _ in 1..ATTEMPTS {
            let Some(error) = result.as_ref().err().filter(|it| is_transient(it)) else { break };
            tracing::warn!(%error, "failed to complete the rollback; will retry");
            result = match self.plan().await {
                Ok((_, txns, _)) => self.apply(txns).await,
                Err(error) => Err(error),
            };
        }
        result
    }

    /// Compares decrypted values. Returns the present revision, and unencrypted transactions.
    async fn plan(&self) -> Result<(Revision, Vec<Txn>, Effect), StoreError> {
        self.store.fresh().await?;
        let items = self.store.items();
        let then = self.then.clone();
        let keys = self.encryption.clone();
        let max_bytes =
            MAX_TXN_BYTES.min(self.store.command_bytes().saturating_sub(AUTHOR.len() + 1));

        let compare = move || {
            let now =
                decrypted_state(items, keys.as_deref()).expect("a state is made of its own items");
            let revert = now.revert(&then, &Objects, max_bytes);
            let mut effect = Effect::of(&revert, &now, &then);

            let mut txns = removed_pods::annotate(&revert.txns, &now, max_bytes);
            txns.extend(revert.txns);
            owners::keep(&mut txns, &now);
            kept_volumes::renew(&mut txns, jiff::Timestamp::now());

            // It comes last, because the servers restart when it changes.
            let records = Record::read(&now).ok().zip(Record::read(&then).ok());
            if let Some(txn) = records.and_then(|(now, then)| now.restore(&then)) {
                effect.add_kubernetes_version();
                txns.push(txn);
            }
            (now.revision(), txns, effect)
        };
        spawn_blocking(compare).await.map_err(|_| StoreError::Closed)
    }

    async fn apply(&mut self, txns: Vec<Txn>) -> Result<(), StoreError> {
        let then = self.then.revision();
        if then > self.store.durable() {
            let revision = then.after_recovery(SystemClock::default().wall());
            self.store.command(Command::Advance { revision }).await?;
        }
        for mut txn in txns {
            if let Some(server) = &self.encryption {
                server.encrypt_txn(&mut txn)?;
            }
            self.write(txn).await?;
        }
        Ok(())
    }

    async fn write(&mut self, txn: Txn) -> Result<(), StoreError> {
        let done = self.store.txn_by(Some(AUTHOR.into()), txn).await;
        let is_unknown = matches!(done, Err(StoreError::Unknown(_) | StoreError::Failed(_)));
        self.has_written |= done.is_ok() || is_unknown;
        done.map(drop)
    }
}

/// Whether a retry may succeed: a lease expired since the comparison, or the group had no leader.
fn is_transient(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Refused(Refusal::LeaseNotFound) | StoreError::NoLeader | StoreError::Unknown(_)
    )
}

/// Builds a state whose values are decrypted, as far as `keys` can.
fn decrypted_state(
    items: impl IntoIterator<Item = Item>,
    keys: Option<&Server>,
) -> Result<Keyspace, Error> {
    let mut state = Restore::new();
    for mut item in items {
        match (&mut item, keys) {
            (Item::Base(version), Some(keys)) if version.value().starts_with(ENCRYPTED) => {
                let mut kv = version.kv();
                keys.decrypt_value(&mut kv);
                *version = Version::of(&kv);
            }
            (Item::Change { new: Some(kv), .. }, Some(keys)) => keys.decrypt_value(kv),
            _ => {}
        }
        state.push(item)?;
    }
    Ok(state.finish()?)
}

/// Refuses to restore an object that cannot be decrypted: it would break every list of its
/// resource.
fn refuse_undecrypted(txns: &[Txn]) -> Result<(), Error> {
    let mut keys = txns.iter().flat_map(|txn| &txn.success).filter_map(|op| match op {
        Op::Put { key, value, .. } if value.starts_with(ENCRYPTED) => Some(key),
        _ => None,
    });
    let Some(first) = keys.next() else { return Ok(()) };
    Err(Error::Restore(format!(
        "nothing was changed: {} objects of that state cannot be decrypted, such as {}; add their \
         key to --encryption-provider-config",
        keys.count() + 1,
        first.escape_ascii()
    )))
}

/// Refuses a target state with later revisions if the group is too old to skip them. Clients may
/// have seen those revisions, so they must never be reused.
fn refuse_too_new(server: &EtcdServer, store: &Store, then: Revision) -> Result<(), Error> {
    let is_reached = then <= store.durable();
    if is_reached || store.group().is_none() || server.agreed().unwrap_or(1) >= KNOWS_ADVANCE {
        return Ok(());
    }
    Err(Error::Restore(format!(
        "the target state is at revision {}, ahead of the current {}: restoring it requires group \
         version {KNOWS_ADVANCE} on all members; `knarr sites` lists those to upgrade",
        then.0,
        store.durable().0
    )))
}

/// Refuses a target state whose Kubernetes version this release, or some member, cannot serve.
fn refuse_unserved_version(
    server: &EtcdServer,
    store: &Store,
    then: &Keyspace,
) -> Result<(), Error> {
    store.read(|now, _| Record::read(now)).map_err(Error::Restore)?;
    let version = Record::read(then).map_err(Error::Restore)?.version;

    let is_current = store.group().is_none() || server.agreed() >= Some(KNOWS_KUBERNETES_VERSION);
    if is_current || version == UNRECORDED {
        return Ok(());
    }
    Err(Error::Restore(format!(
        "the target state has Kubernetes {version}: restoring it requires group version \
         {KNOWS_KUBERNETES_VERSION} on all members; `knarr sites` lists those to upgrade"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_place_restore_keeps_current_nodes_and_join_credentials() {
        for key in [
            "minions/a",
            "knarr:server:1",
            "csinodes/a",
            "leases/kube-node-lease/a",
            "secrets/kube-system/bootstrap-token-abcdef",
            "secrets/kube-system/knarr-servers",
            "rolebindings/kube-system/knarr-server-abcdef",
        ] {
            assert!(Objects.stays(format!("/registry/{key}").as_bytes()), "{key}");
        }

        for key in ["pods/default/a", "secrets/default/knarr-server", "clusterroles/view"] {
            assert!(!Objects.stays(format!("/registry/{key}").as_bytes()), "{key}");
        }
    }
}
