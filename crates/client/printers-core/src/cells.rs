//! Ages and labels as tables and descriptions show them.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_json_core::Value;

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;

/// A unit's length in seconds, and its suffix.
type Unit = (i64, char);

/// How durations are shown: an upper bound, the unit, and the unit of the remainder if any.
const SCALES: [(i64, Unit, Option<Unit>); 8] = [
    (2 * MINUTE, (1, 's'), None),
    (10 * MINUTE, (MINUTE, 'm'), Some((1, 's'))),
    (3 * HOUR, (MINUTE, 'm'), None),
    (8 * HOUR, (HOUR, 'h'), Some((MINUTE, 'm'))),
    (2 * DAY, (HOUR, 'h'), None),
    (8 * DAY, (DAY, 'd'), Some((HOUR, 'h'))),
    (2 * YEAR, (DAY, 'd'), None),
    (8 * YEAR, (YEAR, 'y'), Some((DAY, 'd'))),
];

/// `5s`, `3m20s`, `4h`, `2d`. One second of clock skew counts as zero.
pub fn duration(seconds: i64) -> String {
    if seconds < -1 {
        return "<invalid>".to_owned();
    }
    let seconds = seconds.max(0);
    let scale = SCALES.into_iter().find(|scale| seconds < scale.0);
    let (_, (unit, suffix), minor) = scale.unwrap_or((0, (YEAR, 'y'), None));
    let major = seconds / unit;
    match minor.map(|(size, suffix)| (seconds % unit / size, suffix)) {
        Some((rest, minor_suffix)) if rest > 0 => format!("{major}{suffix}{rest}{minor_suffix}"),
        _ => format!("{major}{suffix}"),
    }
}

/// Parses an RFC 3339 string.
pub fn timestamp(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

/// The time since a timestamp, or `<unknown>`.
pub fn age(since: &Value, now: Timestamp) -> String {
    match timestamp(since) {
        Some(since) => duration(now.duration_since(since).as_secs()),
        None => "<unknown>".to_owned(),
    }
}

/// `a=1,b=2`, or `<none>`. The pairs are sorted as text, not by key.
pub fn labels(map: &Value) -> String {
    let entries = map.as_object().into_iter().flatten();
    let mut pairs: Vec<String> =
        entries.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or(""))).collect();
    pairs.sort();
    if pairs.is_empty() { "<none>".to_owned() } else { pairs.join(",") }
}
