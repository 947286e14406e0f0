//! JSON values as `sigs.k8s.io/yaml` writes them: block style, sorted keys and wrapped lines.

use alloc::borrow::Cow;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::sort::sorted;
use knarr_json_core::{Map, Str, Value};
use knarr_jsonpath_core::go_format;

use crate::resolve::needs_quotes;
use crate::writer::document;
use crate::{Layout, Scalar, Style, Tree, View};

/// A scalar is wrapped at its first space past this column.
const WIDTH: usize = 80;

/// One document, without `---`.
pub fn to_string(value: &Value) -> String {
    document(value.view(), WIDTH)
}

/// One item of a sequence that is the document, or a member of the document.
pub fn to_sequence_item(value: &Value) -> String {
    document(View::List(core::slice::from_ref(value), Layout::Block), WIDTH)
}

impl Tree for Value {
    fn view(&self) -> View<'_, Self> {
        let plain = |text: String| {
            View::Scalar(Scalar { text: Cow::Owned(text), style: Style::Plain, tag: None })
        };

        match self {
            Value::Array(items) => View::List(items, Layout::Block),
            Value::Object(members) => {
                let members = sorted_members(members).into_iter();
                View::Map(members.map(|(key, value)| (key_of(key), value)).collect(), Layout::Block)
            }
            Value::String(text) => View::Scalar(string(text)),
            Value::Number(number) if number.is_f64() => plain(float(self)),
            _ => plain(self.to_string()),
        }
    }
}

fn string(text: &str) -> Scalar<'_> {
    Scalar { text: Cow::Borrowed(text), style: string_style(text), tag: None }
}

/// The scalar for a key. `<<` needs quotes: go-yaml leaves it plain, and then reads it back as a
/// merge key.
fn key_of(text: &str) -> Scalar<'_> {
    if text == "<<" { Scalar { style: Style::DoubleQuoted, ..string(text) } } else { string(text) }
}

/// The preferred style of a string.
pub fn string_style(text: &str) -> Style {
    if text.contains('\n') {
        Style::Literal
    } else if needs_quotes(text) {
        Style::DoubleQuoted
    } else {
        Style::Plain
    }
}

/// Upstream encodes JSON and parses it as YAML, so a whole float becomes an integer if it fits.
fn float(value: &Value) -> String {
    let json = go_format::json(value);
    match json.as_str() {
        "-0" => "0".into(),
        _ if json.parse::<i64>().is_ok() || json.parse::<u64>().is_ok() => json,
        _ => go_format::display(value),
    }
}

/// The members in the order of output: letters after other characters, and numbers by value.
pub fn sorted_members(members: &Map) -> Vec<(&Str, &Value)> {
    sorted(members, |left, right| is_key_less(left.0, right.0))
}

/// go-yaml's key order, which is not transitive.
fn is_key_less(left: &str, right: &str) -> bool {
    let mut pairs = left.char_indices().zip(right.chars());
    let first_difference = pairs.find(|((_, left_char), right_char)| left_char != right_char);
    let Some(((offset, left_char), right_char)) = first_difference else {
        return left.len() < right.len();
    };

    // Letters sort after all other characters.
    match (left_char.is_alphabetic(), right_char.is_alphabetic()) {
        (true, true) => return left_char < right_char,
        (true, false) => return false,
        (false, true) => return true,
        (false, false) => {}
    }

    // After a digit other than zero, a zero is not a leading one.
    let mut common_digits = left[..offset].bytes().rev().take_while(u8::is_ascii_digit);
    let is_significant =
        (left_char == '0' || right_char == '0') && common_digits.any(|c| c != b'0');
    let left_number = leading_number(&left[offset..], is_significant);
    let right_number = leading_number(&right[offset..], is_significant);
    (left_number, left_char) < (right_number, right_char)
}

/// The value and the count of the digits that start `text`. A 1 is put before them if their
/// leading zeros are significant.
fn leading_number(text: &str, has_significant_zeros: bool) -> (i64, usize) {
    let mut value = i64::from(has_significant_zeros);
    let mut length = 0;
    for digit in text.bytes().take_while(u8::is_ascii_digit) {
        value = value.wrapping_mul(10).wrapping_add(i64::from(digit - b'0'));
        length += 1;
    }
    (value, length)
}
