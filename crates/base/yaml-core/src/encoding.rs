//! The character encodings that go-yaml detects.

use alloc::borrow::Cow;
use alloc::string::String;

use crate::{Error, Position};

/// Decodes UTF-8, or UTF-16 with a byte order mark as PowerShell writes it. Removes the mark.
///
/// # Errors
/// The position of the first invalid character.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes).map(Cow::Owned),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes).map(Cow::Owned),
        [1..0x80, 0, 1..0x80, 0, ..] | [0, 1..0x80, 0, 1..0x80, ..] => {
            let problem = "the text is UTF-16 without a byte order mark; save the file as UTF-8";
            Err(Error::new(Position::START, problem))
        }
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            str::from_utf8(rest).map(Cow::Borrowed).map_err(|_| {
                let valid = rest.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                Error::new(Position::after(valid), "invalid UTF-8; save the file as UTF-8")
            })
        }
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Error> {
    let invalid =
        |valid: &str| Error::new(Position::after(valid), "invalid UTF-16; save the file as UTF-8");
    let (units, rest) = bytes.as_chunks();
    let mut text = String::new();
    for character in char::decode_utf16(units.iter().copied().map(unit)) {
        text.push(character.map_err(|_| invalid(&text))?);
    }
    if rest.is_empty() { Ok(text) } else { Err(invalid(&text)) }
}
