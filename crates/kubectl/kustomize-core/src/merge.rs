//! kustomize's strategic merge.
//!
//! It differs from the API server's: patched list items move to the front, `$patch` is the only
//! directive, and a field without a value is dropped from the object even if the patch does not
//! mention it. Items that lack a merge key are handled as upstream does, however surprising.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::mem::take;

use crate::error::{Result, fail};
use crate::keyed_list::KeyedList;
use crate::openapi::{OpenApi, Type};
use crate::yaml::{Kind, Node};

/// Applies a patch. The object becomes null if the patch deletes it.
pub(crate) fn merge(openapi: &OpenApi, object: &mut Node, mut patch: Node) -> Result<()> {
    let walk = Walk { openapi, schema: None, is_new: false };
    match walk.merge_node(Some(&mut *object), Some(&mut patch))? {
        Outcome::InPlace => {}
        Outcome::Replace(node) => *object = node,
        Outcome::Remove => *object = Node::null(),
    }
    Ok(())
}

enum Outcome {
    InPlace,
    Replace(Node),
    Remove,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Directive {
    Merge,
    Replace,
    Delete,
}

#[derive(Clone, Copy)]
struct Walk<'a> {
    openapi: &'a OpenApi,
    schema: Option<Type<'a>>,
    /// Whether the target is a copy of the patch, walked only to remove nulls and directives.
    is_new: bool,
}

impl Walk<'_> {
    fn merge_node(
        mut self,
        target: Option<&mut Node>,
        mut patch: Option<&mut Node>,
    ) -> Result<Outcome> {
        let sources = [target.as_deref(), patch.as_deref()];
        let sources = Vec::from_iter(sources.into_iter().flatten().filter(|node| !node.is_null()));
        let Some(kind) = sources.first().map(|node| node.kind()) else {
            // Both sides are null or absent. A `null` that is spelled out stays unless it is
            // patched.
            let is_written_null = target.is_some_and(|node| !node.text().is_empty());
            let is_kept = is_written_null && patch.is_none();
            return Ok(if is_kept { Outcome::InPlace } else { Outcome::Remove });
        };
        for node in &sources {
            node.expect_kind(kind)?;
        }

        if self.schema.is_none() {
            let mut with_kind = sources.iter().filter(|node| !node.field("kind").is_empty());
            self.schema = with_kind.find_map(|node| {
                self.openapi.type_of(node.field("apiVersion"), node.field("kind"))
            });
        }

        if patch.as_deref().is_some_and(Node::is_null) {
            return Ok(Outcome::Remove);
        }
        let is_merged_list = kind == Kind::List && self.schema.and_then(Type::merge_keys).is_some();
        // Scalars and lists without merge keys are replaced as a whole.
        if kind != Kind::Map && !is_merged_list {
            return Ok(patch.map_or(Outcome::InPlace, |patch| Outcome::Replace(patch.clone())));
        }

        let target = target.filter(|node| !node.is_null());
        let directive = match patch.as_deref_mut() {
            Some(patch) if kind == Kind::Map || target.is_some() => take_directive(patch)?,
            _ => Directive::Merge,
        };

        match (target, patch) {
            _ if directive == Directive::Delete => Ok(Outcome::Remove),
            (Some(target), None) => self.merge_children(target, None),
            (Some(target), Some(patch)) if self.is_new => {
                target.clone_from(patch);
                self.merge_children(target, Some(patch))
            }
            (Some(target), patch) if directive == Directive::Merge => {
                self.merge_children(target, patch)
            }
            (_, Some(patch)) => {
                // There is no target, or the directive is `replace`: the result starts from the
                // patch.
                let mut new = patch.clone();
                let walk = Self { is_new: true, ..self };
                match walk.merge_children(&mut new, Some(patch))? {
                    Outcome::InPlace => Ok(Outcome::Replace(new)),
                    other => Ok(other),
                }
            }
            (None, None) => Ok(Outcome::Remove),
        }
    }

    fn merge_children(self, target: &mut Node, patch: Option<&mut Node>) -> Result<Outcome> {
        let Node::List(items, layout) = target else { return self.merge_fields(target, patch) };
        let mut no_items = Vec::new();
        let patch = if let Some(Node::List(items, _)) = patch { items } else { &mut no_items };
        let merged = match self.schema.and_then(Type::merge_keys).unwrap_or_default() {
            [] => merge_scalars(items, patch)?,
            keys => self.merge_items(items, patch, keys)?,
        };
        Ok(Outcome::Replace(Node::List(merged, *layout)))
    }

    fn merge_fields(self, target: &mut Node, mut patch: Option<&mut Node>) -> Result<Outcome> {
        // The first position of each key, in the target and in the patch.
        let mut positions: BTreeMap<String, [Option<usize>; 2]> = BTreeMap::new();
        for (side, node) in [&*target].into_iter().chain(patch.as_deref()).enumerate() {
            for (position, (key, _)) in node.entries().iter().enumerate() {
                positions.entry(key.text.clone()).or_default()[side].get_or_insert(position);
            }
        }

        let mut removed = BTreeSet::new();
        for (key, [in_target, in_patch]) in positions {
            let walk = Self { schema: self.schema.and_then(|schema| schema.field(&key)), ..self };
            let patch_field = patch.as_deref_mut().and_then(|patch| patch.entry_mut(in_patch));
            match walk.merge_node(target.entry_mut(in_target), patch_field)? {
                Outcome::Remove => removed.extend(in_target),
                Outcome::Replace(node) => target.set_entry(in_target, &key, node),
                Outcome::InPlace => {
                    if let Some(Node::Scalar(scalar)) = target.entry_mut(in_target) {
                        scalar.quote_if_ambiguous();
                    }
                }
            }
        }

        if let Node::Map(entries, _) = target {
            let mut is_kept = (0..).map(|position| !removed.contains(&position));
            entries.retain(|_| is_kept.next() == Some(true));
        }
        Ok(Outcome::InPlace)
    }

    /// Merges a list whose items are identified by the values of some keys.
    fn merge_items(
        self,
        target: &mut Vec<Node>,
        patch_items: &mut Vec<Node>,
        keys: &[String],
    ) -> Result<Vec<Node>> {
        let (keys, identities) = identities(patch_items.iter().chain(target.iter()), keys);
        let walk = Self { schema: self.schema.and_then(Type::item), ..self };
        let mut target = KeyedList::new(keys[0], take(target));
        let mut patch = KeyedList::new(keys[0], take(patch_items));
        let mut merged = KeyedList::new(keys[0], Vec::new());

        for values in &identities {
            let identity = Vec::from_iter(keys.iter().copied().zip(values.iter().cloned()));
            let in_target = target.position(&identity);
            let in_patch = patch.position(&identity);

            let outcome = target.edit(in_target, |target_item| {
                patch.edit(in_patch, |patch_item| walk.merge_node(target_item, patch_item))
            });
            let item = match outcome? {
                Outcome::InPlace => target.edit(in_target, |item| item.cloned()),
                Outcome::Replace(item) => Some(item),
                Outcome::Remove => None,
            };

            let item = item.filter(|item| !item.is_empty());
            if item.is_some() {
                merged.set(&identity, item)?;
                continue;
            }
            // The item is deleted, so it must not be restored from the target below.
            target.set(&identity, None)?;
            if self.is_new {
                patch.set(&identity, None)?;
            }
        }

        for item in target.into_items() {
            restore_item(&mut merged, item, &keys)?;
        }
        *patch_items = patch.into_items();
        Ok(merged.into_items())
    }
}

/// Removes and returns the `$patch` directive: a key of a map, or a list item with only that key.
fn take_directive(patch: &mut Node) -> Result<Directive> {
    let name = match patch {
        Node::List(items, _) => {
            let index = items.iter().position(|item| item.get("$patch").is_some());
            let index = index.filter(|index| items[*index].entries().len() == 1);
            index.and_then(|index| items.remove(index).remove("$patch"))
        }
        _ => patch.remove("$patch"),
    };

    match name.as_ref().map(Node::text) {
        None | Some("merge") => Ok(Directive::Merge),
        Some("replace") => Ok(Directive::Replace),
        Some("delete") => Ok(Directive::Delete),
        Some(other) => fail!("unknown patch strategy '{other}'"),
    }
}

/// The union of two lists of scalars, those of the patch first.
fn merge_scalars(target: &[Node], patch: &[Node]) -> Result<Vec<Node>> {
    let mut seen = BTreeSet::new();
    let items = Vec::from_iter(patch.iter().chain(target).filter(|item| !item.is_null()));
    items.iter().try_for_each(|item| item.expect_kind(Kind::Scalar))?;
    Ok(items.into_iter().filter(|item| seen.insert(item.text())).cloned().collect())
}

/// The merge keys that occur in the items, and their distinct value tuples in order. Tuples that
/// differ only in missing keys, such as a port with and without its protocol, are combined.
fn identities<'a, 'k>(
    items: impl Iterator<Item = &'a Node>,
    keys: &'k [String],
) -> (Vec<&'k str>, Vec<Vec<String>>) {
    let mut seen = BTreeSet::new();
    let mut tuples = Vec::new();
    for item in items {
        let tuple: Vec<String> = keys.iter().map(|key| String::from(item.field(key))).collect();
        if seen.insert(tuple.clone()) {
            tuples.push(tuple);
        }
    }
    complete_rows(&mut tuples);

    let is_used = |column: &usize| tuples.iter().any(|tuple| !tuple[*column].is_empty());
    let mut columns = Vec::from_iter((0..keys.len()).filter(is_used));
    if columns.is_empty() {
        columns.extend(0..keys.len());
    }

    let used_keys = columns.iter().map(|column| keys[*column].as_str()).collect();
    let used_values =
        tuples.iter().map(|tuple| columns.iter().map(|column| tuple[*column].clone()).collect());
    (used_keys, used_values.collect())
}

/// Rows with different values of the first key cannot complete each other, and are not compared.
fn complete_rows(rows: &mut [Vec<String>]) {
    let first_values = Vec::from_iter(rows.iter().map(|row| row[0].clone()));
    let mut groups: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, value) in first_values.iter().enumerate() {
        groups.entry(value).or_default().push(index);
    }

    for (index, value) in first_values.iter().enumerate() {
        // A row without a first value may match any other.
        let others: BTreeSet<usize> = match value.as_str() {
            "" => (0..rows.len()).collect(),
            value => {
                [value, ""].iter().filter_map(|it| groups.get(it)).flatten().copied().collect()
            }
        };

        let row = rows[index].clone();
        for other_index in others {
            if let Some(completed) = complete(&row, &rows[other_index]) {
                rows[index].clone_from(&completed);
                rows[other_index] = completed;
            }
        }
    }
}

fn complete(a: &[String], b: &[String]) -> Option<Vec<String>> {
    let pairs = || a.iter().zip(b);
    let is_compatible = pairs().all(|(a, b)| a == b || a.is_empty() || b.is_empty());
    let is_related = is_compatible && pairs().any(|(a, b)| a == b);
    is_related.then(|| pairs().map(|(a, b)| a.max(b).clone()).collect())
}

/// Puts an item of the target back into the merged list: in place if the list has one merge key, at
/// the end if it has several. As a result, `$patch: replace` on an item has no effect.
fn restore_item<'k>(merged: &mut KeyedList<'k>, item: Node, keys: &[&'k str]) -> Result<()> {
    item.expect_kind(Kind::Map)?;
    let values =
        keys.iter().filter_map(|key| item.get(key)).map(|field| String::from(field.text()));
    let identity = Vec::from_iter(keys.iter().copied().zip(values));
    if identity.is_empty() {
        *merged = KeyedList::new(keys[0], Vec::from_iter((!item.is_null()).then_some(item)));
        return Ok(());
    }
    if keys.len() > 1 {
        merged.set(&identity, None)?;
    }
    merged.set(&identity, Some(item))
}
