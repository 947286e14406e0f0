//! The `name` rules of CoreDNS's `rewrite` plugin. The response always has the client's name, as
//! with `answer auto`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use regex::Regex;

use crate::block::Reader;
use crate::names;
use crate::syntax::Directive;

#[derive(Debug)]
enum Pattern {
    Exact(String),
    Prefix(String),
    Suffix(String),
    Substring(String),
    Regex(Regex),
}

/// A rule. Its pattern and replacement are in lower case and end with a dot.
#[derive(Debug)]
pub(crate) struct Rewrite {
    pattern: Pattern,
    replacement: String,
    /// Whether later rules apply to the result.
    continues: bool,
}

impl Rewrite {
    pub(crate) fn parse(directive: &Directive, reader: &mut Reader<'_>) -> Result<Self, String> {
        let in_block = directive.body.iter().flat_map(|line| line.words.iter().map(String::as_str));
        let words: Vec<&str> = directive.arguments().into_iter().chain(in_block).collect();

        // The syntax is `[stop|continue] name [TYPE] FROM TO [answer ...]`.
        let (continues, after_mode) = match &words[..] {
            ["continue", rest @ ..] => (true, rest),
            ["stop", rest @ ..] | rest => (false, rest),
        };
        let rule = after_mode.split(|word| *word == "answer").next();
        let (kind, from, to) = match rule.unwrap_or_default() {
            ["name", from, to] => ("exact", *from, *to),
            ["name", kind, from, to] => (*kind, *from, *to),
            _ => return Err("only `name` rules are supported".into()),
        };

        let absolute = |text: &str| names::absolute(&text.trim_end_matches('.').to_lowercase());
        let pattern = match kind {
            "exact" => Pattern::Exact(absolute(from)),
            "prefix" => Pattern::Prefix(absolute(from)),
            "suffix" => Pattern::Suffix(absolute(from)),
            "substring" => Pattern::Substring(absolute(from)),
            "regex" => Pattern::Regex(reader.regex(from)?),
            _ => return Err(format!("{kind:?} is not a match type")),
        };
        Ok(Self { pattern, replacement: absolute(to), continues })
    }

    fn apply(&self, name: &str) -> Option<String> {
        let to = &self.replacement;
        match &self.pattern {
            Pattern::Exact(from) => (name == from).then(|| to.clone()),
            Pattern::Prefix(from) => name.strip_prefix(from).map(|rest| format!("{to}{rest}")),
            Pattern::Suffix(from) => name.strip_suffix(from).map(|rest| format!("{rest}{to}")),
            Pattern::Substring(from) => name.contains(from).then(|| name.replace(from, to)),
            Pattern::Regex(regex) => {
                let groups = regex.captures(name)?;
                let mut rewritten = to.clone();
                for (index, group) in groups.iter().enumerate() {
                    let placeholder = format!("{{{index}}}");
                    rewritten = rewritten.replace(&placeholder, group.map_or("", |it| it.as_str()));
                }
                Some(rewritten)
            }
        }
    }
}

/// The name after all rules; `None` if none matches.
///
/// # Errors
/// A result is not a domain name.
pub(crate) fn apply(rules: &[Rewrite], name: &str) -> Result<Option<String>, String> {
    let mut rewritten: Option<String> = None;
    for rule in rules {
        if let Some(new) = rule.apply(&names::absolute(rewritten.as_deref().unwrap_or(name))) {
            rewritten = Some(names::name(&new)?);
            if !rule.continues {
                break;
            }
        }
    }
    Ok(rewritten)
}
