//! Durations in the syntax of Go's `time.ParseDuration`: an optional sign, then decimal numbers
//! with units, such as `1h2m3.5s`. Only `0` needs no unit.
//!
//! A fraction is cut after 15 digits and evaluated exactly. Go uses floating point, so the two can
//! differ by 1 ns per term that is not a whole number of nanoseconds.

use jiff::SignedDuration;

const SECOND: i128 = 1_000_000_000;

const UNITS: [(&str, i128); 8] = [
    ("ns", 1),
    ("us", 1000),
    ("\u{b5}s", 1000),
    ("\u{3bc}s", 1000),
    ("ms", 1_000_000),
    ("s", SECOND),
    ("m", 60 * SECOND),
    ("h", 3600 * SECOND),
];

/// Parses a duration into nanoseconds. As in Go, the range is about 292 years in each direction.
pub fn parse_nanos(text: &str) -> Option<i64> {
    parse_wide(text, SignedDuration::MAX)?.as_nanos().try_into().ok()
}

/// Parses a duration that may exceed Go's range. No single term may exceed `max_term`.
pub fn parse_wide(text: &str, max_term: SignedDuration) -> Option<SignedDuration> {
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    match rest {
        "" => return None,
        // Only zero needs no unit.
        "0" => return Some(SignedDuration::ZERO),
        _ => {}
    }

    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let (number, after_number) = rest.split_at(rest.find(|c| !is_number(c))?);
        let unit_length = after_number.find(is_number).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_length);
        rest = after_unit;

        let (_, unit_nanos) = UNITS.iter().find(|(name, _)| *name == unit)?;
        let nanos = term(number, *unit_nanos).filter(|nanos| *nanos <= max_term.as_nanos())?;
        total = total.checked_add(nanos)?;
    }

    let total = if text.starts_with('-') { -total } else { total };
    let seconds = (total / SECOND).try_into().ok()?;
    Some(SignedDuration::new(seconds, (total % SECOND) as i32))
}

/// Parses a duration in a configuration file. Those also accept jiff's formats, such as `PT90S` and
/// `1 min 30 secs`.
///
/// # Errors
/// jiff's error, if the text is in none of the formats.
pub fn parse_lenient(text: &str) -> Result<SignedDuration, jiff::Error> {
    text.parse().or_else(|error| parse_nanos(text).map(SignedDuration::from_nanos).ok_or(error))
}

/// The nanoseconds in a decimal number of units.
fn term(number: &str, unit: i128) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.len() + fraction.len() == 0 || fraction.contains('.') {
        return None;
    }
    let fraction = &fraction[..fraction.len().min(15)];
    let digits = whole.bytes().chain(fraction.bytes()).try_fold(0_i128, |number, digit| {
        number.checked_mul(10)?.checked_add((digit - b'0').into())
    })?;
    Some(digits.checked_mul(unit)? / 10_i128.pow(fraction.len() as u32))
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::string::String;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// The expected values are the output of `time.ParseDuration` in Go 1.26.3.
    #[test]
    fn duration_parsing_matches_go() {
        for (text, nanos) in [
            ("0", 0),
            ("+0", 0),
            ("-0", 0),
            ("0h", 0),
            ("45s", 45_000_000_000),
            ("+45s", 45_000_000_000),
            ("-45s", -45_000_000_000),
            ("007m", 420_000_000_000),
            ("8ns", 8),
            ("8us", 8_000),
            ("8\u{b5}s", 8_000),
            ("8\u{3bc}s", 8_000),
            ("8ms", 8_000_000),
            ("2h45m", 9_900_000_000_000),
            ("45m2h", 9_900_000_000_000),
            ("1s1s", 2_000_000_000),
            ("1.5h30m", 7_200_000_000_000),
            (".25m", 15_000_000_000),
            ("2.h", 7_200_000_000_000),
            ("-1m0.5s", -60_500_000_000),
            ("1.9ns", 1),
            ("1.000000001s", 1_000_000_001),
            ("0.25000000000000000000h", 900_000_000_000),
            ("2562047h47m16.854775807s", 9_223_372_036_854_775_807),
            ("-9223372036854775808ns", -9_223_372_036_854_775_808),
        ] {
            assert_eq!(parse_nanos(text), Some(nanos), "{text}");
        }

        let malformed = "7 00 - + h . .m -.m 1.2.3s 1d 1H 1e3s 1_0s 1m30 1m-30s --1s";
        let too_long = "2562048h 9223372036854775808ns -9223372036854775809ns 2562047h48m";
        for text in malformed.split(' ').chain(too_long.split(' ')).chain(["", " 1s", "1m 30s"]) {
            assert_eq!(parse_nanos(text), None, "{text}");
        }
    }

    #[test]
    fn wide_durations_limit_each_term() {
        let hours = SignedDuration::from_hours;
        assert_eq!(parse_wide("3000000h3000000h", hours(3_000_000)), Some(hours(6_000_000)));
        assert_eq!(parse_wide("3000001h", hours(3_000_000)), None);
        assert_eq!(parse_wide("9223372036854775807s1s", SignedDuration::MAX), None);
    }

    #[test]
    fn configuration_files_accept_both_syntaxes() {
        for (text, seconds) in [("0", 0), ("30s1m", 90), ("PT90S", 90), ("1 min 30 secs", 90)] {
            assert_eq!(
                parse_lenient(text).ok(),
                Some(SignedDuration::from_secs(seconds)),
                "{text}"
            );
        }
        assert!(parse_lenient("90").is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn duration_is_the_signed_sum_of_its_terms(
            negative: bool,
            terms in prop::collection::vec((0..400_000_000_i128, 0..UNITS.len()), 1..6),
        ) {
            let (mut text, mut sum) = (String::from(if negative { "-" } else { "" }), 0);
            for (thousandths, unit) in terms {
                let (name, nanos) = UNITS[unit];
                text += &format!("{}.{:03}{name}", thousandths / 1000, thousandths % 1000);
                sum += thousandths * nanos / 1000;
            }
            let expected = if negative { -sum } else { sum };
            prop_assert_eq!(parse_nanos(&text).map(i128::from), Some(expected));
        }

        #[test]
        fn duration_parser_does_not_panic_on_arbitrary_input(
            text in "[-+]?([0-9.]{0,45}[nuµm]?[smh]?){0,4}",
        ) {
            parse_nanos(&text);
        }
    }
}
