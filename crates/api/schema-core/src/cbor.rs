//! CBOR encoding (RFC 8949) by the rules of upstream's serializer
//! (`apimachinery/pkg/runtime/serializer/cbor`): strings are byte strings, keys are sorted, and
//! values without a JSON equivalent are rejected.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use knarr_gostd_core::hex;
use knarr_json_core::{Map, Number, Value};

/// The self-described CBOR tag.
const SELF_DESCRIBED: [u8; 3] = [0xd9, 0xd9, 0xf7];
/// The maximum nesting depth, as for JSON.
const MAX_DEPTH: usize = 127;

// Major types.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;
const SIMPLE: u8 = 7;

const INDEFINITE_LENGTH: u8 = 31;

// Tags.
const DATE_TIME: u64 = 0;
const EPOCH_TIME: u64 = 1;

/// Encodes a value with the self-described CBOR tag.
#[must_use]
pub fn to_cbor(value: &Value) -> Vec<u8> {
    let mut out = SELF_DESCRIBED.to_vec();
    put(&mut out, value);
    out
}

/// Writes an event of a watch, whose object has a tag of its own.
#[must_use]
pub fn event_to_cbor(event: &Value) -> Vec<u8> {
    let mut out = SELF_DESCRIBED.to_vec();
    put_head(&mut out, MAP, 2);
    put_text(&mut out, "type");
    put(&mut out, &event["type"]);
    put_text(&mut out, "object");
    out.extend(to_cbor(&event["object"]));
    out
}

fn put(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => out.push(0xf6),
        Value::Bool(value) => out.push(if *value { 0xf5 } else { 0xf4 }),
        Value::Number(number) => put_number(out, number),
        Value::String(text) => put_text(out, text),
        Value::Array(items) => {
            put_head(out, ARRAY, items.len() as u64);
            items.iter().for_each(|item| put(out, item));
        }
        Value::Object(fields) => {
            put_head(out, MAP, fields.len() as u64);
            let mut fields: Vec<_> = fields.iter().collect();
            // Sorted by encoded key, which starts with its length.
            fields.sort_by_key(|(key, _)| (key.len(), key.as_str()));
            for (key, value) in fields {
                put_text(out, key);
                put(out, value);
            }
        }
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_head(out, BYTES, text.len() as u64);
    out.extend(text.as_bytes());
}

fn put_number(out: &mut Vec<u8>, number: &Number) {
    match (number.as_u64(), number.as_i64()) {
        (Some(number), _) => put_head(out, UNSIGNED, number),
        (_, Some(number)) => put_head(out, NEGATIVE, !number as u64),
        _ => put_float(out, number.as_f64().unwrap_or_default()),
    }
}

/// Encodes a float in the shortest exact form.
fn put_float(out: &mut Vec<u8>, value: f64) {
    let single = value as f32;
    if f64::from(single) != value {
        out.push(0xfb);
        return out.extend(value.to_be_bytes());
    }

    match to_half_precision(single) {
        Some(half) => {
            out.push(0xf9);
            out.extend(half.to_be_bytes());
        }
        None => {
            out.push(0xfa);
            out.extend(single.to_be_bytes());
        }
    }
}

/// The half-precision form of a float, if it is exact.
fn to_half_precision(value: f32) -> Option<u16> {
    // After the sign, f32 has 8 exponent bits (bias 127) and 23 fraction bits.
    let bits = value.to_bits();
    let sign = ((bits >> 16) & 0x8000) as u16;
    let exponent = ((bits >> 23) & 0xff) as i32 - 127;
    let fraction = bits & 0x7f_ffff;
    if value == 0.0 {
        return Some(sign);
    }

    // A half has 5 exponent bits (bias 15) and 10 fraction bits, which is 13 fewer.
    let (half_bits, lost_bits) = match exponent {
        -14..=15 => ((((exponent + 15) as u32) << 10) | (fraction >> 13), fraction & 0x1fff),
        // Subnormal numbers have no implicit leading one.
        -24..=-15 => {
            let significand = fraction | 0x80_0000;
            let shift = (-exponent - 1) as u32;
            (significand >> shift, significand & ((1 << shift) - 1))
        }
        _ => return None,
    };
    (lost_bits == 0).then_some(sign | half_bits as u16)
}

fn put_head(out: &mut Vec<u8>, major: u8, value: u64) {
    let major = major << 5;
    let bytes = value.to_be_bytes();

    match value {
        0..24 => out.push(major | value as u8),
        24..0x100 => out.extend([major | 24, value as u8]),
        0x100..0x1_0000 => {
            out.push(major | 25);
            out.extend(&bytes[6..]);
        }
        0x1_0000..0x1_0000_0000 => {
            out.push(major | 26);
            out.extend(&bytes[4..]);
        }
        _ => {
            out.push(major | 27);
            out.extend(bytes);
        }
    }
}

/// Reads the only value of some bytes.
///
/// # Errors
/// If it is not CBOR, has no JSON equivalent, or has a duplicate key.
pub fn from_cbor(bytes: &[u8]) -> Result<Value, String> {
    let mut reader = Reader { rest: bytes, depth: 0 };
    let value = reader.read_value(ExpectedEncoding::None)?;
    match reader.rest {
        [] => Ok(value),
        rest => Err(format!("cbor: {} bytes of extraneous data", rest.len())),
    }
}

/// The expected text encoding of byte strings (tags 21 to 23).
#[derive(Clone, Copy)]
enum ExpectedEncoding {
    None,
    Base64Url,
    Base64,
    Base16,
}

impl ExpectedEncoding {
    fn text(self, bytes: Vec<u8>) -> Result<String, String> {
        match self {
            Self::None => String::from_utf8(bytes).map_err(|_| "cbor: invalid UTF-8 string".into()),
            Self::Base64Url => Ok(URL_SAFE_NO_PAD.encode(bytes)),
            Self::Base64 => Ok(STANDARD.encode(bytes)),
            Self::Base16 => Ok(hex::encode(&bytes)),
        }
    }
}

struct Reader<'a> {
    rest: &'a [u8],
    depth: usize,
}

struct Head {
    major: u8,
    info: u8,
    /// `None` for an indefinite length.
    argument: Option<u64>,
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: u64) -> Result<&'a [u8], String> {
        let count = usize::try_from(count).ok().filter(|count| *count <= self.rest.len());
        let count = count.ok_or("cbor: unexpected EOF")?;
        let (taken, rest) = self.rest.split_at(count);
        self.rest = rest;
        Ok(taken)
    }

    fn read_head(&mut self) -> Result<Head, String> {
        let first = self.take(1)?[0];
        let major = first >> 5;
        let info = first & 31;

        let argument = match info {
            0..24 => Some(u64::from(info)),
            24..=27 => {
                // The argument follows in 1, 2, 4 or 8 bytes.
                let bytes = self.take(1 << (info - 24))?;
                Some(bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
            }
            INDEFINITE_LENGTH if matches!(major, BYTES | TEXT | ARRAY | MAP | SIMPLE) => None,
            _ => return Err(format!("cbor: invalid additional information {info}")),
        };
        Ok(Head { major, info, argument })
    }

    /// Consumes the break code that ends an indefinite-length item, if it is next.
    fn take_break(&mut self) -> bool {
        let ends = self.rest.first() == Some(&0xff);
        self.rest = if ends { &self.rest[1..] } else { self.rest };
        ends
    }

    fn read_value(&mut self, encoding: ExpectedEncoding) -> Result<Value, String> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(format!("cbor: exceeded max nested level {MAX_DEPTH}"));
        }

        let head = self.read_head()?;
        let signed = |number: u64| i64::try_from(number).map_err(|_| "cbor: overflow");
        let value = match (head.major, head.argument) {
            (UNSIGNED, Some(number)) => Value::from(signed(number)?),
            (NEGATIVE, Some(number)) => Value::from(-1_i64 - signed(number)?),
            (BYTES | TEXT, length) => self.read_text(head.major, length, encoding)?.into(),
            (ARRAY, length) => self.read_array(length, encoding)?,
            (MAP, length) => self.read_map(length, encoding)?,
            (TAG, Some(tag)) => self.read_tagged(tag, encoding)?,
            (SIMPLE, Some(argument)) => {
                simple(head.info, argument).map_err(|error| format!("cbor: {error}"))?
            }
            _ => return Err("cbor: unexpected \"break\" code".to_owned()),
        };

        self.depth -= 1;
        Ok(value)
    }

    fn read_text(
        &mut self,
        major: u8,
        length: Option<u64>,
        encoding: ExpectedEncoding,
    ) -> Result<String, String> {
        let encoding = if major == BYTES { encoding } else { ExpectedEncoding::None };
        if let Some(length) = length {
            return encoding.text(self.take(length)?.to_vec());
        }

        // An indefinite-length string is a sequence of chunks of the same major type.
        let mut bytes = Vec::new();
        while !self.take_break() {
            let chunk = self.read_head()?;
            match chunk.argument {
                Some(length) if chunk.major == major => bytes.extend(self.take(length)?),
                _ => return Err("cbor: wrong element type in a string in pieces".to_owned()),
            }
        }
        encoding.text(bytes)
    }

    fn read_array(
        &mut self,
        length: Option<u64>,
        encoding: ExpectedEncoding,
    ) -> Result<Value, String> {
        let mut items = Vec::new();
        // No preallocation, because the length is untrusted.
        while self.has_more_items(length, items.len()) {
            items.push(self.read_value(encoding)?);
        }
        Ok(items.into())
    }

    fn read_map(
        &mut self,
        length: Option<u64>,
        encoding: ExpectedEncoding,
    ) -> Result<Value, String> {
        let mut fields = Map::new();
        while self.has_more_items(length, fields.len()) {
            let key = match self.read_head()? {
                Head { major: major @ (BYTES | TEXT), argument, .. } => {
                    self.read_text(major, argument, ExpectedEncoding::None)?
                }
                _ => return Err("cbor: a map key is not a string".to_owned()),
            };

            let value = self.read_value(encoding)?;
            if fields.insert(key.clone(), value).is_some() {
                return Err(format!("cbor: found duplicate map key {key:?}"));
            }
        }

        Ok(fields.into())
    }

    /// Whether a collection continues after `count` items. Consumes its break code, if any.
    fn has_more_items(&mut self, length: Option<u64>, count: usize) -> bool {
        match length {
            Some(length) => (count as u64) < length,
            None => !self.take_break(),
        }
    }

    fn read_tagged(&mut self, tag: u64, encoding: ExpectedEncoding) -> Result<Value, String> {
        let encoding = match tag {
            2 | 3 => return Err("cbor: big numbers are not supported".to_owned()),
            21 => ExpectedEncoding::Base64Url,
            22 => ExpectedEncoding::Base64,
            23 => ExpectedEncoding::Base16,
            _ => encoding,
        };

        let value = self.read_value(encoding)?;

        let invalid_time = || "cbor: invalid time".to_owned();
        match (tag, &value) {
            (DATE_TIME, Value::String(text)) => {
                text.parse::<Timestamp>().map(|_| value).map_err(|_| invalid_time())
            }
            (EPOCH_TIME, Value::Number(seconds)) => {
                let nanos = seconds.as_f64().unwrap_or_default() * 1e9;
                let time = match seconds.as_i64() {
                    Some(seconds) => Timestamp::from_second(seconds),
                    None => Timestamp::from_nanosecond(nanos as i128),
                };
                time.map(|time| time.to_string().into()).map_err(|_| invalid_time())
            }
            (DATE_TIME | EPOCH_TIME, _) => Err(invalid_time()),
            _ => Ok(value),
        }
    }
}

fn simple(info: u8, argument: u64) -> Result<Value, &'static str> {
    let float = match info {
        20 => return Ok(false.into()),
        21 => return Ok(true.into()),
        22 => return Ok(Value::Null),
        25 => from_half(argument as u16),
        26 => f64::from(f32::from_bits(argument as u32)),
        27 => f64::from_bits(argument),
        _ => return Err("a simple value that is neither true, false nor null"),
    };
    Number::from_f64(float).map(Value::Number).ok_or("a number that is none")
}

fn from_half(bits: u16) -> f64 {
    let exponent = (bits >> 10) & 31;
    let fraction = f64::from(bits & 0x3ff);
    let power = |exponent: u16| f64::from_bits((u64::from(exponent) + 1023 - 25) << 52);
    let value = match exponent {
        0 => fraction * power(1),
        31 => f64::NAN,
        _ => (fraction + 1024.0) * power(exponent),
    };
    if bits >> 15 == 1 { -value } else { value }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use knarr_json_core::json;

    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<char> = hex.chars().filter(|c| !c.is_whitespace()).collect();
        let byte = |pair: &[char]| u8::from_str_radix(&String::from_iter(pair), 16).unwrap();
        digits.chunks(2).map(byte).collect()
    }

    fn read(hex: &str) -> String {
        from_cbor(&bytes(hex)).map_or_else(|why| why, |value| value.to_string())
    }

    /// The examples of RFC 8949, Appendix A, that JSON can represent.
    #[test]
    fn rfc_8949_examples_are_decoded() {
        for (hex, expected) in [
            ("00", "0"),
            ("1903e8", "1000"),
            ("1b000000e8d4a51000", "1000000000000"),
            ("3903e7", "-1000"),
            ("f98000", "-0.0"),
            ("f93e00", "1.5"),
            ("f97bff", "65504.0"),
            ("fa47c35000", "100000.0"),
            ("fb7e37e43c8800759c", "1e+300"),
            ("f90001", "5.960464477539063e-8"),
            ("f90400", "0.00006103515625"),
            ("f6", "null"),
            ("c074323031332d30332d32315432303a30343a30305a", "\"2013-03-21T20:04:00Z\""),
            ("c11a514b67b0", "\"2013-03-21T20:04:00Z\""),
            ("c1fb41d452d9ec200000", "\"2013-03-21T20:04:00.5Z\""),
            ("d74401020304", "\"01020304\""),
            ("62c3bc", "\"ü\""),
            ("8301820203820405", "[1,[2,3],[4,5]]"),
            ("a26161016162820203", "{\"a\":1,\"b\":[2,3]}"),
            ("7f657374726561646d696e67ff", "\"streaming\""),
            ("9f018202039f0405ffff", "[1,[2,3],[4,5]]"),
            ("bf61610161629f0203ffff", "{\"a\":1,\"b\":[2,3]}"),
            ("d64401020304", "\"AQIDBA==\""),
        ] {
            assert_eq!(read(hex), expected, "{hex}");
        }
    }

    #[test]
    fn cbor_without_a_json_equivalent_is_rejected() {
        for (hex, why) in [
            ("1bffffffffffffffff", "overflow"),
            ("c249010000000000000000", "big numbers"),
            ("f97c00", "a number that is none"),
            ("f97e00", "a number that is none"),
            ("f7", "neither true"),
            ("f0", "neither true"),
            ("a10102", "a map key is not a string"),
            ("a2416101416102", "duplicate map key \"a\""),
            ("61ff", "UTF-8"),
            ("0000", "extraneous"),
            ("9b7fffffffffffffff", "EOF"),
            ("5b7fffffffffffffff", "EOF"),
            ("ff", "break"),
            ("1c", "additional information 28"),
        ] {
            assert!(read(hex).contains(why), "{hex}: {}", read(hex));
        }

        assert!(read(&"81".repeat(200)).contains("nested"));
        assert!(read(&"c6".repeat(200)).contains("nested"));
    }

    #[test]
    fn cbor_encoding_matches_upstream() {
        let object = json!({"kind": "A", "b": [true, null, -1, 300], "aa": 1.5, "c": 0.1});
        let expected = "d9d9f7 a4 4162 84 f5 f6 20 19012c 4163 fb3fb999999999999a \
                        426161 f93e00 446b696e64 4141";
        assert_eq!(to_cbor(&object), bytes(expected));
        assert_eq!(from_cbor(&to_cbor(&object)).unwrap(), object);
        let event = json!({"object": {}, "type": "ADDED"});
        let expected = "d9d9f7 a2 4474797065 454144444544 466f626a656374 d9d9f7 a0";
        assert_eq!(event_to_cbor(&event), bytes(expected));
        for number in [65504.0, 65505.0, 6.103_515_625e-5, 5.960_464_477_539_063e-8, 1e-8, 1e300] {
            assert_eq!(from_cbor(&to_cbor(&json!(number))).unwrap(), json!(number));
        }
    }
}
