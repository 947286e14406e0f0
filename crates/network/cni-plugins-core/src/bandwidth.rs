//! The `bandwidth` plugin: ingress and egress rate limits for a container.

use alloc::format;
use alloc::string::String;

use serde::Deserialize;

use crate::call::{Call, Failure};
use crate::result::nullable;
use crate::rules::hash;

const SECOND: f64 = 1_000_000.0;
/// The maximum queueing delay, in microseconds.
const LATENCY: f64 = 25_000.0;
/// The kernel counts in units of 64 ns.
const TICKS: f64 = 1000.0 / 64.0;

/// A token bucket, in the kernel's units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// Bytes a second.
    pub rate: u64,
    /// How long a full bucket lasts, in ticks.
    pub buffer: u32,
    /// Bytes that may wait.
    pub limit: u32,
}

/// Limits of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The limit on traffic to the container.
    pub ingress: Option<Limit>,
    /// The limit on traffic from the container.
    pub egress: Option<Limit>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rates {
    ingress_rate: u64,
    ingress_burst: u64,
    egress_rate: u64,
    egress_burst: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Runtime {
    bandwidth: Option<Rates>,
}

#[derive(Debug, Deserialize)]
struct Config {
    #[serde(flatten)]
    configured: Rates,
    #[serde(rename = "runtimeConfig", default, deserialize_with = "nullable")]
    runtime: Runtime,
}

/// The name of the IFB device that shapes a container's egress.
pub fn ifb_name(network: &str, container: &str) -> String {
    hash(15, "bwp", &format!("{network}{container}"))
}

/// Converts a rate and a burst in bits to a token bucket.
fn limit(rate: u64, burst: u64) -> Result<Option<Limit>, Failure> {
    match (rate, burst) {
        (0, 0) => return Ok(None),
        (_, 0) => return Err("if rate is set, burst must also be set".into()),
        (0, _) => return Err("if burst is set, rate must also be set".into()),
        _ => {}
    }

    let Ok(burst) = u32::try_from(burst / 8) else {
        return Err("burst cannot be more than 4GB".into());
    };
    let rate = (rate / 8).max(1);

    // Whole microseconds first, as upstream rounds.
    let micros = (f64::from(burst) * SECOND / rate as f64) as u32;
    let buffer = (f64::from(micros) * TICKS) as u32;
    let queued_bytes = (rate as f64 * LATENCY / SECOND) as u32;
    Ok(Some(Limit { rate, buffer, limit: queued_bytes.saturating_add(burst) }))
}

impl Limits {
    /// Parses a call. The network configuration takes precedence over `runtimeConfig`.
    ///
    /// # Errors
    /// A rate has no burst, or a burst no rate.
    pub fn read(call: &Call) -> Result<Self, Failure> {
        let config: Config = call.decode()?;
        let configured =
            Some(config.configured).filter(|configured| *configured != Rates::default());
        let rates = configured.or(config.runtime.bandwidth).unwrap_or_default();
        Ok(Self {
            ingress: limit(rates.ingress_rate, rates.ingress_burst)?,
            egress: limit(rates.egress_rate, rates.egress_burst)?,
        })
    }
}
