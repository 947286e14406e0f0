//! Parses a template into actions, each a sequence of steps.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};

use knarr_json_core::Value;

use crate::{Error, MAX_DEPTH, go_format};

/// A function from a list of values to a list of values.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Field(String),
    Wildcard,
    Descent,
    Slice(Slice),
    Union(Vec<Vec<Step>>),
    /// The elements for which a path selects something.
    Exists(Vec<Step>),
    Compare(Comparison),
    /// A string: one result, whatever the input.
    Text(Value),
    /// A number or a boolean: one result for each input.
    Constant(Value),
    /// `range` or `end`. Any other word fails when it is evaluated.
    Identifier(String),
}

/// `[start:end:step]`. Negative positions count from the end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slice {
    pub(crate) start: i64,
    pub(crate) end: End,
    pub(crate) step: i64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Open,
    At(i64),
    /// A single index.
    AfterStart,
}

/// `[?(left operator right)]`. An unknown operator fails when it is evaluated.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    pub(crate) left: Vec<Step>,
    pub(crate) operator: String,
    pub(crate) right: Vec<Step>,
}

/// The characters that end a name.
const TERMINATORS: &str = " \t\r\n.,[]$@{}";
const OPERATOR_CHARACTERS: [char; 4] = ['!', '<', '>', '='];

pub(crate) fn parse_template(text: &str, depth: usize) -> Result<Vec<Vec<Step>>, Error> {
    if depth > MAX_DEPTH {
        return Err(Error::TooDeep);
    }

    let mut actions = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        if let Some(inside) = rest.strip_prefix('{') {
            let mut parser = Parser { rest: inside, depth, steps: Vec::new() };
            parser.parse_action()?;
            rest = parser.rest;
            actions.push(parser.steps);
        } else {
            let (literal, after) = rest.split_at(rest.find('{').unwrap_or(rest.len()));
            actions.push(vec![Step::Text(literal.into())]);
            rest = after;
        }
    }

    Ok(actions)
}

fn syntax(message: impl Into<String>) -> Error {
    Error::Syntax(message.into())
}

fn is_word(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

/// The state inside one action.
struct Parser<'t> {
    rest: &'t str,
    depth: usize,
    steps: Vec<Step>,
}

impl<'t> Parser<'t> {
    /// Reads up to and including the closing brace.
    fn parse_action(&mut self) -> Result<(), Error> {
        while !self.skip("}") {
            if self.skip("[?(") {
                self.parse_filter()?;
            } else if self.skip("..") {
                self.descent()?;
            } else if self.skip(".") {
                self.field();
            } else if self.skip("[") {
                self.parse_brackets()?;
            } else {
                self.parse_operand()?;
            }
        }
        Ok(())
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn take(&mut self, length: usize) -> &'t str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    /// The offset of the first character from `start` on that `ends` accepts, or the length.
    fn offset(&self, start: usize, ends: impl FnMut(char) -> bool) -> usize {
        self.rest[start..].find(ends).map_or(self.rest.len(), |at| start + at)
    }

    /// Parses a part of a union, a key or a filter as an action of its own.
    fn nested(&self, text: &str) -> Result<Vec<Step>, Error> {
        let actions = parse_template(&format!("{{{text}}}"), self.depth + 1)?;
        Ok(actions.into_iter().next().unwrap_or_default())
    }

    fn parse_operand(&mut self) -> Result<(), Error> {
        match self.rest.chars().next() {
            None | Some('\r' | '\n') => return Err(syntax("unclosed action")),
            Some(' ' | '@' | '$') => self.rest = &self.rest[1..],
            Some(quote @ ('"' | '\'')) => self.parse_quoted(quote)?,
            Some('+' | '-' | '0'..='9') => self.number()?,
            Some(c) if is_word(c) => self.identifier(),
            Some(c) => {
                let shown = if go_format::is_print(c) { format!(" '{c}'") } else { String::new() };
                let code = u32::from(c);
                let message = format!("unrecognized character in action: U+{code:04X}{shown}");
                return Err(syntax(message));
            }
        }
        Ok(())
    }

    fn identifier(&mut self) {
        let end = self.offset(0, |c| TERMINATORS.contains(c));
        let step = match self.take(end) {
            "true" => Step::Constant(true.into()),
            "false" => Step::Constant(false.into()),
            word => Step::Identifier(word.to_owned()),
        };
        self.steps.push(step);
    }

    fn number(&mut self) -> Result<(), Error> {
        let end = self.offset(1, |c| c != '.' && !c.is_ascii_digit());
        let text = self.take(end);
        let value = match (text.parse::<i64>(), text.parse::<f64>()) {
            (Ok(integer), _) => Value::from(integer),
            (_, Ok(float)) if float.is_finite() => Value::from(float),
            _ => return Err(syntax(format!("cannot parse number {text}"))),
        };
        self.steps.push(Step::Constant(value));
        Ok(())
    }

    /// A quote after a backslash never ends the string, even if the backslash is escaped.
    fn parse_quoted(&mut self, quote: char) -> Result<(), Error> {
        let mut previous = quote;
        let end = self.offset(1, |c| {
            let is_escaped = core::mem::replace(&mut previous, c) == '\\';
            c == '\n' || (c == quote && !is_escaped)
        });
        if !self.rest[end..].starts_with(quote) {
            return Err(syntax("unterminated quoted string"));
        }

        let literal = self.take(end + 1);
        let text = unescape(&literal[1..end], quote)
            .ok_or_else(|| syntax(format!("unquote string {literal} error invalid syntax")))?;
        self.steps.push(Step::Text(text.into()));
        Ok(())
    }

    fn descent(&mut self) -> Result<(), Error> {
        if matches!(self.steps.last(), Some(Step::Descent)) {
            return Err(syntax("invalid multiple recursive descent"));
        }
        self.steps.push(Step::Descent);
        if self.rest.starts_with(is_word) {
            self.field();
        }
        Ok(())
    }

    fn field(&mut self) {
        let mut is_escaped = false;
        let end = self.offset(0, |c| {
            let ends = !is_escaped && TERMINATORS.contains(c);
            is_escaped = !is_escaped && c == '\\';
            ends
        });
        let step = match self.take(end) {
            "*" => Step::Wildcard,
            name => Step::Field(name.replace('\\', "")),
        };
        self.steps.push(step);
    }

    /// `*`, an index, a slice, a quoted key, or several of them.
    fn parse_brackets(&mut self) -> Result<(), Error> {
        let end = self.offset(0, |c| c == ']' || c == '\n');
        let text = self.take(end);
        if !self.skip("]") {
            return Err(syntax("unterminated array"));
        }

        let key = text.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
        let steps = if text.contains(',') {
            let member = |part: &str| self.nested(&format!("[{}]", part.trim_matches(' ')));
            vec![Step::Union(text.split(',').map(member).collect::<Result<_, _>>()?)]
        } else if let Some(key) = key.filter(|key| !key.contains('\'')) {
            // The key is a path: its dots separate fields unless they are escaped.
            self.nested(&format!(".{key}"))?
        } else {
            vec![Step::Slice(parse_slice(if text == "*" { ":" } else { text })?)]
        };

        self.steps.extend(steps);
        Ok(())
    }

    fn parse_filter(&mut self) -> Result<(), Error> {
        let end = filter_length(self.rest).ok_or_else(|| syntax("unterminated filter"))?;
        let text = self.take(end);
        if !self.skip(")]") {
            return Err(syntax("unclosed array expect ]"));
        }

        let step = match split_comparison(text) {
            None => Step::Exists(self.nested(text)?),
            Some((left, operator, right)) => Step::Compare(Comparison {
                left: self.nested(left)?,
                operator: operator.to_owned(),
                right: self.nested(right)?,
            }),
        };
        self.steps.push(step);
        Ok(())
    }
}

/// The offset of a filter's closing parenthesis. Only the first quoted string may contain one.
fn filter_length(text: &str) -> Option<usize> {
    let mut first_quote = None;
    let mut is_quote_closed = false;
    let mut previous = '(';

    for (offset, c) in text.char_indices() {
        match c {
            '\n' => return None,
            ')' if first_quote.is_none() || is_quote_closed => return Some(offset),
            '"' | '\'' if first_quote.is_none() => first_quote = Some(c),
            _ if first_quote == Some(c) && previous != '\\' => is_quote_closed = true,
            _ => {}
        }
        previous = c;
    }
    None
}

/// Splits at the first run of operator characters. No part is empty.
fn split_comparison(text: &str) -> Option<(&str, &str, &str)> {
    let (left, rest) = text.split_at(text.find(OPERATOR_CHARACTERS)?);
    let length = rest.find(|c: char| !OPERATOR_CHARACTERS.contains(&c)).unwrap_or(rest.len() - 1);
    let (operator, right) = rest.split_at(length);
    (!left.is_empty() && !operator.is_empty()).then_some((left, operator, right))
}

fn parse_slice(text: &str) -> Result<Slice, Error> {
    let parts: Vec<&str> = text.split(':').collect();
    let is_numeric = |part: &&str| {
        part.strip_prefix('-').unwrap_or(part).bytes().all(|byte| byte.is_ascii_digit())
    };
    if parts.len() > 3 || !parts.iter().all(is_numeric) {
        return Err(syntax(format!("invalid array index {text}")));
    }

    let number = |index: usize| parse_index(parts.get(index).copied().unwrap_or_default());
    let start = number(0)?.unwrap_or(0);
    let end =
        if parts.len() == 1 { End::AfterStart } else { number(1)?.map_or(End::Open, End::At) };
    Ok(Slice { start, end, step: number(2)?.unwrap_or(1) })
}

/// One part of a slice; `None` if it is omitted.
fn parse_index(part: &str) -> Result<Option<i64>, Error> {
    if part.is_empty() {
        return Ok(None);
    }
    part.parse::<i64>().map(Some).map_err(|_| syntax(format!("array index {part} is not a number")))
}

/// Resolves the escapes of a Go string literal. Bytes that are not UTF-8 become U+FFFD.
fn unescape(text: &str, quote: char) -> Option<String> {
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());

        let length = decode_escape(escape, quote, &mut bytes)?;
        rest = &escape[length..];
    }

    bytes.extend_from_slice(rest.as_bytes());
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Decodes the escape at the start of `text`, which follows a backslash. Returns its length.
fn decode_escape(text: &str, quote: char, bytes: &mut Vec<u8>) -> Option<usize> {
    let letter = text.chars().next()?;
    let (digits_start, digits_end, radix) = match letter {
        'x' => (1, 3, 16),
        'u' => (1, 5, 16),
        'U' => (1, 9, 16),
        '0'..='7' => (0, 3, 8),
        _ => {
            let character = escaped_character(letter, quote)?;
            bytes.push(u8::try_from(character).ok()?);
            return Some(1);
        }
    };

    // `from_str_radix` would accept a plus sign.
    let digits = text.get(digits_start..digits_end).filter(|digits| !digits.starts_with('+'))?;
    let code = u32::from_str_radix(digits, radix).ok()?;

    if matches!(letter, 'u' | 'U') {
        let character = char::from_u32(code)?;
        bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    } else {
        bytes.push(u8::try_from(code).ok()?);
    }
    Some(digits_end)
}

/// The meaning of a one-letter escape such as `\n`.
fn escaped_character(letter: char, quote: char) -> Option<char> {
    match go_format::ESCAPES.iter().find(|(_, name)| *name == letter) {
        Some((character, _)) => Some(*character),
        None => (letter == quote || letter == '\\').then_some(letter),
    }
}
