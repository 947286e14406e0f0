//! A list in a strategic merge, indexed by its first merge key so that merging takes linear time.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use crate::error::Result;
use crate::yaml::{Kind, Node};

/// The merge keys of an item, with their values.
type Identity<'a> = [(&'a str, String)];

pub(crate) struct KeyedList<'k> {
    first_key: &'k str,
    /// A removed item leaves `None`, so that positions do not change.
    slots: Vec<Option<Node>>,
    by_first_key: BTreeMap<String, BTreeSet<usize>>,
    /// The positions of null and empty items, which the next [`Self::set`] removes.
    empty: BTreeSet<usize>,
}

impl<'k> KeyedList<'k> {
    pub fn new(first_key: &'k str, items: Vec<Node>) -> Self {
        let (slots, by_first_key, empty) = Default::default();
        let mut list = Self { first_key, slots, by_first_key, empty };
        items.into_iter().for_each(|item| list.push(item));
        list
    }

    pub fn into_items(self) -> Vec<Node> {
        self.slots.into_iter().flatten().collect()
    }

    /// Passes the item at a position, if there is one, to a function that may change it.
    pub fn edit<T>(&mut self, at: Option<usize>, edit: impl FnOnce(Option<&mut Node>) -> T) -> T {
        let mut item = at.and_then(|at| self.take(at));
        let result = edit(item.as_mut());
        if let Some((at, item)) = at.zip(item) {
            self.put(at, item);
        }
        result
    }

    /// The position of the first item with these merge key values. Keys without a value are
    /// ignored, unless no key has one.
    pub fn position(&self, identity: &Identity<'_>) -> Option<usize> {
        let has_value = identity.iter().any(|(_, value)| !value.is_empty());
        let found = self.candidates(identity).into_iter().find(|(_, item)| {
            let mut required = identity.iter().filter(|(_, value)| !has_value || !value.is_empty());
            required.all(|(key, value)| item.get(key).is_some_and(|field| field.text() == value))
        });
        found.map(|(at, _)| at)
    }

    /// Replaces or removes the items with these merge key values, or appends `new`. A key without a
    /// value matches any item that has the key.
    pub fn set(&mut self, identity: &Identity<'_>, new: Option<Node>) -> Result<()> {
        while let Some(position) = self.empty.pop_first() {
            self.take(position);
        }

        let mut matches = Vec::new();
        for (position, item) in self.candidates(identity) {
            item.expect_kind(Kind::Map)?;
            let is_match = identity.iter().all(|(key, value)| {
                item.get(key).is_some_and(|field| value.is_empty() || field.text() == value)
            });
            if is_match {
                matches.push(position);
            }
        }

        for position in &matches {
            self.take(*position);
        }
        match new {
            Some(new) if matches.is_empty() => self.push(new),
            Some(new) => matches.into_iter().for_each(|position| self.put(position, new.clone())),
            None => {}
        }
        Ok(())
    }

    /// The items with the identity's value of the first key, or all if it has none.
    fn candidates(&self, identity: &Identity<'_>) -> Vec<(usize, &Node)> {
        let item = |at: usize| Some((at, self.slots[at].as_ref()?));
        match identity.first().map(|(_, value)| value).filter(|value| !value.is_empty()) {
            Some(value) => self
                .by_first_key
                .get(value)
                .into_iter()
                .flatten()
                .copied()
                .filter_map(item)
                .collect(),
            None => (0..self.slots.len()).filter_map(item).collect(),
        }
    }

    fn push(&mut self, item: Node) {
        self.slots.push(None);
        self.put(self.slots.len() - 1, item);
    }

    fn put(&mut self, at: usize, item: Node) {
        if let Some(value) = item.get(self.first_key) {
            self.by_first_key.entry(value.text().into()).or_default().insert(at);
        }
        self.empty.extend(item.is_empty().then_some(at));
        self.slots[at] = Some(item);
    }

    fn take(&mut self, at: usize) -> Option<Node> {
        let item = self.slots[at].take()?;
        if let Some(same) =
            item.get(self.first_key).and_then(|it| self.by_first_key.get_mut(it.text()))
        {
            same.remove(&at);
        }
        self.empty.remove(&at);
        Some(item)
    }
}
