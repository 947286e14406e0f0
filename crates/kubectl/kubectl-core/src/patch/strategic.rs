//! Creates strategic merge patches, with the same directives in the same order as upstream.
//!
//! A three-way patch joins two diffs: the deletions from the last applied configuration to the
//! wanted one, and the additions and changes from the live object to the wanted one.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Ordering;

use knarr_json_core::{Map, Value, json};
use knarr_schema_core::go_fmt;

use super::DiffError;
use super::metadata::{FieldRules, MergeRules};

type Object = Map;
type Result<T> = core::result::Result<T, DiffError>;

/// A three-way patch's handling of fields that others have changed since the last `apply`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflicts {
    /// It overwrites them.
    Overwrite,
    /// It fails.
    Refuse,
}

/// The patch that turns `old` into `new`.
pub fn strategic_two_way(rules: MergeRules<'_>, old: &Value, new: &Value) -> Result<Value> {
    Ok(Diff::new(Scope::Everything).diff_maps(rules, object(old)?, object(new)?)?.into())
}

/// The patch that gives `live` the values of `wanted`, and removes what `applied` has and `wanted`
/// no longer has. Fields and list elements that only `live` has are kept.
pub fn strategic_three_way(
    rules: MergeRules<'_>,
    [applied, wanted, live]: [&Value; 3],
    conflicts: Conflicts,
) -> Result<Value> {
    let applied = object(applied)?;
    let wanted = object(wanted)?;
    let live = object(live)?;

    let changes = Diff::new(Scope::Changes).diff_maps(rules, live, wanted)?;
    let mut patch = Diff::new(Scope::Deletions).diff_maps(rules, applied, wanted)?;
    join(rules, &mut patch, changes);

    if conflicts == Conflicts::Refuse {
        let changes = Diff::new(Scope::Everything).diff_maps(rules, applied, live)?;
        if maps_conflict(rules, &patch, &changes) {
            return Err(DiffError::Conflict { patch: patch.into(), changes: changes.into() });
        }
    }
    Ok(patch.into())
}

fn object(value: &Value) -> Result<&Object> {
    value.as_object().ok_or_else(|| DiffError::Invalid("invalid JSON document".to_string()))
}

/// The differences that a diff reports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Everything,
    /// Additions and changes.
    Changes,
    Deletions,
}

#[derive(Clone, Copy)]
struct Diff {
    has_changes: bool,
    has_deletions: bool,
    /// The map is a union: `$retainKeys` clears the members that are no longer chosen.
    retains_keys: bool,
}

/// The parts of a patch for one merged list.
#[derive(Default)]
struct ListPatch {
    elements: Vec<Value>,
    deleted_scalars: Vec<Value>,
    order: Vec<Value>,
}

impl Diff {
    fn new(scope: Scope) -> Self {
        let has_changes = scope != Scope::Deletions;
        let has_deletions = scope != Scope::Changes;
        Self { has_changes, has_deletions, retains_keys: false }
    }

    fn diff_maps(self, rules: MergeRules<'_>, old: &Object, new: &Object) -> Result<Object> {
        let mut patch = Object::new();
        for (key, value) in new {
            self.diff_field(rules.field(key), key, (old.get(key), value), &mut patch)?;
        }

        let removed = || old.iter().filter(|(key, _)| !new.contains_key(key));
        if self.has_deletions {
            patch.extend(removed().map(|(key, _)| (key.clone(), Value::Null)));
        }

        if self.retains_keys && (!patch.is_empty() || removed().any(|(_, it)| !it.is_null())) {
            let retained =
                new.iter().filter(|(_, value)| !value.is_null()).map(|(key, _)| key.as_str());
            insert_list(&mut patch, "$retainKeys".to_string(), retained.map(Value::from).collect());
        }
        Ok(patch)
    }

    fn diff_field(
        self,
        rules: FieldRules<'_>,
        key: &str,
        (old, new): (Option<&Value>, &Value),
        patch: &mut Object,
    ) -> Result<()> {
        let inner = Self { retains_keys: rules.has("retainKeys"), ..self };
        match (old, new) {
            (Some(Value::Object(old)), Value::Object(new)) if !rules.has("replace") => {
                let nested = inner.diff_maps(rules.inner, old, new)?;
                if !nested.is_empty() {
                    patch.insert(key.to_string(), nested.into());
                }
            }
            (Some(Value::Array(old)), Value::Array(new)) if rules.has("merge") => {
                let ListPatch { elements, deleted_scalars, order } =
                    inner.diff_lists(rules, old, new)?;
                insert_list(patch, key.to_string(), elements);
                insert_list(patch, format!("$deleteFromPrimitiveList/{key}"), deleted_scalars);
                insert_list(patch, format!("$setElementOrder/{key}"), order);
            }
            // Upstream sends a map with the strategy `replace` even if it is unchanged.
            _ if self.has_changes && (old != Some(new) || new.is_object()) => {
                patch.insert(key.to_string(), new.clone());
            }
            _ => {}
        }
        Ok(())
    }

    fn diff_lists(self, rules: FieldRules<'_>, old: &[Value], new: &[Value]) -> Result<ListPatch> {
        let both_lists = || old.iter().chain(new);
        if old.is_empty() {
            let elements = if self.has_changes { new.to_vec() } else { Vec::new() };
            Ok(ListPatch { elements, ..ListPatch::default() })
        } else if both_lists().all(Value::is_object) {
            self.diff_map_lists(rules, old, new)
        } else if both_lists().all(|element| !element.is_object() && !element.is_array()) {
            Ok(self.diff_scalar_lists(old, new))
        } else {
            let lists = go_fmt(&json!([old, new]));
            Err(DiffError::Invalid(format!("list element types are not identical: {lists}")))
        }
    }

    fn diff_scalar_lists(self, old: &[Value], new: &[Value]) -> ListPatch {
        let mut patch = ListPatch::default();
        for pair in pair_up(old, new, go_fmt) {
            match pair {
                (None, Some(added)) if self.has_changes => patch.elements.push(added.clone()),
                (Some(removed), None) if self.has_deletions => {
                    patch.deleted_scalars.push(removed.clone())
                }
                _ => {}
            }
        }

        patch.deleted_scalars.dedup();
        sort_like(&mut patch.elements, new, |element| Some(element));

        // Upstream compares the wanted order with the sorted old list.
        let mut sorted = old.to_vec();
        sorted.sort_by_cached_key(go_fmt);
        if !patch.deleted_scalars.is_empty() || self.has_changes && sorted != new {
            patch.order = new.to_vec();
        }
        patch
    }

    fn diff_map_lists(
        self,
        rules: FieldRules<'_>,
        old: &[Value],
        new: &[Value],
    ) -> Result<ListPatch> {
        let key = rules.merge_key;
        if let Some(keyless) = old.iter().chain(new).find(|element| element.get(key).is_none()) {
            let problem =
                format!("map: {} does not contain declared merge key: {key}", go_fmt(keyless));
            return Err(DiffError::Invalid(problem));
        }

        let mut patch = ListPatch::default();
        let mut deleted = Vec::new();
        for pair in pair_up(old, new, |element| go_fmt(&element[key])) {
            match pair {
                (Some(old), Some(new)) => {
                    let mut nested = self.diff_maps(rules.inner, object(old)?, object(new)?)?;
                    if !nested.is_empty() {
                        nested.insert(key.to_string(), new[key].clone());
                        patch.elements.push(nested.into());
                    }
                }
                (None, Some(added)) if self.has_changes => patch.elements.push(added.clone()),
                (Some(removed), None) if self.has_deletions => {
                    deleted.push(json!({key: removed[key], "$patch": "delete"}));
                }
                _ => {}
            }
        }

        sort_like(&mut patch.elements, new, |element| element.get(key));
        patch.elements.extend(deleted);

        let is_reordered = !old.iter().map(|it| &it[key]).eq(new.iter().map(|it| &it[key]));
        if !patch.elements.is_empty() || self.has_changes && is_reordered {
            patch.order = new.iter().map(|element| json!({key: element[key]})).collect();
        }
        Ok(patch)
    }
}

/// The positions of a list's elements by the JSON of their keys. Those without a key are left out.
fn positions(
    list: &[Value],
    key: impl Fn(&Value) -> Option<&Value>,
) -> BTreeMap<String, VecDeque<usize>> {
    let mut positions: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
    for (at, key) in list.iter().enumerate().filter_map(|(at, it)| Some((at, key(it)?))) {
        positions.entry(key.to_string()).or_default().push_back(at);
    }
    positions
}

/// Sorts by the first position of each key in `order`. Other elements go last.
fn sort_like(list: &mut [Value], order: &[Value], key: impl Fn(&Value) -> Option<&Value>) {
    let positions = positions(order, &key);
    let position = |element: &Value| positions.get(&key(element)?.to_string())?.front().copied();
    list.sort_by_cached_key(|element| position(element).unwrap_or(usize::MAX));
}

fn insert_list(patch: &mut Object, key: String, list: Vec<Value>) {
    if !list.is_empty() {
        patch.insert(key, list.into());
    }
}

/// Pairs the elements with equal keys, in the order of the keys. Elements that share a key are
/// paired from the end, as upstream's sort does in short lists.
fn pair_up<'v>(
    old: &'v [Value],
    new: &'v [Value],
    key: impl Fn(&Value) -> String,
) -> Vec<(Option<&'v Value>, Option<&'v Value>)> {
    let sorted = |list: &'v [Value]| {
        let mut keyed: Vec<_> = list.iter().rev().map(|element| (key(element), element)).collect();
        keyed.sort_by(|a, b| a.0.cmp(&b.0));
        keyed.into_iter().peekable()
    };

    let mut old = sorted(old);
    let mut new = sorted(new);
    let mut pairs = Vec::new();

    loop {
        let order = match (old.peek(), new.peek()) {
            (Some((old_key, _)), Some((new_key, _))) => old_key.cmp(new_key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return pairs,
        };

        // Takes from the list with the smaller key, or from both if the keys are equal.
        let old_element = old.next_if(|_| order.is_le()).map(|(_, element)| element);
        let new_element = new.next_if(|_| order.is_ge()).map(|(_, element)| element);
        pairs.push((old_element, new_element));
    }
}

/// Adds the changes to a patch of deletions.
fn join(rules: MergeRules<'_>, patch: &mut Object, changes: Object) {
    let mut joined_lists = Vec::new();
    for (key, change) in changes {
        let field = rules.field(&key);
        match (patch.get_mut(&key), change) {
            (Some(Value::Object(deletions)), Value::Object(change)) => {
                join(field.inner, deletions, change)
            }
            (Some(Value::Array(deletions)), Value::Array(change)) if field.has("merge") => {
                join_lists(field, deletions, change);
                joined_lists.push((key, field.merge_key));
            }
            (_, change) => drop(patch.insert(key, change)),
        }
    }

    // The server rejects a patch whose element order contradicts `$setElementOrder`.
    for (key, merge_key) in joined_lists {
        let order =
            patch.get(&format!("$setElementOrder/{key}")).and_then(Value::as_array).cloned();
        if let (Some(order), Some(Value::Array(list))) = (order, patch.get_mut(&key)) {
            sort_like(list, &order, |it| (!is_deletion(it)).then(|| &it[merge_key]));
        }
    }
}

fn is_deletion(element: &Value) -> bool {
    element["$patch"] == "delete"
}

fn join_lists(rules: FieldRules<'_>, list: &mut Vec<Value>, changes: Vec<Value>) {
    let key = rules.merge_key;
    // Elements that delete only some fields are merged with the change that has the same key.
    let mut unjoined = positions(list, |it| (!is_deletion(it)).then(|| &it[key]));
    let mut deletions: Vec<_> = list.drain(..).map(Some).collect();

    for change in changes {
        let position = unjoined.get_mut(&change[key].to_string()).and_then(VecDeque::pop_front);
        list.push(match (position.and_then(|index| deletions[index].take()), change) {
            (Some(Value::Object(mut joined)), Value::Object(change)) => {
                join(rules.inner, &mut joined, change);
                joined.into()
            }
            (_, change) => change,
        });
    }

    // The rest, such as deletions of whole elements, come last.
    list.extend(deletions.into_iter().flatten());
}

/// Whether two patches give a field different values. Directives for order never conflict.
fn maps_conflict(rules: MergeRules<'_>, a: &Object, b: &Object) -> bool {
    let fields = a.iter().filter(|(key, _)| !key.starts_with('$'));
    let mut shared = fields.filter_map(|(key, value)| Some((key, value, b.get(key)?)));
    a.get("$patch") != b.get("$patch")
        || shared.any(|(key, a, b)| has_conflict(rules.field(key), a, b))
}

fn has_conflict(rules: FieldRules<'_>, a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            !rules.has("replace") && maps_conflict(rules.inner, a, b)
        }
        (Value::Array(a), Value::Array(b)) if rules.has("merge") => {
            let key = rules.merge_key;
            let in_b = positions(b, |it| Some(&it[key]));
            a.iter().filter(|element| element.is_object()).any(|element| {
                let mut same_key = in_b.get(&element[key].to_string()).into_iter().flatten();
                same_key.any(|index| has_conflict(rules, element, &b[*index]))
            })
        }
        _ => a != b,
    }
}
