//! `knarr volumes`: lists and purges the local volumes that are kept after their claims' deletion.

use clap::{Args, Subcommand};
use knarr_api_core::json::text;
use knarr_client::Client;
use knarr_components::kept_volumes;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::kept_volumes::{KEPT_SINCE, KEPT_UNTIL, annotated_time};
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;

use crate::commands::token::ClusterFlags;

const HEADER: [&str; 6] = ["VOLUME", "CLAIM", "NODE", "CAPACITY", "DELETED", "EXPIRES"];
const HOST: &str = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
const NONE_KEPT: &str = "No volumes are kept.";

/// Flags of `knarr volumes`.
#[derive(Clone, Debug, Args)]
pub(crate) struct VolumesFlags {
    #[command(subcommand)]
    command: VolumesCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum VolumesCommand {
    /// List the kept volumes, oldest first.
    #[command(visible_alias = "ls")]
    List {
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Delete kept volumes with their data.
    Purge {
        /// Names of the volumes.
        #[arg(value_name = "VOLUME", required_unless_present = "all")]
        volumes: Vec<String>,
        /// Purge all kept volumes.
        #[arg(long, conflicts_with = "volumes")]
        all: bool,
        #[command(flatten)]
        cluster: ClusterFlags,
        #[command(flatten)]
        confirm: ConfirmFlags,
    },
}

pub(crate) async fn run(flags: VolumesFlags) -> Result<(), Fatal> {
    match flags.command {
        VolumesCommand::List { output, cluster } => {
            let client = cluster.connect()?.client;
            let kept = kept_volumes::list(&client).await?;
            let listing = if kept.is_empty() { NONE_KEPT.to_owned() } else { table(&kept) };
            output.print(&json!({"volumes": kept}), &listing)?;
            warn_of_full_disks(&client).await;
            Ok(())
        }
        VolumesCommand::Purge { volumes, all, cluster, confirm } => {
            let client = cluster.connect()?.client;
            let kept = kept_volumes::list(&client).await?;
            let selected = if all { kept } else { select(kept, &volumes)? };
            purge(&client, &selected, confirm).await
        }
    }
}

async fn warn_of_full_disks(client: &Client) {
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

fn select(mut kept: Vec<Value>, names: &[String]) -> Result<Vec<Value>, Fatal> {
    for name in names {
        if !kept.iter().any(|volume| name_of(volume) == name) {
            return Err(Fatal(format!("{name} is not a kept volume: see `knarr volumes list`")));
        }
    }

    kept.retain(|volume| names.iter().any(|name| name_of(volume) == name));
    Ok(kept)
}

async fn purge(client: &Client, volumes: &[Value], confirm: ConfirmFlags) -> Result<(), Fatal> {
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
    let namespace = text(volume, "/spec/claimRef/namespace");

    [
        name_of(volume).to_owned(),
        format!("{namespace}/{}", text(volume, "/spec/claimRef/name")),
        text(volume, HOST).to_owned(),
        text(volume, "/spec/capacity/storage").to_owned(),
        time(KEPT_SINCE),
        time(KEPT_UNTIL),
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
