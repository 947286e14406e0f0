//! The Corefile syntax: lines of words, with blocks in braces.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::iter::Peekable;
use core::str::Chars;

/// A server block, a plugin's block and one more.
const MAX_DEPTH: usize = 3;

/// A line and the block that it opens.
#[derive(Debug, Default)]
pub(crate) struct Directive {
    /// The line number, from 1.
    pub(crate) line: usize,
    pub(crate) words: Vec<String>,
    pub(crate) body: Vec<Directive>,
}

impl Directive {
    pub(crate) fn name(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    pub(crate) fn arguments(&self) -> Vec<&str> {
        self.words.iter().skip(1).map(String::as_str).collect()
    }
}

enum Token {
    Word(String),
    Open,
    Close,
    LineEnd,
}

pub(crate) fn parse(text: &str) -> Result<Vec<Directive>, String> {
    // The open blocks, innermost last. The first stands for the file.
    let mut open = Vec::from([Directive::default()]);
    let mut current = Directive::default();

    for (line, token) in tokenize(text) {
        let depth = open.len();
        let parent = open.last_mut().expect("the file is never closed");
        match token {
            Token::Word(word) => {
                current.line = line;
                current.words.push(word);
            }
            Token::Open if current.words.is_empty() || depth > MAX_DEPTH => {
                return Err(format!("unexpected `{{` in line {line}"));
            }
            Token::Open => open.push(core::mem::take(&mut current)),
            Token::LineEnd | Token::Close => {
                let finished = core::mem::take(&mut current);
                if !finished.words.is_empty() {
                    parent.body.push(finished);
                }

                if matches!(token, Token::Close) {
                    let block = open.pop().expect("it has a last element");
                    let unexpected = || format!("unexpected `}}` in line {line}");
                    open.last_mut().ok_or_else(unexpected)?.body.push(block);
                }
            }
        }
    }

    match open.pop() {
        Some(file) if open.is_empty() => Ok(file.body),
        block => Err(format!("the block in line {} has no `}}`", block.map_or(0, |it| it.line))),
    }
}

/// Each token with its line number. The last is a line end.
fn tokenize(text: &str) -> Vec<(usize, Token)> {
    let mut tokens = Vec::new();
    let mut chars = text.chars().peekable();
    let mut line = 1;

    while let Some(first) = chars.next() {
        let token = match first {
            '\n' => Token::LineEnd,
            '#' => {
                while chars.next_if(|it| *it != '\n').is_some() {}
                continue;
            }
            '"' => Token::Word(quoted(&mut chars)),
            _ if first.is_whitespace() => continue,
            _ => {
                let mut word = String::from(first);
                while let Some(next) = chars.next_if(|it| !it.is_whitespace() && *it != '#') {
                    word.push(next);
                }

                match word.as_str() {
                    "{" => Token::Open,
                    "}" => Token::Close,
                    _ => Token::Word(word),
                }
            }
        };

        tokens.push((line, token));
        line += usize::from(first == '\n');
    }

    tokens.push((line, Token::LineEnd));
    tokens
}

/// Reads up to the closing quote. A backslash escapes only a quote.
fn quoted(chars: &mut Peekable<Chars<'_>>) -> String {
    let mut word = String::new();
    while let Some(next) = chars.next().filter(|it| *it != '"') {
        word.push(chars.next_if(|it| next == '\\' && *it == '"').unwrap_or(next));
    }
    word
}
