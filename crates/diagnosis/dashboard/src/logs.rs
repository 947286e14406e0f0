//! Reads the logs of a page into one response, because a browser opens only six connections.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use knarr_dashboard_core::{Location, LogStream};
use knarr_diagnosis::Cluster;

type Output = BoxStream<'static, Bytes>;

/// Opens the logs at a location. The failure of a single log is part of the output.
pub(crate) async fn open(cluster: &Cluster, at: &Location) -> Result<Output, String> {
    let logs = cluster.ask(|known| knarr_dashboard_core::log_streams(at, known)).await;
    let logs = logs.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let is_interleaved = logs.iter().all(LogStream::is_interleaved);
    let outputs = logs.into_iter().map(|log| read(cluster.clone(), log).flatten_stream().boxed());
    let outputs = Vec::from_iter(outputs);
    Ok(match is_interleaved {
        true => stream::select_all(outputs).boxed(),
        false => stream::iter(outputs).flatten().boxed(),
    })
}

async fn read(cluster: Cluster, log: LogStream) -> Output {
    match cluster.stream(&log.target).await {
        Ok(body) => stream::unfold(Some((body, log)), next).boxed(),
        Err(error) => stream::iter([log.finish(Some(&error.to_string())).into()]).boxed(),
    }
}

/// A response that has not ended, with its converter.
type Reading = Option<(Incoming, LogStream)>;

async fn next(reading: Reading) -> Option<(Bytes, Reading)> {
    let (mut body, mut log) = reading?;
    Some(match body.frame().await {
        Some(Ok(frame)) => {
            (log.push(&frame.into_data().unwrap_or_default()).into(), Some((body, log)))
        }
        Some(Err(error)) => (log.finish(Some(&error.to_string())).into(), None),
        None => (log.finish(None).into(), None),
    })
}
