//! Fetches the data for a page, at the point in time in its URL.

use std::time::Duration;

use knarr_dashboard_core::{BREAKAGE, ErrorHtml, LAST_CHANGE, Location, REVISIONS, Time};
use knarr_diagnosis::{Cluster, Connection, Error};

/// The number of revisions per page, of which most may be status updates.
const REVISION_COUNT: usize = 50;
/// The timeout for probing the server's history, which blocks while the store has no leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Renders the frame of a page, or the part that the query names.
pub(crate) async fn render(cluster: &Cluster, path: &str, query: &str, flags: &str) -> String {
    // The script puts `part` first in the query, so that it can be stripped before links are built.
    match query.strip_prefix("part=").map(|it| it.split_once('&').unwrap_or((it, ""))) {
        Some((name, query)) => {
            let mut at = Location::parse(path, query);
            at.flags = flags.into();
            let part = part(cluster, name, &at).await;
            part.unwrap_or_else(|error| knarr_dashboard_core::error(&at, &error.into()))
        }
        None => frame(cluster, Location::parse(path, query)).await,
    }
}

async fn at_moment(cluster: &Cluster, at: &Location) -> Result<Cluster, Error> {
    match at.get("at") {
        "" => Ok(cluster.clone()),
        moment => cluster.at(moment, at.nearest_namespace()).await,
    }
}

async fn frame(cluster: &Cluster, mut at: Location) -> String {
    let time = match at_moment(cluster, &at).await.map(|it| it.moment().cloned()) {
        Ok(Some(moment)) => {
            // Pin a relative time: a link to "ten minutes ago" would show something else each time.
            if moment.at != at.get("at") {
                at = at.with("at", &moment.at);
            }
            Time::Past(moment.time)
        }
        Ok(None) => match tokio::time::timeout(PROBE_TIMEOUT, cluster.check_history()).await {
            Ok(Err(Error::NoHistory)) => Time::OnlyNow,
            // Each part reports its own errors, and the sites can be read without a leader.
            _ => Time::Now,
        },
        Err(error) => Time::Failed(error.into()),
    };

    knarr_dashboard_core::frame(&at, cluster.server(), &time, knarr_os::clock::now())
}

async fn part(cluster: &Cluster, name: &str, at: &Location) -> Result<String, Error> {
    let cluster = at_moment(cluster, at).await?;
    Ok(match name {
        REVISIONS => match cluster.ask(|it| knarr_dashboard_core::object_path(at, it)).await? {
            Ok(path) => {
                let mut history = cluster.history(&path, REVISION_COUNT).await?;
                cluster.add_users(at.history_scope(), &mut history.revisions).await?;
                knarr_dashboard_core::revisions(at, &history.revisions, history.older)
            }
            Err(ErrorHtml(html)) => html,
        },
        LAST_CHANGE => last_change(&cluster, at).await?,
        BREAKAGE => {
            let from = at.get("from");
            let to = at.get("to");
            let namespace = at.nearest_namespace();
            let since = Some(at.get("since")).filter(|since| !since.is_empty());
            let breakage = cluster.bisect(Connection { from, to, namespace }, since).await?;
            knarr_dashboard_core::breakage(at, breakage.as_ref())
        }
        _ => cluster.ask(|snapshot| knarr_dashboard_core::part(name, at, snapshot)).await?,
    })
}

async fn last_change(cluster: &Cluster, at: &Location) -> Result<String, Error> {
    let problem = cluster.ask(|it| knarr_dashboard_core::object_problem(at, it)).await?;
    let Some((target, mut finding)) = problem else { return Ok(String::new()) };

    cluster.add_last_change(&target, at.nearest_namespace(), &mut finding).await;
    cluster.ask(|it| knarr_dashboard_core::last_change(at, &finding, it)).await
}
