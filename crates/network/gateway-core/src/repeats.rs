//! Decides whether a request without a response is sent again, apart from a route's `retry`.
//!
//! A request that the endpoint has provably not processed is repeated whatever its method. Any
//! other is repeated only if it is idempotent, once, and before any byte of its response
//! (RFC 9110, 9.2.2).

/// How often an endpoint may refuse a request before the next endpoint gets it.
const MAX_REFUSALS: u8 = 3;

/// Why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendFailure {
    /// The connection closed before any of the request was written.
    Unsent,
    /// The endpoint guarantees that it has not processed the request: by `REFUSED_STREAM`, or by a
    /// GOAWAY with a lower stream ID (RFC 9113, 8.7).
    Refused,
    /// The endpoint closed the connection or the stream before any byte of a response.
    Closed,
    /// Anything else, such as part of a response or a vanished machine.
    Other,
}

/// Where a request is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// To the same endpoint, on any connection.
    AnyConnection,
    /// To the same endpoint, on a new connection.
    NewConnection,
    /// To the next endpoint.
    NextEndpoint,
}

/// The connection of one attempt.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionUse {
    /// Whether it uses HTTP/2.
    pub is_http2: bool,
    /// Whether it was open before the request. The endpoint may be closing such a connection.
    pub is_reused: bool,
}

/// The repeats that a request has left, at all endpoints.
#[derive(Debug)]
pub struct Repeats {
    may_be_processed_again: bool,
    refusals: u8,
}

impl Repeats {
    /// The state of a request that has not been sent yet.
    pub fn new(is_idempotent: bool) -> Self {
        Self { may_be_processed_again: is_idempotent, refusals: 0 }
    }

    /// Whether the request can be repeated after it was written, which takes a copy.
    pub fn needs_copy(&self, connection: ConnectionUse) -> bool {
        connection.is_http2 || connection.is_reused && self.may_be_processed_again
    }

    /// Records a failure. `None` if it is final.
    pub fn after(&mut self, failure: SendFailure, connection: ConnectionUse) -> Option<Repeat> {
        match failure {
            // The failed connection has left the pool, so this ends.
            SendFailure::Unsent if connection.is_reused => Some(Repeat::AnyConnection),
            SendFailure::Unsent => Some(Repeat::NextEndpoint),
            SendFailure::Refused => {
                self.refusals = (self.refusals + 1) % MAX_REFUSALS;
                Some(if self.refusals == 0 { Repeat::NextEndpoint } else { Repeat::NewConnection })
            }
            SendFailure::Closed if connection.is_reused && self.may_be_processed_again => {
                self.may_be_processed_again = false;
                Some(Repeat::NewConnection)
            }
            SendFailure::Closed | SendFailure::Other => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Repeat::{AnyConnection, NewConnection, NextEndpoint};
    use super::SendFailure::{Closed, Other, Refused, Unsent};
    use super::*;

    const NEW: ConnectionUse = ConnectionUse { is_http2: false, is_reused: false };
    const REUSED: ConnectionUse = ConnectionUse { is_reused: true, ..NEW };
    const HTTP2: ConnectionUse = ConnectionUse { is_http2: true, ..NEW };

    #[test]
    fn post_is_repeated_only_if_it_was_not_processed() {
        let mut post = Repeats::new(false);
        assert!(post.needs_copy(HTTP2) && !post.needs_copy(REUSED));

        assert_eq!(post.after(Unsent, REUSED), Some(AnyConnection));
        assert_eq!(post.after(Unsent, NEW), Some(NextEndpoint));
        assert_eq!(post.after(Refused, HTTP2), Some(NewConnection));
        assert_eq!(post.after(Closed, REUSED), None);
    }

    #[test]
    fn each_endpoint_may_refuse_three_times() {
        let mut post = Repeats::new(false);
        for _ in 0..2 {
            let repeats = [(); 3].map(|()| post.after(Refused, HTTP2));
            assert_eq!(repeats, [NewConnection, NewConnection, NextEndpoint].map(Some));
        }
    }

    #[test]
    fn idempotent_request_is_repeated_once_if_a_reused_connection_closes_without_a_response() {
        let mut get = Repeats::new(true);
        assert_eq!(get.after(Other, REUSED), None);
        assert_eq!(get.after(Closed, NEW), None);

        assert!(get.needs_copy(REUSED) && !get.needs_copy(NEW));
        assert_eq!(get.after(Closed, REUSED), Some(NewConnection));

        assert!(!get.needs_copy(REUSED));
        assert_eq!(get.after(Closed, REUSED), None);
    }
}
