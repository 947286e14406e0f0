//! `knarr volumes`: moves local volumes, promotes their standby copies, and lists and purges kept
//! ones.

mod kept;
mod moving;
pub(crate) mod promote;
mod request;

use clap::{Args, Subcommand};
use knarr_api_core::json::items;
use knarr_client::Client;
use knarr_components::kept_volumes;
use knarr_diagnosis_core::copies;
use knarr_json_core::json;
use knarr_os::clock::now;
use knarr_process::confirm::ConfirmFlags;
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;

use self::moving::MoveFlags;
use self::promote::PromoteFlags;
use crate::commands::token::ClusterFlags;

/// Flags of `knarr volumes`.
#[derive(Clone, Debug, Args)]
pub(crate) struct VolumesFlags {
    #[command(subcommand)]
    command: VolumesCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum VolumesCommand {
    /// List the kept volumes, oldest first, and the standby copies and moves.
    #[command(visible_alias = "ls")]
    List {
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Move a claim's volume to another node, with the other volumes of its Pods.
    ///
    /// The data is copied while the Pods run. They are then evicted, and start on the new node. The
    /// move runs in the cluster: if the command is interrupted, repeat it to follow the move again.
    Move(MoveFlags),
    /// Start claims on their standby copies, after their node is lost.
    ///
    /// Writes since the last copy are lost. The command prints its time, and asks.
    Promote(PromoteFlags),
    /// Delete kept volumes with their data.
    Purge {
        /// Names of the volumes.
        #[arg(value_name = "VOLUME", required_unless_present = "all")]
        volumes: Vec<String>,
        /// Purge all kept volumes but the diverged ones.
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
        VolumesCommand::List { output, cluster } => list(&cluster.connect()?.client, output).await,
        VolumesCommand::Move(flags) => moving::run(flags).await,
        VolumesCommand::Promote(flags) => promote::run(flags).await,
        VolumesCommand::Purge { volumes, all, cluster, confirm } => {
            let client = cluster.connect()?.client;
            let kept = kept_volumes::list(&client).await?;
            let selected =
                if all { kept::without_diverged(kept) } else { kept::select(kept, &volumes)? };
            kept::purge(&client, &selected, confirm).await
        }
    }
}

async fn list(client: &Client, output: Format) -> Result<(), Fatal> {
    let kept = kept_volumes::list(client).await?;
    let volumes = client.list(request::VOLUMES, "", "").await?;
    let mut copies: Vec<_> =
        items(&volumes, "/items").filter_map(|it| copies::summary(it, now())).collect();
    copies.sort_by_cached_key(|it| it["claim"].to_string());

    let mut listing = kept::listing(&kept);
    if !copies.is_empty() {
        listing = format!("{listing}\n\n{}", copies::table(&copies).trim_end());
    }
    output.print(&json!({"volumes": kept, "copies": copies}), &listing)?;
    kept::warn_of_full_disks(client).await;
    Ok(())
}
