//! Finds the field names in Rust source by their syntax, without knowing any types.

use super::tokens::Token::{self, Group, Punct, Text, Word};

/// Methods that take a key.
const LOOKUPS: [&str; 4] = ["contains_key", "get", "get_mut", "remove"];
/// Functions that take a JSON pointer.
const POINTER_ACCESSORS: &str = "at count field_or has int is items list map_at names number \
                                 pointer pointer_mut remove_at same strings text text_at texts \
                                 value_at word words";
/// Strings that start like this are JSON pointers wherever they occur.
const POINTER_ROOTS: [&str; 3] = ["/metadata/", "/spec/", "/status/"];
/// Functions that take a slice of keys.
const PATH_ACCESSORS: [&str; 4] = ["field", "raw", "remove", "set"];
/// A path step that is computed at run time.
const COMPUTED: &str = "{}";

/// A use of field names. Its strings are slices of the source.
pub(super) enum Use<'a> {
    /// Nested keys and list indexes.
    Path(Vec<&'a str>),
    /// The name of a struct that derives `Deserialize`, and the keys of its fields.
    Struct(&'a str, Vec<String>),
    /// Any string literal.
    Literal(&'a str),
}

/// Collects the uses outside `#[cfg(test)]`. `callee` is the function that `tokens` are passed to.
pub(super) fn find<'a>(tokens: &[Token<'a>], callee: &str, uses: &mut Vec<Use<'a>>) {
    let mut position = 0;
    while position < tokens.len() {
        let previous = tokens[..position].last();
        let rest = &tokens[position..];
        let mut consumed = 1;

        match rest {
            [Punct('#'), Group('[', attribute), ..] if is_cfg_test(attribute) => {
                let end = rest.iter().position(|it| matches!(it, Group('{', _) | Punct(';' | ',')));
                consumed += end.unwrap_or(rest.len());
            }
            [Punct('#'), Group('[', attribute), ..] => {
                uses.extend(has(attribute, &Word("Deserialize")).then(|| derived(rest)).flatten());
                consumed = 2;
            }
            [Word("json"), Punct('!'), Group(_, value), ..] => json(value, &[], uses),
            [Word("format"), Punct('!'), Group(_, arguments), ..] => {
                find(arguments, callee, uses);
                consumed = 3;
            }
            [Punct('&'), Group('[', keys), ..] if PATH_ACCESSORS.contains(&callee) => {
                uses.push(Use::Path(split(keys).map(key).collect()));
            }
            [Punct('.' | '?') | Group('[', _), ..]
                if is_operand(previous) && step(rest).is_some() =>
            {
                consumed = chain(rest, uses);
            }
            [Group(bracket, inner), ..] => match (previous, bracket) {
                (Some(Word(callee)), '(') => find(inner, callee, uses),
                _ => find(inner, "", uses),
            },
            [Text(text), ..] => uses.push(literal(text, callee)),
            _ => {}
        }
        position += consumed;
    }
}

fn is_cfg_test(attribute: &[Token<'_>]) -> bool {
    matches!(attribute, [Word("cfg"), Group(_, condition)] if condition[..] == [Word("test")])
}

/// Whether a `[` after this token is an index, and not an array.
fn is_operand(token: Option<&Token<'_>>) -> bool {
    match token {
        Some(Word(word)) => {
            !["break", "else", "in", "let", "match", "mut", "return"].contains(word)
        }
        other => matches!(other, Some(Group('(' | '[', _) | Punct('?'))),
    }
}

fn split<'t, 'a>(tokens: &'t [Token<'a>]) -> impl Iterator<Item = &'t [Token<'a>]> {
    tokens.split(|token| *token == Punct(',')).filter(|part| !part.is_empty())
}

fn key<'a>(expression: &[Token<'a>]) -> &'a str {
    match expression {
        [Text(text)] => text,
        [Word(number)] if number.parse::<usize>().is_ok() => number,
        _ => COMPUTED,
    }
}

/// The key expression of a leading `[…]` or `.get(…)`, and the tokens after it.
fn step<'t, 'a>(tokens: &'t [Token<'a>]) -> Option<(&'t [Token<'a>], &'t [Token<'a>])> {
    match tokens {
        [Punct('?'), rest @ ..] => step(rest),
        [Group('[', key), rest @ ..] => Some((key, rest)),
        [Punct('.'), Word(method), Group('(', key), rest @ ..] if LOOKUPS.contains(method) => {
            Some((key, rest))
        }
        _ => None,
    }
}

/// Collects a chain such as `["a"][0].get("b")`, and returns its number of tokens.
fn chain<'a>(tokens: &[Token<'a>], uses: &mut Vec<Use<'a>>) -> usize {
    let mut path = Vec::new();
    let mut rest = tokens;
    while let Some((expression, after)) = step(rest) {
        path.push(key(expression));
        find(expression, "", uses);
        rest = after;
    }
    uses.push(Use::Path(path));
    tokens.len() - rest.len()
}

fn literal<'a>(text: &'a str, callee: &str) -> Use<'a> {
    let is_accessor = || POINTER_ACCESSORS.split(' ').any(|accessor| accessor == callee);
    match text.strip_prefix('/').filter(|pointer| !pointer.contains(' ')) {
        Some(pointer) if is_accessor() || POINTER_ROOTS.iter().any(|it| text.starts_with(it)) => {
            Use::Path(pointer.split('/').collect())
        }
        _ => Use::Literal(text),
    }
}

/// Collects the path of each key in the argument of `json!`.
fn json<'a>(value: &[Token<'a>], path: &[&'a str], uses: &mut Vec<Use<'a>>) {
    match value {
        [Group('[', items)] => {
            split(items).for_each(|item| json(item, &[path, &["0"]].concat(), uses));
        }
        [Group('{', members)] => {
            for member in split(members) {
                let colon = match member {
                    [Text(_), Punct(':'), ..] => Some(1),
                    _ => member.iter().rposition(|token| *token == Punct(':')),
                };
                let Some(colon) = colon else { continue };

                let path = [path, &[key(&member[..colon])]].concat();
                json(&member[colon + 1..], &path, uses);
                uses.push(Use::Path(path));
            }
        }
        _ => {}
    }
}

/// Whether a token occurs at any depth.
fn has(tokens: &[Token<'_>], wanted: &Token<'_>) -> bool {
    tokens.iter().any(|it| it == wanted || matches!(it, Group(_, inner) if has(inner, wanted)))
}

/// The value of `option = "value"` in attributes.
fn option<'a>(attributes: &[Token<'a>], name: &str) -> Option<&'a str> {
    attributes.iter().enumerate().find_map(|(at, _)| match &attributes[at..] {
        [Word(word), Punct('='), Text(value), ..] if *word == name => Some(*value),
        [Group(_, inner), ..] => option(inner, name),
        _ => None,
    })
}

/// The keys of the item after `#[derive(Deserialize)]`, if it is a struct that has any.
fn derived<'a>(item: &[Token<'a>]) -> Option<Use<'a>> {
    let end = item.iter().position(|token| matches!(token, Group('{', _) | Punct(';')))?;
    let (head, Group(_, body)) = (&item[..end], &item[end]) else { return None };
    let Some(Word(name)) = head.iter().skip_while(|token| **token != Word("struct")).nth(1) else {
        return None;
    };
    if option(head, "from").or(option(head, "try_from")).is_some() {
        return None;
    }
    let is_camel_case = option(head, "rename_all") == Some("camelCase");
    let keys = split(body).filter_map(|field| field_key(field, is_camel_case));
    // A key with a slash is that of a label or an annotation.
    Some(Use::Struct(name, keys.filter(|key| !key.contains('/')).collect()))
}

/// The key that serde reads a field from. The rest of a type after a comma has none.
fn field_key(field: &[Token<'_>], is_camel_case: bool) -> Option<String> {
    let colon = field.iter().position(|token| *token == Punct(':'))?;
    let ([attributes @ .., Word(name)], [_, kind, ..]) = field.split_at(colon) else { return None };
    let is_unnamed = ["flatten", "skip", "skip_deserializing"].map(Word);
    if *kind == Punct(':') || is_unnamed.iter().any(|option| has(attributes, option)) {
        return None;
    }
    Some(match option(attributes, "rename").or(option(attributes, "alias")) {
        Some(key) => key.to_owned(),
        None if is_camel_case => camel_case(name),
        None => (*name).to_owned(),
    })
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_').filter(|word| !word.is_empty());
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..])
}
