//! The CEL lexer.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::issue::Issue;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Punctuation, and the words `in`, `true`, `false`, `null`.
    Symbol,
    Int,
    Uint,
    Float,
    String,
    Bytes,
    Identifier,
    End,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Token<'a> {
    pub(crate) kind: Kind,
    pub(crate) text: &'a str,
    pub(crate) offset: usize,
}

const SYMBOLS: [&str; 24] = [
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "[", "]", "{", "}", "(", ")", ".", ",", "-", "!",
    "?", ":", "+", "*", "/", "%",
];
const WORDS: [&str; 4] = ["in", "true", "false", "null"];

/// All tokens, ending with [`Kind::End`]. Invalid input is skipped and reported.
pub(crate) fn tokens(source: &str) -> (Vec<Token<'_>>, Vec<Issue>) {
    let mut tokens = Vec::new();
    let mut issues = Vec::new();
    let mut offset = 0;

    loop {
        offset += blank(&source[offset..]);
        let rest = &source[offset..];
        if rest.is_empty() {
            break;
        }

        let length = match scan_token(rest) {
            Ok((kind, length)) => {
                tokens.push(Token { kind, text: &rest[..length], offset });
                length
            }
            Err(invalid_length) => {
                let text = &rest[..invalid_length];
                let message = format!("token recognition error at: '{text}'");
                issues.push(Issue::syntax(offset, &message));
                invalid_length
            }
        };
        offset += length;
    }

    tokens.push(Token { kind: Kind::End, text: "<EOF>", offset });
    (tokens, issues)
}

/// The length of white space and comments.
fn blank(text: &str) -> usize {
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches(['\t', ' ', '\r', '\n', '\u{c}']);
        if !rest.starts_with("//") {
            return text.len() - rest.len();
        }
        rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
    }
}

/// The first token and its length. The error is the length of the invalid prefix.
fn scan_token(text: &str) -> Result<(Kind, usize), usize> {
    if let Some((prefix, is_raw, is_bytes)) = quoted(text) {
        let kind = if is_bytes { Kind::Bytes } else { Kind::String };
        return match scan_string(&text[prefix..], is_raw) {
            Ok(length) => Ok((kind, prefix + length)),
            Err(invalid_length) => Err(prefix + invalid_length),
        };
    }

    let digits = text.strip_prefix('.').unwrap_or(text);
    if digits.starts_with(|c: char| c.is_ascii_digit()) {
        return Ok(scan_number(text));
    }

    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let word_length = text.find(|c| !is_word(c)).unwrap_or(text.len());
    if word_length > 0 {
        let is_keyword = WORDS.contains(&&text[..word_length]);
        return Ok((if is_keyword { Kind::Symbol } else { Kind::Identifier }, word_length));
    }
    if let Some(symbol) = SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
        return Ok((Kind::Symbol, symbol.len()));
    }

    // For an incomplete two-character operator, the error includes the next character.
    let invalid_chars = if text.starts_with(['|', '&', '=']) { 2 } else { 1 };
    Err(text.chars().take(invalid_chars).map(char::len_utf8).sum())
}

/// For a quoted literal: the length of its prefix, whether it is raw, and whether it is bytes.
fn quoted(text: &str) -> Option<(usize, bool, bool)> {
    let rest = text.strip_prefix(['b', 'B']);
    let is_bytes = rest.is_some();
    let rest = rest.unwrap_or(text);
    let raw = rest.strip_prefix(['r', 'R']);
    let rest = raw.unwrap_or(rest);
    rest.starts_with(['"', '\'']).then(|| (text.len() - rest.len(), raw.is_some(), is_bytes))
}

fn scan_number(text: &str) -> (Kind, usize) {
    let digits = |from: usize| text[from..].bytes().take_while(u8::is_ascii_digit).count();

    if let Some(hex) = text.strip_prefix("0x") {
        let length = hex.bytes().take_while(u8::is_ascii_hexdigit).count();
        if length > 0 {
            return integer_token(text, "0x".len() + length);
        }
    }

    let whole_digits = digits(0);
    let mut end = whole_digits;
    if text[end..].starts_with('.') && digits(end + 1) > 0 {
        end += 1 + digits(end + 1);
    }
    if text[end..].starts_with(['e', 'E']) {
        let sign = usize::from(text[end + 1..].starts_with(['+', '-']));
        let exponent = digits(end + 1 + sign);
        if exponent > 0 {
            end += 1 + sign + exponent;
        }
    }

    if end > whole_digits { (Kind::Float, end) } else { integer_token(text, end) }
}

/// The kind and length of an integer whose digits stop at `end`, including a `u` suffix.
fn integer_token(text: &str, end: usize) -> (Kind, usize) {
    if text[end..].starts_with(['u', 'U']) { (Kind::Uint, end + 1) } else { (Kind::Int, end) }
}

/// The length of a literal in quotes.
fn scan_string(text: &str, is_raw: bool) -> Result<usize, usize> {
    let triple = text[..1].repeat(3);
    let is_triple = text.starts_with(&triple);
    let delimiter = if is_triple { &*triple } else { &text[..1] };

    let mut offset = delimiter.len();
    loop {
        let rest = &text[offset..];
        if rest.starts_with(delimiter) {
            return Ok(offset + delimiter.len());
        }
        offset += match rest.chars().next() {
            None => return Err(offset),
            Some('\n' | '\r') if !is_triple => return Err(offset + 1),
            Some('\\') if !is_raw => scan_escape(rest).map_err(|read| offset + read)?,
            Some(c) => c.len_utf8(),
        };
    }
}

/// The length of an escape sequence.
fn scan_escape(text: &str) -> Result<usize, usize> {
    let Some(kind) = text[1..].chars().next() else { return Err(1) };
    let (digits, radix) = match kind {
        'a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '"' | '\'' | '\\' | '?' | '`' => return Ok(2),
        'x' | 'X' => (2, 16),
        'u' => (4, 16),
        'U' => (8, 16),
        '0'..='3' => (2, 8),
        other => return Err(1 + other.len_utf8()),
    };

    // The backslash and `kind`, which in an octal escape is the first of three digits.
    let mut length = 2;
    for _ in 0..digits {
        match text[length..].chars().next() {
            Some(c) if c.is_digit(radix) => length += 1,
            c => return Err(length + c.map_or(0, char::len_utf8)),
        }
    }
    Ok(length)
}

/// The value of a string literal. Fails on an escape that is no valid code point.
pub(crate) fn text_of(literal: &str) -> Result<String, String> {
    let mut text = String::new();
    for part in parts(literal) {
        let code = match part {
            Part::Char(c) => u32::from(c),
            Part::Byte(code) | Part::Code(code) => code,
        };
        text.push(char::from_u32(code).ok_or_else(|| "invalid unicode code point".to_owned())?);
    }
    Ok(text)
}

/// The value of a bytes literal. Fails on a Unicode escape.
pub(crate) fn bytes_of(literal: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    for part in parts(literal) {
        match part {
            Part::Char(c) => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            Part::Byte(code) => bytes.push(code as u8),
            Part::Code(_) => return Err("unable to unescape string".to_owned()),
        }
    }
    Ok(bytes)
}

enum Part {
    Char(char),
    /// `\x41`, `\101`
    Byte(u32),
    /// `\u0041`
    Code(u32),
}

/// The parts of a literal that the lexer has accepted.
fn parts(literal: &str) -> Vec<Part> {
    let (prefix, is_raw, _) = quoted(literal).unwrap_or_default();
    let quoted = &literal[prefix..];
    let quote_length =
        if quoted.len() >= 6 && quoted.starts_with(&quoted[..1].repeat(3)) { 3 } else { 1 };
    let content =
        quoted[quote_length..quoted.len() - quote_length].replace("\r\n", "\n").replace('\r', "\n");

    let mut parts = Vec::new();
    let mut offset = 0;
    while let Some(c) = content[offset..].chars().next() {
        let length = match c {
            '\\' if !is_raw => scan_escape(&content[offset..]).unwrap_or(1),
            _ => c.len_utf8(),
        };
        parts.push(part(&content[offset..offset + length], is_raw));
        offset += length;
    }
    parts
}

fn part(text: &str, is_raw: bool) -> Part {
    let mut chars = text.chars();
    let first = chars.next().unwrap_or_default();
    // Only an escape sequence has a second character.
    let kind = match chars.next() {
        Some(kind) if !is_raw => kind,
        _ => return Part::Char(first),
    };

    let number = |from: usize, radix| u32::from_str_radix(&text[from..], radix).unwrap_or(u32::MAX);
    Part::Char(match kind {
        'a' => '\u{7}',
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\u{b}',
        'x' | 'X' => return Part::Byte(number(2, 16)),
        'u' | 'U' => return Part::Code(number(2, 16)),
        '0'..='3' => return Part::Byte(number(1, 8)),
        other => other,
    })
}
