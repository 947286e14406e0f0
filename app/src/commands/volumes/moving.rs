//! `knarr volumes move`.

use std::time::Duration;

use clap::Args;
use knarr_client::Client;
use knarr_pod_api_core::volume_transfers::{Cause, MOVE_TO, Move, Phase, host};
use knarr_process::fatal::Fatal;
use knarr_process::parse::duration;
use knarr_views_core::Pod;

use super::request::{Volume, has_workload, require_success};
use crate::commands::token::ClusterFlags;

/// Flags of `knarr volumes move`.
#[derive(Clone, Debug, Args)]
pub(super) struct MoveFlags {
    /// Name of the PersistentVolumeClaim.
    #[arg(value_name = "CLAIM")]
    claim: String,
    /// Namespace of the claim.
    #[arg(long, short, default_value = "default", value_name = "NAME")]
    namespace: String,
    /// Node to move it to.
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<String>,
    /// Cancel the claim's move. The volume stays where it was.
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
    /// Time to wait for the Pods to be Ready on the new node.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    timeout: Duration,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(super) async fn run(flags: MoveFlags) -> Result<(), Fatal> {
    let client = flags.cluster.connect()?.client;
    let volume = Volume::of_claim(&client, &flags.namespace, &flags.claim).await?;
    match &flags.to {
        Some(to) => move_to(&client, &volume, to, flags.timeout).await,
        None => cancel(&client, &volume).await,
    }
}

async fn move_to(
    client: &Client,
    volume: &Volume,
    to: &str,
    timeout: Duration,
) -> Result<(), Fatal> {
    let claim = volume.claim();
    let pods = volume.pods(client).await?;
    let ready =
        pods.iter().map(Pod).filter(|pod| pod.is_ready() && !pod.metadata().is_terminating());
    let expected = ready.count().max(has_workload(&pods).into());

    match volume.state.active_move() {
        Some(other) if other.to != to => {
            return Err(Fatal(format!(
                "{claim} is being moved to node {}: wait for that, or cancel it with --cancel",
                other.to
            )));
        }
        Some(_) => {}
        None if host(&volume.tree) == to => {
            println!("{claim} is on node {to} already.");
            return Ok(());
        }
        None => volume.annotate(client, MOVE_TO, Some(to)).await?,
    }

    let ended = volume.follow(client, volume.last_ended(), |it| it.to == to).await?;
    require_success(volume, &ended)?;
    let pods = volume.wait_for_pods(client, &ended, expected, timeout).await?;

    if !ended.cause.is_lossless() {
        let outcome = format!(
            "{claim} is on node {to}, but not by a move: the data on node {} is a diverged kept \
             volume",
            ended.from
        );
        if ended.cause != Cause::Recovery {
            return Err(Fatal(format!("{outcome}, because the standby copy was promoted")));
        }
        println!("{outcome}, because node {to} was the owner before a restore.{pods}");
        return Ok(());
    }

    let mut claims = Vec::new();
    for name in &ended.volumes {
        claims.push(Volume::get(client, name).await?.claim().to_string());
    }
    println!("Moved {} to node {to}.{pods}", claims.join(", "));
    println!("The old copy is a kept volume on node {}: see `knarr volumes list`.", ended.from);
    Ok(())
}

async fn cancel(client: &Client, volume: &Volume) -> Result<(), Fatal> {
    let claim = volume.claim();
    let Some(Move { id, cause, from, requested_on, .. }) = volume.state.active_move() else {
        volume.annotate(client, MOVE_TO, None).await?;
        let has_request = volume.annotation(MOVE_TO).is_some();
        println!(
            "{}",
            if has_request {
                format!("Withdrew the request to move {claim}.")
            } else {
                format!("{claim} is not being moved.")
            }
        );
        return Ok(());
    };
    match cause {
        Cause::Request => {
            Volume::get(client, requested_on).await?.annotate(client, MOVE_TO, None).await?
        }
        Cause::Drain => {
            return Err(Fatal(format!(
                "a drain moves {claim}: cancel it with `kubectl uncordon {from}`"
            )));
        }
        _ => {
            return Err(Fatal(format!(
                "the standby copy of {claim} is being promoted, which cannot be cancelled"
            )));
        }
    }

    let ended = volume.follow(client, id - 1, |it| it.id == *id).await?;
    if ended.phase == Phase::Succeeded {
        return Err(Fatal(format!(
            "it was too late to cancel: {claim} is on node {} now",
            ended.to
        )));
    }
    println!("Cancelled. {claim} stays on node {from}.");
    Ok(())
}
