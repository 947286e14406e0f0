//! The work that waits for one node: it sets former volumes aside, and discards unwanted copies.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::json;
use knarr_pod_api_core::kept_volumes::RECORDS;
use knarr_pod_api_core::volume_transfers::requests::{Demotion, TransferRequest, TransferState};
use knarr_pod_api_core::volume_transfers::{DEMOTION, OWNERSHIP, Ownership};
use knarr_reconcile_core::{
    CachedObject, Ctx, Delta, Event, EventKind, Index, InformerCache, Key, Plan, Write,
};

use super::volume::Volume;
use super::{NODES, VOLUMES, key, parse_answer, request_to, require_ready};
use crate::local_path_provisioner::is_ours;

/// Volumes by the nodes that may hold a copy.
pub(super) const BY_HOLDER: Index = Index { name: "copy holder", values: holders };
/// KeptVolumes by the node that has yet to set their data aside.
pub(super) const BY_DEMOTED_NODE: Index = Index {
    name: "demoted node",
    values: |record| Vec::from_iter(demotion(record).map(|it| it.node)),
};
/// The most requests to a node at once.
const BATCH: usize = 16;
const FIRST_RETRY: Duration = Duration::from_secs(1);

fn holders(volume: &CachedObject) -> Vec<String> {
    let text = is_ours(volume).then(|| volume.field(&["metadata", "annotations", OWNERSHIP]));
    let state = Ownership::parse(&volume.key.name, text.as_ref().and_then(|it| it.as_str()));
    state.map(|state| state.holders.into_iter().collect()).unwrap_or_default()
}

/// The index sees the objects of all custom kinds.
fn demotion(record: &CachedObject) -> Option<Demotion> {
    let is_record = record.key.namespace.is_empty() && record.field(&["kind"]) == "KeptVolume";
    let text = is_record.then(|| record.field(&["metadata", "annotations", DEMOTION]))?;
    json::parse(text.as_str()?.as_bytes()).ok()
}

pub(super) fn key_of_record(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    Vec::from_iter(delta.new.and_then(demotion).map(|it| key(NODES, &it.node)))
}

/// Whether a node's copy of a volume has to stay.
fn is_wanted(state: &Ownership, node: &str) -> bool {
    // A former standby copy stays until its replacement is complete.
    let for_standby = state
        .standby
        .as_ref()
        .is_some_and(|it| it.from == node || it.node == node || it.copied_at.is_none());
    for_standby || state.active_move().is_some()
}

/// A request to the node, and the write that follows its success.
struct Task {
    request: TransferRequest,
    done: Write,
    /// Its message is the start of the warning about a failure.
    failed: Event,
}

fn tasks(cache: &InformerCache, node: &str) -> Vec<Task> {
    let demotions = cache.by_index(RECORDS, &BY_DEMOTED_NODE, node).filter_map(|record| {
        let mut tree = record.tree();
        tree["metadata"]["annotations"].as_object_mut()?.remove(DEMOTION);
        let text = "Failed to set the former data aside: ";
        Some(Task {
            request: TransferRequest::Demote(demotion(record)?),
            done: Write::put_exact(RECORDS, record, "", tree),
            failed: Event::about(
                record,
                RECORDS.api_version,
                "KeptVolume",
                EventKind::Warning,
                "DemotionFailed",
                text,
            ),
        })
    });

    let held = cache.by_index(VOLUMES, &BY_HOLDER, node).filter_map(|it| Volume::of(it).ok());
    let discards = held.filter(|volume| !is_wanted(&volume.state, node)).map(|volume| {
        let mut state = volume.state.clone();
        state.holders.remove(node);
        Task {
            request: TransferRequest::Discard {
                volume: volume.name().into(),
                revision: volume.object.revision,
            },
            done: volume.record(&state),
            failed: volume.event(
                cache,
                EventKind::Warning,
                "DiscardFailed",
                "Failed to remove an unused copy: ".into(),
            ),
        }
    });
    demotions.chain(discards).collect()
}

pub(super) fn reconcile(cache: &InformerCache, name: &str, ctx: &Ctx<'_>) -> Plan {
    let mut tasks = tasks(cache, name);
    // A deleted Node may register again, and then has to give up its volumes.
    if require_ready(cache, name).is_err() {
        return Plan::none();
    }

    // A node runs one job per volume, and a later one would cancel the demotion.
    let is_demotion = |task: &Task| matches!(task.request, TransferRequest::Demote(_));
    if tasks.iter().any(is_demotion) {
        tasks.retain(is_demotion);
    }
    tasks.truncate(BATCH);
    let asks: Vec<_> = tasks.iter().map(|task| request_to(name, &task.request)).collect();
    let Some(answers) = ctx.answers_to(&asks) else { return Plan::ask(asks) };

    let mut plan = Plan::none();
    let mut writes = Vec::new();
    for (Task { done, mut failed, .. }, answer) in tasks.into_iter().zip(answers) {
        match parse_answer(name, answer) {
            TransferState::Done { .. } => writes.push(done),
            TransferState::Failed { message, .. } => {
                failed.message.push_str(&message);
                plan = plan.with_event(failed).back_off(FIRST_RETRY);
            }
            _ => plan = plan.again_after(FIRST_RETRY),
        }
    }
    plan.then(writes)
}
