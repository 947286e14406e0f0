//! Leader election by a Lease (coordination.k8s.io/v1), as upstream's components do it.
//!
//! The holder of the lease runs; the others wait. A holder that cannot renew in time stops before
//! another may start, because the renew deadline is shorter than the lease duration.
//!
//! A lone server is usually the only candidate, so it takes a long lease and writes it rarely. It
//! still reads it at every retry period. Candidates, upstream's too, wait for the Lease's duration.
//! While its store is stalled it renews as any leader does, and so loses the lease: nodes cannot
//! renew theirs either, and need the new grace period that a restart of the controllers gives them.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError};
use knarr_json_core::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::{drained, now};

const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
/// The start of the identity of a candidate in a server's process.
pub const SERVER_PREFIX: &str = "knarr_";
/// The duration of a lone server's lease, and the interval of its writes.
const LONE_DURATION: Duration = Duration::from_secs(300);
const LONE_RENEWAL: Duration = Duration::from_secs(120);

/// A leader election lease.
#[derive(Clone)]
pub struct Lease {
    /// Its namespace and name.
    pub key: ObjectKey,
    /// The candidate's identity, unique among all processes.
    pub holder: String,
    /// This candidate's timing.
    pub timing: LeaseTiming,
    /// The servers that share the candidate's store.
    pub peers: Peers,
    /// For a lone server: its store's revision, if writes are waiting or failing.
    pub blocked_at: Arc<dyn Fn() -> Option<u64> + Send + Sync>,
    /// While this is false, the candidate leaves the lease to others.
    pub is_eligible: Arc<dyn Fn() -> bool + Send + Sync>,
    /// A Lease with a resourceVersion below this was written before the store's last recovery.
    pub restored_after: u64,
}

/// A candidate's knowledge of the servers that share its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// The candidate runs in the only server.
    None,
    /// It runs in a member of a group.
    Group,
    /// It is a separate process, or the store is external.
    Unknown,
}

/// The timing of leader election. Each duration must be shorter than the previous one.
#[derive(Clone, Copy, Debug)]
pub struct LeaseTiming {
    /// How long others wait for a renewal.
    pub duration: Duration,
    /// The time without a renewal before the leader stops.
    pub renew_deadline: Duration,
    /// The interval of attempts.
    pub retry_period: Duration,
}

impl Lease {
    /// A lease in kube-system, with upstream's default timing.
    pub fn new(name: &str, holder: String) -> Self {
        let [duration, renew_deadline, retry_period] = [15, 10, 2].map(Duration::from_secs);
        let timing = LeaseTiming { duration, renew_deadline, retry_period };
        let key = ObjectKey::new("kube-system", name);
        Self {
            key,
            holder,
            timing,
            peers: Peers::Unknown,
            blocked_at: Arc::new(|| None),
            is_eligible: Arc::new(|| true),
            restored_after: 0,
        }
    }

    fn duration(&self) -> Duration {
        if self.peers == Peers::None { LONE_DURATION } else { self.timing.duration }
    }

    /// Whether a foreign lease is that of a server which no longer has this store, as after a
    /// restore from its backup.
    fn is_abandoned(&self, holder: &str, duration: Duration, revision: u64) -> bool {
        if self.peers == Peers::Unknown || !holder.starts_with(SERVER_PREFIX) {
            return false;
        }

        // A server's identity is its cluster ID and its member ID. A restored store has new ones.
        let is_of_other_cluster = holder.split('_').nth(1) != self.holder.split('_').nth(1);
        duration == LONE_DURATION || is_of_other_cluster && revision < self.restored_after
    }
}

/// Runs `work` whenever the lease is held, until `drain` is signalled. `work` then gets its own
/// stop signal, and the lease is released after it ends. If the lease is lost, `work` is dropped
/// immediately, because another leader may have started. Without a lease, `work` just runs.
pub async fn lead<F: Future<Output = ()>>(
    client: Client,
    lease: Option<Lease>,
    mut drain: watch::Receiver<bool>,
    work: impl Fn(watch::Receiver<bool>) -> F,
) {
    let Some(lease) = lease else { return work(drain).await };
    let mut observed: Option<(String, Instant)> = None;

    while !*drain.borrow() {
        let outcome = match (lease.is_eligible)() {
            true => acquire(&client, &lease, &mut observed).await,
            false => Ok(false),
        };
        match outcome {
            Ok(true) => {
                info!(lease = lease.key.name, holder = lease.holder, "acquired the leader lease");
                // Renew in a separate task, so that long work cannot delay it.
                let mut keeper = JoinSet::new();
                keeper.spawn(renew_loop(client.clone(), lease.clone()));
                tokio::select! {
                    () = work(drain.clone()) => {
                        keeper.shutdown().await;
                        release(&client, &lease).await;
                    }
                    _ = keeper.join_next() => {}
                }
                if !(lease.is_eligible)() {
                    release(&client, &lease).await;
                }
                observed = None;
            }
            Ok(false) => {}
            Err(error) => {
                warn!(lease = lease.key.name, %error, "failed to acquire the leader lease")
            }
        }

        tokio::select! {
            () = tokio::time::sleep(lease.timing.retry_period) => {}
            () = drained(&mut drain) => return,
        }
    }
}

/// Renews the lease until a renewal misses its deadline, another holder has it, or this candidate
/// is no longer eligible.
async fn renew_loop(client: Client, lease: Lease) {
    let mut renewed = Instant::now();
    let mut write_at = renewed + LONE_RENEWAL;
    loop {
        let blocked_at = (lease.blocked_at)();
        tokio::time::sleep(lease.timing.retry_period).await;
        if !(lease.is_eligible)() {
            return warn!(lease = lease.key.name, "giving up the leader lease");
        }

        // A store that has stayed blocked at one revision gets a write at once.
        if blocked_at.is_some() && blocked_at == (lease.blocked_at)() {
            write_at = Instant::now();
        }

        let left = lease.timing.renew_deadline.saturating_sub(renewed.elapsed());
        let renew = renew_once(&client, &lease, &mut write_at);

        match tokio::time::timeout(left, renew).await {
            Ok(Ok(true)) => renewed = Instant::now(),
            Ok(Ok(false)) => {
                return warn!(lease = lease.key.name, "lost the leader lease to another holder");
            }
            Ok(Err(error)) => {
                warn!(lease = lease.key.name, %error, "failed to renew the leader lease")
            }
            Err(_) => return warn!(lease = lease.key.name, "leader lease expired"),
        }
        if renewed.elapsed() >= lease.timing.renew_deadline {
            return warn!(lease = lease.key.name, "leader lease expired");
        }
    }
}

/// Returns whether the lease is still held. A holder without peers only reads it until `write_at`.
async fn renew_once(
    client: &Client,
    lease: &Lease,
    write_at: &mut Instant,
) -> Result<bool, ClientError> {
    let may_skip_write = lease.peers == Peers::None && Instant::now() < *write_at;
    if may_skip_write && is_held(client, lease).await? {
        return Ok(true);
    }

    let is_holder = acquire(client, lease, &mut None).await?;
    *write_at = Instant::now() + LONE_RENEWAL;
    Ok(is_holder)
}

/// Whether the live Lease has this candidate's identity and duration.
async fn is_held(client: &Client, lease: &Lease) -> Result<bool, ClientError> {
    match client.get(LEASES, &lease.key).await {
        Ok(live) => Ok(live["spec"]["holderIdentity"] == lease.holder.as_str()
            && live["spec"]["leaseDurationSeconds"] == lease.duration().as_secs()),
        Err(error) if error.is(Reason::NotFound) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Takes or renews the lease; whether it is ours now. A foreign lease is judged by how long *we*
/// have seen it unchanged, never by comparing clocks.
async fn acquire(
    client: &Client,
    lease: &Lease,
    observed: &mut Option<(String, Instant)>,
) -> Result<bool, ClientError> {
    let key = &lease.key;
    let stamp = now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
    let live = match client.get(LEASES, key).await {
        Ok(live) => live,
        Err(error) if error.is(Reason::NotFound) => {
            let object = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": key.name, "namespace": key.namespace},
                "spec": spec(lease, &stamp, &stamp, 0)});
            return won(client.create(LEASES, &key.namespace, &object).await);
        }
        Err(error) => return Err(error),
    };

    let field = |pointer: &str| live.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let holder = field("/spec/holderIdentity");
    let is_holder = holder == lease.holder;
    if !is_holder && !holder.is_empty() && !may_take_over(lease, &live, holder, observed) {
        return Ok(false);
    }

    let transitions = live.pointer("/spec/leaseTransitions").and_then(Value::as_i64).unwrap_or(0);
    let since = if is_holder { field("/spec/acquireTime") } else { &stamp };
    let mut object = live.clone();
    object["spec"] = spec(lease, since, &stamp, transitions + i64::from(!is_holder));
    won(client.update(LEASES, key, "", &object).await)
}

/// Whether the `live` Lease of another `holder` is abandoned or has expired.
fn may_take_over(
    lease: &Lease,
    live: &Value,
    holder: &str,
    observed: &mut Option<(String, Instant)>,
) -> bool {
    let field = |pointer: &str| live.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let renewed = field("/spec/renewTime").to_owned();
    let revision = field("/metadata/resourceVersion").parse().unwrap_or(u64::MAX);

    // The holder's lease duration may be longer than this candidate's.
    let seconds = live["spec"]["leaseDurationSeconds"].as_u64();
    let duration = seconds.map_or(lease.timing.duration, Duration::from_secs);
    lease.is_abandoned(holder, duration, revision) || observe_expiry(observed, renewed, duration)
}

/// Records when a `renewTime` is first seen, and returns whether it has stayed for `duration`.
fn observe_expiry(
    observed: &mut Option<(String, Instant)>,
    renew_time: String,
    duration: Duration,
) -> bool {
    if let Some((seen, since)) = observed
        && *seen == renew_time
    {
        return since.elapsed() >= duration;
    }
    *observed = Some((renew_time, Instant::now()));
    false
}

fn spec(lease: &Lease, acquired: &str, renewed: &str, changes: i64) -> Value {
    json!({"holderIdentity": lease.holder, "leaseDurationSeconds": lease.duration().as_secs(),
        "acquireTime": acquired, "renewTime": renewed, "leaseTransitions": changes})
}

/// Whether a Lease write succeeded. Losing a race is not an error.
fn won(result: Result<Value, ClientError>) -> Result<bool, ClientError> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error.is(Reason::Conflict) || error.is(Reason::AlreadyExists) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Releases the lease, so that others need not wait for it to expire.
async fn release(client: &Client, lease: &Lease) {
    let key = &lease.key;
    let Ok(mut live) = client.get(LEASES, key).await else { return };
    if live["spec"]["holderIdentity"] == lease.holder.as_str() {
        live["spec"]["holderIdentity"] = "".into();
        live["spec"]["leaseDurationSeconds"] = 1.into();
        let _ = client.update(LEASES, key, "", &live).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_of_a_group_is_abandoned_only_if_a_restore_has_copied_it() {
        let lease = Lease::new("test", "knarr_new_1".to_owned());
        let lease = Lease { peers: Peers::Group, restored_after: 100, ..lease };
        let is_abandoned =
            |holder, revision| lease.is_abandoned(holder, lease.duration(), revision);

        assert!(is_abandoned("knarr_old_1", 99));
        assert!(!is_abandoned("knarr_old_1", 101));
        assert!(!is_abandoned("knarr_new_2", 99));
        assert!(!is_abandoned("upstream_1", 99));
    }
}
