//! Walks a header block (RFC 7541) without decoding it.
//!
//! An authority is recognised by its name in the static table or by its literal name. A name taken
//! from the dynamic table is not; encoders prefer the static entry, which is shorter.

use alloc::vec::Vec;

/// The index of `:authority` in the static table.
const AUTHORITY: usize = 1;
const AUTHORITY_NAME: &[u8] = b":authority";
const AUTHORITY_NAME_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// How many Huffman codes there are of each length, from 1 bit on. The code is canonical, so this
/// is enough to find where symbols end.
const CODES_BY_LENGTH: [u32; 30] = [
    0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29,
    0, 4,
];

/// A string literal as it is encoded.
enum Literal<'a> {
    Plain(&'a [u8]),
    Huffman(&'a [u8]),
}

/// The block with each literal authority replaced; `None` if it has none, or is malformed.
pub(crate) fn replace_authority(block: &[u8]) -> Option<Vec<u8>> {
    let (mut rest, mut copied, mut output) = (block, 0, Vec::new());
    while let Some(first) = rest.first() {
        let (prefix_bits, has_value) = match first {
            0x80.. => (7, false), // indexed field
            0x40.. => (6, true),  // literal with indexing
            0x20.. => (5, false), // table size update
            _ => (4, true),       // literal without indexing
        };
        let index = read_integer(&mut rest, prefix_bits)?;
        if !has_value {
            continue;
        }
        let is_authority = match index {
            0 => matches!(
                read_literal(&mut rest)?,
                Literal::Plain(AUTHORITY_NAME) | Literal::Huffman(AUTHORITY_NAME_HUFFMAN)
            ),
            _ => index == AUTHORITY,
        };
        let start = block.len() - rest.len();
        let value = read_literal(&mut rest)?;
        if is_authority {
            let length = match value {
                Literal::Plain(bytes) => bytes.len(),
                Literal::Huffman(bytes) => count_symbols(bytes)?,
            };
            output.extend(&block[copied..start]);
            write_length(length, &mut output);
            output.resize(output.len() + length, b'x');
            copied = block.len() - rest.len();
        }
    }
    (copied > 0).then(|| {
        output.extend(&block[copied..]);
        output
    })
}

/// Reads an integer of at most five bytes.
fn read_integer(rest: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mut next = || rest.split_off_first().map(|byte| usize::from(*byte));
    let mask = (1 << prefix_bits) - 1;
    let mut value = next()? & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn read_literal<'a>(rest: &mut &'a [u8]) -> Option<Literal<'a>> {
    let is_huffman = *rest.first()? >= 0x80;
    let length = read_integer(rest, 7)?;
    let bytes = rest.split_off(..length)?;
    Some(if is_huffman { Literal::Huffman(bytes) } else { Literal::Plain(bytes) })
}

/// Writes the length of a plain string.
fn write_length(length: usize, output: &mut Vec<u8>) {
    let low = |value: usize| value.to_le_bytes()[0] & 0x7f;
    output.push(low(length.min(0x7f)));
    let Some(mut rest) = length.checked_sub(0x7f) else { return };
    while rest >= 0x80 {
        output.push(low(rest) | 0x80);
        rest >>= 7;
    }
    output.push(low(rest));
}

/// The decoded length of a Huffman-coded string; `None` if its padding is wrong or it has EOS.
fn count_symbols(bytes: &[u8]) -> Option<usize> {
    // `first` is the lowest code with as many bits as `code` has.
    let (mut code, mut first, mut bits, mut symbols) = (0_u32, 0_u32, 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1)) {
        code = code << 1 | u32::from(bit);
        let count = CODES_BY_LENGTH.get(bits)?;
        if code == (1 << 30) - 1 {
            return None;
        } else if code < first + count {
            (code, first, bits, symbols) = (0, 0, 0, symbols + 1);
        } else {
            (first, bits) = ((first + count) << 1, bits + 1);
        }
    }
    (bits < 8 && code == (1 << bits) - 1).then_some(symbols)
}
