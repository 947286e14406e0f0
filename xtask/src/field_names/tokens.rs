//! Splits Rust source into token trees, with as much detail as the search for field names needs.

/// A token. Comments and character literals are dropped.
#[derive(Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// An identifier, keyword or number.
    Word(&'a str),
    /// The content of a string literal, with its escapes.
    Text(&'a str),
    Punct(char),
    /// The opening bracket, and the tokens up to the closing one.
    Group(char, Vec<Token<'a>>),
}

/// Consumes `source` up to an unmatched closing bracket.
pub(super) fn parse<'a>(source: &mut &'a str) -> Vec<Token<'a>> {
    let mut tokens = Vec::new();
    while let Some(first) = source.chars().next() {
        let rest = &source[first.len_utf8()..];
        match first {
            ' ' | '\n' => *source = source.trim_ascii_start(),
            '/' if rest.starts_with('/') => drop(take_until(source, "\n")),
            '/' if rest.starts_with('*') => drop(take_until(source, "*/")),
            '\'' => *source = after_character(rest),
            '"' => tokens.push(string(source)),
            '(' | '[' | '{' => {
                *source = rest;
                tokens.push(Token::Group(first, parse(source)));
            }
            ')' | ']' | '}' => {
                *source = rest;
                break;
            }
            _ if is_word(first) => tokens.push(word(source)),
            _ => {
                *source = rest;
                tokens.push(Token::Punct(first));
            }
        }
    }
    tokens
}

fn is_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Returns the text before `end`, and consumes both.
fn take_until<'a>(source: &mut &'a str, end: &str) -> &'a str {
    let (taken, rest) = source.split_once(end).unwrap_or((source, ""));
    *source = rest;
    taken
}

/// Skips the rest of a character literal, but not the name of a lifetime.
fn after_character(rest: &str) -> &str {
    let mut letters = rest.chars();
    match (letters.next(), letters.next()) {
        (Some('\\'), _) => letters.as_str().split_once('\'').map_or("", |(_, after)| after),
        (_, Some('\'')) => letters.as_str(),
        _ => rest,
    }
}

fn string<'a>(source: &mut &'a str) -> Token<'a> {
    let content = &source[1..];
    let mut is_escaped = false;
    let end = content.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    let (text, rest) = content.split_at(end.unwrap_or(content.len()));
    *source = rest.get(1..).unwrap_or_default();
    Token::Text(text)
}

/// A word, or the raw string or raw identifier that it introduces.
fn word<'a>(source: &mut &'a str) -> Token<'a> {
    let (name, rest) = source.split_at(source.find(|it| !is_word(it)).unwrap_or(source.len()));
    let (hashes, after) = rest.split_at(rest.len() - rest.trim_start_matches('#').len());
    *source = after;
    match (name, after.strip_prefix('"')) {
        ("r" | "br" | "cr", Some(content)) => {
            *source = content;
            Token::Text(take_until(source, &format!("\"{hashes}")))
        }
        ("r", None) if hashes == "#" => word(source),
        _ => Token::Word(name),
    }
}
