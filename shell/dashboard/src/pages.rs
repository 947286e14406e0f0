//! Fetches the data for a page, at the point in time in its URL.

use std::time::Duration;

use hyper::body::Incoming;
use knarr_api_core::encoded;
use knarr_dashboard_core::{BREAKAGE, Location, REVISIONS, Time};
use knarr_diagnosis::{Cluster, Connection, Error};

/// The number of revisions per page.
const REVISION_COUNT: usize = 10;
/// The timeout for probing the server's history, which blocks while the store has no leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of earlier lines shown when a log is followed.
const TAIL_LINES: usize = 500;

/// Renders the frame of a page, or the part that the query names.
pub(crate) async fn render(cluster: &Cluster, path: &str, query: &str, flags: &str) -> String {
    // The script puts `part` first in the query, so that it can be stripped before links are built.
    match query.strip_prefix("part=").map(|it| it.split_once('&').unwrap_or((it, ""))) {
        Some((name, query)) => {
            let mut at = Location::parse(path, query);
            at.flags = flags.into();
            let part = part(cluster, name, &at).await;
            part.unwrap_or_else(|error| knarr_dashboard_core::error(&at, &error.to_string()))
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
        Err(error) => Time::Failed(error.to_string()),
    };
    knarr_dashboard_core::frame(&at, cluster.server(), &time, knarr_clock::now())
}

async fn part(cluster: &Cluster, name: &str, at: &Location) -> Result<String, Error> {
    let cluster = at_moment(cluster, at).await?;
    Ok(match name {
        REVISIONS => match cluster.ask(|it| knarr_dashboard_core::object_path(at, it)).await? {
            Ok(path) => {
                let history = cluster.history(&path, REVISION_COUNT).await?;
                knarr_dashboard_core::revisions(at, &history.revisions, history.older)
            }
            Err(instead) => instead,
        },
        BREAKAGE => {
            let (from, to, namespace) = (at.get("from"), at.get("to"), at.nearest_namespace());
            let since = Some(at.get("since")).filter(|since| !since.is_empty());
            let breakage = cluster.bisect(Connection { from, to, namespace }, since).await?;
            knarr_dashboard_core::breakage(at, breakage.as_ref())
        }
        _ => cluster.ask(|known| knarr_dashboard_core::part(name, at, known)).await?,
    })
}

/// Follows the log of the Pod at a location.
pub(crate) async fn log(cluster: &Cluster, at: &Location) -> Result<Incoming, String> {
    let pod = at.object().filter(|it| it.resource == "pods" && !it.namespace.is_empty());
    let pod = pod.ok_or("Only Pods have logs.")?;
    let [namespace, name, container] =
        [&pod.namespace, &pod.name, at.get("container")].map(encoded);
    let mode = if at.get("previous").is_empty() { "follow" } else { "previous" };
    let query = format!("container={container}&tailLines={TAIL_LINES}&{mode}=true");
    let target = format!("/api/v1/namespaces/{namespace}/pods/{name}/log?{query}");
    cluster.stream(&target).await.map_err(|error| error.to_string())
}
