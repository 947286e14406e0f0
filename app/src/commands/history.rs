//! `knarr history`: prints the timeline that the API server serves.

use clap::Args;
use knarr_diagnosis_core::{Target, timeline, visible};
use knarr_history_core::{Show, TimelineQuery};
use knarr_os::clock::{local_zone, resolve_time_of_day};
use knarr_process::fatal::Fatal;
use knarr_process::output::{Format, print_line};

use super::why::ClusterFlags;

/// The most writes that are read past `--limit`, so that the oldest change is shown whole.
const MAX_REST: usize = 200;

/// Flags of `knarr history`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TimelineFlags {
    /// An object or a kind, as for kubectl: deploy/web or secrets [default: the whole namespace].
    #[arg(value_name = "OBJECT")]
    words: Vec<String>,
    /// List all namespaces, and cluster-scoped objects.
    #[arg(long, short = 'A', conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Also list status updates and the writes of built-in controllers.
    #[arg(long)]
    all: bool,
    /// List only edits after this revision or time, such as -1h.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    since: Option<String>,
    /// List only edits up to this revision or time.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    until: Option<String>,
    /// Number of edits to list.
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000))]
    limit: u16,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub(crate) async fn run(flags: TimelineFlags) -> Result<(), Fatal> {
    if flags.all_namespaces && Target::split(&flags.words).is_some() {
        return Err(Fatal("an object cannot be named with -A: use -n".to_owned()));
    }
    let (cluster, namespace) = flags.cluster.connect()?;
    let namespace =
        if flags.all_namespaces { "" } else { namespace.as_deref().unwrap_or("default") };

    let query = TimelineQuery {
        scope: cluster.ask(|known| timeline::scope(&flags.words, namespace, known)).await??,
        show: if flags.all { Show::All } else { Show::Edits },
        since: resolve_time_of_day(flags.since.as_deref().unwrap_or_default()),
        until: resolve_time_of_day(flags.until.as_deref().unwrap_or_default()),
        limit: flags.limit.into(),
        ..TimelineQuery::default()
    };
    let mut page = cluster.timeline(&query).await?;
    if flags.output != Format::Text {
        return flags.output.print(&knarr_json_core::to_value(&page)?, "");
    }

    // Part of a change would get the wrong undo command.
    if let Some(older) = page.older
        && query.scope.resource.is_empty()
        && page.entries.last().is_some_and(|entry| entry.session.is_some())
    {
        let next = TimelineQuery { until: older.to_string(), limit: MAX_REST, ..query.clone() };
        page.complete_oldest_change(cluster.timeline(&next).await?);
    }

    for warning in &page.warnings {
        eprintln!("Warning: {}", visible(warning));
    }
    if page.entries.is_empty() {
        eprintln!("The history has no such edits that you may read.");
    }
    if let Some(older) = page.older {
        eprintln!("For older edits, add --until {older}");
    }

    // The newest edit is printed last, next to the prompt.
    let zone = local_zone();
    let selection = flags.cluster.selection();
    for change in timeline::changes(&page.entries, &query.scope).iter().rev() {
        print_line(timeline::render(change, &zone, &selection).trim_end());
    }
    Ok(())
}
