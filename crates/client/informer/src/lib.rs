//! The equivalent of client-go's `tools/cache` and `tools/record`: a reflector ([`reflect`]) that
//! keeps an informer cache current, shared [`Informers`], and an Event [`Recorder`].

mod known_servers;
mod recorder;
mod reflector;
mod shared;

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

pub use knarr_reconcile_core::Subset;
pub use known_servers::KnownServers;
pub use recorder::{Recorder, RecorderTask};
pub use reflector::{ENDPOINT_SLICES, Restart, Scope, Sender, reflect};
pub use shared::{Informers, Source};

/// The wall clock.
#[must_use]
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_nanosecond(since.as_nanos() as i128).unwrap_or(Timestamp::MAX)
}
