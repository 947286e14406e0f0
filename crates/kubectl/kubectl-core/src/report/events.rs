//! The table of `kubectl events`.

use alloc::format;
use alloc::string::String;

use jiff::Timestamp;
use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_printers_core::cells::{age, timestamp};
use knarr_printers_core::terminal::escape;

/// The columns after the optional `NAMESPACE`.
pub const HEADER: &str = "LAST SEEN\tTYPE\tREASON\tOBJECT\tMESSAGE\n";

/// When an Event was last seen.
pub fn last_seen(event: &Value) -> Option<Timestamp> {
    let times =
        [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]];
    times.into_iter().find_map(timestamp)
}

/// The cells under [`HEADER`].
pub fn row(event: &Value, now: Timestamp) -> String {
    let first_field = if event["eventTime"].is_string() { "eventTime" } else { "firstTimestamp" };
    let first_age = age(&event[first_field], now);
    let series = &event["series"];
    let last_seen = match event["count"].as_i64() {
        _ if series.is_object() => {
            format!(
                "{} (x{} over {first_age})",
                age(&series["lastObservedTime"], now),
                series["count"]
            )
        }
        Some(count @ 2..) => {
            format!("{} (x{count} over {first_age})", age(&event["lastTimestamp"], now))
        }
        _ => first_age,
    };

    let fields = ["/type", "/reason", "/involvedObject/kind", "/involvedObject/name", "/message"];
    let [level, reason, kind, name, message] =
        fields.map(|field| escape(text(event, field).trim()));
    format!("{last_seen}\t{level}\t{reason}\t{kind}/{name}\t{message}\n")
}
