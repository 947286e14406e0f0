//! A JSON object: members in the order of their names, shared until a clone is changed.

mod iter;

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::sync::atomic::{AtomicU64, Ordering};

use crate::{Str, Value};

use iter::{Either, IntoIter, Iter, IterMut, Keys, Values};

/// The most members in a vector. An insertion moves those after it, so a client could otherwise
/// make parsing quadratic.
const MAX_VECTOR: usize = 64;
/// Up to this size a scan, which mostly compares lengths, is faster than a binary search.
const MAX_SCAN: usize = 16;

type Member = (Str, Value);

/// A JSON object. A clone is a pointer; a change copies this level if it is shared.
#[derive(Clone, Default)]
pub struct Map(Option<Arc<Node>>);

#[derive(Default)]
struct Node {
    members: Members,
    /// See [`Map::mark`].
    mark: AtomicU64,
}

#[derive(Clone)]
enum Members {
    Vector(Vec<Member>),
    Tree(BTreeMap<Str, Value>),
}

static EMPTY: Members = Members::Vector(Vec::new());

impl Default for Members {
    fn default() -> Self {
        Self::Vector(Vec::new())
    }
}

impl Clone for Node {
    fn clone(&self) -> Self {
        Self { members: self.members.clone(), mark: AtomicU64::new(0) }
    }
}

/// The position of a name, or else the position at which to insert it.
fn search(members: &[Member], key: &str) -> Result<usize, usize> {
    // Stored objects and most others are built in order.
    match members.last() {
        Some((last, _)) if key <= last.as_str() => {
            members.binary_search_by(|(name, _)| name.as_str().cmp(key))
        }
        _ => Err(members.len()),
    }
}

#[inline]
fn position(members: &[Member], key: &str) -> Option<usize> {
    match members.len() {
        ..=MAX_SCAN => members.iter().position(|(name, _)| name == key),
        _ => search(members, key).ok(),
    }
}

impl Map {
    /// An empty object. It allocates nothing.
    pub const fn new() -> Self {
        Self(None)
    }

    #[inline]
    fn members(&self) -> &Members {
        self.0.as_ref().map_or(&EMPTY, |node| &node.members)
    }

    /// Every change goes through here, which ends the sharing and clears the mark.
    fn members_mut(&mut self) -> &mut Members {
        let node = Arc::make_mut(self.0.get_or_insert_default());
        *node.mark.get_mut() = 0;
        &mut node.members
    }

    /// The number that was last given to [`Map::set_mark`]; 0 after any mutable access to the
    /// object or its descendants. It lets a walk skip a subtree that it has already checked.
    #[inline]
    pub fn mark(&self) -> u64 {
        self.0.as_ref().map_or(0, |node| node.mark.load(Ordering::Relaxed))
    }

    /// Marks this object and the clones that share it. An empty object may stay unmarked.
    #[inline]
    pub fn set_mark(&self, mark: u64) {
        if let Some(node) = &self.0 {
            node.mark.store(mark, Ordering::Relaxed);
        }
    }

    /// Whether one is an unchanged clone of the other.
    #[inline]
    pub fn is_shared_with(&self, other: &Map) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    /// The heap memory of this level.
    pub(crate) fn node_bytes(&self) -> usize {
        let capacity = match self.members() {
            Members::Vector(members) => members.capacity(),
            Members::Tree(members) => 2 * members.len(),
        };
        self.0.as_ref().map_or(0, |_| size_of::<Node>()) + capacity * size_of::<Member>()
    }

    /// The number of members.
    #[inline]
    pub fn len(&self) -> usize {
        match self.members() {
            Members::Vector(members) => members.len(),
            Members::Tree(members) => members.len(),
        }
    }

    /// Whether it has no members.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A member with its name.
    pub fn get_key_value(&self, key: &str) -> Option<(&Str, &Value)> {
        match self.members() {
            Members::Vector(members) => {
                let (name, value) = &members[position(members, key)?];
                Some((name, value))
            }
            Members::Tree(members) => members.get_key_value(key),
        }
    }

    /// A member.
    #[inline]
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.get_key_value(key).map(|(_, value)| value)
    }

    /// Whether it has the member.
    #[inline]
    pub fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// The position of a member that exists, and the members for a change. A member of a tree has
    /// no position.
    fn find_mut(&mut self, key: &str) -> Option<(usize, &mut Members)> {
        let at = match self.members() {
            Members::Vector(members) => position(members, key)?,
            Members::Tree(members) => members.contains_key(key).then_some(0)?,
        };
        Some((at, self.members_mut()))
    }

    /// A member. The object stays shared if there is none.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut Value> {
        match self.find_mut(key)? {
            (at, Members::Vector(members)) => Some(&mut members[at].1),
            (_, Members::Tree(members)) => members.get_mut(key),
        }
    }

    /// Removes a member. The object stays shared if there is none.
    pub fn remove(&mut self, key: &str) -> Option<Value> {
        match self.find_mut(key)? {
            (at, Members::Vector(members)) => Some(members.remove(at).1),
            (_, Members::Tree(members)) => members.remove(key),
        }
    }

    /// The members, with room for one more.
    fn growing(&mut self) -> &mut Members {
        let members = self.members_mut();
        if let Members::Vector(full) = members
            && full.len() >= MAX_VECTOR
        {
            *members = Members::Tree(full.drain(..).collect());
        }
        members
    }

    /// Sets a member, and returns its previous value.
    pub fn insert(&mut self, key: impl Into<Str>, value: Value) -> Option<Value> {
        self.replace(key.into(), value)
    }

    fn replace(&mut self, key: Str, value: Value) -> Option<Value> {
        match self.growing() {
            Members::Vector(members) => match search(members, &key) {
                Ok(at) => Some(core::mem::replace(&mut members[at].1, value)),
                Err(at) => {
                    members.insert(at, (key, value));
                    None
                }
            },
            Members::Tree(members) => members.insert(key, value),
        }
    }

    /// A member that may be missing.
    pub fn entry(&mut self, key: impl Into<Str>) -> Entry<'_> {
        Entry { map: self, key: key.into() }
    }

    /// Removes all members.
    pub fn clear(&mut self) {
        self.0 = None;
    }

    /// Keeps the members for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&Str, &mut Value) -> bool) {
        if self.is_empty() {
            return;
        }
        match self.members_mut() {
            Members::Vector(members) => members.retain_mut(|(name, value)| keep(name, value)),
            Members::Tree(members) => members.retain(keep),
        }
    }

    /// The members, in the order of their names.
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        match self.members() {
            Members::Vector(members) => Either::Vector(members.iter()),
            Members::Tree(members) => Either::Tree(members.iter()),
        }
    }

    /// Like [`Map::iter`]. It ends the sharing even if nothing is changed.
    pub fn iter_mut(&mut self) -> IterMut<'_> {
        if self.is_empty() {
            return Either::Vector([].iter_mut());
        }
        match self.members_mut() {
            Members::Vector(members) => Either::Vector(members.iter_mut()),
            Members::Tree(members) => Either::Tree(members.iter_mut()),
        }
    }

    /// The names, in order.
    pub fn keys(&self) -> Keys<'_> {
        self.iter().map(|(name, _)| name)
    }

    /// The values, in the order of their names.
    pub fn values(&self) -> Values<'_> {
        self.iter().map(|(_, value)| value)
    }

    /// Like [`Map::values`].
    pub fn values_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut Value> {
        self.iter_mut().map(|(_, value)| value)
    }

    /// Like [`Map::values`].
    pub fn into_values(self) -> impl DoubleEndedIterator<Item = Value> {
        self.into_iter().map(|(_, value)| value)
    }
}

/// See [`Map::entry`].
#[derive(Debug)]
pub struct Entry<'a> {
    map: &'a mut Map,
    key: Str,
}

impl<'a> Entry<'a> {
    /// The member, after setting it if it was missing.
    pub fn or_insert(self, default: Value) -> &'a mut Value {
        self.or_insert_with(|| default)
    }

    /// The member, after setting it if it was missing.
    pub fn or_insert_with(self, default: impl FnOnce() -> Value) -> &'a mut Value {
        match self.map.growing() {
            Members::Vector(members) => {
                let at = search(members, &self.key).unwrap_or_else(|at| {
                    members.insert(at, (self.key, default()));
                    at
                });
                &mut members[at].1
            }
            Members::Tree(members) => members.entry(self.key).or_insert_with(default),
        }
    }
}

/// Of several members with one name, the last counts.
impl From<Vec<Member>> for Map {
    fn from(mut members: Vec<Member>) -> Self {
        if members.is_empty() {
            return Self::new();
        }

        if !members.is_sorted_by(|(one, _), (next, _)| one < next) {
            // The last of equal keys wins: the sort is stable, and `dedup_by` keeps the first.
            members.reverse();
            members.sort_by(|(one, _), (other, _)| one.cmp(other));
            members.dedup_by(|(one, _), (other, _)| one == other);
        }

        let members = match members.len() {
            ..=MAX_VECTOR => Members::Vector(members),
            _ => Members::Tree(members.into_iter().collect()),
        };
        Self(Some(Arc::new(Node { members, mark: AtomicU64::new(0) })))
    }
}

impl<K: Into<Str>> FromIterator<(K, Value)> for Map {
    fn from_iter<I: IntoIterator<Item = (K, Value)>>(members: I) -> Self {
        members.into_iter().map(|(name, value)| (name.into(), value)).collect::<Vec<_>>().into()
    }
}

impl<K: Into<Str>> Extend<(K, Value)> for Map {
    fn extend<I: IntoIterator<Item = (K, Value)>>(&mut self, members: I) {
        for (name, value) in members {
            self.insert(name, value);
        }
    }
}

impl IntoIterator for Map {
    type Item = Member;
    type IntoIter = IntoIter;

    fn into_iter(self) -> IntoIter {
        match self.0.map(Arc::unwrap_or_clone).unwrap_or_default().members {
            Members::Vector(members) => Either::Vector(members.into_iter()),
            Members::Tree(members) => Either::Tree(members.into_iter()),
        }
    }
}

impl<'a> IntoIterator for &'a Map {
    type Item = (&'a Str, &'a Value);
    type IntoIter = Iter<'a>;

    #[inline]
    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl<'a> IntoIterator for &'a mut Map {
    type Item = (&'a Str, &'a mut Value);
    type IntoIter = IterMut<'a>;

    fn into_iter(self) -> IterMut<'a> {
        self.iter_mut()
    }
}

impl PartialEq for Map {
    fn eq(&self, other: &Map) -> bool {
        self.is_shared_with(other) || (self.len() == other.len() && self.iter().eq(other))
    }
}

impl Eq for Map {}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}
