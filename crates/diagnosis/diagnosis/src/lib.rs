//! Fetches the API responses that a diagnosis needs, from the present or from a past revision.

mod fetch;
mod history;
mod regression;
mod timeline;

use std::fmt;
use std::time::Duration;

use futures_util::future::try_join_all;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use jiff::Timestamp;
use knarr_api_core::{ClientError, Status};
use knarr_client::Client;
use knarr_diagnosis_core::DiagnosisError;
use knarr_diagnosis_core::Snapshot;

pub use history::{Connection, History};

/// How many requests of one diagnosis are sent at once.
const CONCURRENCY: usize = 8;
/// The maximum size of an error response.
const MAX_STATUS: usize = 64 << 10;

/// Why a cluster cannot be read at all.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server at this URL did not answer.
    #[error(
        "no answer from the API server at {0}: {1}; check that the cluster is running (`knarr \
         status`; `knarr up` starts it), or select another with --kubeconfig or --context"
    )]
    Unreachable(String, String),
    /// The server has no point-in-time reads.
    #[error("this API server keeps no history: only knarr serves past states")]
    NoHistory,
    /// The point in time is before the beginning of the history.
    #[error("{0}")]
    Gone(String),
    /// The server refused a required request.
    #[error("{0}")]
    Refused(DiagnosisError),
}

impl From<Error> for DiagnosisError {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(error) => error,
            other => Self::Request(other.to_string()),
        }
    }
}

/// A past point in time.
#[derive(Clone, Debug)]
pub struct Moment {
    /// The user's input.
    given: String,
    /// The revision, or the user's input if it could not be resolved.
    pub at: String,
    /// When the revision was written, if the server says so.
    pub time: Option<Timestamp>,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.given {
            given if *given != self.at => write!(f, "{given} (revision {})", self.at),
            given if given.parse::<u64>().is_ok() => write!(f, "revision {given}"),
            given => f.write_str(given),
        }
    }
}

/// A cluster, now or at a past moment.
#[derive(Clone)]
pub struct Cluster {
    client: Client,
    server: String,
    moment: Option<Moment>,
    max_items: Option<usize>,
    timeout: Option<Duration>,
}

impl Cluster {
    /// The present state of the cluster. `server` is its URL, for messages.
    pub fn new(client: Client, server: String) -> Self {
        Self { client, server, moment: None, max_items: None, timeout: None }
    }

    /// Sets how long to wait for a node's response, and for the search of the history.
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout, ..self }
    }

    /// Treats an unpaged list of more than `count` objects as refused, instead of reading it.
    #[must_use]
    pub fn with_max_items(self, count: usize) -> Self {
        Self { max_items: Some(count), ..self }
    }

    /// The client, which reads the present.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The API server's URL.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// The moment that is read; `None` for the present.
    pub fn moment(&self) -> Option<&Moment> {
        self.moment.as_ref()
    }

    /// Repeats `question`, fetching the responses that it lacked, until it lacks none.
    ///
    /// # Errors
    /// [`Error`]. A refusal of a single path is an answer, not an error.
    pub async fn ask<T>(&self, question: impl Fn(&Snapshot) -> T) -> Result<T, Error> {
        Ok(self.ask_with_snapshot(question).await?.0)
    }

    /// As [`Self::ask`], with the responses that were read.
    async fn ask_with_snapshot<T>(
        &self,
        question: impl Fn(&Snapshot) -> T,
    ) -> Result<(T, Snapshot), Error> {
        let mut snapshot = match &self.moment {
            Some(moment) => Snapshot::new(moment.time.unwrap_or_else(knarr_os::clock::now))
                .at_moment(&moment.at),
            None => Snapshot::new(knarr_os::clock::now()).with_nodes(),
        };

        loop {
            let missing = {
                let answer = question(&snapshot);
                let missing = Vec::from_iter(snapshot.take_missing());
                if missing.is_empty() {
                    return Ok((answer, snapshot));
                }
                missing
            };

            for paths in missing.chunks(CONCURRENCY) {
                let requests: Vec<_> = paths.iter().map(|path| self.fetch(path)).collect();
                for (path, answer) in paths.iter().zip(try_join_all(requests).await?) {
                    snapshot.insert(path.clone(), answer);
                }
            }
        }
    }

    /// Opens a stream, such as a followed log.
    ///
    /// # Errors
    /// [`Error::Unreachable`] or [`Error::Refused`].
    pub async fn stream(&self, target: &str) -> Result<Incoming, Error> {
        let response = self.open(target, "*/*").await?;
        response.map(http::Response::into_body).map_err(|status| Error::Refused(status.into()))
    }

    /// A successful response, or the server's refusal.
    async fn open(
        &self,
        target: &str,
        accept: &str,
    ) -> Result<Result<http::Response<Incoming>, Status>, Error> {
        let error = match self.client.open(target, accept).await {
            Ok(response) if response.status().is_success() => return Ok(Ok(response)),
            Ok(response) => {
                let code = response.status().as_u16();
                let body = http_body_util::Limited::new(response.into_body(), MAX_STATUS);
                let body = body.collect().await.map(|it| it.to_bytes()).unwrap_or_default();
                ClientError::of_answer(code, &body)
            }
            Err(error) => error,
        };

        match error {
            ClientError::Refused(status) => Ok(Err(status)),
            ClientError::Unknown(cause) => Err(self.unreachable(cause)),
        }
    }

    fn unreachable(&self, why: impl ToString) -> Error {
        Error::Unreachable(self.server.clone(), why.to_string())
    }
}
