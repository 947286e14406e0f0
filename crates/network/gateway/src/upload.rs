//! Tracks the upload of a request body to an endpoint, for the size limit and for timeouts that
//! count only the endpoint's pauses.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::StatusCode;
use http_body::Body;
use knarr_gateway_core::{Rule, Transport};
use knarr_os::sync::lock;
use tokio::time::Instant;

use crate::admission::longest_timeout;
use crate::body::IDLE;
use crate::exchange::TIMED_OUT;
use crate::proxy::Refusal;

pub(crate) const TOO_LARGE: Refusal =
    (StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large\n");

/// The rule's settings with a default send timeout; `None` if there is nothing to supervise.
///
/// While an endpoint does not read, the gateway does not either, and cannot see the client leave.
pub(crate) fn upload_limits(rule: &Rule, body: &impl Body) -> Option<Transport> {
    let configured = rule.transport.as_deref().cloned();
    if body.is_end_stream() {
        return configured;
    }

    let mut transport = configured.unwrap_or_default();
    transport.send_timeout.get_or_insert(IDLE.max(longest_timeout(rule)));
    Some(transport)
}

/// What a request is waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// More of the client's body.
    Receiving,
    /// The endpoint to read more.
    Sending,
    /// The response.
    Sent,
}

struct Progress {
    phase: Phase,
    since: Instant,
    /// The remaining size budget in bytes; `None` once it is exceeded.
    left: Option<u64>,
}

/// The progress of one request body.
pub(crate) struct Upload(Mutex<Progress>);

impl Upload {
    /// Refuses a body that is known to be too large.
    pub(crate) fn begin(transport: &Transport, body: &impl Body) -> Result<Arc<Self>, Refusal> {
        let left = transport.max_body.unwrap_or(u64::MAX);
        if body.size_hint().lower() > left {
            return Err(TOO_LARGE);
        }
        let phase = if body.is_end_stream() { Phase::Sent } else { Phase::Sending };
        Ok(Arc::new(Self(Mutex::new(Progress { phase, since: Instant::now(), left: Some(left) }))))
    }

    /// Counts more bytes, and returns whether the body is within its limit.
    pub(crate) fn advance(&self, phase: Phase, bytes: usize) -> bool {
        let mut progress = lock(&self.0);
        let left = progress.left.and_then(|left| left.checked_sub(bytes as u64));
        *progress = Progress { phase, since: Instant::now(), left };
        left.is_some()
    }

    /// Waits for the response, unless the endpoint pauses for too long.
    pub(crate) async fn supervise<T>(
        &self,
        transport: &Transport,
        response: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        lock(&self.0).since = Instant::now();
        let mut response = pin!(response);
        let timeouts = [transport.send_timeout, transport.read_timeout];
        let shortest = timeouts.into_iter().flatten().fold(Duration::from_hours(1), Ord::min);

        loop {
            // A change of phase can bring the deadline forward, but to no earlier than this.
            let next = Instant::now() + shortest;
            let wake = self.deadline(transport).map_or(next, |deadline| deadline.min(next));
            if let Ok(result) = tokio::time::timeout_at(wake, &mut response).await {
                let is_within_size_limit = lock(&self.0).left.is_some();
                return if is_within_size_limit { result } else { Err(TOO_LARGE) };
            }
            if self.deadline(transport).is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(TIMED_OUT);
            }
        }
    }

    fn deadline(&self, transport: &Transport) -> Option<Instant> {
        let progress = lock(&self.0);
        let timeout = match progress.phase {
            Phase::Receiving => None,
            Phase::Sending => transport.send_timeout,
            Phase::Sent => transport.read_timeout,
        };
        progress.since.checked_add(timeout?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn send_timeout_is_five_minutes_unless_the_route_allows_more() {
        for (route, expected) in [(None, 300), (Some(1), 300), (Some(900), 900)] {
            let rule = Rule { timeout: route.map(Duration::from_secs), ..Rule::default() };
            let limits = upload_limits(&rule, &String::from("body")).unwrap();
            assert_eq!(limits.send_timeout, Some(Duration::from_secs(expected)));
        }
    }
}
