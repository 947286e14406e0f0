//! One priority level: flows are shuffle-sharded over queues, which are served by fair queuing.
//!
//! As upstream, each queue has a virtual start time for its next request, and the earliest is
//! dispatched first. A request is assumed to be short until it finishes.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::fnv::fnv64a;

use crate::classes::{Flow, Limited, PriorityLevel, Queuing};
use crate::seats::Ticket;
use crate::work::Work;

/// The estimated duration of a request until it finishes, in seconds.
const GUESS: f64 = 0.003;

/// Why a request does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// All seats are taken, and the level has no queues.
    ConcurrencyLimit,
    /// The flow's queue is full.
    QueueFull,
    /// It has waited too long.
    TimeOut,
}

impl Refusal {
    /// Upstream's name for the reason.
    pub fn word(self) -> &'static str {
        match self {
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Queue {
    waiting: VecDeque<(Ticket, u32)>,
    /// The total seats of the waiting requests.
    waiting_seats: u32,
    /// The number of executing requests, and their seats.
    running: u32,
    seats: u32,
    /// The virtual start time of its next request.
    next: f64,
}

/// A waiting or executing request.
#[derive(Clone, Debug)]
struct Occupant {
    schema: String,
    work: Work,
    queue: Option<usize>,
    /// When it started executing.
    started_at: Option<f64>,
    /// It has been answered, but keeps its seats while its watch events are sent.
    lingers: bool,
}

/// A priority level's seats and queues.
#[derive(Clone, Debug, Default)]
pub(crate) struct Level {
    /// `None` for an exempt level.
    pub(crate) limited: Option<Limited>,
    /// The percentage of its seats that other levels may borrow.
    pub(crate) lendable_percent: u32,
    /// Its nominal seats.
    pub(crate) nominal: u32,
    /// The seats in use.
    pub(crate) seats_in_use: u32,
    pub(crate) waiting: usize,
    queues: Vec<Queue>,
    occupants: BTreeMap<Ticket, Occupant>,
    /// The virtual time, and the real time of its last update.
    virtual_time: f64,
    at: f64,
}

impl Level {
    pub(crate) fn configure(&mut self, of: &PriorityLevel, nominal: u32) {
        let limited = of.limited.clone();
        let lends = limited.as_ref().or(of.exempt.as_ref());
        self.lendable_percent = lends.map_or(0, |lends| lends.lendable_percent);
        let queues =
            limited.as_ref().and_then(Limited::queuing).map_or(0, |queuing| queuing.queues);
        // Never remove queues, so that their waiting requests are still served.
        if queues > self.queues.len() {
            self.queues.resize(queues, Queue::default());
        }
        (self.limited, self.nominal) = (limited, nominal);
    }

    /// Advances virtual time, more slowly when more queues share the seats.
    fn advance_time(&mut self, now: f64, limit: u32) {
        let busy = self.queues.iter().filter(|queue| !queue.is_idle());
        let (count, wanted) = busy.fold((0u32, 0u32), |(count, seats), queue| {
            (count + 1, seats + queue.seats + queue.waiting_seats)
        });
        if count > 0 {
            let rate = f64::from(wanted.min(limit)) / f64::from(count);
            self.virtual_time += (now - self.at).max(0.0) * rate;
        }
        self.at = now;
    }

    /// Admits a request, and returns whether it runs at once. If not, [`Level::dispatch`] starts it
    /// later.
    pub(crate) fn enter(
        &mut self,
        ticket: Ticket,
        (flow, work): (&Flow, Work),
        (now, limit): (f64, u32),
    ) -> Result<bool, Refusal> {
        let seats = work.seats();
        let mut occupant = Occupant {
            schema: flow.schema.clone(),
            work,
            queue: None,
            started_at: None,
            lingers: false,
        };

        match self.limited.as_ref().map(Limited::queuing) {
            // An exempt level.
            None => occupant.started_at = Some(now),
            // A limited level without queues.
            Some(None) if self.has_room(seats, limit) => occupant.started_at = Some(now),
            Some(None) => return Err(Refusal::ConcurrencyLimit),
            Some(Some(queuing)) => {
                self.advance_time(now, limit);
                let index = self.queue_of(flow, queuing).ok_or(Refusal::QueueFull)?;
                let queue = &mut self.queues[index];
                // An idle queue earns no credit for the time that it was idle.
                if queue.is_idle() {
                    queue.next = self.virtual_time;
                }

                queue.waiting.push_back((ticket, seats));
                queue.waiting_seats += seats;
                occupant.queue = Some(index);
                self.waiting += 1;
            }
        }

        let is_executing = occupant.started_at.is_some();
        self.seats_in_use += if is_executing { seats } else { 0 };
        self.occupants.insert(ticket, occupant);
        Ok(is_executing)
    }

    /// The shortest of the flow's queues that is not full.
    fn queue_of(&self, flow: &Flow, queuing: Queuing) -> Option<usize> {
        let hand = deal_hand(flow, queuing.queues, queuing.hand_size);
        let work = |at: &usize| self.queues[*at].waiting_seats + self.queues[*at].seats;
        let shortest = hand.into_iter().min_by_key(work)?;
        let has_place = self.queues[shortest].waiting.len() < queuing.queue_length_limit.max(1);
        has_place.then_some(shortest)
    }

    /// A request for more seats than the limit runs alone.
    fn has_room(&self, seats: u32, limit: u32) -> bool {
        self.seats_in_use == 0 || self.seats_in_use + seats <= limit
    }

    /// Dispatches the next request, if it fits.
    pub(crate) fn dispatch(&mut self, now: f64, limit: u32) -> Option<Ticket> {
        if self.waiting == 0 {
            return None;
        }

        let waiting = self.queues.iter().enumerate().filter(|(_, queue)| !queue.waiting.is_empty());
        let (index, _) = waiting.min_by(|(_, a), (_, b)| a.next.total_cmp(&b.next))?;
        let (ticket, seats) = *self.queues[index].waiting.front()?;
        if !self.has_room(seats, limit) {
            return None;
        }

        self.advance_time(now, limit);
        let queue = &mut self.queues[index];
        queue.waiting.pop_front();
        queue.waiting_seats -= seats;
        queue.running += 1;
        queue.seats += seats;
        self.seats_in_use += seats;
        self.waiting -= 1;

        if let Some(occupant) = self.occupants.get_mut(&ticket) {
            // Charge the queue an estimate of the work, which `leave` corrects.
            let Work { initial, last, lingers } = occupant.work;
            queue.next += GUESS * f64::from(initial) + lingers * f64::from(last);
            occupant.started_at = Some(now);
        }
        Some(ticket)
    }

    /// Finishes or cancels a request. For one that lingers, returns the seconds after which to call
    /// this again.
    pub(crate) fn leave(&mut self, ticket: Ticket, (now, limit): (f64, u32)) -> Option<f64> {
        self.advance_time(now, limit);
        let occupant = self.occupants.get_mut(&ticket)?;
        let mut queue = occupant.queue.map(|index| &mut self.queues[index]);
        let Work { initial: initial_seats, lingers: linger_seconds, .. } = occupant.work;
        let seats = occupant.work.seats();

        match occupant.started_at {
            Some(started_at) => {
                // On the first call, correct the duration that `dispatch` has charged.
                if !occupant.lingers {
                    let estimate_error = (now - started_at - GUESS) * f64::from(initial_seats);
                    if let Some(queue) = &mut queue {
                        queue.next += estimate_error;
                    }
                    occupant.lingers = linger_seconds > 0.0;
                    if occupant.lingers {
                        return Some(linger_seconds);
                    }
                }

                self.seats_in_use -= seats;
                if let Some(queue) = queue {
                    queue.running -= 1;
                    queue.seats -= seats;
                }
            }
            None => {
                // The request was still waiting.
                if let Some(queue) = queue {
                    queue.waiting.retain(|(other, _)| *other != ticket);
                    queue.waiting_seats -= seats;
                }
                self.waiting -= 1;
            }
        }

        self.occupants.remove(&ticket);
        None
    }

    /// Reports the FlowSchema and the seats of each executing and waiting request.
    pub(crate) fn count(&self, mut see: impl FnMut(&str, bool, u32)) {
        self.occupants
            .values()
            .for_each(|guest| see(&guest.schema, guest.started_at.is_some(), guest.work.seats()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.occupants.is_empty()
    }
}

impl Queue {
    fn is_idle(&self) -> bool {
        self.running == 0 && self.waiting.is_empty()
    }
}

/// Shuffle sharding: the queues that a flow may use, drawn by its hash so that two flows rarely
/// share all.
pub(crate) fn deal_hand(flow: &Flow, queues: usize, size: usize) -> Vec<usize> {
    let parts = [flow.schema.as_bytes(), b"\0", flow.distinguisher.as_bytes()];
    let mut hash = fnv64a(parts.into_iter().flatten());
    // Mix the hash, because its low bits depend on little of the name.
    hash = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash ^= hash >> 29;

    let mut deck: Vec<usize> = (0..queues).collect();
    let mut hand = Vec::new();
    for _ in 0..size.min(queues) {
        let remaining = deck.len() as u64;
        hand.push(deck.swap_remove((hash % remaining) as usize));
        hash /= remaining;
    }
    hand
}
