//! The records of a PAX extended header: `LENGTH KEY=VALUE\n` (POSIX, `pax`).
//!
//! Only the length says where a record ends. Values are binary and may hold line feeds, as file
//! capabilities do.

/// The keys and values of a header, in order; `None` if it is malformed.
pub(crate) fn records(mut header: &[u8]) -> Option<Vec<(&str, &[u8])>> {
    let mut records = Vec::new();
    while !header.is_empty() {
        let (digits, _) = split_at_byte(header, b' ')?;
        let length: usize = std::str::from_utf8(digits).ok()?.parse().ok()?;
        let (record, rest) = header.split_at_checked(length)?;
        let pair = record.get(digits.len() + 1..)?.strip_suffix(b"\n")?;
        let (key, value) = split_at_byte(pair, b'=').filter(|(key, _)| !key.is_empty())?;
        records.push((std::str::from_utf8(key).ok()?, value));
        header = rest;
    }
    Some(records)
}

fn split_at_byte(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..at], &bytes[at + 1..]))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn malformed_records_are_refused() {
        for header in ["6 a=b", "7 a=b\n", "5 a=b\n", "0 a=b\n", "5 =b\n", "5 ab\n", "x a=b\n"] {
            assert_eq!(records(header.as_bytes()), None, "{header:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn pax_records_round_trip(pairs in vec(("[a-z.]{1,9}", vec(any::<u8>(), 0..200)), 1..5)) {
            let pairs: Vec<_> = pairs.iter().map(|(key, value)| (&**key, &**value)).collect();
            let mut builder = tar::Builder::new(Vec::new());
            builder.append_pax_extensions(pairs.iter().copied())?;
            let bytes = builder.into_inner()?;
            let size = tar::Header::from_byte_slice(&bytes[..512]).entry_size()? as usize;
            prop_assert_eq!(records(&bytes[512..512 + size]), Some(pairs));
        }

        #[test]
        fn pax_parser_does_not_panic_on_arbitrary_input(header in "[0-9 =a\n]{0,30}") {
            records(header.as_bytes());
        }
    }
}
