//! `-o go-template`: the gotmpl crate with kubectl's two functions, `exists` and `base64decode`.
//!
//! Limits: 100 levels of nested actions, 200 of calls, 10 million iterations, and
//! [`MAX_OUTPUT_BYTES`] of output. The size of a variable has no limit.
//!
//! Differences from Go: errors during execution have no position, and some have other words; a
//! field of null has no value instead of being an error; `printf` has no `%T` and does not apply
//! `%s` to the elements of a list; large floats are printed without an exponent.
//!
//! Go's strings are bytes, and `base64decode` must be able to print a binary Secret. gotmpl's are
//! UTF-8, so an invalid byte travels through the template as a private-use character.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine as _};
use gotmpl::{MissingKey, Template, TemplateError, Value as Data};
use knarr_json_core::Value;
use knarr_jsonpath_core::{MAX_OUTPUT_BYTES, MissingKeys, go_format};

use crate::Error;
use crate::go_template_check::check;
use crate::terminal::escape_all;

/// A byte from 0x80 on is carried as this code point plus the byte.
const RAW_BYTE_BASE: u32 = 0x10_fe00;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

pub(crate) struct GoTemplate {
    source: String,
    template: Template,
    limit: usize,
}

/// A writer that fails beyond a size limit.
struct Bounded {
    text: String,
    limit: usize,
}

impl fmt::Write for Bounded {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        if self.text.len() + more.len() > self.limit {
            return Err(fmt::Error);
        }
        self.text.write_str(more)
    }
}

impl GoTemplate {
    pub(crate) fn parse(source: &str, missing_keys: MissingKeys) -> Result<Self, Error> {
        let mut template = Template::new("output")
            .func("exists", exists)
            .func("index", index)
            .func("base64decode", |arguments: &[Data]| Ok(string(&base64_decode(arguments)?)));
        if missing_keys == MissingKeys::Error {
            template = template.missing_key(MissingKey::Error);
        }

        let invalid = |(line, cause): (usize, String)| {
            let cause = format!("template: output:{line}: {cause}");
            Error::Usage(format!("error parsing template {source}, {cause}"))
        };

        let template = template.parse(source).map_err(|error| invalid(syntax_error(error)))?;
        check(source).map_err(invalid)?;
        Ok(Self { source: source.to_owned(), template, limit: MAX_OUTPUT_BYTES })
    }

    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    /// Makes `base64decode` escape control characters.
    pub(crate) fn with_escaped_decoding(self) -> Self {
        let decode = |arguments: &[Data]| {
            let bytes = base64_decode(arguments)?;
            Ok(string(escape_all(&String::from_utf8_lossy(&bytes)).as_bytes()))
        };
        Self { template: self.template.func("base64decode", decode), ..self }
    }

    /// Executes the template. On failure, the partial output is followed by the template and the
    /// object.
    pub(crate) fn print(&self, object: &Value, out: &mut Vec<u8>) -> Result<(), Error> {
        let mut output = Bounded { text: String::new(), limit: self.limit };
        let result = self.template.execute_fmt(&mut output, &to_template_data(object));
        write_bytes(out, &output.text);
        let Err(error) = result else { return Ok(()) };

        let source = &self.source;
        let cause = cause(&error);
        let details = format!(
            "Error executing template: {cause}. Printing more information for debugging the \
             template:\n\ttemplate was:\n\t\t{source}\n\traw data was:\n\t\t{}\n\
             \tobject given to template engine was:\n\t\t{}\n\n",
            go_format::json(object),
            go_format::display(object),
        );
        out.extend_from_slice(details.as_bytes());

        Err(Error::Print(format!("error executing template {}: {cause}", go_format::quote(source))))
    }
}

/// The line number and Go's message for a syntax error.
fn syntax_error(error: TemplateError) -> (usize, String) {
    match error {
        TemplateError::Parse { line, message, .. } | TemplateError::Lex { line, message, .. } => {
            let text = match message.as_str() {
                "unterminated string" => "unterminated quoted string",
                "empty command" => "missing value for command",
                other => other,
            };
            (line, text.to_owned())
        }
        other => (1, other.to_string()),
    }
}

fn cause(error: &TemplateError) -> String {
    let text = match error {
        TemplateError::MissingKey { key } => {
            format!("map has no entry for key {}", go_format::quote(key))
        }
        TemplateError::Exec(message) => message.clone(),
        TemplateError::Write => knarr_jsonpath_core::Error::TooMuchOutput.to_string(),
        other => other.to_string(),
    };
    format!("template: output: {text}")
}

fn to_template_data(value: &Value) -> Data {
    match value {
        Value::Null => Data::Nil,
        Value::Bool(flag) => Data::Bool(*flag),
        // Upstream encodes and decodes the object first, so a whole float is an integer.
        Value::Number(number) => match go_format::json(value).parse::<i64>() {
            Ok(integer) => Data::Int(integer),
            Err(_) => Data::Float(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => string(text.as_bytes()),
        Value::Array(elements) => Data::List(elements.iter().map(to_template_data).collect()),
        Value::Object(members) => {
            let members = members
                .iter()
                .map(|(key, value)| (carried(key.as_bytes()).into(), to_template_data(value)));
            Data::Map(Arc::new(members.collect()))
        }
    }
}

fn raw_byte(c: char) -> Option<u8> {
    u8::try_from(u32::from(c).checked_sub(RAW_BYTE_BASE)?).ok().filter(|byte| !byte.is_ascii())
}

fn string(bytes: &[u8]) -> Data {
    Data::String(carried(bytes).into())
}

/// A text from which [`write_bytes`] restores exactly these bytes.
fn carried(bytes: &[u8]) -> String {
    let carrier = |byte: u8| char::from_u32(RAW_BYTE_BASE + u32::from(byte));
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match raw_byte(c) {
                Some(_) => text.extend(c.encode_utf8(&mut [0; 4]).bytes().filter_map(carrier)),
                None => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().copied().filter_map(carrier));
    }
    text
}

fn write_bytes(out: &mut Vec<u8>, text: &str) {
    for c in text.chars() {
        match raw_byte(c) {
            Some(byte) => out.push(byte),
            None => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// gotmpl's `index` needs a key; Go's returns the item if there is none.
fn index(arguments: &[Data]) -> Result<Data, TemplateError> {
    let Some((item, keys)) = arguments.split_first() else {
        let message = "wrong number of args for index: want at least 1 got 0";
        return Err(TemplateError::Exec(message.into()));
    };
    keys.iter().try_fold(item.clone(), |item, key| item.index(key))
}

/// `exists ITEM KEY…`: whether `index` with the same arguments finds something other than null.
fn exists(arguments: &[Data]) -> Result<Data, TemplateError> {
    let Some((item, keys)) = arguments.split_first() else {
        let message = "wrong number of args for exists: want at least 1 got 0";
        return Err(TemplateError::Exec(message.into()));
    };
    let found = keys.iter().try_fold(item.clone(), |item, key| item.index(key).ok());
    Ok(Data::Bool(!matches!(found, None | Some(Data::Nil))))
}

fn base64_decode(arguments: &[Data]) -> Result<Vec<u8>, TemplateError> {
    let [Data::String(text)] = arguments else {
        return Err(TemplateError::Exec("invalid value; expected string".into()));
    };
    let text = text.replace(['\r', '\n'], "");
    let at = match BASE64.decode(&text) {
        Ok(bytes) => return Ok(bytes),
        Err(DecodeError::InvalidByte(at, _)) => at,
        Err(_) => text.len() / 4 * 4,
    };
    Err(TemplateError::Exec(format!(
        "error calling base64decode: base64 decode failed: illegal base64 data at input byte {at}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_template_output_is_limited() {
        let template = GoTemplate::parse("{{range .}}{{.}}{{end}}", MissingKeys::Allow).unwrap();
        let template = GoTemplate { limit: 10, ..template };
        assert_eq!(template.print(&10.into(), &mut Vec::new()), Ok(()));
        let error = template.print(&11.into(), &mut Vec::new()).unwrap_err();
        assert!(error.to_string().ends_with("template produces too much output"), "{error}");
    }
}
