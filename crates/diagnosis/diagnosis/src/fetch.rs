//! Answers one path of a [`Snapshot`](knarr_diagnosis_core::Snapshot).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use jiff::Timestamp;
use knarr_api_core::json::text;
use knarr_api_core::{Status, encoded};
use knarr_diagnosis_core::DiagnosisError;
use knarr_diagnosis_core::{Answer, FACTS, LOG, LOOKUP, METADATA, Projection, TABLE};
use knarr_json_core::Value;

use crate::{Cluster, Error};

const JSON: &str = "application/json";
const AS_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
const AS_METADATA: &str =
    "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
/// How long to wait for the end of a container's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the facts of a Pod.
const FACTS_TIMEOUT: Duration = Duration::from_secs(5);
/// The body timeout: a little more than the API server's own request timeout.
const BODY_TIMEOUT: Duration = Duration::from_secs(65);
/// The response size limit, above a list of all Pods in a cluster of 5,000 nodes.
const MAX_BODY: usize = 2 << 30;
/// The response size limit with `max_items`, above a list of 10,000 Nodes with 50 images each.
const MAX_BOUNDED_BODY: usize = 256 << 20;
const MAX_LOG: usize = 1 << 20;
/// The size of the page that shows whether a list is too long.
const FIRST_PAGE: usize = 250;

/// A JSON response, with the time of its revision if that is a past one.
pub(crate) type Fetched = Result<(Value, Option<Timestamp>), Status>;

impl Cluster {
    pub(crate) async fn fetch(&self, path: &str) -> Result<Answer, Error> {
        if let Some(name) = path.strip_prefix(LOOKUP) {
            return Ok(Answer::Found(look_up(name).await));
        }
        if let Some(path) = path.strip_prefix(LOG) {
            // An unreachable node must not hold up the rest of the diagnosis.
            let timeout = self.timeout.unwrap_or(LOG_TIMEOUT);
            let answer = tokio::time::timeout(timeout, self.log(path)).await;
            return Ok(answer.unwrap_or_else(|_| late(timeout)));
        }
        if let Some(path) = path.strip_prefix(FACTS) {
            let timeout = self.timeout.unwrap_or(FACTS_TIMEOUT);
            let answer = tokio::time::timeout(timeout, self.facts(path)).await;
            return Ok(answer.unwrap_or_else(|_| late(timeout)));
        }

        let accept = if path.starts_with(TABLE) {
            AS_TABLE
        } else if path.starts_with(METADATA) {
            AS_METADATA
        } else {
            JSON
        };
        let (projection, path) = Projection::of(path);
        let moment = if path.starts_with("/api") { self.moment.as_ref() } else { None };
        let target = moment.map_or(path.into(), |it| format!("/at/{}{path}", encoded(&it.at)));

        Ok(match self.read_bounded(&target, accept, projection).await? {
            Ok((tree, _)) => Answer::Found(tree),
            Err(status) if status.code == 404 => Answer::Absent,
            Err(status) if status.code == 410 && moment.is_some() => {
                return Err(Error::Gone(status.message));
            }
            Err(status) => Answer::Refused(status.into()),
        })
    }

    /// A response that comes from a node, which is untrusted.
    async fn node_response(&self, path: &str) -> Result<Bytes, Answer> {
        let refused = |why: &dyn Display| Answer::Refused(DiagnosisError::Request(why.to_string()));
        let response = match self.open(path, "*/*").await.map_err(|why| refused(&why))? {
            // The container has not started, or the node does not report facts.
            Err(status) if [400, 404].contains(&status.code) => return Err(Answer::Absent),
            response => response.map_err(|status| Answer::Refused(status.into()))?,
        };
        let body = Limited::new(response.into_body(), MAX_LOG).collect().await;
        Ok(body.map_err(|why| refused(&why))?.to_bytes())
    }

    async fn log(&self, path: &str) -> Answer {
        let log = self.node_response(path).await;
        log.map_or_else(|answer| answer, |log| Answer::Found(String::from_utf8_lossy(&log).into()))
    }

    async fn facts(&self, path: &str) -> Answer {
        match self.node_response(path).await.map(|body| serde_json::from_slice(&body)) {
            Ok(Ok(tree)) => Answer::Found(tree),
            Ok(Err(why)) => Answer::Refused(DiagnosisError::Request(format!(
                "invalid JSON from the node: {why}"
            ))),
            Err(answer) => answer,
        }
    }

    /// Applies `max_items`. Servers ignore a limit on anything but a list.
    async fn read_bounded(
        &self,
        target: &str,
        accept: &str,
        projection: Projection,
    ) -> Result<Fetched, Error> {
        let is_paged = target.contains("?limit=") || target.contains("&limit=");
        let max = match self.max_items {
            Some(max) if !is_paged => max,
            _ => return self.read(target, accept, projection).await,
        };

        let separator = if target.contains('?') { '&' } else { '?' };
        let mut resource = String::new();
        // A small first page shows whether the whole list is worth reading.
        for limit in [FIRST_PAGE, max] {
            let page = format!("{target}{separator}limit={limit}");
            let list = match self.read(&page, accept, projection).await? {
                Ok((list, _)) if !text(&list, "/metadata/continue").is_empty() => list,
                complete => return Ok(complete),
            };

            resource = text(&list, "/kind").trim_end_matches("List").into();
            let remaining = list["metadata"]["remainingItemCount"].as_u64().unwrap_or_default();
            if remaining + limit as u64 > max as u64 {
                break;
            }
        }

        Ok(Err(Status::bad_request(format!("more than {max} {resource} objects are not read"))))
    }

    pub(crate) async fn get(&self, target: &str) -> Result<Fetched, Error> {
        self.read(target, JSON, Projection::All).await
    }

    async fn read(
        &self,
        target: &str,
        accept: &str,
        projection: Projection,
    ) -> Result<Fetched, Error> {
        let response = match self.open(target, accept).await? {
            Ok(response) => response,
            Err(status) => return Ok(Err(status)),
        };
        let time = response.headers().get("knarr-time").and_then(|it| it.to_str().ok());
        let time = time.and_then(|time| time.parse().ok());

        let max = self.max_items.map_or(MAX_BODY, |_| MAX_BOUNDED_BODY);
        let body = Limited::new(response.into_body(), max).collect();
        let body = tokio::time::timeout(BODY_TIMEOUT, body).await;
        let body = match body.map_err(|_| self.unreachable("incomplete response"))? {
            Err(error) if error.is::<LengthLimitError>() => {
                let message = format!("a response of more than {} MiB is not read", max >> 20);
                return Ok(Err(Status::bad_request(message)));
            }
            body => body.map_err(|error| self.unreachable(error))?.to_bytes(),
        };

        let invalid = |error| Status::internal(format!("invalid JSON from {target}: {error}"));
        Ok(projection.decode(&body).map(|tree| (tree, time)).map_err(invalid))
    }
}

fn late(timeout: Duration) -> Answer {
    let seconds = timeout.as_secs();
    let message =
        format!("the node did not answer in {seconds} s (knarr why --timeout waits longer)");
    Answer::Refused(DiagnosisError::Request(message))
}

/// Resolves a name on this machine. A node's resolver may give another result.
async fn look_up(name: &str) -> Value {
    let found = tokio::net::lookup_host((name, 0)).await;
    let addresses: BTreeSet<IpAddr> = found.into_iter().flatten().map(|it| it.ip()).collect();
    addresses.into_iter().map(|address| address.to_string()).collect()
}
