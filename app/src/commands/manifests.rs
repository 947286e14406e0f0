//! `knarr manifests`: shows the status of each file in the manifests directory.

use clap::Args;
use knarr_api_core::json::items;
use knarr_api_core::{Resource, encoded};
use knarr_json_core::json;
use knarr_manifests_core::{LABEL, NAMESPACE, State, Status};
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;

use crate::commands::token::ClusterFlags;

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");

/// Flags of `knarr manifests`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ManifestsFlags {
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(flags: ManifestsFlags) -> Result<(), Fatal> {
    let client = flags.cluster.connect()?.client;
    let selector = encoded(LABEL);
    let maps = client.list(CONFIG_MAPS, NAMESPACE, &format!("labelSelector={selector}")).await?;
    let mut statuses: Vec<Status> = items(&maps, "/items").filter_map(Status::read).collect();
    statuses.sort_by(|a, b| a.file.cmp(&b.file));

    let width = statuses.iter().map(|status| status.file.len()).max().unwrap_or_default().max(4);
    let mut text = format!("{:width$}  STATE    OBJECTS  MESSAGE", "FILE");
    for Status { file, state, message, objects, .. } in &statuses {
        let state = format!("{state:?}");
        let count = objects.len();
        text += format!("\n{file:width$}  {state:7}  {count:<7}  {message}").trim_end();
    }
    flags.output.print(&json!({"manifests": statuses}), &text)?;

    match statuses.iter().filter(|status| status.state == State::Failed).count() {
        0 => Ok(()),
        count => Err(Fatal(format!("{count} of {} manifests failed", statuses.len()))),
    }
}
