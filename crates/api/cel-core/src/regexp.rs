//! Regular expressions in Go's syntax, for CEL and for `pattern` in schemas.

mod alphabet;

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use regex_automata::meta;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::hir::{Hir, HirKind};

use alphabet::Alphabet;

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

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub struct Regex {
    program: meta::Regex,
    /// The substitutes that the program expects in a text.
    alphabet: Option<Alphabet>,
}

impl Regex {
    /// Whether it matches anywhere in the text.
    pub fn is_match(&self, text: &str) -> bool {
        self.program.is_match(&*self.substituted(text))
    }

    /// The first matches, which do not overlap.
    pub(crate) fn find_all<'t>(&self, text: &'t str, limit: usize) -> Vec<&'t str> {
        let substituted = self.substituted(text);
        let matches = self.program.find_iter(&*substituted).take(limit);
        matches.map(|found| &text[found.range()]).collect()
    }

    fn substituted<'t>(&self, text: &'t str) -> Cow<'t, str> {
        match self.alphabet.as_ref().filter(|_| !text.is_ascii()) {
            Some(alphabet) => text.chars().map(|it| alphabet.substitute(it)).collect(),
            None => text.into(),
        }
    }
}

/// Compiles a regular expression as Go understands it: `\d`, `\w`, `\s` and `\b` are ASCII's, a
/// brace that does not repeat anything stands for itself, and classes have ranges but no operators.
///
/// # Errors
/// If the input is invalid; the error describes the problem.
pub fn go_regex(pattern: &str) -> Result<Regex, String> {
    ParsedRegex::new(pattern)?.compile()
}

/// A regular expression whose size is known before it is compiled.
pub(crate) struct ParsedRegex<'p> {
    pattern: &'p str,
    tree: Hir,
}

impl<'p> ParsedRegex<'p> {
    pub(crate) fn new(pattern: &'p str) -> Result<Self, String> {
        let translated = translate(pattern).map_err(|at| invalid("missing closing ]", at))?;
        let tree = regex_syntax::parse(&translated).map_err(|error| {
            let error = error.to_string();
            let why = error.rsplit("error: ").next().unwrap_or_default();
            let go = MISTAKES.iter().find(|(ours, _)| *ours == why);
            invalid(go.map_or(why, |(_, go)| go), pattern)
        })?;
        Ok(Self { pattern, tree })
    }

    /// The approximate number of instructions, with repetitions expanded.
    pub(crate) fn size(&self) -> u64 {
        expanded_size(&self.tree)
    }

    pub(crate) fn compile(self) -> Result<Regex, String> {
        let alphabet = Alphabet::of(&self.tree);
        let tree = match &alphabet {
            Some(alphabet) => alphabet.reduce(self.tree),
            None => self.tree,
        };

        let config = meta::Config::new().which_captures(WhichCaptures::Implicit);
        let program = meta::Builder::new().configure(config).build_from_hir(&tree);
        let program = program.map_err(|_| invalid("expression too large", self.pattern))?;
        Ok(Regex { program, alphabet })
    }
}

fn invalid(why: &str, at: &str) -> String {
    format!("error parsing regexp: {why}: `{at}`")
}

fn expanded_size(tree: &Hir) -> u64 {
    let parts = tree.kind().subs().iter().map(expanded_size).fold(1, u64::saturating_add);
    match tree.kind() {
        HirKind::Literal(literal) => literal.0.len() as u64,
        HirKind::Repetition(repetition) => {
            parts.saturating_mul(repetition.max.unwrap_or(repetition.min).max(1).into())
        }
        _ => parts,
    }
}

/// Translates a pattern from Go's syntax.
///
/// # Errors
/// A character class is not closed. Holds the pattern from its `[` on.
fn translate(pattern: &str) -> Result<String, &str> {
    let mut out = String::new();
    let mut rest = pattern;

    while let Some(c) = rest.chars().next() {
        if c == '[' {
            rest = translate_class(&rest[1..], &mut out).ok_or(rest)?;
        } else if rest.starts_with(r"\b") || rest.starts_with(r"\B") {
            out.push_str(&format!("(?-u:{})", &rest[..2]));
            rest = &rest[2..];
        } else if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let (literal, after) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            regex_syntax::escape_into(literal, &mut out);
            rest = after;
        } else if let Some(after) = translate_named_class(rest, &mut out) {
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
fn translate_class<'p>(mut rest: &'p str, out: &mut String) -> Option<&'p str> {
    out.push('[');
    if let Some(after) = rest.strip_prefix('^') {
        out.push('^');
        rest = after;
    }

    // A closing bracket in the first position is a literal.
    let mut is_first = true;
    while is_first || !rest.starts_with(']') {
        is_first = false;
        if let Some(after) = translate_named_class(rest, out) {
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
fn translate_named_class<'p>(rest: &'p str, out: &mut String) -> Option<&'p str> {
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
    let class = rest.get(..end)?;

    // Go's negation with `^` becomes the opposite class.
    if let Some(name) = class.strip_prefix(r"\p{^") {
        out.push_str(&format!(r"\P{{{name}"));
    } else if let Some(name) = class.strip_prefix(r"\P{^") {
        out.push_str(&format!(r"\p{{{name}"));
    } else {
        out.push_str(class);
    }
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

/// The value of a leading octal escape without its backslash, and the rest. A single digit other
/// than 0 would be a backreference.
fn octal(escaped: &str) -> Option<(u32, &str)> {
    let length = escaped.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
    let (digits, rest) = escaped.split_at(length);
    let code = u32::from_str_radix(digits, 8).ok()?;
    (length > 1 || code == 0).then_some((code, rest))
}

/// Copies one character, with its escape if any. Go does not read `\<` as a word boundary.
fn character<'p>(rest: &'p str, out: &mut String) -> &'p str {
    let escaped = rest.strip_prefix('\\');
    if let Some((code, after)) = escaped.and_then(octal) {
        out.push_str(&format!(r"\x{{{code:x}}}"));
        return after;
    }

    if let Some(after) = escaped
        && after.starts_with(['<', '>'])
    {
        out.push_str(&after[..1]);
        return &after[1..];
    }

    // A truncated `\x` escape takes the rest of the pattern.
    let (copied, after) = rest.split_at_checked(character_length(rest)).unwrap_or((rest, ""));
    out.push_str(copied);
    after
}

/// The expected length in bytes of the first character or escape sequence.
fn character_length(pattern: &str) -> usize {
    if pattern.starts_with(r"\x{")
        && let Some(closing_brace) = pattern.find('}')
    {
        return closing_brace + 1;
    }
    if pattern.starts_with(r"\x") {
        return r"\xFF".len();
    }

    let char_count = if pattern.starts_with('\\') { 2 } else { 1 };
    pattern.chars().take(char_count).map(char::len_utf8).sum()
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
            (r"^\Qa.[\E+$", "a.[[", true),
            (r"^\Qa.", "ab", false),
            (r"^\101[\60-\071]\0$", "A5\0", true),
            (r"^\p{^Greek}[\P{^Greek}]$", "aα", true),
            (r"a\Bé", "aé", false),
        ] {
            let actual = go_regex(pattern).map(|regex| regex.is_match(text));
            assert_eq!(actual, Ok(matches), "{pattern} {text}");
        }
    }

    #[test]
    fn counted_unicode_classes_compile_to_small_programs() {
        for (pattern, most) in
            [(r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{0,256}$", 256), (r"^\pL{1,1000}$", 1000)]
        {
            let regex = go_regex(pattern).expect(pattern);

            assert!(regex.program.memory_usage() < 1 << 20, "{}", regex.program.memory_usage());
            assert!(regex.is_match("aЖ語𐐀"));
            assert!(regex.is_match(&"語".repeat(most)));
            assert!(!regex.is_match(&"語".repeat(most + 1)));
            assert!(!regex.is_match("a€"));
        }
    }

    const PARTS: [&str; 14] = [
        r"\pL",
        r"\p{Lu}",
        r"\PL",
        r"\pN",
        r"[\p{Ll}€]",
        "[^é]",
        "[а-я]",
        ".",
        "é",
        "語",
        "(?i:ж)",
        r"\b",
        "+",
        "|",
    ];
    const CHARACTERS: [char; 16] = [
        'a',
        'Z',
        ' ',
        '\u{80}',
        'é',
        'è',
        'ж',
        'Ж',
        '٣',
        '€',
        '語',
        '本',
        '\u{d7ff}',
        '\u{e000}',
        '𐐀',
        char::MAX,
    ];

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(100))]

        #[test]
        fn alphabet_reduction_keeps_all_matches(
            parts in proptest::collection::vec(proptest::sample::select(&PARTS[..]), 1..5),
            text in proptest::collection::vec(proptest::sample::select(&CHARACTERS[..]), 0..60),
        ) {
            let pattern = parts.concat();
            let text: String = text.into_iter().collect();
            if let Ok(parsed) = ParsedRegex::new(&pattern) {
                let program = meta::Builder::new().build_from_hir(&parsed.tree);
                let unreduced = Regex { program: program.expect("it is small"), alphabet: None };
                let reduced = parsed.compile().expect("it is small");
                assert_eq!(reduced.find_all(&text, 99), unreduced.find_all(&text, 99), "{pattern}");
            }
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
