//! Lets requests that arrived together wait once: for the read barrier, for seats and for the CPU.
//!
//! On a busy server those waits, not the work, limit how many watches open per second.

use std::sync::Arc;

use knarr_apiserver_core::Cost;
use knarr_flowcontrol_core::{Flow, Refusal};
use knarr_store::StoreError;

use crate::flow_control::Seat;
use crate::run_queues::{Level, Slot, await_without_slot};
use crate::server::Server;

/// The state of requests that run one after another. All must have been received before the first
/// starts. A request on its own is a batch of one. Drop it before waiting for a client.
#[derive(Default)]
pub(crate) struct Batch {
    barrier: Option<Result<(), StoreError>>,
    seat: Option<(Flow, Result<Seat, Refusal>)>,
    /// The run queues of the seat's flow.
    pub(crate) level: Option<Arc<Level>>,
    pub(crate) slot: Slot,
}

impl Batch {
    /// Waits until reads reflect every write that was acknowledged before the batch arrived.
    pub(crate) async fn fresh(&mut self, server: &Server) -> Result<(), StoreError> {
        if let Some(result) = self.barrier.as_ref().filter(|_| !server.store().is_corrupt()) {
            return result.clone();
        }
        let result = await_without_slot(None, &mut self.slot, server.fresh()).await;
        self.barrier.insert(result).clone()
    }

    /// Waits for seats, and returns whether they were granted. A request in the flow of the
    /// previous request shares its rejection, so that their queue timeouts do not add up. If it
    /// needs only one seat, it also shares a granted one.
    pub(crate) async fn seat(&mut self, server: &Server, flow: Flow, cost: &Cost) -> bool {
        let previous = self.seat.as_ref().filter(|(held, _)| *held == flow);
        if !previous.is_some_and(|(_, seat)| seat.is_err() || *cost == Cost::Seats(1)) {
            (self.seat, self.slot) = (None, None);
            let classes = server.views().flow.clone();
            let seat = server.flow_control.seat(&classes, &flow, cost).await;
            self.level = seat.is_ok().then(|| server.run_queues.for_request(&flow));
            self.seat = Some((flow, seat));
        }
        self.level.is_some()
    }

    /// Waits for the CPU, unless the previous request has kept it.
    pub(crate) async fn enter(&mut self, is_remote: bool) {
        if let Some(level) = self.level.as_ref().filter(|_| self.slot.is_none()) {
            self.slot = level.requests(is_remote).enter().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_server;

    #[tokio::test]
    async fn rejection_applies_to_the_next_requests_of_its_flow_at_any_cost() {
        let server = test_server::start(&[]).await;
        let flow = Flow { level: "exempt".to_owned(), ..Flow::default() };
        let other = Flow { distinguisher: "other".to_owned(), ..flow.clone() };
        let seat = Some((flow.clone(), Err(Refusal::TimeOut)));
        let mut batch = Batch { seat, ..Batch::default() };
        for seats in [1, 5] {
            assert!(!batch.seat(&server, flow.clone(), &Cost::Seats(seats)).await);
        }
        assert!(batch.seat(&server, other, &Cost::Seats(5)).await);
    }
}
