//! Remembers which upstream servers respond. Times count from any fixed moment.
//!
//! One slow name must not take a server out of use, since the next one may not know its private
//! zones. So a server is down only if it has sent nothing at all while a query failed, and the
//! caller sends it a health check when a query is slow.

use alloc::collections::BTreeMap;
use core::net::SocketAddr;
use core::time::Duration;

/// The least time between two health checks of a server.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most servers that are remembered. Only changes of the configuration add any.
const MAX_SERVERS: usize = 1_024;

#[derive(Debug, Default)]
struct ServerState {
    is_down: bool,
    responded_at: Option<Duration>,
    checked_at: Option<Duration>,
}

/// The health of the upstream servers. An unknown server is up.
#[derive(Debug, Default)]
pub struct UpstreamHealth(BTreeMap<SocketAddr, ServerState>);

impl UpstreamHealth {
    /// Whether the server should be tried after the others.
    pub fn is_down(&self, server: SocketAddr) -> bool {
        self.0.get(&server).is_some_and(|state| state.is_down)
    }

    /// Records a response with any code. Returns whether the server was down.
    pub fn record_response(&mut self, server: SocketAddr, now: Duration) -> bool {
        let state = self.state(server);
        state.responded_at = Some(now);
        core::mem::take(&mut state.is_down)
    }

    /// Records a query without a response. Returns whether that takes the server down.
    pub fn record_failure(&mut self, server: SocketAddr, sent_at: Duration) -> bool {
        let state = self.state(server);
        let goes_down = !state.is_down && state.responded_at < Some(sent_at);
        state.is_down |= goes_down;
        goes_down
    }

    /// Whether a health check may be sent now. If so, it counts as sent.
    pub fn begin_check(&mut self, server: SocketAddr, now: Duration) -> bool {
        let state = self.state(server);
        let is_due = state.checked_at.is_none_or(|at| now >= at + CHECK_INTERVAL);
        if is_due {
            state.checked_at = Some(now);
        }
        is_due
    }

    fn state(&mut self, server: SocketAddr) -> &mut ServerState {
        if self.0.len() >= MAX_SERVERS && !self.0.contains_key(&server) {
            self.0.clear();
        }
        self.0.entry(server).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_down_only_if_it_was_silent_for_a_whole_query() {
        let server = "192.0.2.1:53".parse().unwrap();
        let second = Duration::from_secs;
        let mut health = UpstreamHealth::default();

        health.record_response(server, second(2));
        assert!(!health.record_failure(server, second(1)) && !health.is_down(server));
        assert!(health.record_failure(server, second(3)) && health.is_down(server));

        let checks = [5, 5, 6].map(|now| health.begin_check(server, second(now)));
        assert_eq!(checks, [true, false, true]);
        assert!(health.record_response(server, second(6)) && !health.is_down(server));
    }
}
