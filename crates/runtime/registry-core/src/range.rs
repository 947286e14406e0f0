//! Byte ranges: `Range` in a pull (RFC 9110), and `Content-Range` in a chunked upload.

use alloc::format;
use alloc::string::String;
use core::ops::Range;

use crate::{Code, Error};

fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The part of a blob that a `Range` header selects. Other units and lists of ranges yield `None`:
/// the whole blob is sent, as the RFC allows.
pub fn requested(header: &str, size: u64) -> Result<Option<Range<u64>>, Error> {
    let Some(text) = header.strip_prefix("bytes=").filter(|text| !text.contains(',')) else {
        return Ok(None);
    };
    let range = || match text.trim().split_once('-')? {
        ("", length) => Some(size.saturating_sub(number(length)?)..size),
        (first, "") => Some(number(first)?..size),
        (first, last) => Some(number(first)?..number(last)?.saturating_add(1).min(size)),
    };
    let invalid = || Code::RangeInvalid.with(format!("{header} is not within {size} bytes"));
    range().filter(|range| !range.is_empty()).map(Some).ok_or_else(invalid)
}

/// The length of the chunk that a `Content-Range` announces, if it continues `uploaded` bytes.
pub fn chunk_length(header: &str, uploaded: u64) -> Result<u64, Error> {
    let length = || {
        let (first, last) = header.split_once('-')?;
        number(last)?.checked_add(1)?.checked_sub(number(first).filter(|it| *it == uploaded)?)
    };
    let invalid = || format!("the chunk {header:?} does not continue at byte {uploaded}");
    length().ok_or_else(|| Code::RangeInvalid.with(invalid()))
}

/// The `Range` header of an upload's status. It is `0-0` for an empty one, as in other registries.
pub fn uploaded(size: u64) -> String {
    format!("0-{}", size.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases of the specification's conformance tests, and some limits.
    #[test]
    fn range_is_clamped_to_the_blob_or_refused() {
        for (header, expected) in [
            ("bytes=500-1499", Some(Some(500..1500))),
            ("bytes=500-", Some(Some(500..2048))),
            ("bytes=-500", Some(Some(1548..2048))),
            ("bytes=2000-5000", Some(Some(2000..2048))),
            ("bytes=500-0", None),
            ("bytes=5000-10000", None),
            ("bytes=0-18446744073709551615", Some(Some(0..2048))),
            ("bytes=-0", None),
            ("bytes=0-1,5-6", Some(None)),
        ] {
            assert_eq!(requested(header, 2048).ok(), expected, "{header}");
        }
    }

    #[test]
    fn chunk_must_continue_the_upload() {
        assert_eq!(chunk_length("10-19", 10), Ok(10));
        for header in ["0-9", "11-19", "10-5", "10-", "+10-19", "10-18446744073709551615"] {
            assert_eq!(chunk_length(header, 10).unwrap_err().code.wire().0, 416, "{header}");
        }
    }
}
