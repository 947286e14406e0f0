//! Go's `encoding/hex`.

use alloc::string::String;

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Two lowercase hexadecimal digits for each byte.
pub fn encode(bytes: &[u8]) -> String {
    let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0x0f]);
    nibbles.map(|nibble| char::from(DIGITS[usize::from(nibble)])).collect()
}
