//! `-o yaml`: block style with the quoting, folding and key order of go-yaml v2.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::iter::repeat_n;

use knarr_jsonpath_core::go_format;
use serde_json::{Map, Value};

use crate::{go_sort, yaml_scalars};

/// Scalars are folded at the first space past this column.
const WIDTH: usize = 80;
/// A longer key is written after `?`, on a line of its own.
const MAX_SIMPLE_KEY: usize = 128;

/// One document, without `---`.
pub fn to_string(value: &Value) -> String {
    let mut emitter = Emitter::new();
    emitter.node(value, None);
    emitter.finish()
}

/// One element of a sequence that is the document, or a member of the document.
pub(crate) fn element(value: &Value) -> String {
    let mut emitter = Emitter::new();
    emitter.sequence(core::slice::from_ref(value), 0);
    emitter.finish()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Plain,
    SingleQuoted,
    DoubleQuoted,
    Literal,
}

struct Emitter {
    out: String,
    column: usize,
    /// Whether the next token needs no space before it.
    after_space: bool,
    /// Whether the line has only indentation and the indicators `-`, `?` and `:` so far.
    in_indentation: bool,
}

impl Emitter {
    fn new() -> Self {
        Self { out: String::new(), column: 0, after_space: true, in_indentation: true }
    }

    fn finish(mut self) -> String {
        self.indent(0);
        self.out
    }

    fn put(&mut self, c: char) {
        self.out.push(c);
        self.column = if is_break(c) { 0 } else { self.column + 1 };
        self.after_space = is_break(c);
        self.in_indentation = is_break(c);
    }

    fn put_all(&mut self, text: &str) {
        text.chars().for_each(|c| self.put(c));
    }

    /// Writes text, after a space if one is needed.
    fn token(&mut self, text: &str) {
        if !self.after_space {
            self.put(' ');
        }
        self.put_all(text);
    }

    /// Moves to a column, on a new line unless this one is still in its indentation.
    fn indent(&mut self, column: usize) {
        let is_past = self.column > column || (self.column == column && !self.after_space);
        if !self.in_indentation || is_past {
            self.put('\n');
        }
        self.out.extend(repeat_n(' ', column - self.column));
        (self.column, self.after_space, self.in_indentation) = (column, true, true);
    }

    /// Writes an indicator that a nested collection may follow on the same line.
    fn indicator(&mut self, indicator: char, column: usize) {
        self.indent(column);
        self.put(indicator);
        self.in_indentation = true;
    }

    /// `parent` is the column of the enclosing collection.
    fn node(&mut self, value: &Value, parent: Option<usize>) {
        let column = parent.map_or(0, |parent| parent + 2);
        match value {
            Value::Array(elements) if elements.is_empty() => self.token("[]"),
            Value::Object(members) if members.is_empty() => self.token("{}"),
            Value::Array(elements) if self.in_indentation => self.sequence(elements, column),
            // After `key:`, the dashes are not indented.
            Value::Array(elements) => self.sequence(elements, parent.unwrap_or(0)),
            Value::Object(members) => self.mapping(members, column),
            Value::String(text) => self.string(text, column.max(2), WIDTH),
            Value::Number(_) => self.token(&number(value)),
            Value::Null | Value::Bool(_) => self.token(&go_format::json(value)),
        }
    }

    fn sequence(&mut self, elements: &[Value], column: usize) {
        for element in elements {
            self.indicator('-', column);
            self.node(element, Some(column));
        }
    }

    fn mapping(&mut self, members: &Map<String, Value>, column: usize) {
        let mut members: Vec<(&String, &Value)> = members.iter().collect();
        go_sort::sort(&mut members, |left, right| is_key_less(left.0, right.0));
        for (key, value) in members {
            if key.len() <= MAX_SIMPLE_KEY && !key.contains(is_break) {
                self.indent(column);
                self.string(key, column + 2, usize::MAX);
                self.put(':');
            } else {
                self.indicator('?', column);
                self.string(key, column + 2, WIDTH);
                self.indicator(':', column);
            }
            self.node(value, Some(column));
        }
    }

    /// Continuation lines start at `column`.
    fn string(&mut self, text: &str, column: usize, width: usize) {
        let style = style(text);
        let quote = match style {
            Style::Literal => return self.literal(text, column),
            Style::Plain => "",
            Style::SingleQuoted => "'",
            Style::DoubleQuoted => "\"",
        };
        self.token(quote);
        let mut previous = ' ';
        for (at, c) in text.char_indices() {
            let rest = &text[at + c.len_utf8()..];
            let may_fold = c == ' ' && previous != ' ' && !rest.is_empty() && self.column > width;
            if may_fold && !rest.starts_with(' ') {
                self.indent(column);
            } else if may_fold && style == Style::DoubleQuoted {
                self.indent(column);
                self.put('\\');
            } else if style == Style::DoubleQuoted {
                self.put_escaped(c);
            } else {
                self.put_after(previous, c, column);
                if c == '\'' && style == Style::SingleQuoted {
                    self.put(c);
                }
            }
            previous = c;
        }
        self.put_all(quote);
    }

    /// Writes a character, and indents it if it starts a line.
    fn put_after(&mut self, previous: char, c: char, column: usize) {
        if is_break(previous) && !is_break(c) {
            self.indent(column);
        }
        self.put(c);
    }

    fn put_escaped(&mut self, c: char) {
        if is_printable(c) && !is_break(c) && !matches!(c, '"' | '\\') {
            self.put(c);
            return;
        }
        let code = u32::from(c);
        self.put_all(&match escape_letter(c) {
            Some(letter) => format!("\\{letter}"),
            None if code <= 0xff => format!("\\x{code:02X}"),
            None if code <= 0xffff => format!("\\u{code:04X}"),
            None => format!("\\U{code:08X}"),
        });
    }

    fn literal(&mut self, text: &str, column: usize) {
        self.token("|");
        if text.starts_with(|c: char| c == ' ' || is_break(c)) {
            self.put('2');
        }
        match text.strip_suffix(is_break) {
            None => self.put('-'),
            Some(rest) if rest.is_empty() || rest.ends_with(is_break) => self.put('+'),
            Some(_) => {}
        }
        self.put('\n');
        let mut previous = '\n';
        for c in text.chars() {
            self.put_after(previous, c, column);
            previous = c;
        }
    }
}

/// The letter of YAML's short escape for a character.
pub(crate) fn escape_letter(c: char) -> Option<char> {
    match c {
        '"' | '\\' => Some(c),
        '\0' => Some('0'),
        '\x1b' => Some('e'),
        '\u{85}' => Some('N'),
        '\u{a0}' => Some('_'),
        '\u{2028}' => Some('L'),
        '\u{2029}' => Some('P'),
        _ => go_format::ESCAPES.into_iter().find(|escape| escape.0 == c).map(|escape| escape.1),
    }
}

fn is_break(c: char) -> bool {
    matches!(c, '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// go-yaml counts neither tabs nor anything above U+FFFD as printable.
fn is_printable(c: char) -> bool {
    c != '\u{feff}' && matches!(c, '\n' | ' '..='~' | '\u{a0}'..='\u{fffd}')
}

/// Upstream encodes JSON and parses it as YAML, so a whole float becomes an integer if it fits.
fn number(value: &Value) -> String {
    match go_format::json(value).parse::<i128>() {
        Ok(integer) if i64::try_from(integer).is_ok() || u64::try_from(integer).is_ok() => {
            integer.to_string()
        }
        _ => go_format::display(value),
    }
}

fn style(text: &str) -> Style {
    let pairs = || text.chars().zip(text.chars().skip(1));
    let has_break = text.contains(is_break);
    let space_then_break = has_break && pairs().any(|(c, next)| c == ' ' && is_break(next));
    if space_then_break || !text.chars().all(is_printable) {
        Style::DoubleQuoted
    } else if text.contains('\n') {
        if text.ends_with(' ') { Style::DoubleQuoted } else { Style::Literal }
    } else if yaml_scalars::is_ambiguous(text)
        || (has_break && pairs().any(|(c, next)| is_break(c) && next == ' '))
    {
        Style::DoubleQuoted
    } else if has_break || has_syntax(text) {
        Style::SingleQuoted
    } else {
        Style::Plain
    }
}

/// Whether a parser would take a part of the unquoted text for syntax.
fn has_syntax(text: &str) -> bool {
    text.starts_with(|c: char| " #,[]{}&*!|>'\"%@`".contains(c))
        || matches!(text, "-" | "?")
        || ["- ", "? ", "---", "..."].into_iter().any(|prefix| text.starts_with(prefix))
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
}

/// Natural order: other characters before letters, and runs of digits by value. Not transitive.
fn is_key_less(left: &str, right: &str) -> bool {
    let mut pairs = left.char_indices().zip(right.chars());
    let Some(((at, first), second)) = pairs.find(|((_, first), second)| first != second) else {
        return left.len() < right.len();
    };
    match (first.is_alphabetic(), second.is_alphabetic()) {
        (true, true) => return first < second,
        (false, false) => {}
        (_, is_second_letter) => return is_second_letter,
    }
    // After a digit other than zero, a zero is not a leading one.
    let mut common_digits = left[..at].bytes().rev().take_while(u8::is_ascii_digit);
    let is_significant = (first == '0' || second == '0') && common_digits.any(|c| c != b'0');
    let run = |text: &str| {
        let digits = text[at..].bytes().take_while(u8::is_ascii_digit);
        digits.fold((i64::from(is_significant), 0_usize), |(value, length), digit| {
            (value.wrapping_mul(10).wrapping_add(i64::from(digit - b'0')), length + 1)
        })
    };
    (run(left), first) < (run(right), second)
}
