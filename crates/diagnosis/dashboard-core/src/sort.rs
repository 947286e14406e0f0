//! Orders the cells of a column, which the server sends as text.

use alloc::vec::Vec;
use core::cmp::Ordering;

use knarr_api_core::quantity::Quantity;

const UNITS: [(char, f64); 5] =
    [('s', 1.0), ('m', 60.0), ('h', 3600.0), ('d', 86_400.0), ('y', 31_536_000.0)];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

fn is_missing(cell: &str) -> bool {
    cell.is_empty() || (cell.starts_with('<') && cell.ends_with('>'))
}

/// The seconds of an age such as `3m20s`.
fn duration(cell: &str) -> Option<f64> {
    let terms = cell.split_inclusive(|c: char| !c.is_ascii_digit()).map(|term| {
        let (number, seconds) =
            UNITS.iter().find_map(|(unit, size)| Some((term.strip_suffix(*unit)?, size)))?;
        Some(number.parse::<f64>().ok()? * seconds)
    });
    terms.sum()
}

fn quantity(cell: &str) -> Option<f64> {
    cell.parse().ok().map(|amount: Quantity| amount.as_approximate_float())
}

/// Compares runs of digits as numbers, so that `web-9` precedes `web-10`.
fn natural(a: &str, b: &str) -> Ordering {
    fn runs(text: &str) -> impl Iterator<Item = (Option<usize>, &[u8])> {
        let runs = text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        runs.map(|run| match run[0].is_ascii_digit() {
            true => {
                let digits = &run[run.iter().take_while(|it| **it == b'0').count()..];
                (Some(digits.len()), digits)
            }
            false => (None, run),
        })
    }
    runs(a).cmp(runs(b))
}

/// Sorts rows by one cell each: as ages or quantities if all are, else as text. Missing values come
/// last, and rows that tie keep their order.
pub(crate) fn sort<T>(rows: &mut [T], cell: impl Fn(&T) -> &str, direction: Direction) {
    let present = Vec::from_iter(rows.iter().map(&cell).filter(|it| !is_missing(it)));
    let parsers: [fn(&str) -> Option<f64>; 2] = [duration, quantity];
    let parse = parsers.into_iter().find(|parse| present.iter().all(|it| parse(it).is_some()));

    rows.sort_by(|a, b| {
        let a = cell(a);
        let b = cell(b);
        let order = match parse {
            Some(parse) => parse(a).unwrap_or(0.0).total_cmp(&parse(b).unwrap_or(0.0)),
            None => natural(a, b),
        };
        let order = if direction == Direction::Ascending { order } else { order.reverse() };
        is_missing(a).cmp(&is_missing(b)).then(order)
    });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn cells_are_ordered_by_their_meaning() {
        for expected in [
            &["59s", "2m", "3m20s", "119m", "5h", "2d3h", "1y", "<unknown>"][..],
            &["500Mi", "1Gi", "20Gi", ""],
            &["-5", "7", "1000"],
            &["10.0.0.9", "10.0.0.10", "10.0.1.2", "<none>"],
            &["0", "2 (50s ago)", "11 (3m ago)"],
            &["web-9", "web-10", "worker"],
        ] {
            let mut cells = Vec::from_iter(expected.iter().rev().copied());
            sort(&mut cells, |it| it, Direction::Ascending);
            assert_eq!(cells, expected);
        }

        let mut cells = ["", "5m", "250m"];
        sort(&mut cells, |it| it, Direction::Descending);
        assert_eq!(cells, ["250m", "5m", ""]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn sorting_twice_changes_nothing(
            mut cells in prop::collection::vec("[0-9smhé<>Mi. -]{0,5}", 0..40),
        ) {
            sort(&mut cells, |it| it, Direction::Descending);
            let once = cells.clone();
            sort(&mut cells, |it| it, Direction::Descending);
            prop_assert_eq!(cells, once);
        }
    }
}
