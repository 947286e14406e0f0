//! Recognizes the strings that a YAML 1.1 parser would read as another type.

use jiff::civil::Date;

const KEYWORDS: &str = "~ null Null NULL y Y yes Yes YES true True TRUE on On ON n N no No NO \
    false False FALSE off Off OFF .nan .NaN .NAN .inf .Inf .INF +.inf +.Inf +.INF \
    -.inf -.Inf -.INF";

/// KYAML also quotes these keys, in any case.
const KYAML_KEYWORDS: &str = "null true false yes no on off y n t f inf infinity nan";

/// Whether `-o yaml` needs double quotes to keep the text a string.
pub(crate) fn is_ambiguous(text: &str) -> bool {
    let is_keyword = || text.len() <= 5 && KEYWORDS.split(' ').any(|word| word == text);
    match text.bytes().next() {
        None => true,
        Some(b'.') => is_keyword() || is_float(text),
        Some(b'+' | b'-' | b'0'..=b'9') => {
            is_keyword() || is_number(text) || is_sexagesimal(text) || is_timestamp(text)
        }
        Some(_) => is_keyword(),
    }
}

/// Whether `-o kyaml` prints a key without quotes.
pub(crate) fn is_plain_kyaml_key(key: &str) -> bool {
    let is_word = |c: char| c == '_' || c.is_alphanumeric();
    key.starts_with(is_word)
        && key.ends_with(is_word)
        && key.chars().all(|c| is_word(c) || matches!(c, '-' | '.' | '/'))
        && !KYAML_KEYWORDS.split(' ').any(|word| word.eq_ignore_ascii_case(key))
        && !is_number(key)
        && !is_timestamp(key)
}

fn is_float(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(f64::is_finite)
}

fn is_number(text: &str) -> bool {
    let text = text.replace('_', "");
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text.as_str());
    let radix = match unsigned.get(..2) {
        Some("0x" | "0X") => 16,
        Some("0o" | "0O") => 8,
        Some("0b" | "0B") => 2,
        _ => return is_float(&text),
    };
    let digits = &unsigned[2..];
    !digits.starts_with('+') && u64::from_str_radix(digits, radix).is_ok()
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// One or two digits for a number below `limit`.
fn small_number(text: &str, limit: i8) -> Option<i8> {
    let number: i8 = text.parse().ok()?;
    (text.len() <= 2 && is_digits(text) && number < limit).then_some(number)
}

/// Base 60: `12:30`, `1:02:03.5`.
fn is_sexagesimal(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let Some((first, rest)) = whole.split_once(':') else { return false };
    first.starts_with(|c: char| c.is_ascii_digit())
        && first.bytes().chain(fraction.bytes()).all(|byte| byte == b'_' || byte.is_ascii_digit())
        && rest.split(':').all(|part| small_number(part, 60).is_some())
}

/// A date; or a date, a space and a time; or a date, `T`, a time and a zone.
fn is_timestamp(text: &str) -> bool {
    let (day, rest) = text.split_at(text.find(['T', 't', ' ']).unwrap_or(text.len()));
    if date(day).is_none() {
        return false;
    }
    if rest.is_empty() || rest.starts_with(' ') {
        return rest.is_empty() || is_time(rest.trim_start_matches(' '));
    }
    let (time, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
    let offset = zone.strip_prefix(['+', '-']).filter(|offset| offset.len() == 5);
    let is_offset =
        offset.and_then(|offset| offset.split_once(':')).is_some_and(|(hour, minute)| {
            small_number(hour, 25).is_some() && small_number(minute, 61).is_some()
        });
    is_time(&time[1..]) && (zone == "Z" || is_offset)
}

fn date(text: &str) -> Option<Date> {
    let (year, rest) =
        text.split_once('-').filter(|(year, _)| year.len() == 4 && is_digits(year))?;
    let (month, day) = rest.split_once('-')?;
    Date::new(year.parse().ok()?, small_number(month, 13)?, small_number(day, 32)?).ok()
}

fn is_time(text: &str) -> bool {
    let (clock, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let mut parts = clock.split(':');
    let mut is_below = |limit| parts.next().and_then(|part| small_number(part, limit)).is_some();
    let is_clock = is_below(24) && is_below(60) && is_below(60);
    is_clock && parts.next().is_none() && is_digits(fraction)
}
