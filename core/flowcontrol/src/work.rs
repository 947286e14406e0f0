//! Estimates the cost of a request in seats (upstream's work estimator).

/// So many watches take a seat for as long as an event is sent to them.
const WATCHES_PER_SEAT: u32 = 10;
/// How long that is, in seconds.
const EVENT_SECONDS: f64 = 0.005;
/// The most seats of a write.
const MAX_WRITE_SEATS: u32 = 10;

/// The seats that a request occupies while it runs, and those for the work that it causes
/// afterwards.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Work {
    /// Seats while it runs.
    pub(crate) initial: u32,
    /// Seats while its events are sent.
    pub(crate) last: u32,
    /// For how many seconds that is, after the request has its answer.
    pub(crate) lingers: f64,
}

impl Work {
    /// The work of a read that needs `seats`. `most` is its level's limit per request.
    pub fn read(seats: u32, most: u32) -> Self {
        Self { initial: seats.min(most).max(1), last: 0, lingers: 0.0 }
    }

    /// The work of a write that notifies `watches` watchers.
    pub fn write(watches: u32, most: u32) -> Self {
        if watches < WATCHES_PER_SEAT {
            return Self::read(1, most);
        }
        let seats = watches.div_ceil(WATCHES_PER_SEAT);
        // Narrower, it takes as much longer.
        let last = seats.min(MAX_WRITE_SEATS).min(most).max(1);
        let lingers = EVENT_SECONDS * f64::from(seats) / f64::from(last);
        Self { initial: 1, last, lingers }
    }

    /// The seats that are kept for it all the time.
    pub(crate) fn seats(self) -> u32 {
        self.initial.max(self.last)
    }
}
