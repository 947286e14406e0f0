//! Accessors for timestamps and durations.

use jiff::civil::DateTime;

use super::{Outcome, Row, Run, unsupported};
use crate::cost::Cost;
use crate::time::{SECOND, in_zone};
use crate::value::Value;

const ONE: Cost = Cost::Fixed(1);
const MOMENT: &[&str] = &["timestamp.() int", "timestamp.(string) int"];
const BOTH: &[&str] = &["timestamp.() int", "timestamp.(string) int", "duration.() int"];

pub(super) const ROWS: &[Row] = &[
    ("getFullYear", ONE, Run::Plain(|args| part(args, |at| at.year().into(), 0)), MOMENT),
    ("getMonth", ONE, Run::Plain(|args| part(args, |at| i64::from(at.month()) - 1, 0)), MOMENT),
    (
        "getDayOfYear",
        ONE,
        Run::Plain(|args| part(args, |at| i64::from(at.date().day_of_year()) - 1, 0)),
        MOMENT,
    ),
    ("getDayOfMonth", ONE, Run::Plain(|args| part(args, |at| i64::from(at.day()) - 1, 0)), MOMENT),
    ("getDate", ONE, Run::Plain(|args| part(args, |at| at.day().into(), 0)), MOMENT),
    ("getDayOfWeek", ONE, Run::Plain(|args| part(args, day_of_week, 0)), MOMENT),
    ("getHours", ONE, Run::Plain(|args| part(args, |at| at.hour().into(), 3600 * SECOND)), BOTH),
    ("getMinutes", ONE, Run::Plain(|args| part(args, |at| at.minute().into(), 60 * SECOND)), BOTH),
    ("getSeconds", ONE, Run::Plain(|args| part(args, |at| at.second().into(), SECOND)), BOTH),
    (
        "getMilliseconds",
        ONE,
        Run::Plain(|args| part(args, |at| at.millisecond().into(), SECOND / 1000)),
        BOTH,
    ),
];

/// Counted from Sunday.
fn day_of_week(at: &DateTime) -> i64 {
    at.weekday().to_sunday_zero_offset().into()
}

/// A field of a timestamp in a time zone, or a duration's length in `unit`s of nanoseconds.
fn part(args: &[Value], of: fn(&DateTime) -> i64, unit: i64) -> Outcome {
    let moment = match args {
        [Value::Duration(nanos)] if unit > 0 => return Ok((nanos / unit).into()),
        [Value::Timestamp(moment)] => *moment,
        [Value::Timestamp(moment), Value::String(zone)] => in_zone(*moment, zone)?,
        _ => return unsupported(),
    };
    Ok(of(&moment).into())
}
