//! API Priority and Fairness: a request waits here until seats are available for it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use knarr_api_core::GroupResource;
use knarr_apiserver_core::{Cost, FlowUpkeep, Method, flow_upkeep};
use knarr_flowcontrol_core::{Classes, Figures, Flow, Refusal, Seats, Ticket, Work};
use knarr_metrics::{Family, Page, apiserver};
use knarr_mvcc_core::KeyRange;
use tokio::sync::{oneshot, watch};
use tracing::warn;

use crate::server::Server;

/// The queue timeout: a quarter of the request timeout, as upstream.
const PATIENCE: Duration = Duration::from_secs(15);
/// A delay after changes, so that objects created together are processed together.
const SETTLE: Duration = Duration::from_millis(100);

pub(crate) struct FlowControl {
    state: Mutex<State>,
    patience: Duration,
    began: Instant,
    dispatched: Family,
    rejected: Family,
}

struct State {
    seats: Seats,
    /// The flow control configuration that the seat limits are currently based on.
    classes: Option<Arc<Classes>>,
    waiting: HashMap<Ticket, oneshot::Sender<()>>,
    /// Open watches, by key prefix.
    watches: HashMap<String, u32>,
}

/// A request's seats or queue position, released on drop.
pub(crate) struct Seat {
    control: Arc<FlowControl>,
    ticket: Ticket,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let Some(lingers) = self.control.leave(self.ticket) else { return };
        let control = self.control.clone();
        let ticket = self.ticket;
        // Without a runtime the server is shutting down.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            tokio::time::sleep(Duration::from_secs_f64(lingers)).await;
            control.leave(ticket);
        });
    }
}

/// Counts a watch in the cost of writes, until it is dropped.
pub(crate) struct CountedWatch(Arc<FlowControl>, String);

impl Drop for CountedWatch {
    fn drop(&mut self) {
        let mut state = self.0.state();
        if let Some(count) = state.watches.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                state.watches.remove(&self.1);
            }
        }
    }
}

impl State {
    /// Applies the priority levels to the seats, if they changed.
    fn share(&mut self, classes: &Arc<Classes>) {
        if !self.classes.as_ref().is_some_and(|known| Arc::ptr_eq(known, classes)) {
            self.seats.configure(classes);
            self.classes = Some(classes.clone());
        }
    }

    fn work(&self, cost: &Cost, most: u32) -> Work {
        match cost {
            Cost::Seats(seats) => Work::read(*seats, most),
            Cost::Watched(places) => {
                let counts = places.iter().filter_map(|place| self.watches.get(place));
                Work::write(counts.sum(), most)
            }
        }
    }

    fn dispatch(&mut self, now: f64) {
        for ticket in self.seats.dispatch(now) {
            // A request that was cancelled meanwhile releases its seats on drop.
            if let Some(waiting) = self.waiting.remove(&ticket) {
                waiting.send(()).ok();
            }
        }
    }
}

impl FlowControl {
    pub(crate) fn new(total: u32) -> Arc<Self> {
        Self::with_patience(total, PATIENCE)
    }

    fn with_patience(total: u32, patience: Duration) -> Arc<Self> {
        let seats = Seats::new(total);
        let state = Mutex::new(State {
            seats,
            classes: None,
            waiting: HashMap::new(),
            watches: HashMap::new(),
        });

        Arc::new(Self {
            state,
            patience,
            began: Instant::now(),
            dispatched: Family::new(apiserver::apiserver_flowcontrol_dispatched_requests_total),
            rejected: Family::new(apiserver::apiserver_flowcontrol_rejected_requests_total),
        })
    }

    fn now(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends a request. Returns how much longer it keeps its seats.
    fn leave(&self, ticket: Ticket) -> Option<f64> {
        let now = self.now();
        let mut state = self.state();
        state.waiting.remove(&ticket);
        let lingers = state.seats.leave(ticket, now);
        state.dispatch(now);
        lingers
    }

    /// Counts a watch of a key prefix.
    pub(crate) fn count_watch(self: &Arc<Self>, place: String) -> CountedWatch {
        *self.state().watches.entry(place.clone()).or_default() += 1;
        CountedWatch(self.clone(), place)
    }

    /// Waits for seats.
    pub(crate) async fn seat(
        self: &Arc<Self>,
        classes: &Arc<Classes>,
        flow: &Flow,
        cost: &Cost,
    ) -> Result<Seat, Refusal> {
        let seated = self.wait(classes, flow, cost).await;
        match &seated {
            Ok(_) => self.dispatched.add(&[&flow.level, &flow.schema], 1),
            Err(refusal) => self.rejected.add(&[&flow.level, &flow.schema, refusal.word()], 1),
        }
        seated
    }

    async fn wait(
        self: &Arc<Self>,
        classes: &Arc<Classes>,
        flow: &Flow,
        cost: &Cost,
    ) -> Result<Seat, Refusal> {
        let (seat, turn) = {
            let now = self.now();
            let mut state = self.state();
            state.share(classes);
            let work = state.work(cost, state.seats.widest(&flow.level));
            let ticket = state.seats.enqueue(flow, work, now)?;

            let (wake, turn) = oneshot::channel();
            state.waiting.insert(ticket, wake);
            state.dispatch(now);
            (Seat { control: self.clone(), ticket }, turn)
        };

        match tokio::time::timeout(self.patience, turn).await {
            Ok(_) => Ok(seat),
            Err(_) => Err(Refusal::TimeOut),
        }
    }

    /// Adds the flow control metrics to a page.
    pub(crate) fn write_metrics(&self, classes: &Arc<Classes>, page: &mut Page) {
        let mut state = self.state();
        state.share(classes);
        let figures = state.seats.figures();

        let mut gauge = |metric, value: fn(&Figures) -> u32| {
            for ((level, schema), figures) in &figures {
                page.sample(metric, &[level, schema], value(figures));
            }
        };
        gauge(apiserver::apiserver_flowcontrol_current_executing_requests, |it| {
            it.executing_requests
        });
        gauge(apiserver::apiserver_flowcontrol_current_executing_seats, |it| it.executing_seats);
        gauge(apiserver::apiserver_flowcontrol_current_inqueue_requests, |it| it.waiting_requests);
        gauge(apiserver::apiserver_flowcontrol_current_inqueue_seats, |it| it.waiting_seats);

        for (level, seats) in state.seats.nominal() {
            page.sample(apiserver::apiserver_flowcontrol_nominal_limit_seats, &[level], seats);
        }
        drop(state);

        self.dispatched.write(page);
        self.rejected.write(page);
    }
}

impl Server {
    /// Maintains the bootstrap flow control objects until shutdown.
    pub async fn maintain_flow_control(self: Arc<Self>, mut drain: watch::Receiver<bool>) {
        let group_resource =
            |resource| GroupResource { group: "flowcontrol.apiserver.k8s.io", resource };
        let ranges = ["flowschemas", "prioritylevelconfigurations"].map(|resource| {
            let kind = self.views().catalog.preferred(group_resource(resource)).cloned();
            KeyRange::prefix(kind.expect("it is built in").prefix().into_bytes())
        });

        while !*drain.borrow() {
            let revision = self.store().durable();
            let [mut schemas, mut levels] =
                ranges.clone().map(|range| self.store().watch(range, revision));
            for upkeep in flow_upkeep(&self.context()) {
                self.apply_flow_upkeep(upkeep).await;
            }

            tokio::select! {
                _ = schemas.next() => {}
                _ = levels.next() => {}
                _ = drain.wait_for(|drain| *drain) => return,
            }
            tokio::time::sleep(SETTLE).await;
        }
    }

    async fn apply_flow_upkeep(self: &Arc<Self>, upkeep: FlowUpkeep) {
        let response = match &upkeep {
            FlowUpkeep::Object(object) => self.put(object).await,
            FlowUpkeep::Status(name, patch) => {
                let path =
                    format!("/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/{name}/status");
                self.send(Method::Patch, path, patch).await
            }
        };
        // The watch reports a concurrent deletion.
        if response.code >= 300 && response.code != 404 {
            warn!(code = response.code, "failed to write a flow control object");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn queued_request_times_out_and_leaves_no_state() {
        let control = FlowControl::with_patience(1, Duration::from_millis(50));
        let mut classes = Classes::default();
        let spec = knarr_json_core::json!({"spec": {"type": "Limited", "limited": {
            "nominalConcurrencyShares": 1, "limitResponse": {"type": "Queue",
            "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 9}}}}});
        classes.put_level("a", Some(&spec));
        let classes = Arc::new(classes);
        let flow = Flow { level: "a".to_owned(), ..Flow::default() };

        let one = Cost::Seats(1);
        let first = control.seat(&classes, &flow, &one).await.expect("there is a seat");
        assert_eq!(control.seat(&classes, &flow, &one).await.err(), Some(Refusal::TimeOut));

        let next = control.seat(&classes, &flow, &one);
        tokio::pin!(next);
        tokio::select! {
            biased;
            _ = &mut next => panic!("there is one seat"),
            () = std::future::ready(()) => {}
        }

        drop(first);
        drop(next.await.expect("it is its turn"));
        assert!(control.state().seats.figures().is_empty());
        assert!(control.state().waiting.is_empty());
    }
    #[tokio::test]
    async fn write_holds_its_seats_for_watch_fan_out() {
        let control = FlowControl::new(9);
        let classes = Arc::new(Classes::default());
        let flow = Flow::default();
        let watches: Vec<_> = (0..20)
            .map(|index| control.count_watch(format!("/pods/{}", ["", "a/"][index % 2])))
            .collect();
        let executing = || control.state().seats.figures().len();
        let write = |places: &[&str]| {
            Cost::Watched(places.iter().map(|place| (*place).to_owned()).collect())
        };

        drop(control.seat(&classes, &flow, &write(&["/secrets/"])).await.expect("seats"));
        assert_eq!(executing(), 0);
        drop(control.seat(&classes, &flow, &write(&["/pods/", "/pods/a/"])).await.expect("seats"));
        assert_eq!(executing(), 1);
        while executing() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        drop(watches);
        assert!(control.state().watches.is_empty());
    }
}
