//! Look-aheads in the paths of Ingresses, such as `/((?!api/).*)`.
//!
//! The regex engine has none. A look-ahead at a fixed offset, which every match passes, is
//! equivalent to a second expression that the path must or must not match.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::access::OPERATORS;
use crate::expressions::Expression;
use crate::path::backend_readings;
use crate::rule::Rule;
use crate::steps::Steps;

/// The most look-aheads in a path.
const MAX_LOOK_AHEADS: usize = 4;
const QUANTIFIERS: [char; 4] = ['?', '*', '+', '{'];

/// An expression for the start of a path.
#[derive(Clone, Debug)]
pub(crate) struct LookAhead<E = Arc<Expression>> {
    pub(crate) expression: E,
    pub(crate) is_negative: bool,
}

impl LookAhead {
    /// On an open rule, a negative look-ahead often keeps a path private, so it covers the
    /// backend's readings too. On a restricted rule, that would exempt more paths.
    pub(crate) fn holds(&self, path: &str, rule: &Rule, steps: &Steps) -> bool {
        let fits = |path: &str| self.expression.fits(path, steps);
        match self.is_negative {
            true if rule.is_restricted() => !fits(path),
            true => !fits(path) && !backend_readings(path).iter().any(|path| fits(path)),
            false => fits(path),
        }
    }
}

/// Separates the look-aheads from a pattern. An unsupported one stays, so that compiling fails.
pub(crate) fn split(pattern: &str) -> (String, Vec<LookAhead<String>>) {
    try_split(pattern).unwrap_or_else(|| (pattern.into(), Vec::new()))
}

fn try_split(pattern: &str) -> Option<(String, Vec<LookAhead<String>>)> {
    let mut main = String::new();
    let mut literal_prefix = String::new();
    let mut look_aheads = Vec::new();
    let mut rest = pattern.strip_prefix('^').unwrap_or(pattern);

    while rest.contains("(?!") || rest.contains("(?=") {
        let is_negative = rest.starts_with("(?!");
        let consumed = if is_negative || rest.starts_with("(?=") {
            let end = closing_parenthesis(rest)?;
            let body = &rest["(?=".len()..end];
            let groups = capture_groups(body);
            if look_aheads.len() >= MAX_LOOK_AHEADS || (!is_negative && groups > 0) {
                return None;
            }

            // Each look-ahead becomes an expression of its own, after the literal text before it.
            let expression = format!("{literal_prefix}(?:{body})");
            look_aheads.push(LookAhead { expression, is_negative });
            // Later groups keep their numbers.
            main.push_str(&"()".repeat(groups));
            end + 1
        } else {
            let token = fixed_token(rest)?;
            main.push_str(token);
            literal_prefix.push_str(if token.starts_with('(') { "" } else { token });
            token.len()
        };
        rest = &rest[consumed..];
    }

    (!look_aheads.is_empty() && is_unconditional(rest)).then(|| (main + rest, look_aheads))
}

/// The opening of a group, or a token that matches exactly one character.
fn fixed_token(text: &str) -> Option<&str> {
    let first = text.chars().next()?;
    let length = match first {
        _ if text.starts_with("(?:") => 3,
        '(' if !text.starts_with("(?") => 1,
        '\\' if text[1..].starts_with(['.', '/', '-']) => 2,
        _ if first == ')' || OPERATORS.contains(&first) => return None,
        _ => first.len_utf8(),
    };
    Some(&text[..length])
}

/// The characters of a pattern that are neither escaped nor in a class, with their offsets.
fn syntax(pattern: &str) -> impl Iterator<Item = (usize, char)> {
    let mut is_escaped = false;
    let mut is_in_class = false;
    pattern.char_indices().filter(move |(_, letter)| {
        let is_syntax = !is_escaped && !is_in_class;
        if !is_escaped && matches!(letter, '[' | ']') {
            is_in_class = *letter == '[';
        }
        is_escaped = !is_escaped && *letter == '\\';
        is_syntax
    })
}

fn closing_parenthesis(group: &str) -> Option<usize> {
    let mut depth = 0;
    let found = syntax(group).find(|(_, letter)| {
        depth += isize::from(*letter == '(') - isize::from(*letter == ')');
        depth == 0
    });
    found.map(|(at, _)| at)
}

fn capture_groups(pattern: &str) -> usize {
    let captures = |group: &str| !group.starts_with("(?") || group.starts_with("(?P<");
    syntax(pattern).filter(|(at, letter)| *letter == '(' && captures(&pattern[*at..])).count()
}

/// Whether the text after the last look-ahead makes it neither optional, repeated nor an
/// alternative.
fn is_unconditional(rest: &str) -> bool {
    let mut depth = 0_usize;
    let is_harmless = |(at, letter): (usize, char)| {
        match (letter, depth) {
            ('|', 0) => return false,
            (')', 0) => return !rest[at + 1..].starts_with(QUANTIFIERS),
            ('(', _) => depth += 1,
            (')', _) => depth -= 1,
            _ => {}
        }
        true
    };
    !rest.starts_with(QUANTIFIERS) && syntax(rest).all(is_harmless)
}
