//! Serves the controllers' requests for volumes and snapshots.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use knarr_http::LingeringBody;
use knarr_json_core::json;
use knarr_pod_api_core::local_volumes::{
    CREATE_PATH, CreateVolume, Creation, TORN, is_node_path, is_volume_name,
};
use knarr_pod_api_core::volume_archives::{EXPORT_PATH, IMPORT_PATH, MAX_MESSAGE};
use knarr_pod_api_core::volume_snapshots::{
    LONGEST_PAUSE, MAX_GROUP, NewSnapshot, SNAPSHOT_PATH, SnapshotRequest, SnapshotState,
    is_snapshot_name,
};
use knarr_pod_api_core::volume_transfers::requests::{RECEIVE_PATH, TRANSFER_PATH};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::copies::Copier;
use super::directories::{Origin, VolumeDirs};
use super::{dirs, export, import, transfers};
use crate::agent::{Node, blocking};
use crate::serve::{Answer, JSON, answer, typed};

const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether [`serve`] answers POSTs to a path.
pub(crate) fn serves(path: &str) -> bool {
    [CREATE_PATH, SNAPSHOT_PATH, EXPORT_PATH, IMPORT_PATH, TRANSFER_PATH, RECEIVE_PATH]
        .contains(&path)
}

/// Answers a POST.
pub(crate) async fn serve(node: &Arc<Node>, request: http::Request<LingeringBody>) -> Answer {
    if request.uri().path() == RECEIVE_PATH {
        return transfers::accept(node, request);
    }

    let (head, body) = request.into_parts();
    let answered = async {
        Ok::<_, String>(match head.uri.path() {
            CREATE_PATH => create(node, parse(body).await?).await?,
            SNAPSHOT_PATH => json_answer(&json!(snapshot(node, parse(body).await?).await?)),
            TRANSFER_PATH => {
                json_answer(&json!(node.volume_transfers.run(node, parse(body).await?).await?))
            }
            EXPORT_PATH => export::answer(node, parse(body).await?)?,
            _ => json_answer(&json!(import::receive(node, body).await)),
        })
    };
    answered.await.unwrap_or_else(|why| answer(400, why))
}

fn json_answer(body: &knarr_json_core::Value) -> Answer {
    typed(JSON, answer(200, body.to_string()))
}

async fn parse<T: DeserializeOwned>(body: LingeringBody) -> Result<T, String> {
    let body = timeout(READ_TIMEOUT, Limited::new(body, MAX_MESSAGE).collect());
    let body = body.await.ok().and_then(Result::ok).unwrap_or_default().to_bytes();
    serde_json::from_slice(&body).map_err(|error| format!("invalid request: {error}"))
}

pub(super) fn is_valid(CreateVolume { name, node_path, source, .. }: &CreateVolume) -> bool {
    let is_source = |name: &str| is_volume_name(name) || is_snapshot_name(name);
    is_volume_name(name)
        && source.as_ref().is_none_or(|source| is_source(&source.name))
        && node_path.as_deref().is_none_or(is_node_path)
}

async fn create(node: &Node, request: CreateVolume) -> Result<Answer, String> {
    if !is_valid(&request) {
        return Err("invalid volume name or nodePath".to_owned());
    }

    let (name, dirs) = (request.name.clone(), dirs(&node.config));
    let creation = node.volume_jobs.create(Copier::of(node), request).await;
    let mut body = json!(creation);
    if let Creation::Ready(_) = creation {
        match blocking(move || dirs.origin(&name)).await {
            Ok(Some(Origin::Torn(why))) => body[TORN] = why.into(),
            Ok(_) => {}
            Err(error) => body = json!(Creation::Failed(error.to_string())),
        }
    }
    Ok(json_answer(&body))
}

async fn snapshot(node: &Node, request: SnapshotRequest) -> Result<SnapshotState, String> {
    let dirs = dirs(&node.config);
    let name = match request {
        SnapshotRequest::Take { snapshots, max_pause_ms } if is_group(&snapshots) => {
            let name = snapshots[0].name.clone();
            let max_pause = Duration::from_millis(max_pause_ms).min(LONGEST_PAUSE);
            match node.volume_jobs.take(Copier::of(node), snapshots, max_pause).await {
                Creation::Ready(_) => name,
                Creation::Pending => return Ok(SnapshotState::Pending),
                Creation::Unavailable(why) => return Ok(SnapshotState::Postponed(why)),
                Creation::Failed(why) => return Ok(SnapshotState::Failed(why)),
            }
        }
        SnapshotRequest::Get { name } if is_snapshot_name(&name) => name,
        SnapshotRequest::Remove { name } if is_snapshot_name(&name) => {
            let removed = node.volume_jobs.remove(dirs, name).await;
            return Ok(removed.map_or_else(|error| failed(&error), |()| SnapshotState::Absent));
        }
        _ => return Err("invalid names of snapshots or volumes".to_owned()),
    };
    Ok(blocking(move || state(&dirs, &name).unwrap_or_else(|error| failed(&error))).await)
}

fn failed(error: &io::Error) -> SnapshotState {
    SnapshotState::Failed(error.to_string())
}

fn is_group(snapshots: &[NewSnapshot]) -> bool {
    let names: BTreeSet<&str> =
        snapshots.iter().flat_map(|it| [&*it.name, &*it.source.name]).collect();
    (1..=MAX_GROUP).contains(&snapshots.len())
        && names.len() == 2 * snapshots.len()
        && snapshots.iter().all(|it| is_snapshot_name(&it.name) && is_volume_name(&it.source.name))
}

fn state(dirs: &VolumeDirs, name: &str) -> io::Result<SnapshotState> {
    let has_data = dirs.is_complete(name)? && dirs.path(name).try_exists()?;
    Ok(match dirs.origin(name)? {
        Some(Origin::Snapshot(info)) if has_data => SnapshotState::Ready(info),
        _ => SnapshotState::Absent,
    })
}
