//! Estimates the cost of a request in seats (upstream's work estimator).

/// The number of watches that take one seat while an event is sent to them.
const WATCHES_PER_SEAT: u32 = 10;
/// The time to send an event, in seconds.
const EVENT_SECONDS: f64 = 0.005;
/// The maximum seats of a write.
const MAX_WRITE_SEATS: u32 = 10;

/// The seats that a request occupies while it runs, and those for the work that it causes
/// afterwards.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Work {
    /// The seats while it executes.
    pub(crate) initial: u32,
    /// The final seats: held after the response, while watch events are sent.
    pub(crate) last: u32,
    /// The duration of that phase after the response, in seconds.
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
        // With fewer seats, it takes proportionally longer.
        let last = seats.min(MAX_WRITE_SEATS).min(most).max(1);
        let lingers = EVENT_SECONDS * f64::from(seats) / f64::from(last);
        Self { initial: 1, last, lingers }
    }

    /// The seats that are reserved for its whole duration.
    pub(crate) fn seats(self) -> u32 {
        self.initial.max(self.last)
    }
}
