//! Paths into an object: `spec.containers.[name=web].args.0` or `metadata/labels/a\/b`.

use alloc::string::String;
use alloc::vec::Vec;

use crate::error::{Result, fail};
use crate::limits::MAX_DEPTH;
use crate::yaml::{Kind, Node};

/// Splits at each delimiter that does not follow a backslash.
pub(crate) fn split(path: &str, delimiter: char) -> Result<Vec<String>> {
    let mut steps: Vec<String> = Vec::new();
    for part in path.strip_prefix(delimiter).unwrap_or(path).split(delimiter) {
        match steps.last_mut().filter(|last| last.ends_with('\\')) {
            Some(last) => {
                last.pop();
                last.push(delimiter);
                last.push_str(part);
            }
            None => steps.push(part.into()),
        }
    }

    if steps.len() > MAX_DEPTH {
        fail!("a field path has more than {MAX_DEPTH} steps");
    }
    Ok(steps)
}

/// Splits at dots, except inside brackets: `[a.b]` is a key, and `[name=a.b]` selects list items.
pub(crate) fn split_dotted(path: &str) -> Result<Vec<String>> {
    let mut parts = split(path, '.')?.into_iter();
    let mut steps = Vec::new();

    while let Some(mut step) = parts.next() {
        if step.starts_with('[') && !step.ends_with(']') {
            while !step.ends_with(']')
                && let Some(part) = parts.next()
            {
                step = step + "." + &part;
            }
            if !step.contains('=') {
                step = step.trim_matches(['[', ']']).into();
            }
        }
        steps.push(step);
    }
    Ok(steps)
}

/// The key and value of `[key=value]`. The key is empty for a list of scalars.
pub(crate) fn item_selector(step: &str) -> Result<Option<(&str, &str)>> {
    let Some(inner) = step.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) else {
        return Ok(None);
    };
    match inner.split_once('=') {
        None => fail!("list path element must contain fieldName=fieldValue for element to match"),
        pair => Ok(pair),
    }
}

/// The item to create for `[key=value]`.
pub(crate) fn new_item(key: &str, value: &str) -> Node {
    if key.is_empty() {
        return Node::untagged(value);
    }
    let mut item = Node::empty(Kind::Map);
    if let Some(field) = item.get_or_create(key, Kind::Scalar) {
        *field = Node::untagged(value);
    }
    item
}

/// The kind of node in which the remaining steps can be created.
pub(crate) fn container_kind(rest: &[String], leaf: Kind) -> Kind {
    match rest.first() {
        None => leaf,
        Some(next) if next.parse::<usize>().is_ok() => Kind::List,
        Some(next) if next.starts_with('[') && next.ends_with(']') => Kind::List,
        Some(_) => Kind::Map,
    }
}

/// The single node at a path. With `create`, missing steps are added, the last with that kind.
pub(crate) fn lookup<'a>(
    mut node: &'a mut Node,
    steps: &[String],
    create: Option<Kind>,
) -> Result<Option<&'a mut Node>> {
    for (at, step) in steps.iter().enumerate().filter(|(_, step)| !step.trim().is_empty()) {
        let create = create.map(|leaf| container_kind(&steps[at + 1..], leaf));
        match child(node, step, create)? {
            Some(next) => node = next,
            None => return Ok(None),
        }
    }
    Ok(Some(node))
}

/// One step of [`lookup`]: an index, `-` for the last item, `[key=value]` or a field.
pub(crate) fn child<'a>(
    node: &'a mut Node,
    step: &str,
    create: Option<Kind>,
) -> Result<Option<&'a mut Node>> {
    let step = step.trim();
    if let Ok(index) = step.parse::<isize>() {
        let Ok(index) = usize::try_from(index) else {
            fail!("array index {index} cannot be negative");
        };
        return Ok(node.items_mut()?.get_mut(index));
    }

    match (step, item_selector(step)?) {
        ("-", _) => Ok(node.items_mut()?.last_mut()),
        ("*", _) => fail!("wildcard is not supported in PathGetter"),
        (_, Some((key, value))) => {
            let is_match = |item: &Node| {
                let field = if key.is_empty() { Some(item) } else { item.get(key) };
                field.is_some_and(|field| field.text() == value)
            };

            if let Node::List(items, _) = node
                && create.is_some()
                && !items.iter().any(is_match)
            {
                items.push(new_item(key, value));
            }
            Ok(node.items_mut()?.iter_mut().find(|item| is_match(item)))
        }
        (_, None) => {
            node.expect_kind(Kind::Map)?;
            Ok(match create {
                Some(kind) => node.get_or_create(step, kind),
                None => node.get_mut(step),
            })
        }
    }
}
