//! Executes a plan's requests and writes, as directed by its [`Execution`].

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{FutureExt, join_all};
use knarr_api_core::{ObjectKey, Reason, Status};
use knarr_client::{Client, ClientError};
use knarr_json_core::Value;
use knarr_pki::Signer;
use knarr_reconcile_core::{
    Ask, EventSource, Execution, Finished, Outcome, Step, Usage, Verdict, WorkItem, Write,
    classify_failure, parse_write_response,
};
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::call_limits::Callees;
use crate::metrics;
use knarr_informer::Recorder;

/// Executes the plans of one controller.
#[derive(Clone)]
pub(crate) struct PlanExecutor {
    pub(crate) client: Client,
    /// The informers' client.
    pub(crate) watcher: Client,
    pub(crate) signer: Option<Arc<Signer>>,
    pub(crate) controller: &'static str,
    pub(crate) event_source: &'static str,
    pub(crate) recorder: Recorder,
    pub(crate) callees: Callees,
}

/// Executes a job and catches panics. After one the outcome is unknown, so the key runs again.
async fn guarded(
    answer: impl Future<Output = Result<Value, ClientError>>,
) -> Result<Value, ClientError> {
    let caught = AssertUnwindSafe(answer).catch_unwind().await;
    caught.unwrap_or_else(|_| Err(ClientError::Unknown("the controller panicked".into())))
}

impl PlanExecutor {
    /// Executes a job's plan, and returns its outcome.
    pub(crate) async fn execute(self, job: WorkItem) -> (WorkItem, Outcome) {
        let began = Instant::now();
        let key = job.key.object.clone();
        let mut execution = Execution::new(job);
        while let Some(step) = execution.next() {
            let answers = match step {
                Step::Ask(asks) => join_all(asks.iter().map(|ask| guarded(self.answer(ask)))).await,
                Step::Write(writes) => {
                    join_all(writes.iter().map(|write| guarded(self.write(&key, write)))).await
                }
            };
            execution.handle(answers);
        }

        let Finished { job, outcome, events } = execution.finish();
        metrics::record_plan(&job.plan, &outcome, began);
        for event in events {
            let source = EventSource { component: self.event_source, host: String::new() };
            self.recorder.record(&self.client, source, event);
        }
        (job, outcome)
    }

    async fn answer(&self, ask: &Ask) -> Result<Value, ClientError> {
        if let Some(request) = ask.request() {
            let _permit = match ask {
                Ask::Post { path, .. } => self.callees.acquire_permit(path).await,
                _ => None,
            };
            let is_watched = matches!(ask, Ask::Watched { .. });
            let client = if is_watched { &self.watcher } else { &self.client };
            let answer = match ask.timeout() {
                Some(limit) => {
                    timeout(limit, client.request(&request)).await.unwrap_or_else(|_| {
                        let message = format!("timed out after {limit:?}");
                        Err(ClientError::Refused(Status::new(Reason::ServiceUnavailable, message)))
                    })
                }
                None => client.request(&request).await,
            };

            if let Err(error) = &answer {
                let is_routine = ask.expects_errors()
                    || error.is(Reason::NotFound)
                    || error.is(Reason::TooManyRequests);
                let controller = self.controller;
                if is_routine {
                    debug!(controller, target = request.target, %error, "query failed");
                } else {
                    warn!(controller, target = request.target, %error, "query failed");
                }
            }
            return answer;
        }

        match ask {
            Ask::Certificate { request_pem, usage, seconds } => {
                let signed = self.sign(request_pem, *usage, *seconds);
                signed
                    .map(Value::from)
                    .map_err(|cause| ClientError::Refused(Status::internal(cause)))
            }
            other => unreachable!("the API server knows {other:?}"),
        }
    }

    fn sign(&self, request: &str, usage: Usage, seconds: u64) -> Result<String, String> {
        let signer = self.signer.as_ref().ok_or("no signing CA is configured")?;
        let usage = match usage {
            Usage::Client => knarr_pki::Usage::Client,
            Usage::Server => knarr_pki::Usage::Server,
        };
        signer.sign(request, usage, Duration::from_secs(seconds)).map_err(|error| error.to_string())
    }

    async fn write(&self, key: &ObjectKey, write: &Write) -> Result<Value, ClientError> {
        let response = self.client.request_unparsed(&write.request()).await;
        let answer = response.and_then(|response| parse_write_response(&response));
        if let Err(error) = &answer {
            let controller = self.controller;
            let resource = write.resource();
            match classify_failure(write, error) {
                Verdict::Done | Verdict::Late => {
                    debug!(
                        controller,
                        %key,
                        %resource,
                        %error,
                        "write conflicted with a newer change"
                    );
                }
                Verdict::Refused if error.is(Reason::TooManyRequests) => {
                    debug!(controller, %key, %resource, %error, "write throttled");
                }
                Verdict::Refused => warn!(controller, %key, %resource, %error, "write refused"),
                Verdict::Unknown => {
                    warn!(controller, %key, %resource, %error, "write outcome is unknown")
                }
            }
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_in_a_request_is_an_unknown_outcome() {
        let answer = guarded(async { panic!("on purpose") }).await;
        assert!(matches!(answer, Err(ClientError::Unknown(_))));
    }
}
