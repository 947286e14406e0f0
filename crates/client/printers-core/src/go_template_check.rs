//! The checks of Go's template parser that gotmpl lacks.
//!
//! gotmpl accepts a block without `end`, drops everything after a stray `end` or `else`, and
//! reports an unknown function or variable only if it is reached.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Keywords that need no check, constants and functions.
const KNOWN_WORDS: &str = "template true false nil and base64decode call eq exists ge gt html \
    index js le len lt ne not or print printf println slice urlquery";

/// Checks a template that gotmpl has parsed. The error is a line number and Go's text.
pub(crate) fn check(source: &str) -> Result<(), (usize, String)> {
    let mut scopes = Scopes { blocks: Vec::new(), variables: Vec::from(["$"]) };
    let at_line = |rest: &str, message| {
        let consumed = &source[..source.len() - rest.len()];
        (consumed.split('\n').count(), message)
    };

    let mut rest = source;
    while let Some((_, action)) = rest.split_once("{{") {
        rest = action;
        let mut previous = "";
        while let Some(word) = next_word(&mut rest) {
            scopes.visit(previous, word, rest).map_err(|message| at_line(rest, message))?;
            previous = word;
        }
    }

    if scopes.blocks.is_empty() { Ok(()) } else { Err(at_line("", "unexpected EOF".into())) }
}

/// Takes the next word of an action, outside strings and comments, or else the closing braces.
fn next_word<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let is_word = |c: char| c.is_alphanumeric() || matches!(c, '_' | '.' | '$');
    loop {
        let text = *rest;
        let mut characters = text.chars();
        match characters.next()? {
            '}' => {
                *rest = characters.as_str();
                return None;
            }
            '/' => {
                let (_comment, after) = text.split_once("*/")?;
                characters = after.chars();
            }
            quote @ ('"' | '\'' | '`') => skip_quoted(&mut characters, quote),
            c if is_word(c) => {
                let (word, after) = text.split_at(text.find(|c| !is_word(c)).unwrap_or(text.len()));
                *rest = after;
                return Some(word);
            }
            _ => {}
        }
        *rest = characters.as_str();
    }
}

/// Advances past the closing `quote`.
fn skip_quoted(characters: &mut core::str::Chars<'_>, quote: char) {
    let is_raw = quote == '`';
    while let Some(c) = characters.next()
        && c != quote
    {
        if c == '\\' && !is_raw {
            characters.next();
        }
    }
}

struct Scopes<'a> {
    /// The keyword of each open block, and the number of variables outside it.
    blocks: Vec<(&'a str, usize)>,
    variables: Vec<&'a str>,
}

impl<'a> Scopes<'a> {
    fn visit(&mut self, previous: &str, word: &'a str, rest: &str) -> Result<(), String> {
        let name = word.split('.').next().unwrap_or_default();
        let is_declaration =
            [":=", "=", ","].iter().any(|next| rest.trim_start().starts_with(next));
        let is_variable = name.starts_with('$');
        let is_identifier = name.starts_with(|c: char| c.is_alphabetic() || c == '_');

        match name {
            "if" | "with" if previous == "else" => {}
            "if" | "with" | "range" | "define" | "block" => {
                self.blocks.push((name, self.variables.len()));
            }
            "end" => {
                let (_, outer_variable_count) = self.blocks.pop().ok_or("unexpected {{end}}")?;
                self.variables.truncate(outer_variable_count);
            }
            "else" if self.blocks.is_empty() => return Err("unexpected {{else}}".into()),
            "else" => {}
            "break" | "continue" if self.blocks.iter().any(|(keyword, _)| *keyword == "range") => {}
            "break" | "continue" => return Err(format!("{{{{{name}}}}} outside {{{{range}}}}")),
            _ if is_variable && is_declaration => self.variables.push(name),
            _ if is_variable && !self.variables.contains(&name) => {
                return Err(format!("undefined variable \"{name}\""));
            }
            _ if is_identifier && !KNOWN_WORDS.split(' ').any(|known| known == name) => {
                return Err(format!("function \"{name}\" not defined"));
            }
            _ => {}
        }
        Ok(())
    }
}
