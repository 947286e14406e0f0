//! Percent-encoding (RFC 3986), with the escapes of Go's `net/url`.
//!
//! The decoders never fail: a malformed escape stays as it is, and invalid UTF-8 becomes U+FFFD.
//! A caller that must reject malformed escapes checks them with [`leading_byte`].

use alloc::borrow::Cow;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write as _;

/// Whether a byte never needs an escape.
pub fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

/// Escapes every byte except the unreserved characters and the ASCII characters in `allowed`.
pub fn encode(text: &str, allowed: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match is_unreserved(byte) || allowed.as_bytes().contains(&byte) {
            true => out.push(char::from(byte)),
            false => _ = write!(out, "%{byte:02X}"),
        }
    }
    out
}

/// The value of the two hexadecimal digits at the start of `text`, which follows a `%`.
pub fn leading_byte(text: &str) -> Option<u8> {
    let digit = |at: usize| char::from(*text.as_bytes().get(at)?).to_digit(16);
    u8::try_from(digit(0)? << 4 | digit(1)?).ok()
}

/// Decodes a path or a path segment.
pub fn decode(text: &str) -> Cow<'_, str> {
    let Some((plain, escaped)) = text.split_once('%') else { return text.into() };
    let mut bytes = Vec::with_capacity(text.len());
    bytes.extend_from_slice(plain.as_bytes());
    for part in escaped.split('%') {
        let (byte, rest) = leading_byte(part).map_or((b'%', part), |byte| (byte, &part[2..]));
        bytes.push(byte);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned().into()
}

/// Decodes a key or value of a query string, where `+` is a space.
pub fn decode_query(text: &str) -> Cow<'_, str> {
    if text.contains('+') {
        decode(&text.replace('+', " ")).into_owned().into()
    } else {
        decode(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_and_non_ascii_bytes_are_escaped() {
        assert_eq!(encode("/a b/ü+$-._~", "/"), "/a%20b/%C3%BC%2B%24-._~");
    }

    #[test]
    fn escapes_are_decoded_once_and_malformed_ones_stay() {
        for (text, path, query) in [
            ("a+b%2Bc", "a+b+c", "a b+c"),
            ("%c3%BC%2541", "ü%41", "ü%41"),
            ("%zz%%41%ü%4", "%zz%A%ü%4", "%zz%A%ü%4"),
            ("%+5", "%+5", "% 5"),
            ("%ff", "\u{fffd}", "\u{fffd}"),
        ] {
            assert_eq!((&*decode(text), &*decode_query(text)), (path, query), "{text}");
        }
    }
}
