//! Parses and formats RFC 3339 times like Go's `time` package, with the same error messages.
use alloc::format;
use alloc::string::{String, ToString};

use jiff::SignedDuration;
use jiff::civil::Date;
use knarr_json_core::Value;

const EPOCH: Date = Date::constant(1970, 1, 1);
/// The period of the Gregorian calendar.
const DAYS_IN_400_YEARS: i64 = 146_097;
/// The years 0 to 9999, in seconds since 1970.
const FOUR_DIGIT_YEARS: core::ops::Range<i64> = -62_167_219_200..253_402_300_800;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precision {
    /// metav1.Time
    Seconds,
    /// metav1.MicroTime: six digits, which the input must have too.
    Micros,
}

impl Precision {
    fn layout(self) -> &'static str {
        match self {
            Precision::Seconds => "2006-01-02T15:04:05Z07:00",
            Precision::Micros => "2006-01-02T15:04:05.000000Z07:00",
        }
    }
}

/// The same moment in UTC, or `None` for Go's zero time (year 1).
pub(crate) fn canonical_time(text: &str, precision: Precision) -> Result<Option<String>, String> {
    let (seconds, micros) = parse(text, precision).map_err(|fault| fault.text(text, precision))?;
    Ok(format_time(seconds, micros, precision))
}

/// Parses a timestamp to seconds since 1970 and microseconds.
pub(crate) fn moment(text: &str, precision: Precision) -> Option<(i64, u32)> {
    parse(text, precision).ok()
}

/// Formats a timestamp, if its year has four digits.
pub(crate) fn text_of(seconds: i64, micros: u32, precision: Precision) -> Option<Value> {
    let text =
        FOUR_DIGIT_YEARS.contains(&seconds).then(|| format_time(seconds, micros, precision))?;
    Some(text.map_or(Value::Null, Value::from))
}

fn format_time(seconds: i64, micros: u32, precision: Precision) -> Option<String> {
    let days = seconds.div_euclid(86_400);
    let clock = seconds.rem_euclid(86_400);
    let (year, month, day) = civil_date(days);
    if (year, month, day, clock, micros) == (1, 1, 1, 0, 0) {
        return None;
    }

    let hour = clock / 3600;
    let minute = clock / 60 % 60;
    let second = clock % 60;
    let head = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}");
    Some(match precision {
        Precision::Seconds => head + "Z",
        Precision::Micros => format!("{head}.{micros:06}Z"),
    })
}

enum Fault {
    /// The unparsed rest of the text, and the layout element that it does not match.
    Mismatch(String, &'static str),
    Range(&'static str),
    Extra(String),
}

impl Fault {
    fn text(self, text: &str, precision: Precision) -> String {
        let layout = precision.layout();
        match self {
            Fault::Mismatch(rest, element) => {
                format!("parsing time {text:?} as {layout:?}: cannot parse {rest:?} as {element:?}")
            }
            Fault::Range(what) => format!("parsing time {text:?}: {what} out of range"),
            Fault::Extra(rest) => format!("parsing time {text:?}: extra text: {rest:?}"),
        }
    }
}

/// Seconds since 1970 and microseconds.
fn parse(text: &str, precision: Precision) -> Result<(i64, u32), Fault> {
    // The strings of digits are the elements of Go's time layout, which errors quote.
    let mut rest = text;
    let year = number(&mut rest, 4, "2006")?;
    literal(&mut rest, "-")?;
    let month = number(&mut rest, 2, "01")?;
    check((1..=12).contains(&month), "month")?;
    literal(&mut rest, "-")?;
    let day = number(&mut rest, 2, "02")?;

    literal(&mut rest, "T")?;
    let hour = number(&mut rest, 2, "15")?;
    check(hour < 24, "hour")?;
    literal(&mut rest, ":")?;
    let minute = number(&mut rest, 2, "04")?;
    check(minute < 60, "minute")?;
    literal(&mut rest, ":")?;
    let second = number(&mut rest, 2, "05")?;
    check(second < 60, "second")?;

    let micros = fraction(&mut rest, precision)?;
    let offset = offset(&mut rest)?;
    if !rest.is_empty() {
        return Err(Fault::Extra(rest.to_string()));
    }

    let date = date(year, month, day).ok_or(Fault::Range("day"))?;
    let clock = hour * 3600 + minute * 60 + second;
    Ok((date.duration_since(EPOCH).as_secs() + clock - offset, micros))
}

fn check(holds: bool, what: &'static str) -> Result<(), Fault> {
    if holds { Ok(()) } else { Err(Fault::Range(what)) }
}

fn number(rest: &mut &str, width: usize, element: &'static str) -> Result<i64, Fault> {
    let digits = rest.get(..width).filter(|d| d.bytes().all(|b| b.is_ascii_digit()));
    let Some(value) = digits.and_then(|d| d.parse().ok()) else {
        return Err(Fault::Mismatch(rest.to_string(), element));
    };
    *rest = &rest[width..];
    Ok(value)
}

fn literal(rest: &mut &str, element: &'static str) -> Result<(), Fault> {
    let stripped = rest.strip_prefix(element);
    *rest = stripped.ok_or_else(|| Fault::Mismatch(rest.to_string(), element))?;
    Ok(())
}

fn fraction(rest: &mut &str, precision: Precision) -> Result<u32, Fault> {
    let digits = match rest.strip_prefix(['.', ',']) {
        Some(tail) => &tail[..tail.bytes().take_while(u8::is_ascii_digit).count()],
        None => "",
    };
    if precision == Precision::Micros && digits.len() != 6 {
        return Err(Fault::Mismatch(rest.to_string(), ".000000"));
    }
    if digits.is_empty() {
        return Ok(0);
    }

    *rest = &rest[digits.len() + 1..];
    let padded = format!("{digits:0<6}");
    Ok(padded[..6].parse().unwrap_or(0))
}

/// Seconds east of UTC.
fn offset(rest: &mut &str) -> Result<i64, Fault> {
    const ELEMENT: &str = "Z07:00";
    if let Some(tail) = rest.strip_prefix('Z') {
        *rest = tail;
        return Ok(0);
    }

    let whole = rest.to_string();
    let mismatch = |_| Fault::Mismatch(whole.clone(), ELEMENT);
    let sign = match rest.as_bytes().first() {
        Some(b'+') => 1,
        Some(b'-') => -1,
        _ => return Err(Fault::Mismatch(whole, ELEMENT)),
    };
    *rest = &rest[1..];

    let hours = number(rest, 2, ELEMENT).map_err(mismatch)?;
    literal(rest, ":").map_err(mismatch)?;
    let minutes = number(rest, 2, ELEMENT).map_err(mismatch)?;

    check(hours <= 24, "time zone offset hour")?;
    check(minutes < 60, "time zone offset minute")?;
    Ok(sign * (hours * 3600 + minutes * 60))
}

/// The date for a year of four digits, if the month has that day.
fn date(year: i64, month: i64, day: i64) -> Option<Date> {
    Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok()
}

/// The year, month and day at a number of days from 1970-01-01.
fn civil_date(days: i64) -> (i64, i8, i8) {
    // An offset can move a time into the year 10000, which a `Date` cannot hold.
    let cycles = days.div_euclid(DAYS_IN_400_YEARS);
    let date = EPOCH + SignedDuration::from_hours(days.rem_euclid(DAYS_IN_400_YEARS) * 24);
    (i64::from(date.year()) + cycles * 400, date.month(), date.day())
}
