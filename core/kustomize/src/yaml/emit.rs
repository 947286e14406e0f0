//! Writes YAML with go-yaml's choice of quotes, indentation and line wrapping.

use alloc::format;
use alloc::string::String;

use serde_json::Value;

use super::resolve::resolve;
use super::{Layout, Node, Scalar, Source, Style, Tag};

/// The column after which the output wraps a scalar at its next space.
const WIDTH: usize = 80;
/// A longer key is written as `? key`.
const MAX_SIMPLE_KEY: usize = 128;
const ESCAPED: &str = "\0\x07\x08\t\n\x0b\x0c\r\x1b\"\\\u{85}\u{a0}\u{2028}\u{2029}";
const ESCAPES: &str = "0abtnvfre\"\\N_LP";

/// A value as `sigs.k8s.io/yaml` writes it: sorted keys and wrapped lines.
pub(crate) fn to_yaml(value: &Value) -> String {
    document(&Node::from_json(value, Source::Yaml), WIDTH)
}

impl Node {
    /// The node in its own order and styles, without wrapping.
    pub fn to_text(&self) -> String {
        document(self, usize::MAX)
    }
}

fn document(node: &Node, width: usize) -> String {
    let mut writer =
        Writer { out: String::new(), width, column: 0, after_space: true, in_indentation: true };
    writer.node(node, None, Place::Item);
    writer.indent(0);
    writer.out
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Item,
    Key,
    Value,
    FlowKey,
    FlowValue,
}

impl Place {
    fn is_flow(self) -> bool {
        matches!(self, Self::FlowKey | Self::FlowValue)
    }

    fn is_key(self) -> bool {
        matches!(self, Self::Key | Self::FlowKey)
    }
}

struct Writer {
    out: String,
    width: usize,
    column: usize,
    after_space: bool,
    /// The line has only spaces and the indicators `-`, `?` and `:` so far.
    in_indentation: bool,
}

impl Writer {
    /// `parent` is the indentation of the enclosing collection.
    fn node(&mut self, node: &Node, parent: Option<usize>, place: Place) {
        let indent = parent.map_or(0, |parent| parent + 2);
        match node {
            Node::Scalar(scalar) => self.scalar(scalar, indent.max(2), place),
            Node::List(_, layout) | Node::Map(_, layout)
                if *layout == Layout::Flow || place.is_flow() || node.is_empty() =>
            {
                self.flow(node, indent);
            }
            Node::List(items, _) => {
                let is_compact = place == Place::Value && !self.in_indentation;
                let indent = parent.filter(|_| is_compact).unwrap_or(indent);
                for item in items {
                    self.block_indicator('-', indent);
                    self.node(item, Some(indent), Place::Item);
                }
            }
            Node::Map(entries, _) => {
                for (key, value) in entries {
                    self.key(key, indent);
                    self.node(value, Some(indent), Place::Value);
                }
            }
        }
    }

    fn key(&mut self, key: &Scalar, indent: usize) {
        if key.text.len() <= MAX_SIMPLE_KEY && !key.text.contains(is_break) {
            self.indent(indent);
            self.scalar(key, indent + 2, Place::Key);
            self.put(':');
        } else {
            self.block_indicator('?', indent);
            self.scalar(key, indent + 2, Place::Value);
            self.block_indicator(':', indent);
        }
    }

    fn flow(&mut self, node: &Node, indent: usize) {
        let (open, close) = if matches!(node, Node::Map(..)) { ('{', '}') } else { ('[', ']') };
        self.separate();
        self.put(open);
        self.after_space = true;
        let items = node.items().iter().map(|item| (None, item));
        let entries = node.entries().iter().map(|(key, value)| (Some(key), value));
        for (at, (key, value)) in items.chain(entries).enumerate() {
            if at > 0 {
                self.put(',');
            }
            if let Some(key) = key {
                self.scalar(key, indent, Place::FlowKey);
                self.put(':');
            }
            self.node(value, Some(indent), Place::FlowValue);
        }
        self.put(close);
    }

    fn scalar(&mut self, scalar: &Scalar, indent: usize, place: Place) {
        if !scalar.is_string() && resolve(&scalar.text).tag() != scalar.tag {
            self.separate();
            self.write(&scalar.tag.name());
        }
        let width = if place.is_key() { usize::MAX } else { self.width };
        let text = scalar.text.as_str();
        match select_style(scalar, place) {
            Style::Plain if text.is_empty() => {}
            Style::Plain => self.unescaped(text, "", indent, width),
            Style::SingleQuoted => self.unescaped(&text.replace('\'', "''"), "'", indent, width),
            Style::DoubleQuoted => self.double_quoted(text, indent, width),
            Style::Literal | Style::Folded => self.literal(text, indent),
        }
    }

    fn unescaped(&mut self, text: &str, quote: &str, indent: usize, width: usize) {
        self.separate();
        self.write(quote);
        let mut after_break = false;
        for (at, c) in text.char_indices() {
            if is_break(c) {
                if c == '\n' && !after_break {
                    self.line_break('\n');
                }
                self.line_break(c);
            } else if self.column > width && can_wrap(text, at) && !text[at..].starts_with("  ") {
                self.indent(indent);
            } else {
                if after_break {
                    self.indent(indent);
                }
                self.put(c);
            }
            after_break = is_break(c);
        }
        self.write(quote);
    }

    fn double_quoted(&mut self, text: &str, indent: usize, width: usize) {
        self.separate();
        self.put('"');
        // go-yaml tests the start of the text, not the current character, for a byte order mark.
        let escapes_all = text.starts_with('\u{feff}');
        for (at, c) in text.char_indices() {
            if escapes_all || !is_printable(c) || is_break(c) || c == '"' || c == '\\' {
                self.write(&escape(c));
            } else if self.column > width && can_wrap(text, at) {
                self.indent(indent);
                if text[at..].starts_with("  ") {
                    self.put('\\');
                }
            } else {
                self.put(c);
            }
        }
        self.put('"');
    }

    fn literal(&mut self, text: &str, indent: usize) {
        self.separate();
        self.put('|');
        if text.starts_with(' ') || text.starts_with(is_break) {
            self.put('2');
        }
        match text.strip_suffix(is_break) {
            None => self.put('-'),
            Some(rest) if rest.is_empty() || rest.ends_with(is_break) => self.put('+'),
            Some(_) => {}
        }
        self.line_break('\n');
        for c in text.chars() {
            if is_break(c) {
                self.line_break(c);
            } else {
                if self.column == 0 {
                    self.indent(indent);
                }
                self.put(c);
            }
        }
    }

    fn block_indicator(&mut self, indicator: char, indent: usize) {
        self.indent(indent);
        self.put(indicator);
        self.in_indentation = true;
    }

    /// Moves to a column, on a new line unless this one is still in its indentation.
    fn indent(&mut self, indent: usize) {
        let is_past = self.column > indent || (self.column == indent && !self.after_space);
        if !self.in_indentation || is_past {
            self.line_break('\n');
        }
        while self.column < indent {
            self.put(' ');
        }
        (self.after_space, self.in_indentation) = (true, true);
    }

    fn line_break(&mut self, c: char) {
        self.out.push(c);
        (self.column, self.after_space, self.in_indentation) = (0, true, true);
    }

    fn separate(&mut self) {
        if !self.after_space {
            self.put(' ');
        }
    }

    fn write(&mut self, text: &str) {
        text.chars().for_each(|c| self.put(c));
    }

    fn put(&mut self, c: char) {
        self.out.push(c);
        self.column += 1;
        (self.after_space, self.in_indentation) = (false, false);
    }
}

/// Whether a position is the first of some spaces, and is at neither end of the text.
fn can_wrap(text: &str, at: usize) -> bool {
    text[at..].starts_with(' ') && at > 0 && at + 1 < text.len() && !text[..at].ends_with(' ')
}

fn escape(c: char) -> String {
    match (ESCAPED.chars().zip(ESCAPES.chars()).find(|(raw, _)| *raw == c), u32::from(c)) {
        (Some((_, letter)), _) => format!("\\{letter}"),
        (None, code @ ..=0xff) => format!("\\x{code:02X}"),
        (None, code @ ..=0xffff) => format!("\\u{code:04X}"),
        (None, code) => format!("\\U{code:08X}"),
    }
}

/// The scalar's own style if it can express the text, and otherwise the next stronger one.
fn select_style(scalar: &Scalar, place: Place) -> Style {
    let text = scalar.text.as_str();
    let wanted = match scalar.style {
        Style::Plain if text.contains('\n') => Style::Literal,
        Style::Plain if scalar.tag == Tag::Str && resolve(text).tag() != Tag::Str => {
            Style::DoubleQuoted
        }
        style => style,
    };
    match wanted {
        Style::Plain if allows_plain(text, place) => Style::Plain,
        Style::Plain | Style::SingleQuoted if allows_single_quotes(text) => Style::SingleQuoted,
        Style::Literal | Style::Folded
            if allows_block(text) && !place.is_flow() && !place.is_key() =>
        {
            Style::Literal
        }
        _ => Style::DoubleQuoted,
    }
}

fn allows_plain(text: &str, place: Place) -> bool {
    if text.is_empty() {
        return !place.is_flow() && !place.is_key();
    }
    let starts_with_indicator = text.starts_with(|c| " #,[]{}&*!|>'\"%@`".contains(c))
        || matches!(text, "-" | "?")
        || ["- ", "? ", "---", "..."].into_iter().any(|prefix| text.starts_with(prefix));
    let is_structure = starts_with_indicator
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
        || (place.is_flow() && text.contains([',', '?', '[', ']', '{', '}', ':']));
    !is_structure && text.chars().all(|c| is_printable(c) && !is_break(c))
}

fn allows_single_quotes(text: &str) -> bool {
    allows_unescaped(text) && !text.split(is_break).skip(1).any(|line| line.starts_with(' '))
}

pub(super) fn allows_block(text: &str) -> bool {
    !text.is_empty() && !text.ends_with(' ') && allows_unescaped(text)
}

fn allows_unescaped(text: &str) -> bool {
    text.chars().all(is_printable) && !text.rsplit(is_break).skip(1).any(|line| line.ends_with(' '))
}

fn is_printable(c: char) -> bool {
    matches!(c, '\n' | ' '..='~' | '\u{a0}'..='\u{fffd}') && c != '\u{feff}'
}

fn is_break(c: char) -> bool {
    matches!(c, '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}')
}
