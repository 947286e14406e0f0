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
            '/' => characters = text.split_once("*/")?.1.chars(),
            quote @ ('"' | '\'' | '`') => {
                while let Some(c) = characters.next().filter(|c| *c != quote) {
                    if c == '\\' && quote != '`' {
                        characters.next();
                    }
                }
            }
            c if is_word(c) => {
                *rest = text.trim_start_matches(is_word);
                return Some(&text[..text.len() - rest.len()]);
            }
            _ => {}
        }
        *rest = characters.as_str();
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
        let is_declared = [":=", "=", ","].iter().any(|next| rest.trim_start().starts_with(next));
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
            _ if is_variable && is_declared => self.variables.push(name),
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
