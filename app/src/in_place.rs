//! Going back to an earlier state while it is served. What differs is written like anything else:
//! every member of a group gets it, watchers see it as changes, and revisions go on.

use std::sync::Arc;

use knarr_etcd::EtcdServer;
pub(crate) use knarr_store::group::BUMP;
use knarr_store::group::KNOWS_ADVANCE;
use knarr_store::mvcc::{
    Command, Item, KeyRange, Keyspace, Meaning, Refusal, Restore, Revert, Revision, Txn,
};
use knarr_store::{EtcdSnapshot, HashCheck, Store, StoreError, read_etcd_snapshot};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::process::Fatal;
use crate::socket::Answering;

/// What a transaction writes at most, where the store takes so much.
const TOGETHER: usize = 1 << 20;
/// How often what still differs is written, when leases end or leaders are lost meanwhile.
const ATTEMPTS: usize = 5;
/// How the API server marks what it has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";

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
    pub(crate) encrypts: bool,
    /// Changes when the state has gone back. What a server writes when it starts may be gone then.
    pub(crate) went_back: watch::Sender<()>,
}

/// What keys and values mean to Kubernetes.
struct Objects;

impl Meaning for Objects {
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

/// Goes back to a state, and says what that has changed.
pub(crate) async fn answer(asked: &Answering, state: Vec<u8>) -> Value {
    match go_back(asked, state).await {
        Ok(Revert { created, changed, deleted, .. }) => {
            let revision = asked.store.durable().0;
            json!({
                "created": created,
                "changed": changed,
                "deleted": deleted,
                "revision": revision,
            })
        }
        Err(Fatal(why)) => json!({"refused": why}),
    }
}

async fn go_back(asked: &Answering, state: Vec<u8>) -> Result<Revert, Fatal> {
    let Answering { server, store, plane, .. } = asked;
    let read = move || rebuilt(read_etcd_snapshot(&state, HashCheck::Required)?);
    let then = Arc::new(spawn_blocking(read).await??);
    if let Some(plane) = plane {
        refuse_encrypted(plane, &then)?;
    }
    store.fresh().await?;
    refuse_too_new(server, store, then.revision())?;
    let mut way = Way { store, then, found: None, has_written: false };
    let gone = way.go().await;
    if let Some(plane) = plane.as_ref().filter(|_| way.has_written) {
        plane.went_back.send_replace(());
    }
    match gone {
        Err(error) if way.has_written => Err(Fatal(format!(
            "only a part of the state went back ({error}): run it again for the rest"
        ))),
        Err(error) => Err(error.into()),
        Ok(()) => {
            let revert = way.found.unwrap_or_default();
            tracing::warn!(
                "the state went back: {} keys came back, {} changed, {} went",
                revert.created,
                revert.changed,
                revert.deleted
            );
            Ok(revert)
        }
    }
}

/// A state on its way back to another one.
struct Way<'a> {
    store: &'a Store,
    then: Arc<Keyspace>,
    /// What differed at first.
    found: Option<Revert>,
    /// Whether something may have been written.
    has_written: bool,
}

impl Way<'_> {
    /// Writes what differs until nothing does: what went well before an error stays.
    async fn go(&mut self) -> Result<(), StoreError> {
        for _ in 1..ATTEMPTS {
            match self.attempt().await {
                Err(error) if is_passing(&error) => {
                    tracing::warn!(%error, "the state has not gone back whole yet");
                }
                done => return done,
            }
        }
        self.attempt().await
    }

    async fn attempt(&mut self) -> Result<(), StoreError> {
        self.store.fresh().await?;
        let then = self.then.revision();
        if then > self.store.durable() {
            let revision = Revision(then.0 + BUMP);
            self.store.command(Command::Advance { revision }).await?;
        }
        let (items, then) = (self.store.items(), self.then.clone());
        let bytes = TOGETHER.min(self.store.command_bytes());
        let compare = move || {
            let now = rebuilt(items).expect("a state is made of its own items");
            now.revert(&then, &Objects, bytes)
        };
        let mut revert = spawn_blocking(compare).await.map_err(|_| StoreError::Closed)?;
        let txns = std::mem::take(&mut revert.txns);
        self.found.get_or_insert(revert);
        for txn in txns {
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

fn rebuilt(items: impl IntoIterator<Item = Item>) -> Result<Keyspace, Fatal> {
    let mut state = Restore::new();
    items.into_iter().try_for_each(|item| state.push(item))?;
    Ok(state.finish()?)
}

/// What is written here is stored as it is: objects that were not encrypted yet would be stored in
/// the clear, and those of earlier keys could not be read.
fn refuse_encrypted(plane: &Plane, then: &Keyspace) -> Result<(), Fatal> {
    let mut all = then.iter(&KeyRange::prefix(""), Revision(0))?;
    let why = match plane.encrypts {
        true => "this control plane encrypts objects (--encryption-provider-config)",
        false if all.any(|kv| kv.value.starts_with(ENCRYPTED)) => {
            "there are encrypted objects in that state, and this control plane has no keys for them"
        }
        false => return Ok(()),
    };
    Err(Fatal(format!(
        "{why}, and nothing is encrypted on the way back: restore a backup into a new --data-dir \
         instead"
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
