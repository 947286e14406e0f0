//! The API server's part in moves and standby copies of local volumes.
//!
//! Invariant: a node is connected to another only for volumes whose PersistentVolumes name both.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::authz::node_of;
use knarr_apiserver_context_core::proxy::{ProxyMode, ProxyTarget};
use knarr_apiserver_context_core::request::RequestInfo;
use knarr_apiserver_context_core::{Context, User};
use knarr_json_core::Value;
use knarr_pod_api_core::local_volumes::{is_local_path, is_volume_name};
use knarr_pod_api_core::storage::LOCAL_PATH_PROVISIONER;
use knarr_pod_api_core::volume_snapshots::MAX_GROUP;
use knarr_pod_api_core::volume_transfers::requests::RECEIVE_PATH;
use knarr_pod_api_core::volume_transfers::{CONTROLLER_USERS, MOVE_ON_DRAIN, Ownership};
use knarr_views_core as api;

use crate::response::Response;
use crate::streams::{proxied, server_of};

fn find(ctx: &Context, (group, resource): (&str, &str), key: &ObjectKey) -> Option<Value> {
    ctx.snapshot.tree(ctx.catalog().preferred(GroupResource { group, resource })?, key)
}

fn local_volume(ctx: &Context, name: &str) -> Option<Value> {
    let volume = find(ctx, ("", "persistentvolumes"), &ObjectKey::new("", name));
    volume.filter(|volume| is_local_path(api::PersistentVolume(volume)))
}

/// Connects the sender of volumes to their receiver, which also gets each volume's epoch.
pub(crate) fn relay(ctx: &Context, info: &RequestInfo, user: &User) -> Result<Response, Status> {
    let forbidden = |message: String| Status::new(Reason::Forbidden, message);
    let from = node_of(user).ok_or_else(|| forbidden("only a node can send volumes".into()))?;
    let to = info.query.get("to");
    let names: Vec<&str> = info.query.get("volumes").splitn(MAX_GROUP, ',').collect();

    let with_epoch = |name: &&str| {
        let state = local_volume(ctx, name).and_then(|volume| Ownership::of(&volume).ok());
        let state = state.filter(|it| is_volume_name(name) && it.route() == Some((from, to)));
        let unassigned =
            || forbidden(format!("node {from:?} is not asked to send {name:?} to node {to:?}"));
        Ok(format!("{name}:{}", state.ok_or_else(unassigned)?.epoch))
    };
    let volumes = names.iter().map(with_epoch).collect::<Result<Vec<String>, Status>>()?;

    let (host, transport) = server_of(ctx, to)?;
    let target = format!("{RECEIVE_PATH}?volumes={}", volumes.join(","));
    Ok(proxied(ProxyTarget { host, target, transport, mode: ProxyMode::Upgrade }))
}

/// Whether a Pod's eviction waits for the move of a volume, which the eviction starts.
pub(crate) fn defers_eviction(ctx: &Context, pod: &Value, user: &User) -> bool {
    let pod = api::Pod(pod);
    let mut claims = pod
        .spec()
        .volumes()
        .map(|it| it.persistent_volume_claim().claim_name())
        .filter(|it| !it.is_empty())
        .peekable();
    let will_be_replaced = pod.metadata().controller().is_some()
        && !pod.metadata().is_terminating()
        && pod.status().phase() == api::PodPhase::Running;
    if claims.peek().is_none() || !will_be_replaced || CONTROLLER_USERS.contains(&&*user.name) {
        return false;
    }

    let moves_on_drain = |claim: &str| {
        let claim = find(
            ctx,
            ("", "persistentvolumeclaims"),
            &ObjectKey::new(pod.metadata().namespace(), claim),
        )?;
        let volume = local_volume(ctx, api::PersistentVolumeClaim(&claim).spec().volume_name())?;
        let class = ObjectKey::new("", api::PersistentVolume(&volume).spec().storage_class_name());
        let class = find(ctx, ("storage.k8s.io", "storageclasses"), &class)?;
        Some(
            class["provisioner"] == LOCAL_PATH_PROVISIONER
                && class["parameters"][MOVE_ON_DRAIN] == "true",
        )
    };
    // A node that is down can send nothing.
    let node = find(ctx, ("", "nodes"), &ObjectKey::new("", pod.spec().node_name()));
    node.is_some_and(|node| node["spec"]["unschedulable"] == true && api::Node(&node).is_ready())
        && claims.any(|claim| moves_on_drain(claim) == Some(true))
}
