//! Regular expressions in Go's syntax, for CEL and for `pattern` in schemas.

use alloc::format;
use alloc::string::{String, ToString};

use regex::Regex;

/// Maps our regex library's error messages to Go's.
const MISTAKES: [(&str, &str); 2] =
    [("unclosed group", "missing closing )"), ("unopened group", "unexpected )")];

/// Go's definitions of the Perl classes, which are ASCII only.
const PERL: [(&str, &str); 6] = [
    (r"\d", "[0-9]"),
    (r"\D", "[^0-9]"),
    (r"\w", "[0-9A-Za-z_]"),
    (r"\W", "[^0-9A-Za-z_]"),
    (r"\s", r"[\t\n\x0c\r ]"),
    (r"\S", r"[^\t\n\x0c\r ]"),
];

/// Compiles a regular expression as Go understands it: `\d`, `\w`, `\s` and `\b` are ASCII's, a
/// brace that does not repeat anything stands for itself, and classes have ranges but no operators.
///
/// # Errors
/// If the input is invalid; the error describes the problem.
pub fn go_regex(pattern: &str) -> Result<Regex, String> {
    let wrong = |why: &str, at: &str| format!("error parsing regexp: {why}: `{at}`");
    let translated = translate(pattern).map_err(|at| wrong("missing closing ]", at))?;
    Regex::new(&translated).map_err(|error| {
        let error = error.to_string();
        let why = error.rsplit("error: ").next().unwrap_or_default();
        let go = MISTAKES.iter().find(|(ours, _)| *ours == why);
        wrong(go.map_or(why, |(_, go)| go), pattern)
    })
}

/// Translates a pattern from Go's syntax.
///
/// # Errors
/// A character class is not closed. Holds the pattern from its `[` on.
fn translate(pattern: &str) -> Result<String, &str> {
    let (mut out, mut rest) = (String::new(), pattern);
    while let Some(c) = rest.chars().next() {
        if c == '[' {
            rest = class(&rest[1..], &mut out).ok_or(rest)?;
        } else if let Some(after) = rest.strip_prefix(r"\b") {
            out.push_str(r"(?-u:\b)");
            rest = after;
        } else if let Some(after) = named_class(rest, &mut out) {
            rest = after;
        } else if c == '{' && !repeats(rest) {
            out.push_str(r"\{");
            rest = &rest[1..];
        } else {
            rest = character(rest, &mut out);
        }
    }
    Ok(out)
}

/// Whether this is `{2}`, `{2,}` or `{2,3}`.
fn repeats(rest: &str) -> bool {
    let bounds =
        rest[1..].split_once('}').map(|(bounds, _)| bounds.split_once(',').unwrap_or((bounds, "")));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    bounds.is_some_and(|(least, most)| !least.is_empty() && digits(least) && digits(most))
}

/// Translates a class after its opening bracket, and returns the rest; `None` if it is not closed.
fn class<'p>(mut rest: &'p str, out: &mut String) -> Option<&'p str> {
    out.push('[');
    if let Some(after) = rest.strip_prefix('^') {
        out.push('^');
        rest = after;
    }
    // A closing bracket in the first position is a literal.
    let mut is_first = true;
    while is_first || !rest.starts_with(']') {
        is_first = false;
        if let Some(after) = named_class(rest, out) {
            rest = after;
            continue;
        }
        rest = member(rest, out)?;
        // A hyphen before the closing bracket is a literal.
        if let Some(after) = rest.strip_prefix('-').filter(|after| !after.starts_with(']')) {
            out.push('-');
            rest = member(after, out)?;
        }
    }
    out.push(']');
    Some(&rest[1..])
}

/// Translates a leading `\d`, `\pL`, `\p{Greek}` or `[:alpha:]`, and returns the rest.
fn named_class<'p>(rest: &'p str, out: &mut String) -> Option<&'p str> {
    if let Some((perl, class)) = PERL.iter().find(|(perl, _)| rest.starts_with(perl)) {
        out.push_str(class);
        return Some(&rest[perl.len()..]);
    }
    let end = match rest {
        _ if rest.starts_with("[:") => rest.find(":]")? + 2,
        _ if rest.starts_with(r"\p{") || rest.starts_with(r"\P{") => rest.find('}')? + 1,
        _ if rest.starts_with(r"\p") || rest.starts_with(r"\P") => 3,
        _ => return None,
    };
    out.push_str(rest.get(..end)?);
    Some(&rest[end..])
}

/// Translates one character of a class, escaping those that are operators in our library.
fn member<'p>(rest: &'p str, out: &mut String) -> Option<&'p str> {
    rest.chars().next()?;
    if rest.starts_with(['[', ']', '&', '~', '-', '^']) {
        out.push('\\');
    }
    Some(character(rest, out))
}

/// Copies one character, with its escape if any. Go does not read `\<` as a word boundary.
fn character<'p>(rest: &'p str, out: &mut String) -> &'p str {
    let escaped = rest.strip_prefix('\\');
    let length = |text: &str| text.chars().next().map_or(0, char::len_utf8);
    match escaped {
        Some(after) if after.starts_with(['<', '>']) => {
            out.push_str(&after[..1]);
            &after[1..]
        }
        Some(after) => {
            let end = match after.strip_prefix("x{").and_then(|code| code.find('}')) {
                Some(end) => end + 4,
                None if after.starts_with('x') => rest.len().min(4),
                None => 1 + length(after),
            };
            let end = if rest.is_char_boundary(end) { end } else { rest.len() };
            out.push_str(&rest[..end]);
            &rest[end..]
        }
        None => {
            let end = length(rest);
            out.push_str(&rest[..end]);
            &rest[end..]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_expressions_follow_go_syntax() {
        for (pattern, text, matches) in [
            (r"^\d+$", "٣", false),
            (r"^[\w-]+$", "a-1", true),
            (r"^[[]a]$", "[a]", true),
            (r"^[]a]+$", "]a", true),
            (r"^[^]a]$", "b", true),
            (r"^[a&&b]+$", "a&b", true),
            (r"^[[:alpha:]-]+$", "a-b", true),
            (r"\bfoo\b", "a foo b", true),
            (r"^\[\d\]$", "[1]", true),
            (r"^\p{L}+$", "é", true),
            (r"^[\w-.]+$", "a-b.c", true),
            (r"^[+--]+$", ",", true),
            (r"^[+--]+$", "*", false),
            (r"^[a-z-9]+$", "b-9", true),
            (r"^[-a]+$", "a-", true),
            (r"^[\]^]+$", "]^", true),
            (r"^[\x41-\x{43}]+$", "ABC", true),
            (r"^[\pL_]+$", "é_", true),
            (r"^\<a{2}\>$", "<aa>", true),
            (r"^{a{,2}}$", "{a{,2}}", true),
        ] {
            let found = go_regex(pattern).map(|regex| regex.is_match(text));
            assert_eq!(found, Ok(matches), "{pattern} {text}");
        }
    }

    #[test]
    fn regular_expression_errors_match_go() {
        for (pattern, why) in [
            ("a(", "missing closing ): `a(`"),
            ("a)", "unexpected ): `a)`"),
            ("a[b", "missing closing ]: `[b`"),
        ] {
            let found = go_regex(pattern).expect_err("it is wrong");
            assert_eq!(found, format!("error parsing regexp: {why}"));
        }
    }
}
