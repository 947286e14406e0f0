//! Writes YAML with go-yaml's choice of quotes, indentation and line wrapping.

use alloc::format;
use alloc::string::String;

use crate::{Layout, Scalar, Style, Tree, View};

/// A longer key is written as `? key`.
const MAX_SIMPLE_KEY: usize = 128;
const ESCAPED: &str = "\0\x07\x08\t\n\x0b\x0c\r\x1b\u{85}\u{a0}\u{2028}\u{2029}";
const ESCAPES: &str = "0abtnvfreN_LP";

/// One document, in the tree's own order and styles, without wrapping.
pub fn to_unwrapped_string(tree: &impl Tree) -> String {
    document(tree.view(), usize::MAX)
}

pub(crate) fn document<T: Tree>(root: View<'_, T>, width: usize) -> String {
    let mut writer =
        Writer { out: String::new(), width, column: 0, after_space: true, in_indentation: true };
    writer.write_node(root, None, Place::Item);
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
    /// Whether the current line has only spaces and the indicators `-`, `?` and `:` so far.
    in_indentation: bool,
}

impl Writer {
    /// `parent` is the indentation of the enclosing collection.
    fn write_node<T: Tree>(&mut self, node: View<'_, T>, parent: Option<usize>, place: Place) {
        let indent = parent.map_or(0, |parent| parent + 2);
        let is_flow = |layout, count| layout == Layout::Flow || place.is_flow() || count == 0;

        match node {
            View::Scalar(scalar) => self.write_scalar(&scalar, indent.max(2), place),
            View::List(items, layout) if is_flow(layout, items.len()) => {
                self.write_flow(['[', ']'], items.iter().map(|item| (None, item)), indent);
            }
            View::Map(entries, layout) if is_flow(layout, entries.len()) => {
                self.write_flow(['{', '}'], entries.iter().map(|(k, v)| (Some(k), *v)), indent);
            }
            View::List(items, _) => {
                // The dashes of a list under a key line up with that key.
                let is_compact = place == Place::Value && !self.in_indentation;
                let indent = match parent {
                    Some(parent) if is_compact => parent,
                    _ => indent,
                };
                for item in items {
                    self.block_indicator('-', indent);
                    self.write_node(item.view(), Some(indent), Place::Item);
                }
            }
            View::Map(entries, _) => {
                for (key, value) in entries {
                    self.key(&key, indent);
                    self.write_node(value.view(), Some(indent), Place::Value);
                }
            }
        }
    }

    fn key(&mut self, key: &Scalar, indent: usize) {
        if key.text.len() <= MAX_SIMPLE_KEY && !key.text.contains(is_break) {
            self.indent(indent);
            self.write_scalar(key, indent + 2, Place::Key);
            self.put(':');
        } else {
            self.block_indicator('?', indent);
            self.write_scalar(key, indent + 2, Place::Value);
            self.block_indicator(':', indent);
        }
    }

    fn write_flow<'a, T: Tree + 'a>(
        &mut self,
        [open, close]: [char; 2],
        entries: impl Iterator<Item = (Option<&'a Scalar<'a>>, &'a T)>,
        indent: usize,
    ) {
        self.separate();
        self.put(open);
        self.after_space = true;

        for (index, (key, value)) in entries.enumerate() {
            if index > 0 {
                self.put(',');
            }
            if let Some(key) = key {
                self.write_scalar(key, indent, Place::FlowKey);
                self.put(':');
            }
            self.write_node(value.view(), Some(indent), Place::FlowValue);
        }

        self.put(close);
    }

    fn write_scalar(&mut self, scalar: &Scalar, indent: usize, place: Place) {
        if let Some(tag) = &scalar.tag {
            self.separate();
            self.write(tag);
        }

        let width = if place.is_key() { usize::MAX } else { self.width };
        let text = &*scalar.text;
        match select_style(scalar, place) {
            Style::Plain if text.is_empty() => {}
            Style::Plain => self.write_unescaped(text, "", indent, width),
            Style::SingleQuoted => {
                self.write_unescaped(&text.replace('\'', "''"), "'", indent, width)
            }
            Style::DoubleQuoted => self.write_double_quoted(text, indent, width),
            Style::Literal | Style::Folded => self.write_literal(text, indent),
        }
    }

    fn write_unescaped(&mut self, text: &str, quote: &str, indent: usize, width: usize) {
        self.separate();
        self.write(quote);

        let mut after_break = false;
        for (offset, c) in text.char_indices() {
            if is_break(c) {
                // A reader folds a single newline into a space, so the first one is doubled.
                if c == '\n' && !after_break {
                    self.line_break('\n');
                }
                self.line_break(c);
            } else if self.column > width
                && can_wrap(text, offset)
                && !text[offset..].starts_with("  ")
            {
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

    fn write_double_quoted(&mut self, text: &str, indent: usize, width: usize) {
        self.separate();
        self.put('"');

        // go-yaml tests the start of the text, not the current character, for a byte order mark.
        let escapes_all = text.starts_with('\u{feff}');
        for (offset, c) in text.char_indices() {
            if escapes_all || !is_printable(c) || is_break(c) || c == '"' || c == '\\' {
                self.write(&escape(c));
            } else if self.column > width && can_wrap(text, offset) {
                self.indent(indent);
                if text[offset..].starts_with("  ") {
                    self.put('\\');
                }
            } else {
                self.put(c);
            }
        }

        self.put('"');
    }

    fn write_literal(&mut self, text: &str, indent: usize) {
        self.separate();
        self.put('|');

        // The header's indentation and chomping indicators.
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

/// Whether a line may wrap here: at the first of a run of spaces, and at neither end of the text.
fn can_wrap(text: &str, at: usize) -> bool {
    text[at..].starts_with(' ') && at > 0 && at + 1 < text.len() && !text[..at].ends_with(' ')
}

/// The letter of the short escape sequence for a character: `n` for a line feed.
pub fn escape_letter(c: char) -> Option<char> {
    match c {
        '"' | '\\' => Some(c),
        ' '..='~' => None,
        _ => ESCAPED.chars().zip(ESCAPES.chars()).find(|pair| pair.0 == c).map(|pair| pair.1),
    }
}

fn escape(c: char) -> String {
    match (escape_letter(c), u32::from(c)) {
        (Some(letter), _) => format!("\\{letter}"),
        (None, code @ ..=0xff) => format!("\\x{code:02X}"),
        (None, code @ ..=0xffff) => format!("\\u{code:04X}"),
        (None, code) => format!("\\U{code:08X}"),
    }
}

/// The scalar's own style if it can express the text, and otherwise the next stronger one.
fn select_style(scalar: &Scalar, place: Place) -> Style {
    let text = &*scalar.text;
    let wanted = match scalar.style {
        Style::Plain if text.contains('\n') => Style::Literal,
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

/// Whether a literal or folded block can express the text.
pub fn allows_block(text: &str) -> bool {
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
