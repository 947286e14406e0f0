//! Range queries: bounds, sort order, limit and projection.

use alloc::vec::Vec;
use core::cmp::Ordering;

use bytes::Bytes;

use crate::model::{KeyValue, Order, OrderBy, Part, Query, RangeResult, Revision};

impl Query {
    /// Evaluates the query on the key-values of its range, given in key order. As in etcd, the
    /// count covers the whole range and ignores the limit and revision bounds.
    pub fn answer<'a>(&self, found: impl Iterator<Item = &'a KeyValue>) -> RangeResult {
        self.answer_with(found, KeyValue::clone)
    }

    /// As [`Self::answer`], converting each found item with `read`.
    pub(crate) fn answer_with<'a, V: 'a>(
        &self,
        mut matches: impl Iterator<Item = &'a V>,
        read: impl Fn(&V) -> KeyValue,
    ) -> RangeResult {
        if self.part == Part::Count {
            return RangeResult { count: matches.count(), ..RangeResult::default() };
        }

        let limit = if self.limit == 0 { usize::MAX } else { self.limit };
        // Sorting and filtering by revision need all matches before the limit applies.
        let read_limit = if self.order.is_some() || self.bounded() { usize::MAX } else { limit };
        let mut kvs: Vec<KeyValue> = matches.by_ref().take(read_limit).map(read).collect();
        let count = kvs.len() + matches.count();
        let mut more = count > kvs.len();

        kvs.retain(|kv| {
            within(self.modified, kv.mod_revision) && within(self.created, kv.create_revision)
        });
        if let Some(order) = self.order {
            kvs.sort_by(|a, b| order.compare(a, b));
        }
        if kvs.len() > limit {
            kvs.truncate(limit);
            more = true;
        }

        if self.part == Part::Keys {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        RangeResult { kvs, count, more }
    }

    fn bounded(&self) -> bool {
        let none = (Revision(0), Revision(0));
        self.modified != none || self.created != none
    }
}

fn within((from, to): (Revision, Revision), revision: Revision) -> bool {
    revision >= from && (to == Revision(0) || revision <= to)
}

impl Order {
    fn compare(self, a: &KeyValue, b: &KeyValue) -> Ordering {
        let ordering = match self.by {
            OrderBy::Key => a.key.cmp(&b.key),
            OrderBy::Version => a.version.cmp(&b.version),
            OrderBy::Create => a.create_revision.cmp(&b.create_revision),
            OrderBy::Mod => a.mod_revision.cmp(&b.mod_revision),
            OrderBy::Value => a.value.cmp(&b.value),
        };
        if self.descending { ordering.reverse() } else { ordering }
    }
}
