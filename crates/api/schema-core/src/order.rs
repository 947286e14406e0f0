//! List order in a strategic merge patch: elements named by the patch follow its order, the others
//! keep theirs, and the two are interleaved by their original positions.
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};

use knarr_json_core::Value;

use crate::go_text::{go_fmt, go_type_of};
use crate::patch::PatchError;

/// Orders `merged` by the patch's order and the previous order.
pub(crate) fn arrange(
    merged: Vec<Value>,
    patch_order: &[Value],
    server_order: &[Value],
    merge_key: &str,
) -> Result<Vec<Value>, PatchError> {
    let patch_order = Positions::new(patch_order, merge_key);
    let server_order = Positions::new(server_order, merge_key);

    let mut patched = vec![];
    let mut unpatched = vec![];
    for item in merged {
        match patch_order.of(&item)? {
            Some(position) => patched.push((position, item)),
            None => unpatched.push((server_order.of(&item)?, item)),
        }
    }
    patched.sort_by_key(|(position, _)| *position);
    unpatched.sort_by_key(|(position, _)| *position);

    // An unpatched item goes before the next patched one only if the server had them in that order.
    let mut patched = patched.into_iter().map(|(_, item)| item).peekable();
    let mut out = vec![];
    for (position, item) in unpatched {
        while let Some(next) = patched.peek() {
            let next_position = server_order.of(next)?;
            if position.is_some() && next_position.is_some() && position < next_position {
                break;
            }
            out.extend(patched.next());
        }
        out.push(item);
    }

    out.extend(patched);
    Ok(out)
}

/// The first position of each merge key in a list, or of each value if there is no merge key.
pub(crate) struct Positions<'k> {
    merge_key: &'k str,
    by_json: BTreeMap<String, usize>,
    /// The first element that is not a map, at which upstream's search fails.
    invalid: Option<usize>,
}

impl<'k> Positions<'k> {
    pub(crate) fn new(items: &[Value], merge_key: &'k str) -> Self {
        let invalid = items.iter().position(|item| !merge_key.is_empty() && !item.is_object());
        let mut positions = Self { merge_key, by_json: BTreeMap::new(), invalid };
        let valid = &items[..invalid.unwrap_or(items.len())];
        valid.iter().enumerate().for_each(|(at, item)| positions.add(item, at));
        positions
    }

    pub(crate) fn add(&mut self, item: &Value, at: usize) {
        if let Some(key) = self.key(item) {
            self.by_json.entry(key).or_insert(at);
        }
    }

    /// The position of the first element with the key of `item`.
    pub(crate) fn of(&self, item: &Value) -> Result<Option<usize>, PatchError> {
        let key = self.key(item).ok_or_else(|| no_merge_key(item, self.merge_key))?;
        match (self.by_json.get(&key), self.invalid) {
            (None, Some(at)) => {
                Err(PatchError::Internal(format!("value for key {at} is not a map")))
            }
            (found, _) => Ok(found.copied()),
        }
    }

    fn key(&self, item: &Value) -> Option<String> {
        let key = if self.merge_key.is_empty() { item } else { item.get(self.merge_key)? };
        Some(key.to_string())
    }
}

/// The union of both lists, without duplicates.
pub(crate) fn union(old: &[Value], new: &[Value]) -> Vec<Value> {
    let mut seen = BTreeSet::new();
    old.iter().chain(new).filter(|value| seen.insert(value.to_string())).cloned().collect()
}

/// Whether two elements have the same merge key.
pub(crate) fn same_key(left: &Value, right: &Value, merge_key: &str) -> Result<bool, PatchError> {
    if merge_key.is_empty() {
        return Ok(left == right);
    }
    let key = |item: &Value| {
        if !item.is_object() {
            return Err(wrong_type("map[string]interface {}", item));
        }
        item.get(merge_key).cloned().ok_or_else(|| no_merge_key(item, merge_key))
    };
    Ok(key(left)? == key(right)?)
}

/// The Go type that all elements must share.
pub(crate) fn element_type(lists: &[&[Value]]) -> Result<&'static str, PatchError> {
    let mut types = lists.iter().copied().flatten().map(go_type_of);
    let Some(first) = types.next() else {
        return Err(PatchError::Internal("no elements in any of the given slices".into()));
    };

    if first == "[]interface {}" {
        return Err(PatchError::Unprocessable("lists of lists are not supported".into()));
    }
    if types.any(|other| other != first) {
        let lists: Vec<Value> = lists.iter().map(|list| Value::from(*list)).collect();
        let lists = go_fmt(&Value::Array(lists));
        return Err(PatchError::Internal(format!("list element types are not identical: {lists}")));
    }
    Ok(first)
}

/// The error for an element without its list's merge key.
pub(crate) fn no_merge_key(item: &Value, merge_key: &str) -> PatchError {
    let map = go_fmt(item);
    PatchError::Internal(format!("map: {map} does not contain declared merge key: {merge_key}"))
}

/// The error for a value of the wrong type.
pub(crate) fn wrong_type(wanted: &str, found: &Value) -> PatchError {
    PatchError::Internal(format!("expected a {wanted}, but received a {}", go_type_of(found)))
}
