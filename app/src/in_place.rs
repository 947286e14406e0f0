//! Going back to an earlier state while it is served. What differs is written like anything else:
//! every member of a group gets it, watchers see it as changes, and revisions go on.

pub(crate) mod effect;

use std::sync::{Arc, OnceLock, Weak};

use knarr_apiserver::Server;
use knarr_etcd::EtcdServer;
pub(crate) use knarr_store::group::BUMP;
use knarr_store::group::KNOWS_ADVANCE;
use knarr_store::mvcc::{
    Command, Item, Keyspace, Op, Refusal, Restore, RevertPolicy, Revision, Txn, Version,
};
use knarr_store::{EtcdSnapshot, HashCheck, Store, StoreError, read_etcd_snapshot};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use self::effect::Effect;
use crate::process::Fatal;
use crate::socket::Answering;

/// What a transaction writes at most, where the store takes so much.
const TOGETHER: usize = 1 << 20;
/// How often what still differs is written, when leases end or leaders are lost meanwhile.
const ATTEMPTS: usize = 5;
/// How the API server marks what it has encrypted.
pub(crate) const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Asks only for the effect. A server without previews takes it for a damaged state, and refuses.
pub(crate) const PREVIEW: &[u8] = b"preview\n";

/// Facts about the present, which no earlier state knows: who leads, which nodes there are, which
/// addresses their Pods have, where the servers are, and by which tokens others join.
const PRESENT: [&[u8]; 8] = [
    b"/registry/leases/",
    b"/registry/masterleases/",
    b"/registry/minions/",
    b"/registry/csinodes/",
    b"/registry/secrets/kube-system/bootstrap-token-",
    // Those of servers, and who may read them: see `server_token`.
    b"/registry/secrets/kube-system/knarr-server",
    b"/registry/roles/kube-system/knarr-server",
    b"/registry/rolebindings/kube-system/knarr-server",
];

/// The control plane whose state it is.
#[derive(Clone, Debug)]
pub(crate) struct Plane {
    /// Whether it encrypts some of what it writes.
    encrypts: bool,
    /// The API server, which has the encryption keys. It starts after the store.
    server: Arc<OnceLock<Weak<Server>>>,
    /// Changes when the state has gone back. What a server writes when it starts may be gone then.
    went_back: watch::Sender<()>,
}

impl Plane {
    pub(crate) fn new(encrypts: bool, went_back: watch::Sender<()>) -> Self {
        Self { encrypts, server: Arc::default(), went_back }
    }

    pub(crate) fn attach(&self, server: &Arc<Server>) {
        self.server.get_or_init(|| Arc::downgrade(server));
    }

    /// The API server, if values have to be encrypted.
    fn encryption(&self) -> Result<Option<Arc<Server>>, Fatal> {
        match self.server.get().and_then(Weak::upgrade) {
            _ if !self.encrypts => Ok(None),
            None => Err(Fatal("the API server has not loaded its encryption keys yet".to_owned())),
            server => Ok(server),
        }
    }
}

/// What keys and values mean to Kubernetes.
struct Objects;

impl RevertPolicy for Objects {
    fn stays(&self, key: &[u8]) -> bool {
        PRESENT.iter().any(|prefix| key.starts_with(prefix))
    }

    fn is_same(&self, now: &[u8], then: &[u8]) -> bool {
        uid(now) == uid(then)
    }
}

/// The UID of an object; `None` of what is none, or encrypted.
fn uid(value: &[u8]) -> Option<String> {
    let tree: Value = serde_json::from_slice(value).ok()?;
    tree["metadata"]["uid"].as_str().map(str::to_owned)
}

/// A state as it is given to [`answer`].
pub(crate) fn encode(items: Vec<Item>) -> Vec<u8> {
    EtcdSnapshot::new(items).flatten().collect()
}

/// Goes back to a state, or previews that if it follows [`PREVIEW`]. Returns an [`Effect`].
pub(crate) async fn answer(asked: &Answering, request: Vec<u8>) -> Value {
    let mut effect = Effect::default();
    let result = go_back(asked, request, &mut effect).await;
    effect.refused = result.err().map(|Fatal(why)| why);
    (effect.version, effect.revision) = (1, asked.store.durable().0);
    json!(effect)
}

async fn go_back(asked: &Answering, request: Vec<u8>, effect: &mut Effect) -> Result<(), Fatal> {
    let Answering { server, store, plane, .. } = asked;
    let encryption = plane.as_ref().map(Plane::encryption).transpose()?.flatten();
    let (is_preview, keys) = (request.starts_with(PREVIEW), encryption.clone());
    let read = move || {
        let state = request.strip_prefix(PREVIEW).unwrap_or(&request);
        rebuilt(read_etcd_snapshot(state, HashCheck::Required)?, keys.as_deref())
    };
    let then = Arc::new(spawn_blocking(read).await??);
    store.fresh().await?;
    refuse_too_new(server, store, then.revision())?;
    let mut way = Way { store, then, encryption, has_written: false };
    let (before, txns);
    (before, txns, *effect) = way.plan().await?;
    if plane.is_some() {
        refuse_undecrypted(&txns)?;
    }
    if is_preview {
        return Ok(());
    }
    let gone = way.go(txns).await;
    if way.has_written {
        effect.undo = Some(before.0);
        if let Some(plane) = plane {
            plane.went_back.send_replace(());
        }
        let Effect { created, changed, deleted, .. } = *effect;
        tracing::warn!(created, changed, deleted, undo_revision = before.0, "the state went back");
    }
    gone.map_err(|error| match way.has_written {
        true => Fatal(format!(
            "only a part of the state went back ({error}): run it again for the rest"
        )),
        false => error.into(),
    })
}

/// A state on its way back to another one.
struct Way<'a> {
    store: &'a Store,
    /// Decrypted.
    then: Arc<Keyspace>,
    encryption: Option<Arc<Server>>,
    /// Whether something may have been written.
    has_written: bool,
}

impl Way<'_> {
    /// Writes a plan. After a transient error it plans again: what was written stays.
    async fn go(&mut self, txns: Vec<Txn>) -> Result<(), StoreError> {
        let mut result = self.apply(txns).await;
        for _ in 1..ATTEMPTS {
            let Some(error) = result.as_ref().err().filter(|it| is_passing(it)) else { break };
            tracing::warn!(%error, "the state has not gone back whole yet");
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
        let (items, then, keys) = (self.store.items(), self.then.clone(), self.encryption.clone());
        let bytes = TOGETHER.min(self.store.command_bytes());
        let compare = move || {
            let now = rebuilt(items, keys.as_deref()).expect("a state is made of its own items");
            let revert = now.revert(&then, &Objects, bytes);
            let effect = Effect::of(&revert, &now, &then);
            (now.revision(), revert.txns, effect)
        };
        spawn_blocking(compare).await.map_err(|_| StoreError::Closed)
    }

    async fn apply(&mut self, txns: Vec<Txn>) -> Result<(), StoreError> {
        let then = self.then.revision();
        if then > self.store.durable() {
            let revision = Revision(then.0 + BUMP);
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
        let done = self.store.txn(txn).await;
        let is_unknown = matches!(done, Err(StoreError::Unknown(_) | StoreError::Failed(_)));
        self.has_written |= done.is_ok() || is_unknown;
        done.map(drop)
    }
}

/// Whether it can be another time: a lease has ended since the states were compared, or the group
/// had no leader for a while.
fn is_passing(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Refused(Refusal::LeaseNotFound) | StoreError::NoLeader | StoreError::Unknown(_)
    )
}

/// Builds a state whose values are decrypted, as far as `keys` can.
fn rebuilt(
    items: impl IntoIterator<Item = Item>,
    keys: Option<&Server>,
) -> Result<Keyspace, Fatal> {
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

/// An object that cannot be decrypted would break every list of its resource.
fn refuse_undecrypted(txns: &[Txn]) -> Result<(), Fatal> {
    let mut keys = txns.iter().flat_map(|txn| &txn.success).filter_map(|op| match op {
        Op::Put { key, value, .. } if value.starts_with(ENCRYPTED) => Some(key),
        _ => None,
    });
    let Some(first) = keys.next() else { return Ok(()) };
    Err(Fatal(format!(
        "nothing was changed: {} objects of that state cannot be decrypted, such as {}; add their \
         key to --encryption-provider-config",
        keys.count() + 1,
        first.escape_ascii()
    )))
}

/// Somebody may have seen revisions of the other state that this store has not reached yet. They
/// must never stand for something else, which not every group knows how to avoid.
fn refuse_too_new(server: &EtcdServer, store: &Store, then: Revision) -> Result<(), Fatal> {
    let is_reached = then <= store.durable();
    if is_reached || store.group().is_none() || server.agreed().unwrap_or(1) >= KNOWS_ADVANCE {
        return Ok(());
    }
    Err(Fatal(format!(
        "the state is from revision {}, and this one is at {}: to go on from there, all members of \
         the group have to know version {KNOWS_ADVANCE}; `knarr sites` says who does not",
        then.0,
        store.durable().0
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_about_the_present_stays() {
        for key in [
            "minions/a",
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
