//! Lists and purges the kept volumes: those of deleted claims, the copies of former owners, and
//! the snapshots of deleted namespaces.

use knarr_api_core::json::text;
use knarr_api_core::quantity::Quantity;
use knarr_client::Client;
use knarr_components::kept_volumes;
use knarr_json_core::Value;
use knarr_pod_api_core::kept_volumes::{KEPT_SINCE, KEPT_UNTIL, annotated_time, is_kept_snapshot};
use knarr_pod_api_core::volume_snapshots::Handle;
use knarr_pod_api_core::volume_transfers::{COPY_OF, DIVERGED, host};
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_views_core::PersistentVolume;

const HEADER: [&str; 6] = ["VOLUME", "CLAIM", "NODE", "CAPACITY", "DELETED", "EXPIRES"];
const NONE_KEPT: &str = "No volumes are kept.";

pub(super) fn listing(kept: &[Value]) -> String {
    if kept.is_empty() { NONE_KEPT.to_owned() } else { table(kept) }
}

fn has(volume: &Value, annotation: &str) -> bool {
    PersistentVolume(volume).metadata().annotation(annotation).is_some()
}

/// Leaves out the volumes that may hold the only copy of some writes.
pub(super) fn without_diverged(kept: Vec<Value>) -> Vec<Value> {
    let (diverged, others): (Vec<_>, Vec<_>) = kept.into_iter().partition(|it| has(it, DIVERGED));
    for volume in &diverged {
        eprintln!("knarr: {} has diverged data, and is purged only by its name", name_of(volume));
    }
    others
}

pub(super) async fn warn_of_full_disks(client: &Client) {
    match kept_volumes::nodes_low_on_space(client).await {
        Ok(nodes) => nodes.iter().for_each(|node| {
            eprintln!(
                "knarr: warning: node {node} is low on disk space, so deleting a claim there may \
                 erase its data at once; free some space, or lower --eviction-hard"
            );
        }),
        Err(error) => eprintln!("knarr: warning: failed to check the nodes' disk space: {error}"),
    }
}

fn name_of(volume: &Value) -> &str {
    text(volume, "/metadata/name")
}

pub(super) fn select(mut kept: Vec<Value>, names: &[String]) -> Result<Vec<Value>, Fatal> {
    for name in names {
        if !kept.iter().any(|volume| name_of(volume) == name) {
            return Err(Fatal(format!("{name} is not a kept volume: see `knarr volumes list`")));
        }
    }

    kept.retain(|volume| names.iter().any(|name| name_of(volume) == name));
    Ok(kept)
}

pub(super) async fn purge(
    client: &Client,
    volumes: &[Value],
    confirm: ConfirmFlags,
) -> Result<(), Fatal> {
    if volumes.is_empty() {
        println!("{NONE_KEPT}");
        return Ok(());
    }

    let effect = format!("{}\nThis deletes their data, and cannot be undone.", table(volumes));
    if !confirm.confirm(&effect, Unattended::Refuse)? {
        return Ok(());
    }

    for volume in volumes {
        let name = name_of(volume);
        let result = kept_volumes::purge(client, volume).await;
        result.map_err(|error| Fatal(format!("failed to purge {name}: {error}")))?;
        println!("Purging {name}: it is Terminating until its node has removed the data.");
    }
    Ok(())
}

fn row(volume: &Value) -> [String; 6] {
    let time = |annotation: &str| match annotated_time(volume, annotation) {
        Some(time) => format!("{time:.0}"),
        None => "unknown".to_owned(),
    };
    if is_kept_snapshot(volume) {
        let [namespace, name] =
            ["/spec/volumeSnapshotRef/namespace", "/spec/volumeSnapshotRef/name"]
                .map(|field| text(volume, field));
        let data = Handle::parse(text(volume, "/status/snapshotHandle"));
        let size = volume["status"]["restoreSize"].as_i64().map(Quantity::from_bytes);
        return [
            name_of(volume).to_owned(),
            format!("{namespace}/{name} (snapshot)"),
            data.map(|data| data.node).unwrap_or_default(),
            size.map(|size| size.to_string()).unwrap_or_default(),
            time(KEPT_SINCE),
            time(KEPT_UNTIL),
        ];
    }

    let namespace = text(volume, "/spec/claimRef/namespace");
    let (kind, expiry) = match (has(volume, DIVERGED), has(volume, COPY_OF)) {
        (true, _) => (" (diverged)", "never".to_owned()),
        (_, true) => (" (old copy)", time(KEPT_UNTIL)),
        _ => ("", time(KEPT_UNTIL)),
    };

    [
        name_of(volume).to_owned(),
        format!("{namespace}/{}{kind}", text(volume, "/spec/claimRef/name")),
        host(volume).to_owned(),
        text(volume, "/spec/capacity/storage").to_owned(),
        time(KEPT_SINCE),
        expiry,
    ]
}

fn table(volumes: &[Value]) -> String {
    let mut rows = vec![HEADER.map(str::to_owned)];
    rows.extend(volumes.iter().map(row));
    let widths: [usize; 6] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));

    let lines = rows.iter().map(|row| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    });
    lines.collect::<Vec<_>>().join("\n")
}
